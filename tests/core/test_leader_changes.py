"""When the leadership changes and when it stays: slow disks, outages, and the logged causes."""

from __future__ import annotations

from collections import Counter

import pytest

from replog.core.effects import LogEvent, LogMessage, Stored
from replog.core.election_causes import ElectionCause
from replog.core.events import DiskProgressed, LeaderTransferRequested
from replog.core.messages import Damage
from replog.core.raft import Raft
from replog.core.timeouts import derive_timeouts
from replog.core.types import GENESIS, TICK_S, ticks
from tests.core.harness.disk import damage_found
from tests.core.harness.raft_scenarios import bootstrap
from tests.core.harness.raft_world import DiskFault, RaftWorld


def cluster(seed: int = 1, *, election_timeouts_s=(1.6, 1.6, 1.6)) -> RaftWorld:
    """Return an idle cluster that `a` leads."""
    world = RaftWorld(seed, nodes=len(election_timeouts_s), late="abcde")
    world.redial, world.latency, world.disk = (10, 10), 1, 0
    for node, seconds in zip(world.nodes.values(), election_timeouts_s, strict=True):
        node.timeouts = derive_timeouts(seconds)
        world.start(node.name)
    bootstrap(world).run(2.0)
    return world


def append(world: RaftWorld) -> float:
    """Append on the leader until that succeeds, and return how many seconds it took."""
    started_at = world.now
    for _ in range(20):
        world.run_until(lambda: world.master and world.master.core.leader.is_serving)
        text = b"%d" % world.requests
        world.append(world.master.name, text, concern="majority")
        world.run_until(lambda text=text: world.outcomes[text])
        if isinstance(world.outcomes[text][0], Stored):
            return (world.now - started_at) * TICK_S
    raise AssertionError(f"no append succeeded: {world}")


def keep_appending(world: RaftWorld, seconds: float) -> None:
    end = world.now + ticks(seconds)
    while world.now < end:
        append(world)
        world.run(0.2)


def elections(world: RaftWorld) -> Counter:
    return sum((node.core.elections_won for node in world.nodes.values() if node.core), Counter())


def await_successor(world: RaftWorld, *, within_s: float) -> None:
    world.run_until(lambda: world.master and world.master.name != "a", within_s=within_s)


# --- slow disks ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_leader_stays_while_all_disks_are_slow(seed: int) -> None:
    world = cluster(seed)
    keep_appending(world, 1.0)
    world.disk_faults = dict.fromkeys(world.nodes, DiskFault.SLOW)
    for _ in range(15):
        world.slow_disk = ticks(world.random.uniform(1.0, 6.0))
        append(world)
    assert not elections(world)


def test_leader_stays_while_its_batch_waits_behind_fsyncs_that_complete() -> None:
    world = cluster()
    world.disk_faults = {"a": DiskFault.HUNG}
    world.append("a", b"x")
    for _ in range(4):
        world.run(3.0)
        world.deliver(world.nodes["a"], DiskProgressed())
    assert not elections(world)
    await_successor(world, within_s=4.5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_leader_with_the_only_slow_disk_is_replaced_once(seed: int) -> None:
    world = cluster(seed)
    world.disk_faults, world.slow_disk = {"a": DiskFault.SLOW}, ticks(1.0)
    keep_appending(world, 13.0)
    assert append(world) < 0.1
    keep_appending(world, 20.0)
    assert elections(world) == {ElectionCause.DISK_SLOW: 1}
    assert all(isinstance(one, Stored) for outcomes in world.outcomes.values() for one in outcomes)


@pytest.mark.parametrize("other", ["is down", "is slow"])
def test_slow_leader_stays_if_no_majority_would_be_fast_without_it(other: str) -> None:
    world = cluster()
    world.disk_faults, world.slow_disk = {"a": DiskFault.SLOW}, ticks(1.0)
    if other == "is down":
        world.stop("b", power=False)
    else:
        world.disk_faults["b"] = DiskFault.SLOW
    keep_appending(world, 30.0)
    assert not elections(world)


def test_leader_stays_after_occasional_slow_batches() -> None:
    world = cluster()
    for _ in range(8):
        world.disk_faults = {"a": DiskFault.SLOW}
        append(world)
        append(world)
        world.disk_faults.clear()
        append(world)
    assert not elections(world)


def test_transfer_prefers_the_follower_with_a_fast_disk() -> None:
    world = cluster()
    world.disk_faults = {"b": DiskFault.SLOW}
    append(world)
    world.run(3.0)
    world.deliver(world.master, LeaderTransferRequested())
    await_successor(world, within_s=1.0)
    assert world.master.name == "c"


@pytest.mark.parametrize("transferee", "bc")
def test_slow_disk_does_not_redirect_a_requested_transfer(transferee: str) -> None:
    world = cluster()
    world.disk_faults, world.slow_disk = {"a": DiskFault.SLOW}, ticks(0.4)
    append(world)
    append(world)
    world.run(7.0)
    world.append("a", b"the third slow batch")
    world.deliver(world.master, LeaderTransferRequested(transferee))
    await_successor(world, within_s=1.0)
    assert (world.master.name, elections(world)) == (transferee, {ElectionCause.TRANSFER: 1})


def test_leadership_does_not_alternate_between_two_nodes_with_full_disks() -> None:
    world = cluster(election_timeouts_s=(1.6,) * 5)
    world.disk_faults = dict.fromkeys("ab", DiskFault.LOG_FULL)
    world.append("a", b"refused")
    world.run_until(lambda: world.master and world.master.name not in "ab", within_s=15.0)
    assert append(world) < 1.0


# --- the election timeout -----------------------------------------------------------------------


def pause(world: RaftWorld, seconds: float) -> None:
    world.pause("a")
    world.run(seconds)
    world.wake("a")


def close_links(world: RaftWorld, seconds: float) -> None:
    world.hang = 1
    world.cut("a", silently=0.0)
    world.run(seconds)
    world.heal()


def stall_disk(world: RaftWorld, seconds: float) -> None:
    world.disk_faults = {"a": DiskFault.HUNG}
    world.append("a", b"stalled %d" % world.requests)
    world.run(seconds)
    world.disk_faults.clear()


@pytest.mark.parametrize("outage", [pause, close_links, stall_disk])
@pytest.mark.parametrize(("timeout_s", "is_replaced"), [(1.6, True), (10.0, False)])
def test_raised_election_timeout_outlasts_an_outage(outage, timeout_s, is_replaced) -> None:
    world = cluster(election_timeouts_s=(timeout_s,) * 3)
    outage(world, 8.0)
    world.run(15.0)
    assert (world.master.name != "a") is is_replaced


@pytest.mark.parametrize("outage", [pause, close_links, stall_disk])
def test_outage_longer_than_a_raised_election_timeout_replaces_the_leader(outage) -> None:
    world = cluster(election_timeouts_s=(5.0,) * 3)
    outage(world, 12.0)
    assert elections(world).total() == 1


def test_killed_leader_is_replaced_at_once_despite_a_raised_election_timeout() -> None:
    world = cluster(election_timeouts_s=(30.0,) * 3)
    world.stop("a", power=False)
    await_successor(world, within_s=2.0)


def test_former_leader_does_not_wait_for_a_raised_election_timeout() -> None:
    world = cluster(election_timeouts_s=(10.0,) * 3)
    for name in "bc":
        world.stop(name, power=False)
    world.append("a", b"only a has this, so only a can win")
    world.run_until(lambda: world.master is None)
    world.start("b")
    world.run_until(lambda: world.master, within_s=3.0)


@pytest.mark.parametrize("timeouts_s", [(60.0, 1.0, 1.6), (1.0, 60.0, 60.0)])
def test_idle_leader_stays_if_the_election_timeouts_differ(timeouts_s) -> None:
    world = cluster(election_timeouts_s=timeouts_s)
    world.run(30.0)
    assert not elections(world)


# --- causes -------------------------------------------------------------------------------------


@pytest.fixture
def logged(monkeypatch) -> dict[LogEvent, str]:
    """The text of the latest log message of each kind, from any node."""
    texts, step = {}, Raft.step

    def record(core, event):
        effects = step(core, event)
        texts.update((one.event, one.text) for one in effects if isinstance(one, LogMessage))
        return effects

    monkeypatch.setattr(Raft, "step", record)
    return texts


def fill_disk(world: RaftWorld) -> None:
    world.disk_faults = {"a": DiskFault.LOG_FULL}
    world.append("a", b"refused")


def slow_disk(world: RaftWorld) -> None:
    world.disk_faults = {"a": DiskFault.SLOW}
    keep_appending(world, 10.0)


def damage_log(world: RaftWorld) -> None:
    close = world.close  # it drops the messages in flight, whereas a real link sends them first
    world.close = lambda *link: world.after(2, lambda: close(*link))
    damage = Damage(GENESIS, 0, "segment", 0, "a bit flipped", 0)
    world.deliver(world.master, damage_found(damage))
    world.run(0.1)
    world.pause("a")  # it cannot repair a range that is not really damaged


def transfer(cause: ElectionCause):
    return lambda world: world.deliver(world.master, LeaderTransferRequested(cause=cause))


@pytest.mark.parametrize(
    ("fault", "cause", "old_leader_says"),
    [
        (transfer(ElectionCause.TRANSFER), ElectionCause.TRANSFER, "transfer was requested"),
        (transfer(ElectionCause.SHUTDOWN), ElectionCause.SHUTDOWN, "shutting down"),
        (lambda world: stall_disk(world, 5.0), ElectionCause.DISK_STALLED, "disk stopped"),
        (fill_disk, ElectionCause.DISK_FULL, "disk was full"),
        (slow_disk, ElectionCause.DISK_SLOW, "disk was much slower"),
        (damage_log, ElectionCause.LOG_DAMAGED, "log is damaged"),
        (lambda world: pause(world, 4.0), ElectionCause.LEADER_SILENT, "was paused"),
        (lambda world: close_links(world, 4.0), ElectionCause.LEADER_DISCONNECTED, "unreachable"),
    ],
)
def test_old_and_new_leader_log_the_cause(logged, fault, cause, old_leader_says) -> None:
    world = cluster()
    fault(world)
    await_successor(world, within_s=6.0)
    world.run(0.5)
    assert elections(world) == {cause: 1}
    assert cause.description in logged[LogEvent.ELECTED]
    assert old_leader_says in logged[LogEvent.STEPPED_DOWN]
