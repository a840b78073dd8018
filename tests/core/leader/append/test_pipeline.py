"""The append pipeline: timeouts before an id is assigned, key lookups and batching."""

from __future__ import annotations

import pytest

from replog.core import effects as do
from replog.core import events as ev
from replog.core.effects import AppendPending, InDoubtReason, RefusalReason, Refused, Stored
from replog.core.events import RequestId
from replog.core.leader.single_voter.startup import StartupPhase
from replog.core.types import EntryId
from tests.core.harness.stepped_world import SteppedWorld, refusal, serving_world, undialled_world


def looking_up(world: SteppedWorld) -> tuple[int, int]:
    """Retry a stored key twice, so that the second retry waits for the first one's lookup."""
    world.append("x", keys=("k",), w=1)
    world.settle()
    world.slow_reads = True
    first = world.append("x", keys=("k",), w=1)
    second = world.append("x", keys=("k",), w=1)
    (job,) = world.nodes[0].read_jobs
    assert isinstance(job, do.CheckDuplicateKeys)
    assert job.request == first
    return first, second


# --- a timeout before there is an id ----------------------------------------------------------


@pytest.mark.parametrize("keys", [(), ("k",)])
def test_append_queued_behind_a_hung_disk_is_refused_after_its_timeout(
    keys: tuple[str, ...],
) -> None:
    world = serving_world()
    world.append("warm", keys=("w",))
    world.settle()
    running = world.append("x", w=1)
    queued = world.append("y", keys=keys, w=1, timeout=100)
    patient = world.append("z", w=1)
    world.tick(160)
    assert world.outcome(queued) is None, "the grace period has not ended"
    world.tick(30)
    outcome = world.outcome(queued)
    assert isinstance(outcome, Refused)
    assert outcome.reason is RefusalReason.NOT_READY
    assert "the master's disk is still writing earlier appends; nothing was stored" in (
        outcome.detail
    )
    world.settle()
    for request in (running, patient):
        assert isinstance(world.outcome(request), Stored)
    assert isinstance(world.outcome(world.append("y", keys=keys, w=1)), Stored | None)


def test_append_being_written_to_a_hung_disk_is_in_doubt_after_its_timeout() -> None:
    """The client gets one response, and the entry is still stored when the disk recovers."""
    world = serving_world()
    running = world.append("x", keys=("k",), w=1, timeout=100)
    world.tick(160)
    assert world.outcome(running) is None, "the grace period has not ended"
    world.tick(30)
    in_doubt = AppendPending(
        EntryId(1), EntryId(1), 1, (), in_doubt_reason=InDoubtReason.DISK_HANGS
    )
    assert world.outcome(running) == in_doubt
    world.settle()
    assert world.outcome(running) == in_doubt
    again = world.append("x", keys=("k",), w=1)
    world.settle()
    assert world.outcome(again) == Stored(EntryId(1), EntryId(1), 3, 3, is_replayed=True)


def test_stop_reports_appends_on_a_hung_disk_as_in_doubt() -> None:
    """Waiting duplicates are in doubt too."""
    world = serving_world()
    world.append("warm", keys=("w",))
    world.settle()
    running, again = (world.append("x", keys=("k",), w=1) for _ in range(2))
    world.step(0, ev.StopRequested())
    world.tick(5)
    assert world.outcome(running) is None, "the disk may be done in time"
    world.tick(20)
    for request in (running, again):
        outcome = world.outcome(request)
        assert isinstance(outcome, AppendPending)
        assert (outcome.first_id, outcome.in_doubt_reason) == (2, InDoubtReason.DISK_HANGS)


def test_append_waiting_for_its_key_is_refused_after_its_timeout() -> None:
    """The append waits behind a queued duplicate, or for a lookup of its key."""
    world = serving_world()
    world.append("k", w=1, keys=("k",))
    world.settle()
    world.append("slow", w=1)
    first = world.append("x", w=1, keys=("x",))
    held = world.append("x", w=1, keys=("x",), timeout=100)
    world.slow_reads = True
    looked_up = world.append("k", w=1, keys=("k",), timeout=100)
    world.tick(220)
    for request in (held, looked_up):
        assert refusal(world.outcome(request)) is RefusalReason.NOT_READY
    world.slow_reads = False
    world.settle()
    assert isinstance(world.outcome(first), Stored)


def test_append_at_a_leader_that_is_not_serving_is_refused_after_its_timeout() -> None:
    world = undialled_world()
    plain, keyed = (world.append("x", keys=keys, timeout=10) for keys in ((), ("k",)))
    world.tick(130)
    for request, text in ((plain, "nothing was stored:"), (keyed, "an earlier attempt")):
        outcome = world.outcome(request)
        assert isinstance(outcome, Refused)
        assert "still comparing its log" in outcome.detail
        assert text in outcome.detail


# --- keys that cannot be looked up ------------------------------------------------------------


def test_an_append_with_a_key_is_not_ready_while_no_epoch_can_be_stored() -> None:
    """The leader may still adopt entries from followers, and one may have the key."""
    world = undialled_world()
    world.step(
        0, *(ev.DialFailed(peer.index, "refused") for peer in world.master.leader.replicas.peers)
    )
    assert world.master.single_voter.phase is StartupPhase.STORING_EPOCH
    world.step(0, ev.DiskWriteDelayed("no space"))
    outcome = world.outcome(world.append("x", keys=("k",)))
    assert isinstance(outcome, Refused)
    assert outcome.reason is RefusalReason.NOT_READY
    assert "Retry with the same idempotency key" in outcome.detail
    assert refusal(world.outcome(world.append("x"))) is RefusalReason.DISK_FULL


def test_failed_key_load_refuses_waiters_and_is_retried_for_the_next_append() -> None:
    world = serving_world()
    world.slow_reads = True
    first = world.append("x", keys=("k",))
    second = world.append("y", keys=("l",))
    (load,) = world.nodes[0].read_jobs
    assert isinstance(load, do.LoadKeys)
    world.nodes[0].read_jobs.clear()
    world.step(0, ev.KeysLoaded(None, load.generation, "too many open files"))
    for request in (first, second):
        outcome = world.outcome(request)
        assert isinstance(outcome, Refused)
        assert outcome.detail.endswith("keys cannot be read from the log: too many open files")
    again = world.append("x", keys=("k",))
    world.settle()
    assert world.outcome(again) == Stored(EntryId(1), EntryId(1), 3, 3)


def test_failed_key_lookup_refuses_the_append_and_retries_its_duplicates() -> None:
    world = serving_world()
    first, second = looking_up(world)
    world.nodes[0].read_jobs.clear()
    number = world.master.leader.appends._key_window.generation
    failed = ev.DuplicateKeysChecked(
        RequestId(first),
        None,
        has_same_messages=False,
        generation=number,
        problem="too many open files",
    )
    world.step(0, failed)
    outcome = world.outcome(first)
    assert isinstance(outcome, Refused)
    assert outcome.detail.endswith("keys cannot be read from the log: too many open files")
    assert world.outcome(second) is None
    world.settle()
    assert world.outcome(second) == Stored(EntryId(1), EntryId(1), 3, 3, is_replayed=True)
    assert world.nodes[0].disk.messages() == [b"x"]


def test_damage_that_hides_a_key_refuses_all_appends_with_that_key() -> None:
    world = serving_world(0)
    requests = looking_up(world)
    world.nodes[0].disk.corrupt(1, 1)
    world.slow_reads = False
    world.settle()
    for request in requests:
        assert refusal(world.outcome(request)) is RefusalReason.DAMAGED
    assert world.master.leader.appends.is_idle


def test_stop_refuses_a_key_lookup_and_its_waiting_duplicates() -> None:
    world = serving_world()
    requests = looking_up(world)
    world.step(0, ev.StopRequested())
    for request in requests:
        assert refusal(world.outcome(request)) is RefusalReason.STOPPING
    world.settle()
    assert world.master.leader.appends.is_idle, "the late lookup result is ignored"


def test_different_message_under_a_failed_key_is_reported_as_not_stored() -> None:
    """Its messages never reached the disk, so the outcome is not in doubt."""
    world = serving_world()
    world.append("warm", keys=("w",))
    world.settle()
    first = world.append("x", keys=("k",), w=1)
    other = world.append("another", keys=("k",), w=1)
    world.step(0, ev.PersistFailed("EIO"))
    assert world.outcome(first) == AppendPending(
        EntryId(2), EntryId(2), 1, (), in_doubt_reason=InDoubtReason.DISK_FAILED
    )
    assert refusal(world.outcome(other)) is RefusalReason.STOPPING


# --- batches ----------------------------------------------------------------------------------


def test_appends_that_arrive_together_form_one_batch_without_the_refused_ones() -> None:
    world = serving_world()
    together = (
        ev.AppendRequested(RequestId(901), (b"a",), 1),
        ev.AppendRequested(RequestId(902), (b"b",), 9),
        ev.AppendRequested(RequestId(903), (b"c", b"d"), 1),
    )
    world.step(0, ev.AppendsRequested(together))
    world.settle()
    assert world.outcome(901) == Stored(EntryId(1), EntryId(1), 1, 3)
    assert refusal(world.outcome(902)) is RefusalReason.BAD_WRITE_CONCERN
    assert world.outcome(903) == Stored(EntryId(2), EntryId(3), 1, 3)
    assert [batch.messages for batch in world.nodes[0].disk.log] == [(b"a", b"c", b"d")]


def test_failing_condition_is_checked_once_earlier_appends_are_durable() -> None:
    """The conflicting append may never be stored, so the batch ends before the condition."""
    world = serving_world()
    world.append("running")
    ahead = world.append("ahead", w=1)
    wrong = world.append("wrong", w=1, expect=1)
    right = world.append("right", w=1, expect=2)
    world.settle()
    log = world.nodes[0].disk.log
    assert [batch.messages for batch in log] == [(b"running",), (b"ahead",), (b"right",)]
    assert world.outcome(ahead) == Stored(EntryId(2), EntryId(2), 1, 3)
    assert world.outcome(right) == Stored(EntryId(3), EntryId(3), 1, 3)
    refused = world.outcome(wrong)
    assert isinstance(refused, Refused)
    assert (refused.reason, refused.last_id) == (RefusalReason.PRECONDITION_FAILED, 2)


def test_batch_that_a_failed_read_prevents_counts_as_a_disk_error() -> None:
    world = serving_world()
    request = world.append("x", w=1)
    world.nodes[0].jobs.clear()
    world.step(0, ev.PersistRefused("the log cannot be read", is_disk_full=False))
    assert world.outcome(request).reason is RefusalReason.DISK_FULL
    assert "the log cannot be read" in world.master.leader.disk_error


def test_batch_rejected_by_the_log_is_refused_and_the_next_is_tried_at_once() -> None:
    world = serving_world()
    request = world.append("x", w=1)
    assert len(world.nodes[0].jobs) == 1
    world.nodes[0].jobs.clear()
    why = "what the disk says"
    world.step(0, ev.PersistRefused(why, is_disk_full=False, is_too_large=True))
    assert world.outcome(request) == Refused(RefusalReason.TOO_LARGE, why)
    again = world.append("y", w=1)
    assert world.nodes[0].jobs[0] == do.Persist(
        EntryId(1), (b"y",), world.master.leader.epoch, EntryId(0), ()
    )
    world.settle()
    assert world.outcome(again) == Stored(EntryId(1), EntryId(1), 1, 3)


def replayed(world: SteppedWorld, *texts: str, keys: tuple[str, ...]) -> int | None:
    """Append, and return the original position if this was a replay; otherwise None."""
    request = world.append(*texts, keys=keys)
    world.settle()
    outcome = world.outcome(request)
    assert isinstance(outcome, Stored)
    return outcome.first_id if outcome.is_replayed else None


def test_batch_is_replayed_while_one_of_its_keys_is_in_the_window() -> None:
    world = serving_world()
    world.master.leader.appends._key_window.size_entries = 5
    batch, keys = ("a", "b", "c"), ("k1", "k2", "k3")
    world.append(*batch, keys=keys)
    for _ in range(4):
        world.append("x")
        world.settle()
        assert replayed(world, *batch, keys=keys) == 1
    world.append("x")
    world.settle()
    assert replayed(world, *batch, keys=keys) is None


def test_superseded_leader_refuses_to_report_acks() -> None:
    """It would report its successor's entries as unknown, and stale copies for the rest."""
    world = serving_world()
    world.append("x")
    world.settle()
    world.master.single_voter.superseded_reason = "epoch 2 was opened by node n"
    for entry_id in (1, 2):
        out = world.master.step(ev.AckWaitRequested(RequestId(99), EntryId(entry_id)))
        assert refusal(next(e.outcome for e in out if isinstance(e, do.AnswerAppend))) is (
            RefusalReason.SUPERSEDED
        )


# --- one key for different messages -----------------------------------------------------------


def test_key_reused_for_different_messages_is_refused_at_once() -> None:
    """All of them wait for the first append, and each is then checked only once."""
    world = serving_world()
    world.append("warm", keys=("w",))
    world.settle()
    first = world.append("x 0", keys=("k",), w=1)
    others = [world.append(f"x {number}", keys=("k",), w=1) for number in range(1, 50)]
    world.settle()
    assert isinstance(world.outcome(first), Stored)
    assert {refusal(world.outcome(other)) for other in others} == {RefusalReason.KEY_REUSED}
    again = [world.append("x 0", keys=("k",), w=1) for _ in range(3)]
    world.settle()
    for request in again:
        outcome = world.outcome(request)
        assert isinstance(outcome, Stored)
        assert outcome.is_replayed


def test_waiting_append_with_an_additional_key_is_checked_again() -> None:
    world = serving_world()
    world.append("warm", keys=("w",))
    world.settle()
    first = world.append("x", keys=("k",), w=1)
    both = world.append("x", "y", keys=("k", "l"), w=1)
    world.settle()
    assert isinstance(world.outcome(first), Stored)
    assert refusal(world.outcome(both)) is RefusalReason.KEY_REUSED
