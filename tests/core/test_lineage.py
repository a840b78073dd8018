"""Which positions of its earlier ids a log accepts."""

import pytest

from replog.core import effects as do
from replog.core.consumers import ConsumerState
from replog.core.leader.consumer_offsets import ConsumerOffsets
from replog.core.lineage import Lineage, record_name
from replog.core.messages import (
    Batches,
    CommitUpdate,
    Heartbeat,
    ReadIndexRequest,
    ReadIndexResponse,
    Welcome,
)
from replog.core.types import Position
from tests.core.harness.lone_node import LoneNode, single_voter

FIRST, SECOND, THIRD = "a" * 32, "c" * 32, "b" * 32


def lineage_after(second_shares, third_shares):
    records = {
        record_name(FIRST, 10, THIRD): ConsumerState(third_shares),
        "mailer": ConsumerState(1),
        record_name(FIRST, 9, SECOND): ConsumerState(second_shares),
    }
    return Lineage.parse(FIRST, records)


@pytest.mark.parametrize(
    ("third_shares", "expected"), [(12, {FIRST: 10, SECOND: 12}), (8, {FIRST: 8, SECOND: 8})]
)
def test_second_loss_can_only_lower_what_the_first_id_shares(third_shares, expected):
    assert lineage_after(10, third_shares) == Lineage(THIRD, expected)


@pytest.mark.parametrize(
    ("log_id", "seen_id", "expected"),
    [(FIRST, 9, 9), (FIRST, 11, 10), (SECOND, 11, 11), (THIRD, 99, 99), ("d" * 32, 0, None)],
)
def test_reader_shares_the_entries_that_it_has_seen_up_to_the_loss(log_id, seen_id, expected):
    assert lineage_after(10, 12).last_shared_id(log_id[:8], seen_id) == expected


def test_record_that_an_older_release_restored_into_another_log_is_ignored():
    records = {record_name(FIRST, 9, SECOND): ConsumerState(10)}
    assert Lineage.parse(THIRD, records) == Lineage(THIRD, {})


def test_two_masters_that_take_over_in_the_same_epoch_choose_different_ids():
    def new_log_id(incarnation):
        offsets = ConsumerOffsets({}, 0, incarnation)
        offsets.record_loss(FIRST, 9, 10)
        return Lineage.parse(FIRST, offsets.pending).log_id

    assert len({FIRST, new_log_id("0000000a"), new_log_id("0000000b")}) == 3


def test_follower_shows_the_entries_that_a_take_over_commits_only_with_the_new_id():
    leader = LoneNode(committed=1)
    old_head = leader.disk.head
    leader.boot(takes_over=True)
    epoch, losses = leader.core.epoch, leader.history.of(Welcome)[0].losses
    assert losses == (Position(epoch, 1),)
    batches = leader.report("a", old_head).of(Batches)
    follower = LoneNode(committed=1).boot().follow("a", epoch, losses=losses)
    follower.is_disk_hung = True
    messages = [CommitUpdate(epoch, 2), Heartbeat(epoch, committed_id=2), *batches]
    assert not follower.receive("a", *messages).of(do.MakeVisible)
    assert follower.resume_disk().of(do.MakeVisible) == [do.MakeVisible(2)]


def test_follower_does_not_wait_for_the_new_id_to_show_shared_entries():
    follower = LoneNode(committed=1).boot().follow("a", 1001, losses=(Position(1001, 2),))
    assert follower.receive("a", CommitUpdate(1001, 2)).of(do.MakeVisible) == [do.MakeVisible(2)]


def test_follower_serves_a_linearizable_read_only_with_the_new_id():
    leader = LoneNode(committed=2)
    old_head = leader.disk.head
    leader.boot(takes_over=True)
    epoch, losses = leader.core.epoch, leader.history.of(Welcome)[0].losses
    batches = leader.report("a", old_head).of(Batches)
    follower = LoneNode(committed=2).boot().follow("a", epoch, losses=losses)
    waiting = follower.read(is_linearizable=True)
    assert not waiting.of(ReadIndexRequest)
    assert not waiting.of(do.AnswerRead)

    [request] = follower.receive("a", *batches).of(ReadIndexRequest)
    response = ReadIndexResponse(epoch, request.request_number, 2)
    [answer] = follower.receive("a", response).of(do.AnswerRead)
    assert answer.is_fresh_enough


@pytest.mark.parametrize("lacks_id", [False, True])
def test_follower_is_within_a_lag_only_with_the_new_id(lacks_id):
    losses = (Position(1001, 2),) if lacks_id else ()
    follower = LoneNode(committed=2).boot().follow("a", 1001, losses=losses)
    follower.tick()
    follower.receive("a", Heartbeat(1001, committed_id=2, follower_tick=follower.core.now))
    [answer] = (follower.read(max_lag=2) + follower.tick(3)).of(do.AnswerRead)
    assert answer.is_fresh_enough is not lacks_id
    assert (answer.lag is None) is lacks_id


def test_reads_that_expire_while_the_new_id_is_missing_are_forgotten():
    follower = LoneNode(committed=2).boot().follow("a", 1001, losses=(Position(1001, 2),))
    for request in range(200):
        follower.read(request, is_linearizable=True, timeout=1)
    assert len(follower.tick(2).of(do.AnswerRead)) == 200
    [remembered] = follower.core.follower.reads._fresh_reads._by_round.values()
    assert len(remembered) < 100


def test_fixed_master_names_no_new_id_before_it_has_stored_it():
    leader = single_voter(is_fixed=True)
    leader.report("ac")
    leader.core.leader.offsets.record_loss("log", leader.core.epoch, 2)
    assert leader.core.leader.replicas.find_losses() == ()
    leader.append()
    assert leader.core.leader.replicas.find_losses() == (Position(leader.core.epoch, 2),)
