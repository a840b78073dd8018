"""When a leader serves reads and read indexes, and how it confirms its leadership."""

from __future__ import annotations

import pytest

from replog.core import effects as do
from replog.core import events as ev
from replog.core.consumers import DeleteConsumer
from replog.core.messages import (
    Heartbeat,
    LeaderCheck,
    LeaderCheckAck,
    LogReport,
    ReadIndexRequest,
    ReadIndexResponse,
    Welcome,
)
from replog.core.types import GENESIS
from tests.core.harness.lone_node import Effects, LoneNode, single_voter


def freshness(effects: Effects) -> list[bool]:
    return [answer.is_fresh_enough for answer in effects.of(do.AnswerRead)]


# --- leader checks ----------------------------------------------------------------------------


def test_linearizable_read_waits_for_a_check_that_began_after_it() -> None:
    node = LoneNode().boot().lead()
    assert node.read(1, is_linearizable=True, timeout=0).receivers(LeaderCheck) == "ac"
    assert node.read(2, is_linearizable=True) == []
    assert node.reply("a", LeaderCheckAck(1, 2)) == [], "that is another epoch's check"
    first, second = node.confirm("a"), node.confirm("a")
    assert first.of(do.AnswerRead) == [do.AnswerRead(1, 2, has_leader=True, lag=0)]
    assert second == [do.AnswerRead(2, 2, has_leader=True, lag=0)]


def test_late_confirmation_of_an_earlier_check_does_not_count() -> None:
    node = LoneNode().boot().lead()
    node.read(is_linearizable=True)
    assert [freshness(node.reply("a", LeaderCheckAck(2, number))) for number in (1, 2)] == [
        [],
        [True],
    ]


def test_non_voter_does_not_confirm_a_leader_check() -> None:
    node = LoneNode("abc", "d").boot().lead()
    node.read(is_linearizable=True)
    assert [freshness(node.confirm(name)) for name in "da"] == [[], [True]]


def test_leader_check_is_repeated_at_the_heartbeat_interval_if_none_is_in_flight() -> None:
    node = LoneNode().boot().lead()
    assert node.ticks_until(LeaderCheck) == 50
    assert not node.tick(60).of(LeaderCheck)
    assert not node.confirm("a").of(LeaderCheck)


def test_follower_gets_the_check_in_flight_only_after_its_welcome() -> None:
    node = LoneNode("abcd").boot(connects="ac").lead()
    assert not node.connect("a").of(LeaderCheck)
    node.open_link("c")
    assert node.read(is_linearizable=True).receivers(LeaderCheck) == "a"
    assert node.connect("d").receivers(LeaderCheck) == "d"


def test_removal_of_a_voter_can_complete_a_leader_check() -> None:
    node = LoneNode("abcd").boot().lead()
    node.read(is_linearizable=True)
    node.confirm("a")
    node.deliver(ev.MemberChangeRequested(remove_node_id="d"))
    assert freshness(node.tick(2)) == [True]


def test_follower_tick_is_echoed_only_after_a_later_check_and_the_first_commit() -> None:
    node = LoneNode().boot(connects="a").elect()
    node.reply("a", Heartbeat(2, follower_tick=7))
    echoed = []
    for step in (node.confirm, node.confirm, node.report):
        step("a")
        echoed.append(node.tick(50).of(Heartbeat)[-1].follower_tick)
    assert echoed == [0, 0, 7]


def test_single_voter_needs_no_leader_check() -> None:
    node = single_voter(is_fixed=True)
    node.report("ac")
    node.tick(60)
    assert node.read(max_lag=1) == [do.AnswerRead(1, 2, has_leader=True, lag=0)]
    assert node.append(expect=9).outcomes
    assert not node.history.of(LeaderCheck)


def test_single_voter_gives_no_read_index_until_it_has_recovered_its_lost_tail() -> None:
    node = single_voter(disk={"has_lost_tail": True}, is_fixed=True)
    for name, read_index in (("a", None), ("c", 2)):
        node.report(name)
        assert node.reply("a", ReadIndexRequest(2, 1)).of(ReadIndexResponse) == [
            ReadIndexResponse(2, 1, read_index)
        ]


def test_commit_index_of_a_single_voter_is_provisional_only_during_its_recovery() -> None:
    node = single_voter(disk={"has_lost_tail": True}, is_fixed=True)
    assert node.history.of(Welcome)[-1].is_commit_provisional
    node.report("ac")
    node.deliver(ev.LinkClosed("to a", "gone"))
    [welcome] = node.connect("a").of(Welcome)
    assert not welcome.is_commit_provisional


def test_leader_has_no_lag_after_a_take_over() -> None:
    node = LoneNode().boot(takes_over=True)
    node.tick(10)
    assert node.read() == [do.AnswerRead(1, 2, has_leader=True, lag=0)]


# --- before the first commit ------------------------------------------------------------------


def test_reads_wait_for_the_first_commit_of_the_epoch() -> None:
    node = LoneNode(committed=1).boot().elect()
    node.read(1, timeout=0)
    node.read(2)
    node.deliver(ev.RequestAbandoned(2))
    assert not node.tick().of(do.AnswerRead)
    assert [(one.request, one.committed_id) for one in node.report("a").of(do.AnswerRead)] == [
        (1, 2)
    ]


@pytest.mark.parametrize("requirement", [{"is_linearizable": True}, {"max_lag": 9}, {"min_id": 1}])
def test_confirmed_leader_serves_no_read_before_the_first_commit_of_the_epoch(requirement) -> None:
    node = LoneNode(committed=1).boot().elect()
    effects = node.read(**requirement) + node.confirm("a") + node.confirm("a")
    assert not effects.of(do.AnswerRead)
    effects = node.report("a") + node.confirm("a")
    assert [answer.committed_id for answer in effects.of(do.AnswerRead)] == [2]


def test_read_index_waits_for_the_first_commit_of_the_epoch() -> None:
    node = LoneNode(committed=1).boot().elect()
    node.confirm("a")
    assert node.reply("c", ReadIndexRequest(2, 1)) == []
    node.report("a")
    assert node.confirm("a").of(ReadIndexResponse) == [ReadIndexResponse(2, 1, 2)]
    node.tick()
    assert not node.confirm("a").of(ReadIndexResponse), "the request gets only one response"


@pytest.mark.parametrize(
    ("event", "wait"),
    [
        (ev.Received("to a", LogReport(GENESIS, 0)), 6),
        (ev.Received("from c", Heartbeat(3, log_id="log")), 7),
    ],
    ids=["as leader", "as follower"],
)
def test_deferred_read_keeps_its_deadline(event, wait) -> None:
    node = LoneNode().boot().elect()
    node.read(min_id=9, timeout=10)
    node.tick(5)
    node.deliver(event)
    assert node.ticks_until(do.AnswerRead) == wait
    assert freshness(node.history + node.tick()) == [False]


# --- min_id and max_lag -----------------------------------------------------------------------


def test_min_id_read_waits_for_the_commit_and_no_leader_check() -> None:
    node = LoneNode().boot().lead()
    assert node.read(1, min_id=3) == node.read(2, min_id=3) == []
    node.deliver(ev.RequestAbandoned(2))
    node.append()
    assert freshness(node.acknowledge("a")) == [True]


@pytest.mark.parametrize(("min_id", "max_lag"), [(0, 10), (0, 9), (3, 10), (3, 9)])
def test_max_lag_read_needs_a_check_only_if_the_last_one_is_too_old(min_id, max_lag) -> None:
    node = LoneNode().boot().lead()
    node.append()
    node.tick(10)
    effects = node.read(min_id=min_id, max_lag=max_lag) + node.acknowledge("a")
    assert freshness(effects) == ([True] if max_lag == 10 else [])
    assert freshness(node.confirm("a")) == ([] if max_lag == 10 else [True])


@pytest.mark.parametrize(
    ("check_time", "timeout", "wait"), [(5, None, 0), (6, None, 5), (6, 8, 3), (6, 99, 5)]
)
def test_max_lag_read_gets_one_more_check_if_its_own_took_too_long(check_time, timeout, wait):
    node = LoneNode().boot().lead()
    node.tick(10)
    node.read(0, is_linearizable=True)
    reads = range(1, 100)  # So many that the heap of deadlines is rebuilt.
    node.deliver(*(ev.ReadRequested(one, max_lag=5, timeout=timeout) for one in reads))
    node.confirm("a")
    node.tick(check_time)
    effects = node.confirm("a")
    assert bool(effects.of(LeaderCheck)) is bool(wait)
    if wait:
        assert not (effects + node.tick(wait - 1)).of(do.AnswerRead)
        effects = node.tick()
    assert freshness(effects) == [not wait] * len(reads)


def test_membership_change_does_not_count_as_a_confirmation() -> None:
    node = LoneNode("abcd").boot().lead()
    node.tick(9)
    node.deliver(ev.MemberChangeRequested(remove_node_id="d"))
    node.tick()
    assert node.read().of(do.AnswerRead)[0].lag == 10


# --- a single voter that may be outdated ------------------------------------------------------


@pytest.mark.parametrize(
    ("was_follower", "rival_epoch", "has_leader"),
    [(False, 0, True), (True, 0, False), (False, 9, False)],
)
def test_single_voter_that_is_not_serving_fails_fresh_reads_at_once(
    was_follower, rival_epoch, has_leader
) -> None:
    node = single_voter(disk={"has_lost_tail": True}, is_fixed=True, was_follower=was_follower)
    if rival_epoch:
        node.connect("a", epoch=rival_epoch, epoch_owner="c")
    failed = do.AnswerRead(1, 2, has_leader, is_fresh_enough=False, lag=None)
    assert node.read(min_id=9, is_linearizable=True) == [failed]
    node.reply("c", Heartbeat(2, follower_tick=7))
    assert {heartbeat.follower_tick for heartbeat in node.tick().of(Heartbeat)} == {0}


def test_linearizable_read_fails_if_the_single_voter_is_superseded_while_it_waits() -> None:
    node = single_voter(is_fixed=True)
    node.report("ac")
    node.read(min_id=3, is_linearizable=True)
    node.is_disk_hung = True
    node.append()
    node.connect("a", epoch=9, epoch_owner="c")
    assert freshness(node.resume_disk()) == [False]


# --- responses that a client takes as proof ---------------------------------------------------


def test_refusal_waits_for_a_check_and_for_the_commit_of_the_entry_that_caused_it() -> None:
    node = LoneNode().boot().lead()
    assert not node.append(1, expect=9).outcomes
    assert node.confirm("a").outcomes
    node.append(2, concern="all")
    node.append(3, expect=2, timeout=10)
    assert not (node.confirm("a") + node.tick(10)).outcomes
    assert [outcome.last_id for outcome in node.acknowledge("a").outcomes] == [3]


def test_denial_of_a_consumer_command_waits_for_a_check_however_recent_the_last_one() -> None:
    node = LoneNode().boot().lead()
    assert not node.command(DeleteConsumer()).outcomes
    assert node.confirm("a").outcomes


def test_held_refusal_is_sent_once_the_leader_is_the_only_voter() -> None:
    node = LoneNode("ab").boot().lead()
    node.append(expect=9)
    node.deliver(ev.MemberChangeRequested(remove_node_id="a"))
    node.tick()
    assert [outcome.last_id for outcome in node.history.outcomes] == [2]
