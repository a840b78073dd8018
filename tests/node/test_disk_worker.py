"""The disk worker: which thread writes, and what happens when the disk is full."""

import asyncio
import errno
from itertools import product
from unittest.mock import ANY

import pytest
from msgspec.structs import replace

from replog.core.effects import (
    Persist,
    PersistBatches,
    Repair,
    StoreEpoch,
    StoreLogId,
    StoreMemberUrls,
    StoreTailLoss,
    TruncateLog,
)
from replog.core.events import (
    DiskSpaceChanged,
    DiskWriteDelayed,
    LogTruncated,
    MembersChanged,
    Persisted,
    PersistFailed,
    PersistRefused,
    RepairFailed,
    RepairStored,
    TruncateRefused,
    Written,
)
from replog.core.membership import Members
from replog.core.messages import Batches, Damage
from replog.core.types import GENESIS, EntryId, Epoch, LogId, NodeId, Position
from replog.node.disk.directory import lock_directory, open_directory
from replog.node.disk.disk_jobs import DiskJobs, ProbeDisk
from replog.node.disk.disk_worker import INLINE_WRITE_BYTES_MAX, DiskWorker
from replog.node.monitoring.status import Role
from replog.storage.repair.repairer import Repairer
from tests.storage.logs import list_of_nodes
from tests.support.faulty_disk import FaultyFilesystem
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S

FAST_FSYNC_MAX_S = "replog.node.disk.disk_worker.FAST_FSYNC_MAX_S"
INLINE_WRITE_WINDOW_S = "replog.node.disk.disk_worker.INLINE_WRITE_WINDOW_S"


@pytest.fixture(autouse=True)
def _assume_fast_disk(monkeypatch):
    """Treat the disk as fast, however busy the machine is, and retry failed writes soon."""
    monkeypatch.setattr("replog.node.disk.disk_worker.WRITE_RETRY_INTERVAL_S", 0.01)
    monkeypatch.setattr(FAST_FSYNC_MAX_S, float("inf"))
    monkeypatch.setattr(INLINE_WRITE_WINDOW_S, float("inf"))


class Bench:
    """A disk worker on a log of three batches, with the events that it emitted."""

    def __init__(self, path):
        self.disk = FaultyFilesystem()
        self.directory = open_directory(self.disk, str(path), role=Role.MASTER, take_over=False)
        self.directory.update_state(log_id=LogId("log"), is_loss_unsettled=True)
        log = self.directory.log
        log.set_log_id(LogId("log"))
        self.heads = []
        for number in range(1, 4):
            log.append((b'"%d"' % number,), epoch=Epoch(1), committed_id=EntryId(0), time_ms=1)
            self.heads.append(log.sync())
        self.events = []
        self.failures = []
        self.fsyncs_s = []

    async def __aenter__(self):
        self.writer = DiskWorker(
            self.directory,
            post_events=lambda *events: self.events.extend(events),
            on_rejected=self.failures.append,
            on_failure=self.failures.append,
            on_fsync=self.fsyncs_s.append,
        )
        return self

    async def __aexit__(self, kind, error, traceback):
        if error is None:
            assert await self.writer.drain_and_close(lambda: None, timeout_s=DEADLINE_S)
            assert not self.failures

    @property
    def is_idle(self):
        return self.writer._completed_count == self.writer._submitted_count


@pytest.fixture
async def bench(tmp_path):
    async with Bench(tmp_path) as bench:
        yield bench


def persist(number, size=1):
    """Return a job with two appends that arrived together."""
    messages = (b'"%b"' % (b"x" * size), b'"y"')
    return Persist(EntryId(number), messages, Epoch(1), EntryId(number - 1))


def kinds(events):
    return [type(event) for event in events]


async def test_small_append_is_written_inline_when_the_queue_is_empty(bench):
    for number in (4, 6):
        bench.events.clear()
        bench.writer.submit(persist(number))
        assert kinds(bench.events) == [Written]
        await until(lambda: kinds(bench.events) == [Written, Persisted], "the batch is synced")
    assert bench.directory.log.durable.last_id == 7
    assert len(bench.fsyncs_s) == 2


async def test_large_or_queued_append_is_written_by_the_thread(bench):
    bench.writer.submit(persist(4, INLINE_WRITE_BYTES_MAX))
    bench.writer.submit(persist(6))
    assert bench.events == []
    stored = [Written, Persisted, Written, Persisted]
    await until(lambda: kinds(bench.events) == stored, "both are stored")
    assert bench.directory.log.durable.last_id == 7


async def test_single_append_or_first_after_idle_is_written_by_the_thread(tmp_path, monkeypatch):
    """The disk may have started to hang, so the event loop must not be the first to use it."""
    monkeypatch.setattr(INLINE_WRITE_WINDOW_S, 0.0)
    async with Bench(tmp_path) as bench:
        for job in (persist(4), Persist(EntryId(6), (b'"alone"',), Epoch(1), EntryId(5))):
            bench.events.clear()
            bench.writer.submit(job)
            assert bench.events == []
            monkeypatch.setattr(INLINE_WRITE_WINDOW_S, float("inf"))
            await until(lambda: kinds(bench.events) == [Written, Persisted], "the append is stored")


@pytest.mark.parametrize(
    "fields",
    [{"messages": (b'""',) * 10_000}, {"consumers": {"mailer": None}}],
    ids=["entries", "consumers"],
)
async def test_batch_with_many_entries_or_with_consumers_is_written_by_the_thread(bench, fields):
    """The cost of a write does not depend only on the size of its entries."""
    bench.writer.submit(replace(persist(4), **fields))
    assert bench.events == []
    await until(lambda: kinds(bench.events)[-2:] == [Written, Persisted], "the batch is stored")


async def test_event_loop_writes_nothing_while_syncs_are_slow(bench, monkeypatch):
    monkeypatch.setattr(FAST_FSYNC_MAX_S, 0.0)
    bench.writer.submit(persist(4))
    await until(lambda: kinds(bench.events) == [Written, Persisted], "a slow sync")
    monkeypatch.setattr(FAST_FSYNC_MAX_S, float("inf"))
    bench.events.clear()
    bench.writer.submit(persist(5))
    assert bench.events == []
    await until(lambda: kinds(bench.events) == [Written, Persisted], "a fast sync")
    bench.events.clear()
    bench.writer.submit(persist(6))
    assert kinds(bench.events) == [Written]


async def test_failed_sync_does_not_count_as_a_fast_one(bench):
    bench.disk.fails_syncs = True
    bench.writer.submit(persist(4))
    await until(lambda: bench.failures, "the node stops")
    assert (kinds(bench.events), bench.fsyncs_s) == ([Written, PersistFailed], [])
    bench.failures.clear()


async def test_disk_counts_as_busy_during_a_retry_but_not_before_it(bench, monkeypatch):
    """Otherwise a full disk would be reported as hung, or a hung one as full."""
    run, busy_in_job, busy_in_pause = DiskJobs.run, [], []

    def run_and_record(jobs, job):
        busy_in_job.append(bench.writer._busy_since is not None)
        return run(jobs, job)

    def pause(seconds):
        busy_in_pause.append(bench.writer.busy_s)
        bench.disk.refuses = ()

    monkeypatch.setattr(DiskJobs, "run", run_and_record)
    monkeypatch.setattr(bench.writer._is_stopping, "wait", pause)
    bench.disk.refuses, bench.disk.refusal = ("node.json",), errno.EMFILE
    bench.writer.submit(StoreEpoch(5, "a/1"))
    bench.writer.submit(Persist(EntryId(4), (), Epoch(5), EntryId(3)))
    await until(lambda: Persisted in kinds(bench.events), "both jobs are done")
    assert (set(busy_in_job), busy_in_pause, bench.writer.busy_s) == ({True}, [0], 0)


async def test_stop_delivers_the_last_events_before_it_ends_the_core(bench):
    delivered = []
    bench.writer.submit(persist(4))
    await bench.writer.drain_and_close(lambda: delivered.extend(bench.events), timeout_s=DEADLINE_S)
    assert kinds(delivered) == [Written, Persisted]
    lock_directory(bench.disk, bench.directory.path).close()


async def test_inline_write_on_a_full_disk_is_refused_and_rolled_back(bench):
    before = bench.directory.log.head
    bench.disk.is_full = True
    bench.writer.submit(persist(4))
    assert kinds(bench.events) == [DiskSpaceChanged, PersistRefused]
    bench.disk.is_full = False
    bench.writer.submit(ProbeDisk())
    await until(lambda: bench.events[-1] == DiskSpaceChanged(""), "the probe finds space")
    bench.events.clear()
    bench.writer.submit(persist(4))
    assert bench.events == []  # the thread checks whether the disk has recovered
    await until(
        lambda: kinds(bench.events) == [Written, Persisted],
        "the write succeeds once there is space",
    )
    assert bench.directory.log.head.last_id == before.last_id + 2


async def test_inline_write_that_cannot_be_rolled_back_stops_the_node(bench):
    bench.disk.is_full = bench.disk.fails_syncs = True
    bench.writer.submit(persist(4))
    assert kinds(bench.events) == [PersistFailed]
    await until(lambda: len(bench.failures) == 1, "the writer has ended")
    bench.writer.submit(persist(4))
    assert kinds(bench.events)[:1] == [PersistFailed]
    bench.failures.clear()
    lock_directory(bench.disk, bench.directory.path).close()  # The next process can start.


async def test_batches_that_do_not_continue_the_log_are_refused_and_reported(bench):
    batches = bench.directory.log.recent.read(bench.heads[0], through=2, size_max=1)
    bench.writer.submit(PersistBatches((Batches(1, bench.heads[0], batches[0], 0, batches[1]),)))
    await until(lambda: bench.failures, "the links are told")
    assert bench.events == [PersistRefused(bench.failures.pop(), is_disk_full=False)]


async def test_truncation_waits_for_disk_space(bench):
    bench.disk.refuses = ("quarantine/",)
    bench.writer.submit(TruncateLog(bench.heads[0]))
    await until(lambda: bench.disk.refused >= 2, "the job is retried")
    assert bench.directory.log.head == bench.heads[2]
    await until(lambda: len(bench.events) >= 3, "each failure is reported")
    assert kinds(bench.events)[:3] == [DiskSpaceChanged, DiskWriteDelayed, DiskWriteDelayed]
    bench.disk.refuses = ()
    await until(
        lambda: bench.events[-1] == LogTruncated(bench.heads[0], ANY),
        "the job succeeds once there is space",
    )


async def test_truncation_to_a_damaged_batch_is_refused_without_stopping_the_node(bench, tmp_path):
    log = bench.directory.log
    [path] = (tmp_path / "segments").iterdir()
    data = bytearray(path.read_bytes())
    data[data.index(b'"2"')] ^= 1
    path.write_bytes(data)
    assert log.scrubber.scrub_next()
    bench.writer.submit(TruncateLog(bench.heads[1]))
    expected = [log.damage_report, TruncateRefused()]
    await until(lambda: bench.events == expected, "the truncation is refused")
    assert log.head == bench.heads[0]


async def test_sync_reports_the_written_head_although_damage_was_found_before_it(bench, tmp_path):
    """With a lower head, the node would vote for a candidate that lacks acknowledged entries."""
    jobs = DiskJobs(bench.directory, wall_ms=lambda: 1, random_bytes=bytes)
    write = jobs.run(persist(4))
    [path] = (tmp_path / "segments").iterdir()
    path.write_bytes(path.read_bytes().replace(b'"2"', b'"3"'))
    bench.directory.log.scrubber.reverify([EntryId(2)])
    assert bench.directory.log.damage
    assert jobs.run(write.next_job).events == (Persisted(write.events[0].head),)


async def test_truncation_is_refused_while_the_segment_cannot_be_opened(bench):
    """Nothing changed, so the core reports its log and receives the truncation again."""
    bench.disk.fails_read_opens = True
    bench.writer.submit(TruncateLog(bench.heads[0]))
    await until(
        lambda: kinds(bench.events) == [DiskWriteDelayed, TruncateRefused],
        "the truncation is refused",
    )
    bench.disk.fails_read_opens = False
    bench.writer.submit(TruncateLog(bench.heads[0]))
    await until(
        lambda: bench.events[-1] == LogTruncated(bench.heads[0], ANY), "the truncation succeeds"
    )


@pytest.mark.parametrize(
    "job",
    [
        StoreEpoch(Epoch(5), NodeId("m")),
        StoreMemberUrls(("http://a",)),
        StoreTailLoss(is_resolved=True),
    ],
)
async def test_node_state_write_is_retried_until_it_succeeds(bench, job):
    """Any error other than a failed sync is retried."""
    bench.disk.refuses, bench.disk.refusal = ("node.json",), errno.EMFILE
    before = bench.directory.state
    bench.writer.submit(job)
    await until(lambda: bench.disk.refused >= 2, "the job is retried")
    assert bench.directory.state == before
    bench.disk.refuses = ()
    await until(lambda: bench.directory.state != before, "the write succeeds")


async def test_range_that_verifies_again_counts_as_repaired(bench):
    """Another repair re-read this range. The core must stop requesting it."""
    before, after = bench.heads[:2]
    damage = Damage(before, after.last_id, "1.ndjson", 9, "EIO", after.last_id)
    bench.writer.submit(Repair(damage, ()))
    await until(lambda: bool(bench.events), "the repair has finished")
    assert bench.events == [RepairStored(damage)]


async def test_repair_fails_when_the_range_is_still_damaged(bench, tmp_path, monkeypatch):
    """Reporting success would make the core forget damage that is still there."""
    log = bench.directory.log
    [path] = (tmp_path / "segments").iterdir()
    path.write_bytes(path.read_bytes().replace(b'"2"', b'"3"'))
    log.scrubber.reverify([EntryId(2)])
    [damage] = log.damage
    monkeypatch.setattr(Repairer, "repair", lambda *_: log.head)
    bench.writer.submit(Repair(damage, ()))
    await until(lambda: kinds(bench.events) == [RepairFailed], "the repair has failed")


async def test_accepted_loss_is_persisted_when_a_newer_update_supersedes_it(bench):
    bench.disk.refuses = ("node.json",)
    accepted = Position(Epoch(3), EntryId(2))
    bench.writer.submit(StoreTailLoss(is_resolved=True, accepted_loss=accepted))
    await until(lambda: bench.disk.refused >= 1, "the job waits")
    bench.writer.submit(StoreTailLoss(is_resolved=False))
    bench.disk.refuses = ()
    await until(lambda: bench.directory.state.accepted_loss == accepted, "the state is stored")
    await until(lambda: bench.is_idle, "both updates are done")
    assert bench.directory.state.is_loss_unsettled, "the latest update wins"


async def test_truncation_waits_until_the_lost_tail_is_recorded(bench):
    """After a crash, the truncated log would otherwise look complete."""
    bench.directory.update_state(is_loss_unsettled=False)
    bench.disk.refuses = ("node.json",)
    bench.writer.submit(StoreTailLoss(is_resolved=False))
    bench.writer.submit(TruncateLog(bench.heads[0]))
    await until(lambda: DiskWriteDelayed in kinds(bench.events), "the truncation is attempted")
    assert kinds(bench.events)[:2] == [DiskSpaceChanged, DiskWriteDelayed]
    assert bench.directory.log.head == bench.heads[2]
    bench.disk.refuses = ()
    await until(lambda: LogTruncated(bench.heads[0], ANY) in bench.events, "the log is truncated")
    assert bench.directory.state.is_loss_unsettled


async def test_epoch_with_a_lost_tail_supersedes_an_update_that_awaits_its_retry(bench):
    jobs = DiskJobs(bench.directory, wall_ms=int, random_bytes=bytes)
    resolved = StoreTailLoss(is_resolved=True)
    lost = StoreEpoch(5, bench.directory.state.node_id, has_lost_tail=True)
    assert jobs.admit(resolved)
    assert jobs.admit(lost)
    jobs.run(lost)
    jobs.run(resolved)
    assert bench.directory.state.is_loss_unsettled


@pytest.mark.parametrize(
    ("job", "error"),
    [
        *product((StoreEpoch(5, "a/1"), StoreLogId("other")), (errno.ENOSPC, errno.EMFILE)),
        (TruncateLog(GENESIS), errno.ENOSPC),
    ],
)
async def test_later_jobs_never_pass_a_failed_write_that_they_depend_on(bench, job, error):
    """A stop abandons the write, and must then abandon the later jobs too."""
    bench.disk.refuses, bench.disk.refusal = ("node.json", "quarantine/"), error
    bench.writer.submit(job)
    bench.writer.submit(Persist(EntryId(4), (), Epoch(5), EntryId(3)))
    await until(lambda: kinds(bench.events).count(DiskWriteDelayed) >= 2, "the job is retried")
    assert await bench.writer.drain_and_close(lambda: None, timeout_s=DEADLINE_S)
    assert set(kinds(bench.events)) <= {DiskSpaceChanged, DiskWriteDelayed}
    assert bench.directory.log.head == bench.heads[2]


async def test_appends_do_not_wait_for_a_state_update_that_fails(bench):
    bench.disk.refuses, bench.disk.refusal = ("node.json",), errno.EMFILE
    bench.writer.submit(StoreTailLoss(is_resolved=True))
    bench.writer.submit(StoreMemberUrls(("http://old",)))
    bench.writer.submit(Persist(EntryId(4), (b'"4"',), Epoch(1), EntryId(3)))
    await until(lambda: any(isinstance(e, Persisted) for e in bench.events), "the append is stored")
    bench.writer.submit(StoreMemberUrls(("http://new",)))
    await until(lambda: bench.disk.refused >= 3, "the state updates have failed")
    bench.disk.refuses = ()
    await until(
        lambda: not bench.directory.state.is_loss_unsettled,
        "the state is stored once the fault is over",
    )
    await until(lambda: bench.directory.state.members == ("http://new",), "the latest update wins")
    await until(lambda: bench.is_idle, "retried jobs are counted as completed")
    bench.events.clear()
    bench.writer.submit(persist(5))
    assert kinds(bench.events) == [Written]
    await until(lambda: kinds(bench.events) == [Written, Persisted], "the append is stored")
    assert bench.directory.state.members == ("http://new",)


async def test_membership_change_is_reported_before_its_job_completes(bench):
    before, one = bench.heads[-1], Members(1, ())
    bench.writer.submit(Persist(EntryId(4), (), Epoch(1), EntryId(3), members=one))
    bench.writer.submit(Persist(EntryId(4), (), Epoch(2), EntryId(3)))
    stored = [MembersChanged, Written, Persisted, Written, Persisted]
    await until(lambda: kinds(bench.events) == stored, "both are stored")
    assert bench.events[0] == MembersChanged(one, 1)
    bench.events.clear()
    bench.writer.submit(TruncateLog(before))
    expected = [MembersChanged(None, 0), LogTruncated(before, ANY)]
    await until(lambda: bench.events == expected, "both batches are truncated")


async def test_truncated_membership_is_forgotten(bench):
    """It was never committed, so it must not keep the node from voting after a lost tail."""
    bench.directory.update_state(is_loss_unsettled=False)
    for number in (1, 2):
        members = list_of_nodes(number, f"node-{number}")
        bench.writer.submit(Persist(EntryId(4), (), Epoch(1), EntryId(3), members=members))
    await until(lambda: bench.directory.state.member_change_number == 2, "both are stored")
    [first, _] = [event.head for event in bench.events if isinstance(event, Persisted)]
    bench.writer.submit(TruncateLog(first))
    await until(
        lambda: bench.events[-1] == LogTruncated(first, ANY), "the second batch is truncated"
    )
    assert bench.directory.state.member_change_number == 1


def test_writer_thread_exits_quietly_when_the_disk_resumes_after_shutdown(tmp_path):
    async def scenario():
        bench = await Bench(tmp_path).__aenter__()
        bench.disk.hangs_at = "sync"
        bench.writer.submit(persist(4))
        await until(lambda: bench.disk.is_hanging, "the disk hangs")
        assert not await bench.writer.drain_and_close(lambda: None, timeout_s=0.0)
        return bench

    bench = asyncio.run(scenario())
    bench.disk.hangs_at = ""
    bench.writer._thread.join(DEADLINE_S)
    assert not bench.writer._thread.is_alive()
