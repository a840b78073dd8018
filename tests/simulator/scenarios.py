"""The steps of scripted scenarios, in which no fault occurs unless a test injects it.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

import pytest

from replog.core.effects import AppendOutcome, Stored
from replog.core.events import LeaderTransferRequested
from replog.core.write_concern import WriteConcern
from tests.simulator.clock import seconds
from tests.simulator.invariants import SEGMENTS
from tests.simulator.profile import quiet_profile
from tests.simulator.rng import FastRandom
from tests.simulator.shell import SimNode
from tests.simulator.trace import describe_nodes
from tests.simulator.world import World

in_both_modes = pytest.mark.parametrize("has_failover", [True, False], ids=["failover", "fixed"])


def cluster(seed: int = 0, *, has_failover: bool = True, entries: int = 12, **profile) -> World:
    """Return three idle nodes whose entries fill several segments. `profile` overrides fields."""
    world = World(FastRandom(seed), replace(quiet_profile(has_failover=has_failover), **profile))
    start_nodes(world, world.nodes)
    wait_until(world, lambda: world.is_serving and (world.membership.is_stable or not has_failover))
    for _ in range(entries):
        assert isinstance(append(world, "all"), Stored)
    world.run_for(seconds(2.0))  # The durable marks catch up.
    return world


def wait_until(world: World, condition: Callable[[], object], *, within_s: float = 30.0) -> None:
    assert world.clock.wait_for(condition, within=seconds(within_s)), describe_nodes(world)


def append(world: World, concern: WriteConcern, *, size: int = 8) -> AppendOutcome | None:
    """Append on the master, and return the outcome, or None if that takes over half a second."""
    request = world.clients.append(concern=concern, size=size, node=world.master)
    world.clock.wait_for(lambda: request.outcome, within=seconds(0.5))
    return request.outcome


def fill_segment(world: World) -> int:
    """Append an entry that seals the last segment on every node, and return its id."""
    return append(world, "all", size=world.profile.segment_bytes_max).last_id


def start_nodes(world: World, nodes: Iterable[SimNode]) -> None:
    for node in nodes:
        world.start(node)


def kill_nodes(world: World, nodes: Iterable[SimNode]) -> None:
    for node in nodes:
        world.faults.kill(node)


def isolate(world: World, node: SimNode) -> None:
    """Break a node's links, and let no new ones open."""
    for other in world.nodes:
        if other is not node:
            world.network.cut(node, other)
            world.network.pause(node.name, other.name)
            world.network.pause(other.name, node.name)


def transfer_leadership(world: World, node: SimNode) -> None:
    """Make `node` the master, which appends an empty batch."""
    world.master.deliver(LeaderTransferRequested(node.node_id))
    wait_until(world, lambda: world.master is node and world.is_serving)


def corrupt_entry(world: World, node: SimNode, entry_id: int, *, keeps_crc: bool = False) -> None:
    batch = next(one for one in world.faults.stored_batches(node) if one.last_id == entry_id)
    world.faults.corrupt_batch(node, batch, keeps_crc=keeps_crc)


def find_damage(world: World, node: SimNode) -> None:
    """Let a running node verify every segment, and wait until its core knows of the damage."""
    for _ in node.disk.cached_files(SEGMENTS):
        node.reader.scrub()
    wait_until(world, lambda: node.core.state.damage)


def lose_entries_after(world: World, node: SimNode, entry_id: int) -> None:
    """Truncate the log of a stopped node in the batch that follows an entry."""
    batch = next(one for one in world.faults.stored_batches(node) if one.last_id > entry_id)
    world.faults.truncate(node, [batch])
