"""Run the jobs that change the disk, one at a time, and report the results as events.

One thread runs the jobs and every fsync. While it is idle, small batches are written on the event
loop, which never waits for an fsync. Jobs run in submission order, so a log id or an epoch is
durable before anything that was submitted after it.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from asyncio import FIRST_COMPLETED
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Final, Protocol

from replog.core.append.batcher import ENTRY_OVERHEAD_BYTES, encoded_size
from replog.core.effects import (
    Persist,
    PersistBatches,
    Repair,
    StoreEpoch,
    StoreLogId,
    StoreMembers,
    StoreTailLoss,
    Trim,
    TruncateLog,
)
from replog.core.errors import (
    DamagedLogError,
    DiskFullError,
    ReplogError,
    StorageError,
    SyncFailedError,
)
from replog.core.events import (
    ConsumersLogged,
    DamageFound,
    DamageRepaired,
    EpochStored,
    Event,
    LogTruncated,
    MembersChanged,
    Persisted,
    PersistFailed,
    PersistRefused,
    RepairFailed,
    StoreDelayed,
    TruncateRefused,
    Written,
)
from replog.core.types import EntryId, LogId
from replog.node.directory import DataDirectory
from replog.storage.batches import BadBatch, ChainDiverged
from replog.storage.files import is_full
from replog.storage.format import NO_KEYS, SALT_BYTES, LimitError

_log = logging.getLogger("replog.node")

WRITE_RETRY_INTERVAL_S: Final = 1.0
"""The delay before a failed write is retried. Stopping the node interrupts the delay."""


WRITTEN_AT_ONCE_BYTES: Final = 64 * 1024
"""The largest batch that is written on the event loop. Encoding, hashing and writing it takes about
0.1 ms, or 0.5 ms with a thousand entries. Larger batches go to the thread, where hashing and
writing release the GIL."""

QUICK_SYNC_S: Final = 0.02
"""A write to the page cache blocks when the filesystem's journal does, which also slows fsync.
After an fsync slower than this, the thread does all writes until an fsync is fast again."""

QUICK_FOR_S: Final = 0.1
"""How long after a fast fsync the disk is assumed healthy. A write to a hung disk (such as an
unreachable network filesystem) would block the event loop, and with it all reads and probes.
Writing on the loop only helps under load, when the last fsync is always more recent than this."""


# --- jobs ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NoteDurable:
    """Record the log's durable end, with an fsync. Runs about once a second while the log grows."""


@dataclass(frozen=True, slots=True)
class ProbeDisk:
    """Make a small filesystem request, so that an idle node notices a hung disk."""


@dataclass(frozen=True, slots=True)
class Drain:
    """Resolve `drained` once all earlier jobs are done."""

    drained: asyncio.Future[None]


@dataclass(frozen=True, slots=True)
class Sync:
    """Make durable what was written on the event loop."""


@dataclass(frozen=True, slots=True)
class Broken:
    """A write on the event loop failed and left the disk in an unknown state: stop the node."""

    error: ReplogError | OSError


Job = (
    Persist
    | Sync
    | Broken
    | PersistBatches
    | StoreEpoch
    | StoreLogId
    | StoreMembers
    | StoreTailLoss
    | TruncateLog
    | Trim
    | Repair
    | NoteDurable
    | ProbeDisk
    | Drain
)


# --- the thread ----------------------------------------------------------------------------------


class EventSink(Protocol):
    """A callback that receives events in order."""

    def __call__(self, *events: Event) -> None: ...


class DiskWorker:
    """Runs disk jobs in one thread until it is stopped or the disk fails.

    No job runs after a failure. The disk's contents are then unknown, and a second fdatasync would
    report success although the data is lost.

    Attributes:
        written_bytes: the total size of the batches written.
    """

    def __init__(
        self,
        directory: DataDirectory,
        *,
        post: EventSink,
        rejected: Callable[[str], None],
        failed: Callable[[str], None],
        synced: Callable[[float], None],
    ) -> None:
        """Start the thread. All callbacks except `synced` run on the event loop.

        Args:
            post: receives the results of jobs, as one or more events in order.
            rejected: receives the reason why replicated batches do not fit this log, after the
                `PersistRefused` event for them.
            failed: receives the reason why the node must stop. Called at most once.
            synced: receives the duration of each fsync in seconds. Runs in the thread.
        """
        self._directory = directory
        self._log = directory.log
        self._members = directory.log.newest_list
        self._consumers = directory.log.consumers.all
        self._is_list_noted = False
        self._post = post
        self._rejected = rejected
        self._failed = failed
        self._synced = synced
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        self._newest: dict[type[Job], Job] = {}
        self.written_bytes = 0  # Updated by the thread or the loop, never both at once.
        self._submitted = 0
        self._done = 0  # Updated only by the thread.
        self._quick_until = time.monotonic() + QUICK_FOR_S  # the log was just opened
        self._busy_since: float | None = None  # Updated only by the thread.
        self._is_stopping = threading.Event()
        self._has_given_up = False
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._thread = threading.Thread(target=self._run, name="replog-writer", daemon=True)
        self._thread.start()

    @property
    def busy_s(self) -> float:
        """How long the current job has been running; 0 if there is none."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def submit(self, job: Job) -> None:
        """Queue a job. Its result arrives as an event.

        If the queue is empty, a small batch of several entries is written immediately, and only its
        fsync is queued.
        """
        if isinstance(job, StoreMembers | StoreTailLoss):
            self._newest[type(job)] = job
        elif isinstance(job, StoreEpoch) and job.has_lost_tail:
            self._newest[StoreTailLoss] = job  # This job supersedes earlier `StoreTailLoss` jobs.
        elif isinstance(job, Persist) and self._may_write_inline(job):
            written = self._write_inline(job)
            if written is None:
                return
            job = written
        self._queue(job)

    def _queue(self, job: Job) -> None:
        """Queue a job. All jobs must pass through here, or a busy thread would look idle."""
        self._submitted += 1
        self._jobs.put(job)

    def _may_write_inline(self, job: Persist) -> bool:
        """Return whether writing on the event loop is worthwhile, fast and free of races.

        For a single entry the gain is too small to risk blocking the loop on a hung disk.
        """
        return (
            len(job.messages) > 1
            and not job.consumers
            and self._done == self._submitted
            and time.monotonic() < self._quick_until
            and encoded_size(job.messages)
            + ENTRY_OVERHEAD_BYTES * (len(job.keys) + len(job.topics))
            <= WRITTEN_AT_ONCE_BYTES
        )

    def _write_inline(self, job: Persist) -> Sync | Broken | None:
        """Write on the event loop, and return the follow-up job for the thread, if any."""
        try:
            written = self._write(job, self._post)
        except (ReplogError, OSError) as error:
            return Broken(error)
        if written is None:
            self._quick_until = 0.0  # Use the thread until a fast fsync shows a healthy disk.
            return None
        self._post(written)
        return Sync()

    async def finish(self, drained: Callable[[], None], *, within_s: float) -> bool:
        """Finish the queued jobs, record the log's durable end, and close the directory.

        `drained` is called once the events of the queued jobs have been delivered, or on a timeout
        or failure. Returns False if the disk did not finish in time. The thread is a daemon, so it
        does not keep the process alive.
        """
        self._is_stopping.set()
        end = self._loop.time() + within_s
        done: asyncio.Future[None] = self._loop.create_future()
        self._queue(Drain(done))
        await asyncio.wait((done, self._ended), timeout=within_s, return_when=FIRST_COMPLETED)
        drained()
        self._jobs.put(None)
        if not done.done() and not self._ended.done():
            return False
        await asyncio.wait((self._ended,), timeout=end - self._loop.time())
        return self._ended.done()

    def _run(self) -> None:
        failure = "an internal error stopped the disk thread"
        try:
            while not self._has_given_up and (job := self._jobs.get()) is not None:
                self._busy_since = time.monotonic()
                events = self._do(job)
                self._busy_since = None
                self._done += 1  # Count first, so that the next append can be written inline.
                if events:
                    self._tell(*events)
            self._directory.close()
            failure = ""
        except (ReplogError, OSError) as error:
            failure = str(error)
        finally:
            if failure:
                self._directory.release()
            self._call(partial(self._end, failure))

    def _call(self, act: Callable[[], object]) -> None:
        """Schedule `act` on the event loop, unless the node has already exited and closed it."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(act)

    def _end(self, failure: str) -> None:
        self._ended.set_result(None)
        if failure:
            self._failed(failure)

    def _do(self, job: Job) -> tuple[Event, ...]:
        """Run a job in the thread, and return the events to post when it is done."""
        match job:
            case Persist() | PersistBatches():
                return self._persist(job)
            case Sync():
                return (self._sync(),)
            case Broken(error):
                raise error
            case NoteDurable():
                self._log.note_durable()
            case ProbeDisk():
                self._directory.look()
            case StoreMembers() | StoreTailLoss():
                self._note(job)
            case StoreEpoch() | StoreLogId() | TruncateLog():
                return self._retry_until_stored(job)
            case Repair():
                return self._repair(job)
            case Trim(first_id):
                return self._trim(first_id)
            case Drain(drained):
                self._call(partial(drained.set_result, None))
        return ()

    def _note(self, job: StoreMembers | StoreTailLoss) -> None:
        """Store state that no later job depends on. A failure is retried without blocking them."""
        is_newest = self._newest[type(job)] is job  # False for a retry that was overtaken.
        try:
            if isinstance(job, StoreTailLoss):
                self._directory.store_loss(job, is_newest=is_newest)
            elif is_newest:
                self._directory.store(members=job.urls)
        except SyncFailedError:
            raise
        except StorageError:
            self._call(lambda: self._loop.call_later(WRITE_RETRY_INTERVAL_S, self._queue, job))

    def _retry_until_stored(self, job: StoreEpoch | StoreLogId | TruncateLog) -> tuple[Event, ...]:
        """Retry a job until it succeeds. A failed attempt must leave the disk unchanged.

        Later jobs wait, because they may depend on this one. Stopping the node abandons them all.
        """
        is_logged = False
        while True:
            try:
                events = self._change(job)
            except SyncFailedError:
                raise
            except (OSError, StorageError) as error:
                if not is_logged:
                    _log.error("disk write failed: %s; retrying", error)
                    is_logged = True
                advice = "Free some space" if is_full(error) else "Fix the cause"
                self._tell(StoreDelayed(f"{error}. {advice}: the node resumes automatically"))
                is_last_try = isinstance(job, TruncateLog) and not is_full(error)
            else:
                if is_logged:
                    _log.warning("the disk write succeeded after retrying")
                return events
            self._busy_since = None  # The disk responded, so it is not hung.
            if self._is_stopping.wait(WRITE_RETRY_INTERVAL_S):
                self._has_given_up = True
                return ()
            self._busy_since = time.monotonic()
            if is_last_try:
                return (TruncateRefused(),)  # The master will request the truncation again.

    def _change(self, job: StoreEpoch | StoreLogId | TruncateLog) -> tuple[Event, ...]:
        match job:
            case StoreEpoch():
                self._directory.store_epoch(job)
                return (EpochStored(job.epoch),)
            case StoreLogId(log_id):
                self._directory.store(log_id=LogId(log_id))
                self._log.set_log_id(LogId(log_id))
                return ()
            case TruncateLog(to, is_trimmed, is_spare):
                try:
                    report = self._log.cut(to, is_trimmed=is_trimmed, is_spare=is_spare)
                except DamagedLogError:  # A read found it after the truncation was decided.
                    return (*map(DamageFound, self._log.damage), TruncateRefused())
                files = [moved.path for moved in report.quarantined]
                if files:
                    _log.warning("%s: %s", report.reason, ", ".join(files), extra={"files": files})
                self._note_list()
                return (*self._changed(), LogTruncated(to))

    def _persist(self, job: Persist | PersistBatches) -> tuple[Event, ...]:
        """Write, report the write, then fsync, so that replication overlaps the fsync (R7)."""
        written = self._write(job, self._tell)
        if written is None:
            return ()
        if isinstance(job, PersistBatches):
            # Replicated batches are not acknowledged or used until they are durable (R5).
            return (*self._changed(), self._sync())
        self._tell(*self._changed(), written)
        return (self._sync(),)

    def _sync(self) -> Persisted:
        started = time.monotonic()
        try:
            durable = self._log.sync()
        except (ReplogError, OSError) as error:
            self._tell(PersistFailed(str(error)))
            raise
        ended = time.monotonic()
        self._synced(ended - started)
        self._quick_until = ended + QUICK_FOR_S if ended - started < QUICK_SYNC_S else 0.0
        if not self._is_list_noted:
            self._note_list()
        return Persisted(durable)

    def _note_list(self) -> None:
        with suppress(DiskFullError):  # the next sync tries again
            self._directory.note_list()
            self._is_list_noted = True

    def _write(self, job: Persist | PersistBatches, tell: EventSink) -> Written | None:
        """Write the job's batches. If they are refused, report that and return None.

        Raises:
            ReplogError, OSError: the disk's state is unknown and the node must stop. The failure
                has already been reported.
        """
        try:
            return self._written(job)
        except DiskFullError as error:
            tell(PersistRefused(str(error)))
        except DamagedLogError as error:
            tell(*map(DamageFound, self._log.damage))
            tell(PersistRefused(str(error), is_full=False))
        except LimitError as error:
            tell(PersistRefused(str(error), is_full=False, is_too_large=True))
        except BadBatch as error:
            tell(PersistRefused(str(error), is_full=False))
            self._call(partial(self._rejected, str(error)))
        except (ReplogError, OSError) as error:
            tell(PersistFailed(str(error)))
            raise
        return None

    def _written(self, job: Persist | PersistBatches) -> Written:
        if isinstance(job, PersistBatches):
            head = self._log.append_batches(job.batches)
            size = sum([len(batches.payload) for batches in job.batches])
            self.written_bytes += size
            return Written(head, size)
        encoded = self._log.append(
            job.messages,
            epoch=job.epoch,
            committed_id=job.committed_id,
            time_ms=time.time_ns() // 1_000_000,
            keys=dict(job.keys) if job.keys else NO_KEYS,
            members=job.members,
            topics=job.topics,
            authors=job.authors,
            salt=os.urandom(SALT_BYTES) if job.messages else b"",
            consumers=job.consumers,
        )
        size = len(encoded.payload)
        self.written_bytes += size
        return Written(encoded.head, size, encoded.payload)

    def _repair(self, job: Repair) -> tuple[Event, ...]:
        payload = b"".join(batches.payload for batches in job.batches)
        reason, is_other = "the repaired data cannot be read either", False
        try:
            self._log.repair(job.damage, payload)
        except SyncFailedError:
            raise
        except (BadBatch, StorageError) as error:
            reason, is_other = str(error), isinstance(error, ChainDiverged)
        # Check the disk itself: unreadable bytes may have become readable, and newly written ones
        # may still be unreadable.
        is_left = self._log.lacks(job.damage)
        told: Event = DamageRepaired(job.damage, self._log.head)
        if is_left:
            told = RepairFailed(job.damage, reason, is_other)
        # Report corruption that the repair uncovered first. Otherwise the core could serve or
        # accept entries in between as if the log were intact (R13).
        return (*map(DamageFound, self._log.damage), *self._changed(), told)

    def _trim(self, first_id: EntryId) -> tuple[Event, ...]:
        """Delete the segments before `first_id`. Corruption in them is reported as repaired.

        If the deletion fails, the core requests it again soon.
        """
        before = self._log.damage
        try:
            self._directory.trim(first_id)
        except SyncFailedError:
            raise
        except (OSError, StorageError) as error:
            _log.error("the log was not trimmed: %s; retrying", error)
        gone = (one for one in before if one not in self._log.damage)
        head = self._log.head
        return (*self._changed(), *(DamageRepaired(one, head) for one in gone))

    def _changed(self) -> tuple[Event, ...]:
        """Return events for membership and consumer changes, which precede a job's own result."""
        members, consumers = self._log.newest_list, self._log.consumers.all
        events: list[Event] = []
        if members is not self._members and members != self._members:
            self._members, self._is_list_noted = members, False
            events.append(MembersChanged(self._directory.as_spoken(members)))
        if consumers is not self._consumers:
            self._consumers = consumers
            events.append(ConsumersLogged(consumers))
        return tuple(events)

    def _tell(self, *events: Event) -> None:
        try:  # This inlines `_call`, because it runs for every batch.
            self._loop.call_soon_threadsafe(self._post, *events)
        except RuntimeError:
            _log.debug("the event loop was closed before the disk thread finished")
