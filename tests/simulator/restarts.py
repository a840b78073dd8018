"""Restarts three nodes from every combination of a few disk states, and tries an append.

Random histories rarely give several disks a fault at once. Print this table before and after a
change to recovery, and compare the outputs: `python -m tests.simulator.restarts [PART_OF_A_NAME]`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cache
from itertools import combinations_with_replacement, product

from replog.core.effects import Refused, Stored
from replog.core.leader.progress import LinkState
from tests.simulator import actions
from tests.simulator.clock import seconds
from tests.simulator.images import Directory, durable_copy
from tests.simulator.invariants import SEGMENTS
from tests.simulator.profile import quiet_profile
from tests.simulator.rng import FastRandom
from tests.simulator.scenarios import append, cluster
from tests.simulator.shell import DATA, SimNode
from tests.simulator.world import World

OLD_ID, TRIM_ID, LAST_ID = 14, 24, 40
FAULTS = ("intact", "old", "lost-tail", "corrupt", "no-oldest", "empty")
FIRST_DISKS = (*FAULTS, "old+no-oldest", "old+corrupt", "lost-tail+no-oldest")
OTHER_DISKS = (*FAULTS, "late")
"""A late node is intact, but starts only after the first append."""


@dataclass(frozen=True, slots=True)
class Case:
    """`disks` begins with the last master's, which also gets `flag`."""

    mode: str
    history: str
    flag: str
    disks: tuple[str, ...]

    @property
    def faults(self) -> list[str]:
        """The first fault of each disk."""
        return [disk.partition("+")[0] for disk in self.disks]

    def __str__(self) -> str:
        return " ".join((self.mode, self.history, self.flag, *self.disks))


def cases() -> Iterator[Case]:
    settings = product(("fixed", "failover"), ("whole", "trimmed"), ("no-flag", "accept-loss"))
    others = combinations_with_replacement(OTHER_DISKS, 2)
    for setting, first, rest in product(settings, FIRST_DISKS, others):
        case = Case(*setting, (first, *rest))
        if case.mode == "fixed" or "old" not in case.faults:  # A voter must not run on a copy.
            yield case


@cache
def _history(mode: str, history: str) -> tuple[World, list[Directory]]:
    """Return a cluster with `LAST_ID` entries, and the copies of its disks at `OLD_ID`."""
    world = cluster(has_failover=mode == "failover", entries=OLD_ID)
    for node in world.nodes:
        node.disk.sync_directory(DATA)  # Otherwise the copies would have `incomplete.json`.
    old_copies = [durable_copy(node.disk.root) for node in world.nodes]
    for _ in range(LAST_ID - OLD_ID):
        assert isinstance(append(world, "all"), Stored)
    if history == "trimmed":
        actions.trim(world, TRIM_ID)
    world.run_for(seconds(3.0))
    return world, old_copies


def _apply_fault(node: SimNode, fault: str, old_copy: Directory) -> None:
    files = node.disk.cached_files(SEGMENTS)
    (oldest, _), (recent, file) = files[0], files[-2]
    match fault:
        case "old":
            node.disk.replace(durable_copy(old_copy))
        case "lost-tail":
            node.disk.lose_end(SEGMENTS, recent, len(file.cached) // 2)
        case "corrupt":
            node.disk.flip_bit(f"{SEGMENTS}/{oldest}", 900, 1)
        case "no-oldest":
            node.disk.lose_file(SEGMENTS, oldest)
        case "empty":
            node.world.faults.install_empty_disk(node)


def restart(case: Case) -> World:
    """Return the cluster once its nodes, other than the late ones, have had time to recover."""
    before, old_copies = _history(case.mode, case.history)
    profile = replace(quiet_profile(has_failover=case.mode == "failover"), is_capped=False)
    world = World(FastRandom(1), profile)
    world.checker.batches.update(before.checker.batches)
    world.checker.member_changes = deepcopy(before.checker.member_changes)
    for index, node in enumerate(world.nodes):
        node.disk.replace(durable_copy(before.nodes[index].disk.root))
        world.checker.check_disk(node.name)
        for fault in case.disks[index].split("+"):
            _apply_fault(node, fault, old_copies[index])
        world.checker.mark_corrupt(node.name)
    for node, disk in reversed([*zip(world.nodes, case.disks, strict=True)]):
        if disk != "late":
            world.start(node, accept_loss=case.flag == "accept-loss" and node is world.master)
            for _ in node.disk.cached_files(SEGMENTS):
                node.reader.scrub()
    world.run_for(seconds(12.0))
    return world


def try_append(world: World) -> str:
    match outcome := append(world, 1) if world.master.is_leading else "no-master":
        case Stored():
            return "continues" if outcome.first_id > LAST_ID else "reuses-ids"
        case Refused():
            return outcome.reason.value
    return outcome or "waits"


def describe(case: Case) -> str:
    world = restart(case)
    outcomes = [try_append(world)]
    if late := [node for node in world.nodes if node.process is None]:
        for node in late:
            world.start(node)
        world.run_for(seconds(8.0))
        outcomes.append(try_append(world))
    peers = world.master.core.leader.replicas.peers if world.master.is_leading else ()
    diverged = sum(peer.refusal_state is LinkState.DIVERGED for peer in peers)
    return ", then ".join(outcomes) + f"; {diverged} diverged" * bool(diverged)


if __name__ == "__main__":
    for each in cases():
        if " ".join(sys.argv[1:]) in str(each):
            print(f"{each}: {describe(each)}", flush=True)
