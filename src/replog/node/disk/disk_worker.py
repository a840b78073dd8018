"""Run `DiskJobs` in a thread, one job at a time, and post the resulting events to the loop.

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

from replog.core.effects import Persist
from replog.core.errors import ReplogError
from replog.core.events import Event
from replog.core.leader.append.batcher import ENTRY_OVERHEAD_BYTES, encoded_size
from replog.node.disk.directory import DataDirectory
from replog.node.disk.disk_jobs import WRITE_RETRY_INTERVAL_S, DiskJob, DiskJobs, DiskStep, SyncLog

_log = logging.getLogger("replog.node")

INLINE_WRITE_BYTES_MAX: Final = 64 * 1024
"""The largest batch that is written on the event loop. Encoding, hashing and writing it takes about
0.1 ms, or 0.5 ms with a thousand entries. Larger batches go to the thread, where hashing and
writing release the GIL."""

FAST_FSYNC_MAX_S: Final = 0.02
"""After an fsync slower than this, the disk thread does all writes until an fsync is fast again.

A slow fsync suggests a busy filesystem journal, which can also block writes to the page cache.
"""

INLINE_WRITE_WINDOW_S: Final = 0.1
"""How long after a fast fsync small batches may be written on the event loop.

A write to a hung disk (such as an unreachable network filesystem) would block the loop, and with it
all reads and probes. Writing on the loop only helps under load, when fsyncs are frequent.
"""


@dataclass(frozen=True, slots=True)
class DrainQueue:
    """A job that resolves the future `drained` once all earlier jobs are done."""

    drained: asyncio.Future[None]


class EventSink(Protocol):
    """A callback that receives events in order."""

    def __call__(self, *events: Event) -> None: ...


class DiskWorker:
    """Runs disk jobs in one thread until it is stopped or the disk fails."""

    def __init__(
        self,
        directory: DataDirectory,
        *,
        post_events: EventSink,
        on_rejected: Callable[[str], None],
        on_failure: Callable[[str], None],
        on_fsync: Callable[[float], None],
    ) -> None:
        """Start the thread. All callbacks except `on_fsync` run on the event loop.

        Args:
            post_events: receives the results of jobs, as one or more events in order.
            on_rejected: receives the reason why replicated batches do not fit this log, after the
                `PersistRefused` event for them.
            on_failure: receives the reason why the node must stop. Called at most once.
            on_fsync: receives the duration of each fsync in seconds. Runs in the thread.
        """
        self._directory = directory
        self._disk_jobs = DiskJobs(directory, wall_ms=_wall_ms, random_bytes=os.urandom)
        self._post_events = post_events
        self._on_rejected = on_rejected
        self._on_failure = on_failure
        self._on_fsync = on_fsync
        self._loop = asyncio.get_running_loop()
        self._jobs: SimpleQueue[DiskJob | DrainQueue | None] = SimpleQueue()
        self._submitted_count = 0
        self._completed_count = 0  # Updated only by the thread.
        # The log was just opened, so the disk is known to respond.
        self._inline_writes_until = time.monotonic() + INLINE_WRITE_WINDOW_S
        self._busy_since: float | None = None  # Updated only by the thread.
        self._is_stopping = threading.Event()
        self._has_abandoned_jobs = False
        self._thread_exited: asyncio.Future[None] = self._loop.create_future()
        self._thread = threading.Thread(target=self._run, name="replog-writer", daemon=True)
        self._thread.start()

    @property
    def written_bytes(self) -> int:
        """The total size of the batches written."""
        return self._disk_jobs.written_bytes

    @property
    def busy_s(self) -> float:
        """How long the current job has been running; 0 if there is none."""
        since = self._busy_since
        return 0.0 if since is None else time.monotonic() - since

    def submit(self, job: DiskJob) -> None:
        """Queue a job. Its result arrives as an event.

        If the queue is empty, a small batch of several entries is written immediately, and only its
        fsync is queued.
        """
        if not isinstance(job, Persist):
            if self._disk_jobs.admit(job):
                self._enqueue(job)
        elif self._may_write_inline(job):
            self._write_inline(job)
        else:
            self._enqueue(job)

    def _enqueue(self, job: DiskJob | DrainQueue) -> None:
        """Queue a job and count it. Without the count, a busy disk thread would appear idle."""
        self._submitted_count += 1
        self._jobs.put(job)

    def _may_write_inline(self, job: Persist) -> bool:
        """Return whether writing on the event loop is worthwhile, fast and free of races.

        For a single entry the gain is too small to risk blocking the loop on a hung disk.
        """
        return (
            len(job.messages) > 1
            and not job.consumers
            and self._completed_count == self._submitted_count
            and time.monotonic() < self._inline_writes_until
            and encoded_size(job.messages)
            + ENTRY_OVERHEAD_BYTES * (len(job.keys) + len(job.topics))
            <= INLINE_WRITE_BYTES_MAX
        )

    def _write_inline(self, job: Persist) -> None:
        """Write on the event loop, and leave the rest of the job to the thread."""
        step = self._disk_jobs.run(job)
        # The write may have failed, so use the thread until a fast fsync shows a healthy disk.
        self._inline_writes_until = 0.0
        self._post_events(*step.events)
        if step.next_job is not None:
            self._enqueue(step.next_job)

    async def drain_and_close(self, on_drained: Callable[[], None], *, timeout_s: float) -> bool:
        """Finish the queued jobs, record the log's durable end, and close the directory.

        `on_drained` is called once the events of the queued jobs have been delivered, or on a
        timeout or failure. Returns False if the disk did not finish in time. The thread is a
        daemon, so it does not keep the process alive.
        """
        self._is_stopping.set()
        deadline = self._loop.time() + timeout_s
        done: asyncio.Future[None] = self._loop.create_future()
        self._enqueue(DrainQueue(done))
        await asyncio.wait(
            (done, self._thread_exited), timeout=timeout_s, return_when=FIRST_COMPLETED
        )
        on_drained()
        self._jobs.put(None)
        if not done.done() and not self._thread_exited.done():
            return False
        await asyncio.wait((self._thread_exited,), timeout=deadline - self._loop.time())
        return self._thread_exited.done()

    def _run(self) -> None:
        failure = "an internal error stopped the disk thread"
        try:
            while not self._has_abandoned_jobs and (job := self._jobs.get()) is not None:
                self._busy_since = time.monotonic()
                last_step = self._run_job(job)
                self._busy_since = None
                # Count first, so that the next append can be written inline.
                self._completed_count += 1
                self._report(last_step)
            self._directory.close()
            failure = ""
        except (ReplogError, OSError) as error:
            failure = str(error)
        finally:
            if failure:
                self._directory.release_lock()
            self._call_on_loop(partial(self._handle_thread_exit, failure))

    def _call_on_loop(self, callback: Callable[[], object]) -> None:
        """Schedule `callback` on the event loop, unless the loop is already closed."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(callback)

    def _handle_thread_exit(self, failure: str) -> None:
        self._thread_exited.set_result(None)
        if failure:
            self._on_failure(failure)

    def _run_job(self, job: DiskJob | DrainQueue) -> DiskStep:
        """Run all steps of a job, and return the last one, which is not reported yet."""
        if isinstance(job, DrainQueue):
            self._call_on_loop(partial(job.drained.set_result, None))
            return DiskStep()
        while True:
            step = self._sync(job) if isinstance(job, SyncLog) else self._disk_jobs.run(job)
            if step.next_job is None:
                return step
            self._report(step)
            if step.must_wait:
                self._busy_since = None  # The disk responded, so it is not hung.
                if self._is_stopping.wait(WRITE_RETRY_INTERVAL_S):
                    self._has_abandoned_jobs = True  # Later jobs may depend on this one.
                    return DiskStep()
                self._busy_since = time.monotonic()
            job = step.next_job

    def _sync(self, job: SyncLog) -> DiskStep:
        """Run an fsync, and allow writes on the event loop if it was fast and succeeded."""
        started = time.monotonic()
        step = self._disk_jobs.run(job)
        ended = time.monotonic()
        if step.next_job is None:
            self._on_fsync(ended - started)
            self._inline_writes_until = (
                ended + INLINE_WRITE_WINDOW_S if ended - started < FAST_FSYNC_MAX_S else 0.0
            )
        return step

    def _report(self, step: DiskStep) -> None:
        """Pass the results of a step from the thread to the event loop."""
        if step.events:
            try:  # This inlines `_call_on_loop`, because it runs for every batch.
                self._loop.call_soon_threadsafe(self._post_events, *step.events)
            except RuntimeError:
                _log.debug("the event loop was closed before the disk thread finished")
        if step.rejection is not None:
            self._call_on_loop(partial(self._on_rejected, step.rejection))
        if (job := step.retry_later) is not None:
            delay_s = WRITE_RETRY_INTERVAL_S if step.retry_after_s is None else step.retry_after_s
            self._call_on_loop(partial(self._loop.call_later, delay_s, self._enqueue, job))


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
