"""Reads with a freshness requirement: `min_id`, linearizability or `max_lag`."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from replog.core import effects as do
from replog.core import events as ev
from replog.core.events import LinkId, ReadRequested, RequestId
from replog.core.follower.reads import READ_INDEX_REQUEST_DELAY
from replog.core.messages import (
    Damage,
    Heartbeat,
    ReadIndexRequest,
    ReadIndexResponse,
    StreamStart,
    Truncate,
)
from replog.core.types import EntryId, Epoch, Tick
from tests.core.harness.disk import damage_found, frame
from tests.core.harness.lone_follower import (
    LINK,
    LOG,
    ONE,
    THREE,
    TWO,
    WELCOME,
    FollowerHarness,
    commit_update,
    lag_of,
    leader_heartbeat,
    read_index,
    read_responses,
    sent,
    streaming_follower,
)
from tests.core.harness.stepped_world import Action, Read, serving_world, undialled_world

CLOSED = ev.LinkClosed(LINK, "cut")

# --- min_id -----------------------------------------------------------------------------------


def test_read_waits_until_its_min_id_is_visible() -> None:
    follower = streaming_follower(2, committed=2)
    assert not read_responses(
        follower.step(ReadRequested(ONE, min_id=EntryId(3), timeout=Tick(100)))
    )
    assert not read_responses(follower.store(LOG[2], committed=2)), "durable, and not committed yet"
    (answer,) = read_responses(follower.receive(commit_update(3)))
    assert (answer.request, answer.committed_id, answer.is_fresh_enough) == (ONE, 3, True)


@pytest.mark.parametrize("timeout", [0, 5])
def test_read_times_out_if_its_min_id_never_arrives(timeout: int) -> None:
    follower = streaming_follower(1, committed=1)
    effects = follower.step(ReadRequested(ONE, min_id=EntryId(2), timeout=Tick(timeout)))
    if timeout:
        assert not read_responses(effects)
        assert not read_responses(follower.step(ev.Ticked(Tick(timeout)))), (
            "the deadline includes one extra tick"
        )
        effects = follower.step(ev.Ticked(Tick(timeout + 1)))
    (answer,) = read_responses(effects)
    assert (answer.committed_id, answer.is_fresh_enough) == (1, False)


def test_read_waits_for_its_min_id_without_a_leader() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ev.LinkClosed(LINK, "cut"))
    assert not read_responses(follower.step(ReadRequested(ONE, min_id=EntryId(2))))
    follower.stream(link=LinkId(2))
    follower.receive(frame([LOG[1]], committed=EntryId(2)), link=LinkId(2))
    (answer,) = read_responses(follower.step(ev.Persisted(LOG[1].head)))
    assert (answer.committed_id, answer.is_fresh_enough) == (2, True)


def test_read_on_the_leader_waits_for_its_min_id() -> None:
    world = serving_world()
    world.append("x", w=1)
    request = RequestId(99)
    effects = world.master.step(ReadRequested(request, min_id=EntryId(1), timeout=Tick(50)))
    assert not read_responses(effects), "it is not durable yet"
    late = world.master.step(ReadRequested(RequestId(98), min_id=EntryId(7), timeout=Tick(0)))
    assert [(a.request, a.is_fresh_enough) for a in read_responses(late)] == [(98, False)]
    given = read_responses(world.master.step(ev.StopRequested()))
    assert [(a.request, a.is_fresh_enough) for a in given] == [(99, False)]


def test_stopping_follower_responds_to_a_waiting_read_only_once() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ReadRequested(ONE, min_id=EntryId(9)))
    assert len(read_responses(follower.step(ev.StopRequested()))) == 1
    assert not read_responses(follower.step(ev.Ticked(Tick(600))))


# --- linearizable reads -----------------------------------------------------------------------


def test_linearizable_read_sees_all_that_was_committed_on_its_arrival() -> None:
    follower = streaming_follower(2, committed=1)
    effects = follower.step(ReadRequested(ONE, is_linearizable=True))
    assert sent(effects) == [ReadIndexRequest(Epoch(1), 1)]
    assert not read_responses(effects)
    assert not read_responses(follower.receive(read_index(1, 3))), "the third entry is not here yet"
    assert not read_responses(follower.receive(commit_update(2)))
    follower.store(LOG[2], committed=2)
    (answer,) = read_responses(follower.receive(commit_update(3)))
    assert (answer.committed_id, answer.is_fresh_enough, answer.has_leader) == (3, True, True)


def test_read_never_uses_a_read_index_requested_before_its_arrival() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ReadRequested(ONE, is_linearizable=True))
    assert not sent(follower.step(ReadRequested(TWO, is_linearizable=True))), "one at a time"
    assert not sent(follower.step(ReadRequested(THREE, is_linearizable=True)))
    effects = follower.receive(read_index(1, 1))
    assert [answer.request for answer in read_responses(effects)] == [ONE]
    assert sent(effects) == [ReadIndexRequest(Epoch(1), 2)]
    assert not read_responses(follower.receive(read_index(1, 1))), (
        "that response is for the earlier request"
    )
    assert [a.request for a in read_responses(follower.receive(read_index(2, 1)))] == [TWO, THREE]


@pytest.mark.parametrize(
    "end",
    [
        CLOSED,
        ev.Received(LINK, read_index(1, None)),
        ev.Ticked(Tick(600)),
        ev.StopRequested(),
    ],
)
def test_linearizable_read_fails_without_a_read_index(end: ev.Event) -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ReadRequested(ONE, is_linearizable=True))
    (answer,) = read_responses(follower.step(end))
    assert (answer.request, answer.is_fresh_enough) == (ONE, False)


def test_fresh_read_fails_at_once_on_a_follower_without_a_leader() -> None:
    follower = FollowerHarness(2, commit_id=2)
    (answer,) = read_responses(follower.step(ReadRequested(ONE, is_linearizable=True)))
    assert (answer.is_fresh_enough, answer.has_leader) == (False, False)


def test_only_an_authoritative_leader_returns_a_read_index() -> None:
    world = serving_world()
    world.append("x", w=1)
    world.settle()
    link = next(iter(world.wires))
    epoch = world.master.leader.epoch
    requested = ev.Received(link, ReadIndexRequest(epoch, 1))
    assert sent(world.master.step(requested)) == [ReadIndexResponse(epoch, 1, EntryId(1))]
    assert not sent(world.master.step(ev.Received(link, ReadIndexRequest(Epoch(epoch - 1), 1))))
    world.master.single_voter.superseded_reason = "epoch 9 was opened by node n"
    assert sent(world.master.step(requested)) == [ReadIndexResponse(epoch, 1, None)]
    (answer,) = read_responses(world.master.step(ReadRequested(ONE, is_linearizable=True)))
    assert not answer.is_fresh_enough


def test_waiting_fresh_read_fails_when_its_leader_is_superseded() -> None:
    world = serving_world()
    world.master.step(ReadRequested(ONE, min_id=EntryId(1), max_lag=Tick(9)))
    world.master.step(ReadRequested(TWO, min_id=EntryId(1)))
    world.append("x", w=1)
    world.master.single_voter.superseded_reason = "epoch 9 was opened by node n"
    answers = read_responses(world.master.step(ev.Persisted(LOG[0].head)))
    assert {answer.request: answer.is_fresh_enough for answer in answers} == {ONE: False, TWO: True}


def test_leader_gives_no_read_index_before_its_followers_report() -> None:
    world = undialled_world()
    (answer,) = read_responses(world.master.step(ReadRequested(ONE, is_linearizable=True)))
    assert not answer.is_fresh_enough


def test_leader_without_its_quorum_gives_no_read_index() -> None:
    """The majority may have elected another leader by now."""
    world = serving_world(quorum=True)
    (answer,) = read_responses(world.master.step(ReadRequested(ONE, is_linearizable=True)))
    assert answer.is_fresh_enough
    world.cut(1)
    world.cut(2)
    for read in (ReadRequested(ONE, is_linearizable=True), ReadRequested(TWO, max_lag=Tick(9))):
        (answer,) = read_responses(world.master.step(read))
        assert not answer.is_fresh_enough
    (answer,) = read_responses(world.master.step(ReadRequested(THREE)))
    assert answer.is_fresh_enough


# --- lag --------------------------------------------------------------------------------------


def test_lag_counts_from_when_the_node_was_last_caught_up() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ev.Ticked(Tick(10)))
    assert lag_of(follower) is None, "no heartbeat has confirmed the commit index"
    follower.receive(leader_heartbeat(1, at=8))
    assert lag_of(follower) == 2, "the heartbeat echoes tick 8"
    follower.step(ev.Ticked(Tick(30)))
    follower.receive(leader_heartbeat(2, at=29))
    assert lag_of(follower) == 22, "entry 2 is committed and not here"
    follower.step(ev.Ticked(Tick(40)))
    follower.store(LOG[1], committed=1)
    follower.receive(commit_update(2))
    assert lag_of(follower) == 11, "it is caught up as of tick 29, when entry 2 was the last"


def test_heartbeat_carries_the_tick_that_the_leader_echoes() -> None:
    follower = streaming_follower(1, committed=1)
    heartbeats = [
        received
        for received in sent(follower.step(ev.Ticked(Tick(60))))
        if isinstance(received, Heartbeat)
    ]
    assert [received.follower_tick for received in heartbeats] == [60]
    world = serving_world()
    link = next(iter(world.wires))
    world.step(0, ev.Received(link, Heartbeat(world.master.leader.epoch, follower_tick=Tick(7))))
    effects = world.master.step(ev.Ticked(Tick(world.now + 60)))
    result = {
        e.link: e.message.follower_tick
        for e in effects
        if isinstance(e, do.Send) and isinstance(e.message, Heartbeat)
    }
    assert result[link] == 7


def test_damaged_node_is_not_caught_up() -> None:
    follower = streaming_follower(2, committed=2)
    follower.receive(leader_heartbeat(2, at=1))
    assert lag_of(follower) is not None
    follower.step(damage_found(Damage(LOG[0].head, EntryId(2), "1.ndjson", 9, "rot", EntryId(2))))
    assert lag_of(follower) is None


def test_damaged_leader_gives_no_read_index() -> None:
    world = serving_world()
    world.append("x", "y", w=1)
    world.settle()
    world.nodes[0].core.step(damage_found(world.nodes[0].disk.corrupt(1, 2)))
    for read in (ReadRequested(ONE, is_linearizable=True), ReadRequested(TWO, max_lag=Tick(9))):
        (answer,) = read_responses(world.master.step(read))
        assert (answer.is_fresh_enough, answer.lag) == (False, None)


def test_lag_is_unknown_on_a_node_that_never_caught_up() -> None:
    follower = FollowerHarness(2, commit_id=1)
    follower.stream()
    follower.step(ev.Ticked(Tick(5)))
    follower.receive(leader_heartbeat(3, at=4))
    assert lag_of(follower) is None


def test_read_requests_a_read_index_only_if_max_lag_is_exceeded() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ev.Ticked(Tick(1)))
    follower.receive(leader_heartbeat(1, at=1))
    follower.step(ev.Ticked(Tick(21)))
    (answer,) = read_responses(follower.step(ReadRequested(ONE, max_lag=Tick(20))))
    assert (answer.is_fresh_enough, answer.lag) == (True, 20)
    effects = follower.step(ReadRequested(TWO, max_lag=Tick(19)))
    assert sent(effects) == [ReadIndexRequest(Epoch(1), 1)]
    assert not read_responses(effects)
    (answer,) = read_responses(follower.receive(read_index(1, 1)))
    assert (answer.request, answer.is_fresh_enough, answer.lag) == (TWO, True, 0)


def test_read_fails_after_max_lag_if_the_node_cannot_catch_up() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ev.Ticked(Tick(100)))
    follower.step(ReadRequested(ONE, max_lag=Tick(10)))
    follower.receive(read_index(1, 2))
    assert not read_responses(follower.step(ev.Ticked(Tick(110))))
    (answer,) = read_responses(follower.step(ev.Ticked(Tick(111))))
    assert not answer.is_fresh_enough


def test_max_lag_is_checked_again_after_waiting_for_min_id() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ev.Ticked(Tick(5)))
    follower.receive(leader_heartbeat(1, at=5))
    assert not read_responses(
        follower.step(ReadRequested(ONE, min_id=EntryId(2), max_lag=Tick(20)))
    )
    follower.step(ev.Ticked(Tick(50)))
    follower.store(LOG[1], committed=1)
    effects = follower.receive(commit_update(2))
    assert not read_responses(effects), "it was last caught up 45 ticks ago"
    assert sent(effects) == [ReadIndexRequest(Epoch(1), 1)]
    (answer,) = read_responses(follower.receive(read_index(1, 2)))
    assert (answer.committed_id, answer.is_fresh_enough, answer.lag) == (2, True, 0)


def test_commit_index_from_a_lost_link_does_not_set_the_lag_on_the_next() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ev.Ticked(Tick(10)))
    follower.receive(leader_heartbeat(2, at=9))
    follower.step(ev.Ticked(Tick(50)), ev.LinkClosed(LINK, "cut"))
    follower.stream(link=LinkId(2))
    follower.step(ev.Ticked(Tick(60)))
    follower.receive(leader_heartbeat(1, at=55), link=LinkId(2))
    assert lag_of(follower) == 5


# --- disconnects ------------------------------------------------------------------------------


def test_disconnected_read_gets_no_response_and_leaves_no_state() -> None:
    follower = streaming_follower(1, committed=1)
    for number in range(10, 1010):
        request = RequestId(number)
        follower.step(
            ReadRequested(request, min_id=EntryId(9), timeout=Tick(10_000)),
            ev.RequestAbandoned(request),
        )
    fresh = follower.core.reads._fresh_reads
    assert not fresh.waiting
    assert len(fresh._by_target_id) < 200
    assert len(fresh._by_deadline) < 200


# --- a slow sync on the leader ---------------------------------------------------------------


def test_read_requests_a_read_index_during_a_slow_leader_sync() -> None:
    """The batch is durable here before it is on the leader, so it is not acknowledged yet."""
    follower = streaming_follower(2, committed=2, now=100)
    follower.store(LOG[2], committed=2)
    assert not read_responses(follower.step(ReadRequested(ONE))), "it may have been acknowledged"
    assert ReadIndexRequest(Epoch(1), 1) not in sent(
        follower.step(ev.Ticked(Tick(99 + READ_INDEX_REQUEST_DELAY)))
    ), "a commit update may still arrive"
    assert ReadIndexRequest(Epoch(1), 1) in sent(
        follower.step(ev.Ticked(Tick(100 + READ_INDEX_REQUEST_DELAY)))
    )
    (answer,) = read_responses(follower.receive(read_index(1, 2)))
    assert (answer.request, answer.committed_id, answer.is_fresh_enough) == (ONE, 2, True)


def test_read_waits_for_the_read_index_during_a_slow_leader_sync() -> None:
    follower = streaming_follower(2, committed=2, now=100)
    follower.store(LOG[2], committed=2)
    follower.step(ReadRequested(ONE))
    follower.step(ev.Ticked(Tick(100 + READ_INDEX_REQUEST_DELAY)))
    (answer,) = read_responses(
        [*follower.receive(read_index(1, 3)), *follower.receive(commit_update(3))]
    )
    assert (answer.request, answer.committed_id) == (ONE, 3)


def test_earlier_read_index_does_not_release_a_later_read() -> None:
    follower = streaming_follower(2, committed=2, now=100)
    follower.store(LOG[2], committed=2)
    follower.step(ReadRequested(ONE))
    follower.step(ev.Ticked(Tick(100 + READ_INDEX_REQUEST_DELAY)))
    follower.step(ReadRequested(TWO))
    assert [answer.request for answer in read_responses(follower.receive(read_index(1, 2)))] == [
        ONE
    ]
    assert ReadIndexRequest(Epoch(1), 2) in sent(
        follower.step(ev.Ticked(Tick(100 + 2 * READ_INDEX_REQUEST_DELAY)))
    )
    assert [answer.request for answer in read_responses(follower.receive(read_index(2, 2)))] == [
        TWO
    ]


def test_read_keeps_waiting_if_the_leader_gives_no_read_index() -> None:
    """Another leader may exist, so the read waits until the link closes."""
    follower = streaming_follower(2, committed=2, now=100)
    follower.store(LOG[2], committed=2)
    follower.step(ReadRequested(ONE))
    follower.step(ev.Ticked(Tick(100 + READ_INDEX_REQUEST_DELAY)))
    assert not read_responses(follower.receive(read_index(1, None)))
    (answer,) = read_responses(follower.step(ev.LinkClosed(LINK, "gone")))
    assert not answer.has_leader


# --- reads during link loss, repair, slow disks and shutdown ----------------------------------

BAD = Damage(LOG[1].head, EntryId(3), "1.ndjson", 9, "rot", EntryId(3))


# --- the entries that a read waits for --------------------------------------------------------


@pytest.mark.parametrize(
    ("end", "has_master"),
    [
        (ev.LinkClosed(LINK, "cut"), False),
        (ev.StopRequested(), False),
        (ev.PersistFailed("EIO"), False),
        (damage_found(BAD), True),
    ],
)
def test_read_with_a_visible_min_id_succeeds_without_a_leader(
    end: ev.Event, *, has_master: bool
) -> None:
    """The read waits for the entries that were durable on arrival only while there is a leader."""
    follower = streaming_follower(4, committed=2)
    assert not read_responses(
        follower.step(ReadRequested(ONE, min_id=EntryId(2), timeout=Tick(1000)))
    )
    (answer,) = read_responses(follower.step(end))
    assert (answer.request, answer.committed_id) == (ONE, 2)
    assert (answer.is_fresh_enough, answer.has_leader) == (True, has_master)


def test_a_linearizable_read_does_not_wait_for_a_long_sync_of_the_master() -> None:
    """Entry 3 is durable here, but the read index shows that it is not committed."""
    follower = streaming_follower(2, committed=2)
    follower.store(LOG[2], committed=2)
    assert sent(follower.step(ReadRequested(ONE, is_linearizable=True))) == [
        ReadIndexRequest(Epoch(1), 1)
    ]
    (answer,) = read_responses(follower.receive(read_index(1, 2)))
    assert (answer.request, answer.committed_id, answer.is_fresh_enough) == (ONE, 2, True)


def test_linearizable_read_keeps_its_read_index_after_losing_the_leader() -> None:
    follower = streaming_follower(2, committed=2)
    follower.step(ReadRequested(ONE, is_linearizable=True, timeout=Tick(100)))
    assert not read_responses(follower.receive(read_index(1, 3)))
    assert not read_responses(follower.step(ev.LinkClosed(LINK, "cut")))
    (answer,) = read_responses(follower.step(ev.Ticked(Tick(101))))
    assert (answer.committed_id, answer.is_fresh_enough) == (2, False)


def test_leader_serves_a_min_id_read_once_the_entry_is_durable() -> None:
    world = serving_world()
    world.append("x", w=1)
    for number in (1, 2, 3):
        request = RequestId(90 + number)
        world.reads[request] = Read(0, EntryId(0))
        world.step(0, ReadRequested(request, min_id=EntryId(number)))
    world.append("y", w=1)

    def shown() -> list[int | None]:
        answers = [read.answer for read in world.reads.values()]
        assert all(answer is None or answer.is_fresh_enough for answer in answers)
        return [None if answer is None else answer.committed_id for answer in answers]

    world.act(Action("disk", 0))
    assert shown() == [None, None, None], "written, and not durable"
    world.act(Action("disk", 0))
    assert shown() == [1, None, None]
    world.settle()
    assert shown() == [1, 2, None]


# --- the lag limit ---------------------------------------------------------------------------


def test_lag_uses_the_first_of_two_commit_indexes_that_becomes_visible() -> None:
    """Under load the latest commit index is never visible, so the earlier one must count."""
    follower = streaming_follower(1, committed=1)
    follower.step(ev.Ticked(Tick(40)))
    follower.receive(leader_heartbeat(2, at=20), leader_heartbeat(3, at=30))
    assert lag_of(follower) is None
    follower.store(LOG[1], committed=2)
    assert lag_of(follower) == 20
    follower.store(LOG[2], committed=3)
    assert lag_of(follower) == 20, "only the first commit index is tracked"


def test_min_id_read_on_a_damaged_node_reports_its_lag() -> None:
    """During a repair the node is not caught up and cannot request a read index."""
    follower = streaming_follower(4, committed=1)
    follower.step(ev.Persisted(LOG[3].head))  # the last three batches are one write
    follower.receive(leader_heartbeat(1, at=1))
    assert not read_responses(
        follower.step(ReadRequested(ONE, min_id=EntryId(2), max_lag=Tick(50)))
    )
    follower.step(ev.LinkClosed(LINK, "cut"))
    follower.step(damage_found(BAD))
    new = LinkId(2)
    follower.step(ev.LinkOpened(new))
    follower.receive(WELCOME, StreamStart(LOG[1].head), link=new)
    (answer,) = read_responses(follower.receive(commit_update(2), link=new))
    assert (answer.request, answer.committed_id) == (ONE, 2)
    assert (answer.is_fresh_enough, answer.has_leader, answer.lag) == (False, True, None)


# --- a leader that sends no commit updates ----------------------------------------------------


@pytest.mark.parametrize(
    "until",
    [
        (),  # the new epoch cannot be stored
        # The log cannot be truncated.
        (ev.EpochStored(Epoch(2)), ev.Received(LINK, Truncate(LOG[1].head))),
        (ev.EpochStored(Epoch(2)),),  # the leader waits for an operator
    ],
)
def test_read_does_not_wait_for_a_leader_stuck_in_the_handshake(
    until: tuple[ev.Event, ...],
) -> None:
    follower = FollowerHarness(4, commit_id=2)
    follower.step(ev.LinkOpened(LINK))
    follower.receive(replace(WELCOME, epoch=Epoch(2)))
    follower.step(*until)
    answers = read_responses(follower.step(ReadRequested(ONE)))
    for now in range(0, 600, 20):
        answers += read_responses(
            follower.step(ev.Ticked(Tick(now)), ev.DiskWriteDelayed("no space"))
        )
        answers += read_responses(follower.receive(Heartbeat(Epoch(2), committed_id=EntryId(4))))
        assert bool(answers) is (now >= 500), "it waits as long as for a silent leader"
    (answer,) = answers
    assert (answer.committed_id, answer.has_leader) == (2, False)


# --- shutdown ---------------------------------------------------------------------------------


def test_stopping_node_serves_new_reads_without_waiting() -> None:
    """A request that arrived before the shutdown must not delay it."""
    world = serving_world()
    late = ReadRequested(ONE, min_id=EntryId(9))
    for number in (0, 1):
        core = world.nodes[number].core
        core.step(ev.StopRequested())
        (answer,) = read_responses(core.step(late))
        assert (answer.request, answer.committed_id, answer.is_fresh_enough) == (ONE, 0, False)
    caught_up = streaming_follower(1, committed=1)
    caught_up.receive(leader_heartbeat(1, at=1))
    caught_up.step(ev.StopRequested())
    (answer,) = read_responses(
        caught_up.step(ReadRequested(ONE, min_id=EntryId(1), max_lag=Tick(9)))
    )
    assert (answer.committed_id, answer.is_fresh_enough) == (1, True)


@pytest.mark.parametrize("release", [ev.Received(LINK, commit_update(3)), CLOSED])
def test_read_that_arrives_without_a_leader_waits_once_for_the_entries_of_the_next(release) -> None:
    follower = FollowerHarness(3, commit_id=1)
    assert read_responses(follower.step(ReadRequested(ONE, min_id=1)))
    follower.step(ReadRequested(TWO, min_id=2))
    follower.stream()
    assert not read_responses(follower.receive(commit_update(2))), "entry 3 may be acknowledged"
    follower.store(LOG[3])
    assert read_responses(follower.step(release))


def test_read_waits_for_the_entries_of_the_next_leader_after_losing_one() -> None:
    follower = streaming_follower(3, committed=1)
    follower.step(ReadRequested(ONE, min_id=2), CLOSED)
    follower.stream()
    assert not read_responses(follower.receive(commit_update(2)))


def test_reads_with_a_visible_min_id_are_served_when_the_leader_is_lost() -> None:
    follower = streaming_follower(2, committed=1)
    follower.step(ReadRequested(ONE, min_id=9), ReadRequested(TWO, min_id=1))
    assert [one.request for one in read_responses(follower.step(CLOSED))] == [TWO]


@pytest.mark.parametrize(("timeout", "deadline"), [(None, 70), (60, 62), (99, 70)])
def test_lagging_read_waits_for_at_most_max_lag_after_its_min_id(timeout, deadline) -> None:
    follower = streaming_follower(2, committed=1)
    follower.step(ev.Ticked(1), ev.Received(LINK, leader_heartbeat(1, at=1)))
    reads = range(100)  # So many that the heap of deadlines is rebuilt.
    follower.step(*(ReadRequested(one, min_id=2, max_lag=20, timeout=timeout) for one in reads))
    follower.step(ev.Ticked(50), ev.Received(LINK, commit_update(2)))
    assert not read_responses(follower.step(ev.Ticked(deadline - 1)))
    assert len(read_responses(follower.step(ev.Ticked(deadline)))) == len(reads)


def test_lag_ignores_a_repeated_read_index_and_an_older_heartbeat() -> None:
    follower = streaming_follower(1, committed=1, now=10)
    follower.step(ReadRequested(ONE, is_linearizable=True), ev.Ticked(20))
    follower.receive(read_index(1, 1), read_index(1, 1), leader_heartbeat(1, at=5))
    assert lag_of(follower) == 10


def test_linearizable_read_fails_when_the_logs_are_compared_again() -> None:
    follower = streaming_follower(1, committed=1)
    follower.step(ReadRequested(ONE, is_linearizable=True))
    assert [one.is_fresh_enough for one in read_responses(follower.receive(WELCOME))] == [False]


def test_time_without_a_leader_does_not_count_as_time_in_its_handshake() -> None:
    follower = FollowerHarness(1)
    follower.step(ev.Ticked(600), ev.LinkOpened(LINK), ev.Received(LINK, WELCOME))
    assert follower.core.has_leader


def test_plain_read_requests_a_read_index_at_intervals_and_only_while_streaming() -> None:
    follower = streaming_follower(2, committed=1)
    follower.step(ReadRequested(ONE), ev.Ticked(READ_INDEX_REQUEST_DELAY))
    assert not sent(follower.receive(read_index(1, None)))
    follower.receive(WELCOME)
    assert ReadIndexRequest not in map(type, sent(follower.step(ev.Ticked(30))))
    assert sent(follower.receive(StreamStart(LOG[1].head))) == [ReadIndexRequest(1, 2)]


def test_linearizable_read_keeps_waiting_for_its_min_id_under_the_next_leader() -> None:
    follower = streaming_follower(2, committed=1)
    follower.step(ReadRequested(ONE, min_id=2, is_linearizable=True))
    assert not read_responses(follower.step(ev.Received(LINK, read_index(1, 1)), CLOSED))
    follower.stream()
    assert read_responses(follower.receive(commit_update(2)))
