"""How a single voter opens its epoch, and how it is superseded (rules R8 and R9)."""

from __future__ import annotations

import pytest

from replog import __version__
from replog.core import effects as do
from replog.core import events as ev
from replog.core.effects import RefusalReason, Refused, Stored
from replog.core.events import LinkId, PeerIndex
from replog.core.leader.progress import LinkState
from replog.core.leader.single_voter.startup import StartupPhase
from replog.core.messages import Hello, Refusal, RefusalKind, Welcome
from replog.core.types import (
    GENESIS,
    NO_INCARNATION,
    EntryId,
    Epoch,
    Incarnation,
    LogId,
    NodeId,
)
from tests.core.harness.disk import Disk, chain
from tests.core.harness.lone_follower import sent
from tests.core.harness.raft_node import FixedLeaderNode, Node
from tests.core.harness.stepped_world import (
    LOG,
    SteppedWorld,
    deliver_first_message,
    hello,
    outcome_of_an_append,
    refusal,
    serving_world,
    undialled_world,
)

# --- R8: epochs -----------------------------------------------------------------------------


def test_a_new_epoch_is_above_every_epoch_stored_or_heard() -> None:
    world = undialled_world()
    deliver_first_message(world, 0, hello(epoch=6))
    world.step(0, ev.DialFailed(PeerIndex(1), "refused"))
    # The leader has no record of that epoch of its own, so its directory may be a backup.
    assert list(world.nodes[0].jobs) == [do.StoreEpoch(Epoch(7), NodeId("m"), has_lost_tail=True)]


def test_a_new_epoch_is_above_those_of_the_log_whatever_is_stored() -> None:
    """A disk that ignores fsync may keep the batches of an epoch but lose the epoch itself."""
    world = SteppedWorld(1)
    world.hold(0, chain(GENESIS, 3, "a"), epoch=1)
    world.hold(1, [], epoch=1)
    world.begin()
    world.dial_all()
    world.settle()
    assert world.master.leader.epoch == 4
    request = world.append("x", w=2)
    world.settle()
    assert world.outcome(request) == Stored(EntryId(2), EntryId(2), 2, 2)


def test_a_master_begins_while_a_secondary_is_down() -> None:
    """A refused connection or an unknown host name counts as a response."""
    world = SteppedWorld(2)
    for number in range(3):
        world.hold(number, [])
    world.unreachable = {1, 2}
    world.begin()
    world.dial_all()
    world.settle()
    request = world.append("x", w=1)
    world.settle()
    assert world.outcome(request) == Stored(EntryId(1), EntryId(1), 1, 3)


def test_no_secondary_is_welcomed_before_the_epoch_is_durable() -> None:
    world = undialled_world()
    assert not sent(deliver_first_message(world, 0, hello()))
    world.step(0, ev.DialFailed(PeerIndex(1), "refused"))
    effects = world.master.step(ev.EpochStored(Epoch(2)))
    assert [type(message).__name__ for message in sent(effects)] == ["Welcome"]


@pytest.mark.parametrize(
    ("epoch", "owner", "is_lost"), [(1, "n", True), (2, "n", True), (0, "n", False)]
)
def test_leader_learns_of_a_rival_epoch_at_startup(epoch: int, owner: str, is_lost: bool) -> None:
    world = undialled_world()
    deliver_first_message(world, 0, hello(epoch=epoch, owner=owner))
    assert bool(world.master.single_voter.superseded_reason) is is_lost
    if is_lost:
        assert refusal(world.outcome(world.append("x"))) is RefusalReason.SUPERSEDED


def serving_alone(**settings: bool) -> SteppedWorld:
    """Return a world whose master serves in epoch 2 and has heard of no secondary."""
    world = undialled_world(**settings)
    world.unreachable = {1, 2}
    world.dial_all()
    world.settle()
    assert world.master.single_voter.phase is StartupPhase.SERVING
    assert world.master.leader.epoch == 2
    return world


@pytest.mark.parametrize("epoch", [2, 3])
def test_leader_that_learns_of_a_newer_epoch_is_read_only(epoch: int) -> None:
    world = serving_alone()
    deliver_first_message(world, 0, hello(epoch=epoch, owner="n"))
    assert refusal(world.outcome(world.append("x"))) is RefusalReason.SUPERSEDED


@pytest.mark.parametrize("epoch", [2, 3])
def test_restored_leader_adopts_entries_of_its_earlier_runs_that_arrive_late(epoch: int) -> None:
    """The leader reused an epoch number, but has not appended anything in it."""
    world = serving_alone()
    world.hold(1, LOG, commit_id=4, epoch=epoch)
    world.nodes[1].disk.owner = NodeId("m/earlier")
    world.restart(1)
    world.unreachable = {2}
    world.run(400)
    outcome = world.outcome(world.append("x"))
    assert isinstance(outcome, Refused)
    assert "http://s2 may hold them" in outcome.detail, "it knows now that it lost entries"
    world.unreachable = set()
    world.run(400)
    assert world.master.leader.epoch == epoch + 1
    assert world.nodes[0].disk.log == LOG
    stored = world.append("x", w=2)
    world.settle()
    assert isinstance(world.outcome(stored), Stored)


@pytest.mark.parametrize("epoch", [2, 3])
def test_a_master_from_an_old_backup_that_has_appended_is_read_only(epoch: int) -> None:
    world = serving_alone()
    world.append("x", w=1)
    world.settle()
    deliver_first_message(world, 0, hello(epoch=epoch, owner="m/earlier"))
    assert refusal(world.outcome(world.append("y", w=1))) is RefusalReason.SUPERSEDED


def test_one_of_two_processes_on_copied_directories_gives_up() -> None:
    world = serving_alone()
    deliver_first_message(world, 0, hello(epoch=3, owner="m/copy"))
    world.step(0, ev.EpochStored(Epoch(4)))
    assert not world.master.single_voter.superseded_reason
    deliver_first_message(world, 0, hello(epoch=5, owner="m/copy"))
    assert refusal(world.outcome(world.append("x"))) is RefusalReason.SUPERSEDED


def test_reopened_epoch_is_sent_to_the_followers_of_the_previous_one() -> None:
    world = SteppedWorld(2)
    for number in range(3):
        world.hold(number, LOG)
    world.begin()
    world.unreachable = {2}
    world.run(100)
    assert world.master.leader.epoch == 2
    world.step(0, ev.LinkOpened(LinkId(9), PeerIndex(1)))
    world.step(0, ev.Received(LinkId(9), hello("s2", epoch=2, owner="m/earlier")))
    world.unreachable = set()
    world.run(500)
    assert world.nodes[0].disk.epoch == world.nodes[1].disk.epoch == 3
    stored = world.append("x", w=2)
    world.settle()
    assert isinstance(world.outcome(stored), Stored)


def test_epoch_of_another_log_is_ignored() -> None:
    world = serving_alone()
    deliver_first_message(world, 0, hello(log="another", epoch=9, owner="n"))
    stored = world.append("x", w=1)
    world.settle()
    assert isinstance(world.outcome(stored), Stored)


def test_a_refusal_for_a_newer_epoch_makes_the_master_read_only() -> None:
    world = serving_world()
    stale = Refusal(RefusalKind.STALE_EPOCH, "newer", Epoch(9), NodeId("n"))
    world.step(0, ev.Received(LinkId(1), stale))
    assert refusal(world.outcome(world.append("x"))) is RefusalReason.SUPERSEDED


def test_epochs_that_the_old_leader_opened_alone_do_not_stop_its_successor() -> None:
    """The old leader restarted many times with one follower, which connects late."""
    world = SteppedWorld(2)
    for number, epoch in enumerate((1, 1, 7)):
        world.hold(number, LOG[:2], commit_id=2, epoch=epoch)
        world.nodes[number].disk.owner = NodeId("old")
    world.unreachable = {2}
    world.begin(takes_over=True)
    world.run(300)
    world.append("new", w=1)
    world.run(10)
    world.unreachable = set()
    world.run(600)
    stored = world.append("more", w="all")
    world.settle()
    assert isinstance(world.outcome(stored), Stored)
    world.check_at_rest()


def test_take_over_outbids_a_rival_while_its_epoch_is_being_stored() -> None:
    world = SteppedWorld(2)
    world.hold(0, LOG[:2])
    world.nodes[0].disk.owner = NodeId("n")
    world.restart(0)
    assert refusal(world.outcome(world.append("x"))) is RefusalReason.SUPERSEDED
    world.restart(0, takes_over=True)
    deliver_first_message(world, 0, hello(epoch=5, owner="n"))
    world.step(0, ev.DialFailed(PeerIndex(1), "refused"))
    assert world.master.single_voter.phase is StartupPhase.STORING_EPOCH
    deliver_first_message(world, 1, hello("s2", epoch=5, owner="n"))
    assert not world.master.single_voter.superseded_reason, "its own epoch 1005 is above"
    deliver_first_message(world, 1, hello("s2", epoch=1005, owner="n"))
    assert not world.master.single_voter.superseded_reason, (
        "it has no batch yet, so it opens epoch 2005"
    )
    world.step(0, ev.EpochStored(Epoch(1005)))
    assert world.master.single_voter.phase is StartupPhase.STORING_EPOCH, "not epoch 1005 any more"
    world.step(0, ev.EpochStored(Epoch(2005)))
    deliver_first_message(world, 1, hello("s2", epoch=2005, owner="n"))
    assert world.master.single_voter.superseded_reason, "it yields to the other leader"


def test_refused_connection_is_not_a_report_after_damage_at_startup() -> None:
    world = undialled_world(2, damaged=True)
    world.hold(1, LOG[:2], commit_id=2)
    world.hold(2, LOG[:2])
    world.restart(1)
    world.restart(2)
    world.unreachable = {2}
    world.run(400)
    outcome = world.outcome(world.append("x"))
    assert refusal(outcome) is RefusalReason.DAMAGED
    assert isinstance(outcome, Refused)
    assert "http://s2" in outcome.detail
    world.unreachable = set()
    world.run(400)
    again = world.append("x")
    world.settle()
    assert isinstance(world.outcome(again), Stored)
    world.check_at_rest()


def test_repair_at_startup_is_announced_to_streaming_followers() -> None:
    world = undialled_world(4, damaged=True)
    for number in (1, 2):
        world.hold(number, LOG)
        world.restart(number)
    world.run(200)
    world.check_at_rest()


# --- R9: a lost disk ------------------------------------------------------------------------


def test_empty_leader_creates_a_log_at_once_if_no_follower_has_one() -> None:
    world = SteppedWorld(2)
    world.begin()
    world.dial_all()
    world.settle()
    assert world.master.single_voter.phase is StartupPhase.SERVING


def test_an_empty_directory_redials_refused_secondaries_for_a_second() -> None:
    world = SteppedWorld(2)
    world.begin()
    world.unreachable = {1, 2}
    world.dial_all()
    world.tick(99)
    assert world.master.single_voter.phase is StartupPhase.AWAITING_HELLOS
    world.tick(1)
    assert world.master.single_voter.phase is not StartupPhase.AWAITING_HELLOS


@pytest.mark.parametrize("is_late", [False, True])
def test_wiped_leader_refuses_appends_if_another_log_exists(is_late: bool) -> None:
    world = SteppedWorld(2)
    world.hold(1, LOG)
    world.nodes[1].disk.log_id = LogId("older")
    world.begin()
    world.unreachable = {1, 2} if is_late else set()
    world.run(200)
    assert (world.nodes[0].disk.log_id is not None) is is_late
    world.unreachable = set()
    world.run(200)
    outcome = world.outcome(world.append("x"))
    assert refusal(outcome) is RefusalReason.LOG_FOUND_ELSEWHERE
    assert isinstance(outcome, Refused)
    assert "replog restore" in outcome.detail


@pytest.mark.parametrize("emptied", [1, 2])
def test_wiped_leader_remembers_every_follower_that_holds_another_log(emptied: int) -> None:
    world = SteppedWorld(2)
    for number in (1, 2):
        world.hold(number, LOG)
        world.nodes[number].disk.log_id = LogId("older")
    world.begin()
    world.run(200)
    voter, link = world.master.single_voter, LinkId(999)
    voter.handle_hello(
        link,
        emptied - 1,
        Hello(1, NodeId("new"), None, Epoch(0), None, 0.0, release=__version__),
        [],
    )
    assert voter.foreign_log_reason.startswith(world.nodes[3 - emptied].name)
    assert voter.state.log_id is None


def test_shared_log_continues_despite_a_follower_with_a_foreign_log() -> None:
    world = SteppedWorld(2)
    world.hold(0, LOG)
    world.hold(1, LOG)
    world.hold(2, LOG)
    world.nodes[2].disk.log_id = LogId("older")
    world.begin()
    world.run(100)
    request = world.append("x", w=2)
    world.settle()
    assert isinstance(world.outcome(request), Stored)
    assert world.master.leader.replicas.peers[1].display_state is LinkState.DIVERGED


def test_follower_accepts_one_of_two_processes_on_copied_directories() -> None:
    secondary = Node("http://s", False, (), Disk(NodeId("s"))).new_core(min)
    refusals = []
    for link, leader in ((LinkId(1), "first"), (LinkId(2), "second"), (LinkId(3), "first")):
        secondary.step(ev.LinkOpened(link))
        welcome = Welcome(
            LogId("log"),
            NodeId("m"),
            Epoch(2),
            "http://m",
            (),
            Incarnation(leader),
            release=__version__,
        )
        effects = secondary.step(ev.Received(link, welcome))
        refusals += [received for received in sent(effects) if isinstance(received, Refusal)]
        secondary.step(ev.EpochStored(Epoch(2)))
    (refusal,) = refusals
    assert refusal.kind is RefusalKind.STALE_EPOCH
    assert refusal.epoch_owner == "m/first"


def test_restarted_leader_opens_an_epoch_above_those_of_its_earlier_runs() -> None:
    disk = Disk(NodeId("m"), log_id=LogId("log"), epoch=Epoch(2), owner=NodeId("m/earlier"))
    disk.urls = ("http://m", "http://s0")
    node = FixedLeaderNode("http://m", True, ("http://s0",), disk)
    node.start(min, incarnation=NO_INCARNATION)
    master = node.core
    master.step(ev.LinkOpened(LinkId(1), PeerIndex(0)))
    hello = Hello(
        1, NodeId("s"), LogId("log"), Epoch(2), NodeId("m/earlier"), 0.0, release=__version__
    )
    effects = master.step(ev.Received(LinkId(1), hello))
    assert do.StoreEpoch(Epoch(3), NodeId("m")) in effects


# --- meeting another leader ------------------------------------------------------------------


@pytest.mark.parametrize(("epoch", "gives_way"), [(1, False), (2, True)])
def test_of_two_masters_the_one_with_the_lower_epoch_gives_way(
    epoch: int, *, gives_way: bool
) -> None:
    world = serving_world()
    assert isinstance(outcome_of_an_append(world), Stored)
    result = Refusal(RefusalKind.NOT_A_SECONDARY, "no", Epoch(epoch), NodeId("x/run"), LogId("log"))
    if epoch == 1:
        world.master.leader.epoch = world.master.single_voter.claimed_epoch = Epoch(2)
    world.step(0, ev.Received(next(iter(world.wires)), result))
    assert bool(world.master.single_voter.superseded_reason) is gives_way


def test_leader_dialled_as_a_follower_refuses_with_its_epoch() -> None:
    assert undialled_world().master.single_voter.refusal_for_other_leader().epoch_owner is None
    world = serving_world()
    result = world.master.single_voter.refusal_for_other_leader()
    assert (result.epoch, result.epoch_owner, result.log_id) == (
        Epoch(1),
        NodeId("m"),
        LogId("log"),
    )
    world.master.single_voter.superseded_reason = "by another"
    assert world.master.single_voter.refusal_for_other_leader().epoch_owner is None


def test_leader_of_another_log_is_not_a_rival() -> None:
    world = serving_world()
    link = next(iter(world.wires))
    refusal = Refusal(RefusalKind.NOT_A_SECONDARY, "no", Epoch(9), NodeId("x"), LogId("other"))
    world.step(0, ev.Received(link, refusal))
    assert not world.master.single_voter.superseded_reason


def test_wiped_leader_creates_no_log_after_meeting_another_leader() -> None:
    """It reaches only its successor, whose refusal names the existing log."""
    world = SteppedWorld(1)
    world.begin()
    result = Refusal(RefusalKind.NOT_A_SECONDARY, "no", Epoch(9), NodeId("x/run"), LogId("log"))
    deliver_first_message(world, 0, result)
    world.unreachable = {1}
    world.run(300)
    assert refusal(world.outcome(world.append("x"))) is RefusalReason.LOG_FOUND_ELSEWHERE
    assert world.nodes[0].disk.log_id is None


def test_leader_that_starts_beside_an_active_leader_gives_way() -> None:
    world = undialled_world()
    result = Refusal(RefusalKind.NOT_A_SECONDARY, "no", Epoch(9), NodeId("x/run"), LogId("log"))
    deliver_first_message(world, 0, result)
    assert refusal(world.outcome(world.append("x"))) is RefusalReason.SUPERSEDED
