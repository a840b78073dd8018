"""One simulation run: a seed's appends, reads and faults, then recovery and final checks.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass

from replog.core.effects import Refused
from tests.simulator.actions import act
from tests.simulator.clock import seconds
from tests.simulator.invariants import SEGMENTS
from tests.simulator.profile import draw_profile
from tests.simulator.reader_threads import read_lines
from tests.simulator.requests import Append, Read
from tests.simulator.rng import FastRandom
from tests.simulator.shell import SimNode
from tests.simulator.violation import Violation, raise_violation
from tests.simulator.world import Trace, World

RECOVERY_TIMEOUT = seconds(60.0)
"""How long the cluster may take to recover after the last fault (P9)."""
RETRY_INTERVAL = seconds(0.5)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The event counts of a run, and the hash of its trace if it was traced."""

    seed: int
    steps: int
    counts: dict[str, int]
    trace_hash: str | None


def run(
    seed: int,
    *,
    steps: int | None = None,
    focus: str | None = None,
    is_capped: bool = True,
    trace: Trace | None = None,
) -> Outcome:
    """Run one history. If `is_capped`, no fault destroys the last copy of any entry.

    Raises:
        AssertionError: A guarantee or an internal assertion failed. The exception's note contains
            the command that replays the history.
    """
    try:
        world = _simulate(seed, steps=steps, focus=focus, is_capped=is_capped, trace=trace)
    except Exception as error:
        options = "" if steps is None else f" --steps {steps}"
        options += "" if focus is None else f' --focus "{focus}"'
        options += "" if is_capped else " --uncapped"
        error.add_note(
            f"reproduce with: .venv/bin/python -m tests.simulator --seed {seed}{options} --trace"
        )
        raise
    return Outcome(
        seed, world.steps, world.all_counts(), trace.hash() if trace is not None else None
    )


def run_mixed(seed: int) -> Outcome:
    """Run a history, every fourth one uncapped."""
    return run(seed, is_capped=seed % 4 != 3)


def _simulate(
    seed: int, *, steps: int | None, focus: str | None, is_capped: bool, trace: Trace | None
) -> World:
    random = FastRandom(seed)
    profile = draw_profile(random, steps=steps, focus=focus, is_capped=is_capped)
    world = World(random, profile, trace)
    if trace is not None:
        world.add_trace(None, f"seed {seed}: {world.profile}")
    for node in world.nodes:
        world.start_later(node, within=2000)
    for _ in range(world.profile.steps):
        world.run_until(world.clock.now + random.randint(*world.profile.gap))
        act(world)
    if is_capped:
        _check_recovery(world)
    else:
        _check_safety(world)
    return world


def _check_safety(world: World) -> None:
    """Stop all faults, and check that no node serves wrong data."""
    world.stop_faults()
    for _ in range(4):
        world.run_for(seconds(2.0))
        for node in world.nodes:
            world.clients.read(node)
    world.run_for(seconds(1.0))


def _check_recovery(world: World) -> None:
    """Stop all faults, and check that requests finish and the logs converge (P9)."""
    world.stop_faults()
    deadline = world.clock.now + RECOVERY_TIMEOUT
    append: Append | None = None
    while append is None or append.outcome is None or isinstance(append.outcome, Refused):
        if append is None or append.request not in world.clients.waiting:
            world.run_until(world.clock.now + RETRY_INTERVAL)
            append = world.clients.append(concern="all")
        _step_before_deadline(world, deadline, f"{append} has no response")
    _retry_keyed_appends(world)
    while not _has_converged(world) or world.clients.waiting_requests():
        _step_before_deadline(world, deadline, "the logs differ or a request is still waiting")
    _check_linearizable_reads(world, deadline)
    _check_final_state(world)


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
    reads: dict[str, Read | None] = {node.name: None for node in world.nodes}
    while not all(read is not None and _is_met(read) for read in reads.values()):
        retry_on = [name for name, read in reads.items() if _needs_retry(world, read)]
        if retry_on:
            world.run_until(world.clock.now + RETRY_INTERVAL)
        for name in retry_on:
            reads[name] = world.clients.read(world.node(name), is_linearizable=True, timeout=300)
        _step_before_deadline(world, deadline, f"not all of {reads} succeeded")


def _is_met(read: Read) -> bool:
    return read.answer is not None and read.answer.is_fresh_enough


def _needs_retry(world: World, read: Read | None) -> bool:
    """Whether a read must be sent again, because it was not sent, failed or was dropped."""
    if read is None or read.answer is not None:
        return read is None or not _is_met(read)
    return read.request not in world.clients.reads


def _step_before_deadline(world: World, deadline: int, problem: str) -> None:
    if world.clock.now >= deadline:
        states = "; ".join(_describe_node(world, node) for node in world.nodes)
        states += f"; waiting: {world.clients.waiting_requests()}"
        raise Violation(
            f"P9: {RECOVERY_TIMEOUT / 10_000} s after the last fault, {problem}: {states}"
        )
    world.clock.run_next()


def _describe_node(world: World, node: SimNode) -> str:
    if node.directory is None:
        return f"{node.name} is down"
    log, visible_id = node.directory.log, world.checker.nodes[node.name].visible_id
    return f"{node.name} holds {log.durable}, visible id {visible_id}, damage {log.damage}"


def _has_converged(world: World) -> bool:
    """Whether all nodes have the same intact log and have made all of it visible."""
    heads = set()
    for node in world.nodes:
        if node.directory is None or node.directory.log.damage or node.directory.log.missing_range:
            return False
        heads.add(node.directory.log.durable)
        record = world.checker.nodes[node.name]
        if record.visible_id != node.directory.log.durable.last_id:
            return False
        if record.is_corrupt:
            world.checker.check_disk(node.name)
            return False
    return len(heads) == 1


def _check_final_state(world: World) -> None:
    """Check the bytes of every disk for all entries that were guaranteed to survive."""
    checker = world.checker
    world.clients.check_no_read_waits()
    contents = set()
    for node in world.nodes:
        checker.check_disk(node.name)
        if checker.nodes[node.name].is_corrupt:
            raise_violation("P9", f"{node.name} has not repaired its log")
        if not checker.matches_committed_lines(
            read_lines(node, checker.committed_id), checker.committed_id
        ):
            raise_violation("P5", f"the log of {node.name} differs from the committed log")
        files = node.disk.durable_files(SEGMENTS)
        contents.add(tuple((name, bytes(inode.durable)) for name, inode in files))
    if len(contents) != 1:
        raise_violation("P7", "the nodes have equal heads but different files")
    for append in world.clients.stored:
        assert append.first_id is not None
        stored = tuple(checker.messages[append.first_id - 1 : append.last_id])
        if stored != append.messages:
            raise_violation("P2", f"{append} was acknowledged, but the log has {stored}")
