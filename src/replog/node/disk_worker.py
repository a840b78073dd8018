"""What changes the disk: jobs in, one after another, events back.

SHELL. One thread does the jobs, and all syncs; while it has none, small appends that came
together are written on the event loop, which never waits for a sync. Order is that of submission: a
log id or an epoch is durable before what was submitted after it.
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

REFUSING_DISK_AGAIN_AFTER_S: Final = 1.0
"""How long a job that the disk refused waits; a stop does not wait for it."""


WRITTEN_AT_ONCE_BYTES: Final = 64 * 1024
"""An append up to this size is encoded, hashed and written in some 0.1 ms, or 0.5 ms where it
has a thousand entries, each of which counts for more than its bytes; a larger one is the
thread's, whose hashing and writing release the interpreter."""

QUICK_SYNC_S: Final = 0.02
"""A write to the page cache waits where the filesystem's journal does, and then syncs do too:
after one that took longer the thread writes, until one is quick again."""

QUICK_FOR_S: Final = 0.1
"""How long a quick sync vouches for the disk. A write to one that hangs (a network filesystem whose
server is away) would take the event loop with it, and so every read and probe. Writing on the loop
pays under load only, and there the last sync is always younger."""


# --- jobs ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NoteDurable:
    """Note how far the log is durable, synced: about once a second while that moves."""


@dataclass(frozen=True, slots=True)
class ProbeDisk:
    """Ask the filesystem for something small, so that a quiet node learns when it hangs."""


@dataclass(frozen=True, slots=True)
class Drain:
    """Say when everything before it is done."""

    drained: asyncio.Future[None]


@dataclass(frozen=True, slots=True)
class Sync:
    """Make durable what was written on the event loop."""


@dataclass(frozen=True, slots=True)
class Broken:
    """A write on the event loop left the disk unknown: end, as after one in the thread."""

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


class TakeEvents(Protocol):
    """What takes events, in order."""

    def __call__(self, *events: Event) -> None: ...


class DiskWorker:
    """Runs disk jobs in one thread until it is stopped, or the disk fails.

    After a failure no further job is run: what the disk holds is not known any more, and a
    second fdatasync would report success while the data is gone.

    Attributes:
        written_bytes: of all batches that were written.
    """

    def __init__(
        self,
        directory: DataDirectory,
        *,
        post: TakeEvents,
        rejected: Callable[[str], None],
        failed: Callable[[str], None],
        synced: Callable[[float], None],
    ) -> None:
        """Start the thread. All callbacks but `synced` are made on the event loop.

        Args:
            post: takes what came of the jobs, one or more events in order.
            rejected: takes the reason why received batches do not fit on this log, after
                the `PersistRefused` that says that they are not stored.
            failed: takes the reason why the node must end, once.
            synced: takes how long a sync took, in seconds, in the thread.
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
        self.written_bytes = 0  # whoever writes counts: the thread or the loop, never both
        self._submitted = 0
        self._done = 0  # the thread's to count
        self._quick_until = time.monotonic() + QUICK_FOR_S  # the log was just opened
        self._busy_since: float | None = None  # the thread's to note
        self._is_stopping = threading.Event()
        self._has_given_up = False
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._thread = threading.Thread(target=self._run, name="replog-writer", daemon=True)
        self._thread.start()

    @property
    def busy_s(self) -> float:
        """How long the disk has been at the present job; 0 while there is none."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def submit(self, job: Job) -> None:
        """Queue a job; what comes of it arrives as an event.

        Small appends that came together, and that nothing stands before, are written here and now,
        and only their sync is queued.
        """
        if isinstance(job, StoreMembers | StoreTailLoss):
            self._newest[type(job)] = job
        elif isinstance(job, StoreEpoch) and job.has_lost_tail:
            self._newest[StoreTailLoss] = job  # it says the same, and later
        elif isinstance(job, Persist) and self._may_write_here(job):
            written = self._write_here(job)
            if written is None:
                return
            job = written
        self._queue(job)

    def _queue(self, job: Job) -> None:
        """Invariant: every job is queued here, or the loop would take a busy thread for idle."""
        self._submitted += 1
        self._jobs.put(job)

    def _may_write_here(self, job: Persist) -> bool:
        """Return whether a write on the event loop pays, holds nobody up, and nobody else writes.

        For a lone append it pays little, and a disk that hangs would take the loop along.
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

    def _write_here(self, job: Persist) -> Sync | Broken | None:
        """Return what is left for the thread."""
        try:
            written = self._write(job, self._post)
        except (ReplogError, OSError) as error:
            return Broken(error)
        if written is None:
            self._quick_until = 0.0  # until a sync shows that the disk is well
            return None
        self._post(written)
        return Sync()

    async def finish(self, drained: Callable[[], None], *, within_s: float) -> bool:
        """Do what was queued, note how far the log is durable, and close the directory.

        `drained` is called between the two, once the events of what was queued were taken; and
        also where that does not come to pass. Returns False where the disk did not get to the
        end in time; the thread is a daemon and does not keep the process.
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
                self._done += 1  # before it is told: the next append may be written at once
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
        """Have the event loop call `act`; it is closed if the node ended without its disk."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(act)

    def _end(self, failure: str) -> None:
        self._ended.set_result(None)
        if failure:
            self._failed(failure)

    def _do(self, job: Job) -> tuple[Event, ...]:
        """Do a job, in the thread, and return what is to be told at its end."""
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
                return self._once_the_disk_takes_it(job)
            case Repair():
                return self._repair(job)
            case Trim(first_id):
                return self._trim(first_id)
            case Drain(drained):
                self._call(partial(drained.set_result, None))
        return ()

    def _note(self, job: StoreMembers | StoreTailLoss) -> None:
        """Store what nothing rests on, later where the disk refuses; what comes behind goes on."""
        is_newest = self._newest[type(job)] is job  # else it waited, and another one did not
        try:
            if isinstance(job, StoreTailLoss):
                self._directory.store_loss(job, is_newest=is_newest)
            elif is_newest:
                self._directory.store(members=job.urls)
        except SyncFailedError:
            raise
        except StorageError:
            self._call(lambda: self._loop.call_later(REFUSING_DISK_AGAIN_AFTER_S, self._queue, job))

    def _once_the_disk_takes_it(
        self, job: StoreEpoch | StoreLogId | TruncateLog
    ) -> tuple[Event, ...]:
        """Run a job that leaves nothing behind where the disk refuses, until it is done.

        What was submitted behind it waits, for it may rest on it; a stop gives up all of that.
        """
        said = False
        while True:
            try:
                events = self._change(job)
            except SyncFailedError:
                raise
            except (OSError, StorageError) as error:
                if not said:
                    _log.error("disk write failed: %s; retrying", error)
                    said = True
                way = "Free some space" if is_full(error) else "Fix the cause"
                self._tell(StoreDelayed(f"{error}. {way}: the node resumes automatically"))
                is_last_try = isinstance(job, TruncateLog) and not is_full(error)
            else:
                if said:
                    _log.warning("the disk write succeeded after retrying")
                return events
            self._busy_since = None  # the disk has answered
            if self._is_stopping.wait(REFUSING_DISK_AGAIN_AFTER_S):
                self._has_given_up = True
                return ()
            self._busy_since = time.monotonic()
            if is_last_try:
                return (TruncateRefused(),)  # the master says anew what is to go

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
                except DamagedLogError:  # a read found it after the cut was decided
                    return (*map(DamageFound, self._log.damage), TruncateRefused())
                files = [moved.path for moved in report.quarantined]
                if files:
                    _log.warning("%s: %s", report.reason, ", ".join(files), extra={"files": files})
                self._note_list()
                return (*self._changed(), LogTruncated(to))

    def _persist(self, job: Persist | PersistBatches) -> tuple[Event, ...]:
        """Write, tell, sync, tell: the batch travels while its fdatasync runs (R7)."""
        written = self._write(job, self._tell)
        if written is None:
            return ()
        if isinstance(job, PersistBatches):
            # What was received goes nowhere before it is durable (R5): that alone is told.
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

    def _write(self, job: Persist | PersistBatches, tell: TakeEvents) -> Written | None:
        """Write a batch or what was received; None where it was refused, which `tell` was told.

        Raises:
            ReplogError, OSError: unknown what the disk holds (`tell` was told): the node must end.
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
        # Bytes that could not be read may be read by now, or not though they are new: only what
        # is there counts.
        is_left = self._log.lacks(job.damage)
        told: Event = DamageRepaired(job.damage, self._log.head)
        if is_left:
            told = RepairFailed(job.damage, reason, is_other)
        # What the repair brought to light comes first: nothing may be served, answered
        # or taken in between as if the log were whole (R13).
        return (*map(DamageFound, self._log.damage), *self._changed(), told)

    def _trim(self, first_id: EntryId) -> tuple[Event, ...]:
        """Delete what the log no longer begins with; damage there is nobody's loss.

        Where the disk refuses, the core says so again soon.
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
        """Return what is to be told before the end of a job: new nodes, and consumers."""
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
        try:  # as `_call`, for each batch
            self._loop.call_soon_threadsafe(self._post, *events)
        except RuntimeError:
            _log.debug("the event loop was closed before the disk was done")
