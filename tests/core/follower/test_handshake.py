"""What a follower takes from its leader's `Welcome`, and when it truncates its log."""

from __future__ import annotations

import pytest

from replog.core import effects as do
from replog.core import events as ev
from replog.core.messages import (
    Acknowledgement,
    CommitUpdate,
    Damage,
    Fetch,
    FetchEnd,
    Heartbeat,
    Hello,
    LogReport,
    ReadIndexResponse,
    Refusal,
    StreamStart,
    Truncate,
)
from replog.core.types import GENESIS, Position
from tests.core.harness.disk import chain, frame
from tests.core.harness.lone_node import LoneNode, changed_to, membership, welcome

LOG = chain(GENESIS, 1, "one", "two", "three", "four")
LOST_TAIL = do.StoreTailLoss(is_resolved=False)

# --- welcome ----------------------------------------------------------------------------------


@pytest.mark.parametrize("has_lost_tail", [False, True])
def test_report_says_whether_an_intact_log_has_lost_its_tail(has_lost_tail) -> None:
    [report] = LoneNode(has_lost_tail=has_lost_tail).boot().greet(welcome()).of(LogReport)
    assert report.has_lost_tail is has_lost_tail


def test_welcome_is_recorded_and_stored_only_where_it_is_new() -> None:
    node = LoneNode().boot()
    message = welcome(member_urls=tuple("abc"), has_failover=True, is_commit_provisional=True)
    effects = node.greet(message)
    assert effects.of(do.StoreMemberUrls | do.CloseLink) == [do.StoreMemberUrls(tuple("abc"))]
    assert node.core.state.leader_has_failover
    assert node.core.state.is_leader_commit_provisional
    assert not node.receive("a", message).of(do.StoreMemberUrls | do.StoreLogId)


def test_node_that_has_accepted_no_leader_in_an_epoch_accepts_any() -> None:
    assert LoneNode("", owner="").boot().greet(welcome("c")).of(LogReport)


@pytest.mark.parametrize(
    ("accepted_loss", "commit_index"),
    [(Position(2, 1), 2), (Position(2, 3), 3), (Position(1, 3), 5)],
)
def test_loss_accepted_in_a_later_epoch_lowers_the_commit_index(accepted_loss, commit_index):
    effects = LoneNode(committed=5).boot().greet(welcome("c", 2, accepted_loss=accepted_loss))
    assert [report.committed_id for report in effects.of(LogReport)] == [commit_index]


@pytest.mark.parametrize(
    ("updates", "committed_id", "commit_index"), [([], 2, 2), ([], 3, 5), ([2, 1], 1, 2)]
)
def test_commit_index_falls_to_that_of_a_leader_whose_commits_are_all_here(
    updates, committed_id, commit_index
) -> None:
    node = LoneNode(committed=5).boot().follow()
    node.receive("a", *(CommitUpdate(1, one) for one in updates))
    node.receive("a", Heartbeat(1, committed_id=committed_id, follower_tick=1))
    assert node.core.state.commit_index == commit_index


@pytest.mark.parametrize(
    ("before", "after"), [(CommitUpdate(1, 4), StreamStart), (StreamStart, CommitUpdate(2, 4))]
)
def test_commit_index_and_match_index_of_different_leaders_show_nothing(before, after) -> None:
    node = LoneNode("", log=LOG[:], committed=0).boot()
    for name, epoch, message in (("a", 1, before), ("c", 2, after)):
        node.greet(welcome(name, epoch))
        node.receive(name, StreamStart(node.disk.head) if message is StreamStart else message)
    assert node.core.state.visible_id == 0


def test_commit_index_covers_exactly_the_committed_entries_that_are_stored() -> None:
    node = LoneNode("", log=LOG[:2], committed=0).boot().follow()
    node.receive("a", CommitUpdate(1, 2))
    assert node.core.state.commit_index == 2
    node.receive("a", frame(LOG[2:3], committed=9))
    assert node.core.state.commit_index == 3


def test_batches_that_are_still_queued_are_dropped_with_their_link() -> None:
    node = LoneNode("", log=LOG[:2]).boot().follow()
    node.is_disk_hung = True
    node.receive("a", frame(LOG[2:3]), frame(LOG[3:]))
    node.deliver(ev.LinkClosed("from a", "gone"))
    node.resume_disk()
    assert node.disk.log == LOG[:3]


def test_acknowledgement_names_the_segments_that_are_missing() -> None:
    node = LoneNode().boot().follow()
    effects = node.deliver(ev.LogStartChanged(Damage(GENESIS, 1, "segment", 0, "missing", 1)))
    assert effects.of(Acknowledgement) == [Acknowledgement(node.disk.head, None, 1)]


@pytest.mark.parametrize(
    ("committed", "damaged_id", "lost_through_id"), [(2, None, 0), (5, None, 5), (0, 2, 4)]
)
def test_hello_says_how_far_a_log_with_losses_once_reached(committed, damaged_id, lost_through_id):
    node = LoneNode("", log=LOG[:], committed=committed)
    if damaged_id:
        node.disk.corrupt(damaged_id, damaged_id)
    [hello] = node.boot().deliver(ev.LinkOpened("from a")).of(Hello)
    assert hello.lost_through_id == lost_through_id


def test_hello_announces_an_epoch_only_once_it_is_durable() -> None:
    node = LoneNode().boot()

    def announced(link: str) -> tuple[int, str]:
        [hello] = node.deliver(ev.LinkOpened(link)).of(Hello)
        return hello.epoch, hello.epoch_owner

    node.is_disk_hung = True
    node.ask_for_vote("c", 2)
    node.ask_for_vote("c", 3)
    assert announced("first") == (1, "a")
    node.finish_write()  # Only epoch 2 is stored.
    assert announced("second")[0] < 3
    node.resume_disk()
    assert announced("third") == (3, "c")


@pytest.mark.parametrize("is_damaged", [False, True])
def test_only_damage_withdraws_committed_entries_at_the_start(is_damaged) -> None:
    node = LoneNode(committed=3)
    if is_damaged:
        node.disk.corrupt(2, 2)
    assert node.boot().core.state.has_withdrawn_entries is is_damaged


def test_truncation_of_a_corrupt_tail_withdraws_its_visible_entries() -> None:
    node = LoneNode().boot().follow()
    node.find_damage(2, None)
    assert do.MakeVisible(1) in node.deliver(ev.LogTruncated(node.disk.log[1].head, 9))
    assert node.core.state.has_withdrawn_entries


# --- heartbeats and late results --------------------------------------------------------------


def test_follower_applies_the_log_start_of_its_leader_once_their_logs_match() -> None:
    node = probing()
    assert node.receive("c", Heartbeat(2, log_start_id=9, follower_tick=1, is_voter=True)) == []
    assert not node.core.state.is_confirmed_voter
    node.receive("c", StreamStart(node.disk.head))
    assert node.receive("c", Heartbeat(1, log_start_id=3)) == []
    effects = node.receive("c", *(Heartbeat(2, log_start_id=one, is_voter=True) for one in (3, 2)))
    assert effects == [do.Trim(3), do.Trim(2)]
    assert (node.core.state.retention.first_id, node.core.state.is_confirmed_voter) == (3, True)


def test_new_leader_must_confirm_again_that_the_follower_votes() -> None:
    node = LoneNode().boot().follow()
    node.receive("a", Heartbeat(1, is_voter=True))
    assert node.core.state.is_confirmed_voter
    assert not node.follow("c", 2).core.state.is_confirmed_voter


def test_only_a_confirmed_leader_of_the_current_epoch_makes_a_follower_fresh() -> None:
    node = LoneNode().boot().follow()
    node.read(is_linearizable=True)
    node.receive("a", Heartbeat(1, committed_id=2), ReadIndexResponse(2, 1, 2))
    assert node.core.follower.reads.lag is None


def test_duplicate_is_acknowledged_only_if_it_is_durable_and_its_stream_continues() -> None:
    def found(link: str, batch) -> ev.HeadsFound:
        return ev.HeadsFound(link, (batch.head,), (True,))

    assert probing().deliver(found("from c", LOG[0])) == []
    node = LoneNode("", log=LOG[:2]).boot().follow()
    assert node.deliver(found("from c", LOG[0])) == []
    assert node.deliver(found("from a", LOG[2])).of(do.CloseLink)


# --- truncation -------------------------------------------------------------------------------


def probing(*, uses_elections=True, epoch=2, committed=1, is_damaged=False) -> LoneNode:
    """Return a follower with four entries, whose log `c` is comparing with its own."""
    node = LoneNode("", log=LOG[:], committed=committed).boot()
    if uses_elections:
        node.deliver(changed_to(membership("abc")))
    if is_damaged:
        node.find_damage(3, 3)
    node.greet(welcome("c", epoch))
    node.is_disk_hung = True
    return node


DISPOSABLE, KEPT, TRIMMED = (
    {"is_uncommitted": True},
    {},
    {"is_trimmed": True, "is_uncommitted": True},
)


@pytest.mark.parametrize(
    ("follower", "log_start_id", "label", "is_tail_lost"),
    [
        ({}, 0, DISPOSABLE, False),
        ({"epoch": 1001}, 0, KEPT, False),
        ({"uses_elections": False}, 0, KEPT, False),
        ({}, 3, DISPOSABLE, False),
        ({"is_damaged": True}, 0, DISPOSABLE, False),
        ({"is_damaged": True}, 4, KEPT, True),
        ({"is_damaged": True}, 5, TRIMMED, False),
        ({"is_damaged": True, "uses_elections": False}, 3, KEPT, False),
    ],
)
def test_truncation_keeps_a_copy_and_records_a_loss_where_entries_may_be_committed(
    follower, log_start_id, label, is_tail_lost
) -> None:
    effects = probing(**follower).receive("c", Truncate(LOG[0].head, log_start_id))
    assert effects == [LOST_TAIL] * is_tail_lost + [do.TruncateLog(LOG[0].head, **label)]


@pytest.mark.parametrize(("log_start_id", "is_refused"), [(2, True), (3, False)])
def test_committed_entries_are_discarded_only_if_the_leader_trimmed_them(log_start_id, is_refused):
    effects = probing(committed=2).receive("c", Truncate(GENESIS, log_start_id))
    [outcome] = effects.of(Refusal | do.TruncateLog)
    assert isinstance(outcome, Refusal) is is_refused


def test_only_the_leader_that_is_comparing_the_logs_can_truncate_within_the_log() -> None:
    node, request = probing(), Truncate(LOG[0].head)
    node.deliver(ev.LinkOpened("from a"))
    assert node.receive("a", request) == []
    assert node.receive("c", StreamStart(node.disk.head), request) == []
    [beyond] = chain(LOG[-1].head, 2, "five")
    assert probing().receive("c", Truncate(beyond.head)).of(do.CloseLink)


@pytest.mark.parametrize(("kept", "hidden"), [(1, [do.MakeVisible(1)]), (2, []), (3, [])])
def test_truncation_of_visible_entries_hides_them_and_makes_the_lag_unknown(kept, hidden) -> None:
    node = LoneNode("", log=LOG[:]).boot().follow()
    node.receive("a", Heartbeat(1, committed_id=2, follower_tick=1))
    assert node.deliver(ev.LogTruncated(LOG[kept - 1].head)).of(do.MakeVisible) == hidden
    assert (node.core.follower.reads.lag is None) is bool(hidden)


# --- truncation during a repair ---------------------------------------------------------------


def repairing(**follower) -> LoneNode:
    """Return a follower that is fetching the third of its four entries from `c`."""
    node = probing(is_damaged=True, **follower)
    assert node.receive("c", StreamStart(LOG[1].head)).of(Fetch)
    return node


NOT_IN_LEADER_LOG = [FetchEnd(LOG[1].head, is_found=True)] * 2


@pytest.mark.parametrize(
    ("follower", "epoch", "outcome"),
    [
        ({"committed": 2}, 2, [do.StoreTailLoss, do.TruncateLog]),
        ({"committed": 3}, 2, [do.StoreTailLoss, do.TruncateLog]),
        ({"committed": 3, "uses_elections": False}, 2, [do.TruncateLog]),
        ({"committed": 4}, 2, [do.Send, do.CloseLink]),
        ({"committed": 3}, 1, []),
    ],
)
def test_range_that_the_leader_lacks_is_truncated_unless_a_later_entry_is_committed(
    follower, epoch, outcome
) -> None:
    node = repairing(**follower)
    node.receive("c", *NOT_IN_LEADER_LOG)
    effects = node.receive("c", Heartbeat(epoch, committed_id=2, follower_tick=1))
    assert [type(one) for one in effects if not isinstance(one, do.LogMessage)] == outcome


@pytest.mark.parametrize(("committed", "outcome"), [(2, do.TruncateLog), (3, Refusal)])
def test_diverged_range_without_entries_is_truncated_unless_a_later_entry_is_committed(
    committed, outcome
) -> None:
    node = LoneNode("", log=LOG[:], committed=committed)
    damage = node.disk.corrupt(3, 2)
    node.boot().follow("c", 2)
    effects = node.deliver(ev.RepairFailed(damage, "it differs", has_diverged=True))
    assert [type(one) for one in effects.of(do.TruncateLog | Refusal)] == [outcome]


@pytest.mark.parametrize(
    ("fetched", "log_start_id", "reconnects"),
    [
        (NOT_IN_LEADER_LOG, 5, True),
        (NOT_IN_LEADER_LOG, 4, False),
        ([], 5, False),
        ([frame(LOG[2:3]), FetchEnd(LOG[2].head, is_found=True)], 5, False),
    ],
)
def test_idle_repair_ends_once_the_leader_has_trimmed_the_whole_log(
    fetched, log_start_id, reconnects
) -> None:
    node = repairing()
    node.receive("c", *fetched)
    heartbeat = Heartbeat(2, committed_id=9, follower_tick=1, log_start_id=log_start_id)
    assert bool(node.receive("c", heartbeat).of(do.CloseLink)) is reconnects


def test_repair_that_is_being_stored_delays_the_next_report_and_truncates_nothing() -> None:
    node = repairing()
    node.receive("c", frame(LOG[2:3]), FetchEnd(LOG[2].head, is_found=True))
    assert not node.receive("c", welcome("c", 2)).of(LogReport)
    effects = node.deliver(ev.RepairFailed(node.disk.damage[0], "it differs", has_diverged=True))
    assert effects.of(LogReport)
    assert not effects.of(do.TruncateLog)


def test_node_without_a_leader_fetches_from_the_nodes_that_have_said_hello() -> None:
    node = LoneNode().boot(connects="c")
    node.open_link("a")
    node.find_damage(1, 1)
    assert node.tick().receivers(Fetch) == "c"
