"""The writer thread of a simulated node, which runs the node's `DiskJobs` with delays.

PURE.

Each queued job is a generator that yields the duration of its next step. Anything can happen
between two steps, including the death of the process.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from typing import TYPE_CHECKING

from replog.core.effects import PersistBatches, Repair, TruncateLog
from replog.core.errors import ReplogError
from replog.core.events import (
    DiskWriteDelayed,
    Event,
    LogTruncated,
    Persisted,
    RepairStored,
    TruncateRefused,
    Written,
)
from replog.core.types import Head
from replog.node.disk.directory import DataDirectory
from replog.node.disk.disk_jobs import (
    WRITE_RETRY_INTERVAL_S,
    DiskJob,
    DiskJobs,
    DiskStep,
    ProbeDisk,
    StoreDurableMark,
    SyncLog,
)
from tests.simulator.clock import seconds

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode

Job = Generator[int]

RETRY_INTERVAL = seconds(WRITE_RETRY_INTERVAL_S)


class SimWriter:
    """The writer thread of one process, with its queue of disk jobs.

    Attributes:
        hangs_until: The time until which no job makes progress.
    """

    def __init__(self, node: SimNode, directory: DataDirectory) -> None:
        self._node = node
        self._world = node.world
        self._log, self._reserve = directory.log, directory.reserve
        self._disk_jobs = DiskJobs(
            directory,
            wall_ms=lambda: self._world.wall_clock_ms() + node.clock_skew_ms,
            random_bytes=self._world.random.randbytes,
        )
        self._jobs: deque[Job] = deque()
        self._marked_id = self._log.durable.last_id
        self._is_writing = False
        self._has_failed = False
        self._trailers_before: set[bytes] = set()
        """The batches on the disk before the latest truncation."""
        self.hangs_until, self._retries_at = 0, -1

    @property
    def is_idle(self) -> bool:
        return not self._jobs and self._world.clock.now > self._retries_at

    def _enqueue(self, job: Job) -> None:
        self._jobs.append(job)
        if not self._is_writing:
            self._is_writing = True
            self._node.after(self._world.write_time(), self._run_next_step)

    def when_written(self, callback: Callable[[], None]) -> None:
        """Run a callback once the jobs that are already queued have finished."""

        def job() -> Job:
            yield 0
            callback()

        self._enqueue(job())

    def _run_next_step(self) -> None:
        """Run the next step of the oldest job. No job runs after a failure."""
        if self._has_failed:
            return
        if (remaining := self.hangs_until - self._world.clock.now) > 0:
            self._node.after(remaining, self._run_next_step)
            return
        try:
            wait = next(self._jobs[0])
        except StopIteration:
            self._jobs.popleft()
            if not self._jobs:
                self._is_writing = False
                return
            wait = self._world.write_time()
        except (ReplogError, OSError) as error:
            self._has_failed = True
            reason = str(error)
            self._node.after(
                self._world.write_time(), lambda: self._world.exit_after_failure(self._node, reason)
            )
            return
        self._node.after(wait, self._run_next_step)

    def submit(self, job: DiskJob) -> None:
        if self._disk_jobs.admit(job):
            self._enqueue(self._steps(job))

    def note_durable(self) -> None:
        """Update the durable mark if it has moved."""
        if self._marked_id != self._log.durable.last_id:
            self._marked_id = self._log.durable.last_id
            self.submit(StoreDurableMark())

    def probe_disk(self) -> None:
        """Probe a disk that is full or has damage. Probing other disks would change nothing."""
        if self._reserve.shortage or self._log.damage:
            self.submit(ProbeDisk())

    def _steps(self, job: DiskJob | None) -> Job:
        world, node = self._world, self._node
        events: list[Event] = []
        if isinstance(job, Repair):
            yield world.repair_time()
        while job is not None:
            before = self._log.head
            if isinstance(job, TruncateLog):
                self._trailers_before = world.checker.stored_trailers(node.name)
            step = self._disk_jobs.run(job)
            self._inform_checker(job, step, before)
            events += step.events
            job = step.next_job
            # A busy event loop may hear of a write only after its sync.
            if events and not (isinstance(job, SyncLog) and world.random.random() < 0.5):
                yield world.event_time()
                for event in events:
                    if isinstance(event, Persisted):
                        world.synced(node)
                    node.deliver(event)
                events = []
            if step.rejection is not None:
                world.count("batches that do not fit the log")
                node.reject_batches(step.rejection)
            if step.retry_later is not None:
                delay = (
                    RETRY_INTERVAL if step.retry_after_s is None else seconds(step.retry_after_s)
                )
                world.count("disk job retried later")
                self._retries_at = max(self._retries_at, world.clock.now + delay)
                node.after(delay, partial(self._enqueue, self._steps(step.retry_later)))
            if step.must_wait:
                yield RETRY_INTERVAL
            elif isinstance(job, SyncLog):
                yield world.sync_time(node)

    def _inform_checker(self, job: DiskJob, step: DiskStep, before: Head) -> None:
        """Report what a step did to the disk, before the process has a chance to die."""
        world, node = self._world, self._node
        if isinstance(job, PersistBatches) and isinstance(step.next_job, SyncLog):
            is_master = node.is_leading
            world.count("adopted by the master" if is_master else "stored by a secondary")
            if is_master:
                last_id = job.batches[-1].head.last_id
                world.clients.adopted.update(range(before.last_id + 1, last_id + 1))
        for event in step.events:
            match event:
                case Written():
                    world.batch_written(node, event.head.epoch, event.payload, before)
                case LogTruncated():
                    world.truncated(node, self._trailers_before)
                case TruncateRefused():
                    world.count("truncation refused")
                case RepairStored():
                    world.repaired(node)
                case DiskWriteDelayed():
                    world.count("change delayed by a full disk")
