"""One simulation run: a seed's appends, reads and faults, then recovery and final checks.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from unittest.mock import patch

from replog.core.effects import Stored
from replog.core.state import LinkPhase
from tests.simulator import actions, availability, election_faults
from tests.simulator.clock import UNITS_PER_SECOND, seconds
from tests.simulator.faults import BLOCK_BYTES
from tests.simulator.profile import (
    SINGLE_VOTER_ACTIONS,
    draw_profile,
    focus_on_elections,
    focus_on_recovery,
)
from tests.simulator.reader_threads import read_lines
from tests.simulator.requests import Append, Read
from tests.simulator.rng import FastRandom
from tests.simulator.shell import SimNode
from tests.simulator.trace import describe_nodes
from tests.simulator.violation import raise_violation
from tests.simulator.world import Trace, World

RECOVERY_TIMEOUT = seconds(60.0)
"""How long the cluster may take to recover after the last fault (P9)."""
TIME_PER_LOST_SEGMENT = seconds(5.0)
"""A node waits this long to retry a fetch from a peer that is still restoring the same segment."""
RETRY_INTERVAL = seconds(0.5)
ELECTION_SEEDS = range(1, 2**63, 3)
"""With failover, every third history is an election history."""
FAST_ELECTION_SEEDS = (*ELECTION_SEEDS[:24], 175)
"""The election histories that `make test` runs. The last one closes a link during a read."""
UNCAPPED_SEEDS = range(5, 2**63, 6)
"""In every sixth history, faults may destroy the last copy of an entry."""
RECOVERY_SEEDS = range(2, 2**63, 6)
"""Another sixth are recovery histories, which are uncapped too."""
OLD_DIRECTORY_SEEDS = RECOVERY_SEEDS[::2]
"""Half of the recovery histories set `World.writes_old_directories`."""
STRANGER_SEEDS = range(102, 2**63, 5)
"""A fifth of all histories have a node with another log. No regression seed is among them."""
HANDLERS = actions.HANDLERS | election_faults.HANDLERS


@dataclass(frozen=True, slots=True)
class Outcome:
    """The event counts of a run, and the hash of its trace if it was traced."""

    seed: int
    steps: int
    counts: dict[str, int]
    trace_hash: str | None


@patch("replog.storage.files._BLOCK_BYTES", BLOCK_BYTES)
def run(
    seed: int,
    *,
    has_failover: bool,
    steps: int | None = None,
    focus: str | None = None,
    is_uncapped: bool = False,
    trace: Trace | None = None,
) -> Outcome:
    """Run one history. Without `steps` and `focus`, the seed also selects its kind.

    Raises:
        AssertionError: A guarantee or an internal assertion failed. The exception's note contains
            the command that replays the history.
    """
    random, is_default = FastRandom(seed), steps is None and focus is None
    is_recovery_seed = is_default and seed in RECOVERY_SEEDS
    is_capped = not (is_uncapped or is_recovery_seed or (is_default and seed in UNCAPPED_SEEDS))
    profile = draw_profile(
        random, has_failover=has_failover, steps=steps, focus=focus, is_capped=is_capped
    )
    is_election_seed = seed in ELECTION_SEEDS if is_capped else random.random() < 0.5
    if is_recovery_seed:
        profile = focus_on_recovery(random, profile)
    elif has_failover and is_default and is_election_seed:
        profile = focus_on_elections(random, profile)
    elif has_failover and not profile.starts_after_bootstrap and focus is None:
        profile = replace(profile, actions=profile.actions | SINGLE_VOTER_ACTIONS)
    world = World(random, profile, trace)
    world.add_trace(None, f"seed {seed}: {profile}")
    world.writes_old_directories = seed in OLD_DIRECTORY_SEEDS
    if is_default and seed in STRANGER_SEEDS:
        world.stranger.start()
    try:
        _simulate(world)
    except Exception as error:
        options = "" if has_failover else " --fixed-master"
        options += "" if steps is None else f" --steps {steps}"
        options += "" if focus is None else f' --focus "{focus}"'
        options += " --uncapped" if is_uncapped else ""
        error.add_note(
            f"reproduce with: .venv/bin/python -m tests.simulator --seed {seed}{options} --trace"
        )
        raise
    return Outcome(
        seed, world.steps, world.all_counts(), trace.hash() if trace is not None else None
    )


def _simulate(world: World) -> None:
    for node in world.nodes:
        world.start_later(node, within=2000)
    if world.profile.starts_after_bootstrap:
        world.clock.wait_for(lambda: world.membership.is_stable, within=seconds(10.0))
    if world.profile.has_failover:
        election_faults.delay_promotions(world)
    for _ in range(world.profile.steps):
        world.run_for(world.random.randint(*world.profile.gap))
        actions.act(world, HANDLERS)
    if world.profile.is_capped:
        check_recovery(world)
    else:
        _check_safety(world)


def _check_safety(world: World) -> None:
    """Stop all faults, and check that no node serves wrong data."""
    world.stop_faults()
    for _ in range(4):
        world.run_for(seconds(2.0))
        for node in world.nodes:
            world.clients.read(node)
    world.run_for(seconds(1.0))


def check_recovery(world: World) -> None:
    """Stop all faults, and check that requests finish and the logs converge (P9)."""
    is_random = bool(world.profile.actions)  # A script inspects the world afterwards.
    if is_random:
        availability.check_majority_recovers(world)
    world.stop_faults()
    deadline = world.clock.now + _recovery_timeout(world)
    append: Append | None = None
    while append is None or not isinstance(append.outcome, Stored):
        if append is None or append.request not in world.clients.waiting:
            world.run_until(world.clock.now + RETRY_INTERVAL)
            append = world.clients.append(concern="all")
        _step_before_deadline(world, deadline, "no append with w=all succeeds")
    _retry_keyed_appends(world)
    while not _has_converged(world) or world.clients.waiting_requests():
        _step_before_deadline(world, deadline, "the logs differ or a request is still waiting")
    _check_final_state(world)
    _check_linearizable_reads(world, deadline)
    _check_receipt(world, deadline)
    world.clients.check_no_read_waits()
    if world.membership.is_stable and is_random:
        availability.check_availability(world)


def _recovery_timeout(world: World) -> int:
    return RECOVERY_TIMEOUT + len(world.faults.lost_segments) * TIME_PER_LOST_SEGMENT


def _retry_keyed_appends(world: World) -> None:
    """Retry some keyed appends, regardless of their earlier responses."""
    keyed_appends = world.clients.keyed_appends
    adopted = [
        keyed_append
        for keyed_append in keyed_appends.recent
        if keyed_appends.is_adopted(keyed_append)
    ]
    sampled = world.random.sample(tuple(keyed_appends.recent), min(2, len(keyed_appends.recent)))
    for keyed_append in (*sampled, *adopted[-1:]):
        keyed_appends.send(keyed_append, concern="all", timeout=None)


def _check_linearizable_reads(world: World, deadline: int) -> None:
    """Check that every node can serve a fresh read of the committed log."""
    reads: dict[str, Read | None] = {node.name: None for node in _members(world)}
    while not all(read is not None and _is_met(read) for read in reads.values()):
        retry_on = [name for name, read in reads.items() if _needs_retry(world, read)]
        if retry_on:
            world.run_until(world.clock.now + RETRY_INTERVAL)
        for name in retry_on:
            reads[name] = world.clients.read(world.node(name), is_linearizable=True, timeout=300)
        _step_before_deadline(world, deadline, f"not all of {reads} succeeded")


def _check_receipt(world: World, deadline: int) -> None:
    """Check that the master confirms that all nodes hold the last entry."""
    receipt = None
    while receipt is None or not isinstance(receipt.outcome, Stored):
        if receipt is None or receipt.request not in world.clients.receipts:
            entry_id = world.checker.committed_id
            receipt = world.clients.request_receipt(entry_id, concern="all", timeout=None)
        _step_before_deadline(world, deadline, f"{receipt} does not succeed")


def _is_met(read: Read) -> bool:
    return read.answer is not None and read.answer.is_fresh_enough


def _needs_retry(world: World, read: Read | None) -> bool:
    """Whether a read must be sent again, because it was not sent, failed or was dropped."""
    if read is None or read.answer is not None:
        return read is None or not _is_met(read)
    return read.request not in world.clients.reads


def _step_before_deadline(world: World, deadline: int, problem: str) -> None:
    if world.clock.now >= deadline:
        timeout_s = _recovery_timeout(world) / UNITS_PER_SECOND
        raise_violation(
            "P9", f"{timeout_s} s after the last fault, {problem}{describe_nodes(world)}"
        )
    world.clock.run_next()


def _members(world: World) -> list[SimNode]:
    """Return the nodes in the master's membership, which a removal may not have changed."""
    members = world.membership.committed
    if members is None:
        return world.membership.nodes
    return [world.membership.node_of(member.node_id) for member in members.nodes]


def _has_converged(world: World) -> bool:
    """Whether all members vote, have the same intact log, and present all of it."""
    master = world.master
    if not world.is_serving or not world.is_idle(master):
        return False
    membership = world.membership
    is_fixed = not world.profile.has_failover or (
        membership.is_restarted and master.core.is_fixed_leader
    )
    is_settled = membership.is_stable and master.rules.leadership.members == membership.committed
    if not (is_fixed or is_settled):
        return False
    logs = set()
    for node in _members(world):
        if (
            node.directory is None
            or node.directory.log.damage
            or node.directory.log.trimmer.missing_range
        ):
            return False
        log, record = node.directory.log, world.checker.nodes[node.name]
        logs.add((log.first_id, log.durable))
        if record.visible_id != log.durable.last_id or not world.is_idle(node):
            return False
        world.checker.check_disk(node.name)
        if record.is_corrupt or record.view.missing_id > world.checker.trimmed_id:
            return False
        if node.completeness.incomplete_log() is not None:
            return False
    return len(logs) == 1


def _check_final_state(world: World) -> None:
    """Check the bytes of every disk for all entries that were guaranteed to survive."""
    checker = world.checker
    if dropped := world.membership.dropped_founders:
        raise_violation("P9", f"{dropped} left the cluster without a request")
    contents = set()
    for node in _members(world):
        checker.check_disk(node.name)
        if checker.nodes[node.name].is_corrupt:
            raise_violation("P9", f"{node.name} has not repaired its log")
        if node.core.state.phase is LinkPhase.STREAMING and node.core.divergence:
            raise_violation("P9", f"{node.name} still reports that {node.core.divergence}")
        if not checker.matches_committed_lines(
            read_lines(node, checker.committed_id), checker.committed_id
        ):
            raise_violation("P5", f"the log of {node.name} differs from the committed log")
        files = checker.nodes[node.name].view.files()
        contents.add(tuple((name, bytes(inode.durable)) for name, inode in files))
    if len(contents) != 1:
        raise_violation("P7", "the nodes have equal heads but different files")
    world.leases.check_final_state(world.master)
    for append in world.clients.stored:
        assert append.first_id is not None
        stored = tuple(checker.messages[append.first_id - 1 : append.last_id])
        if stored != append.messages:
            raise_violation("P2", f"{append} was acknowledged, but the log has {stored}")
