"""The writer thread of a simulated node, which runs disk jobs one at a time.

PURE.

This module mirrors `replog.node.disk_worker`. A job is a generator that yields the duration of its
next step. Anything can happen between two steps, including the death of the process.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from typing import TYPE_CHECKING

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
from replog.core.errors import (
    DamagedLogError,
    OutOfSpaceError,
    ReplogError,
    StorageError,
    SyncFailedError,
)
from replog.core.events import (
    DamageFound,
    DamageRepaired,
    DiskWriteDelayed,
    EpochStored,
    Event,
    LogTruncated,
    MembersChanged,
    Persisted,
    PersistFailed,
    PersistRefused,
    RepairFailed,
    TruncateRefused,
    Written,
)
from replog.core.types import LogId
from replog.node.directory import DataDirectory
from replog.storage.batches import BadBatch, ChainDivergedError
from replog.storage.files import is_disk_full
from replog.storage.format import SizeLimitError
from replog.storage.trailers import TrailerFields
from tests.simulator.clock import seconds

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode

Job = Generator[int, None, None]

StoreEffect = StoreEpoch | StoreLogId | StoreMemberUrls | StoreTailLoss
DiskEffect = Persist | PersistBatches | StoreEffect | TruncateLog | Repair


class SimWriter:
    """The writer thread of one process, with its queue of disk jobs."""

    def __init__(self, node: SimNode, directory: DataDirectory) -> None:
        self._node = node
        self._world = node.world
        self._directory = directory
        self._members = directory.log.members
        self._jobs: deque[Job] = deque()
        self._is_writing = False
        self._has_failed = False

    @property
    def is_idle(self) -> bool:
        return not self._jobs

    def submit(self, job: Job) -> None:
        self._jobs.append(job)
        if not self._is_writing:
            self._is_writing = True
            self._node.after(self._world.write_time(), self._run_next_step)

    def when_written(self, callback: Callable[[], None]) -> None:
        """Run a callback once the jobs that are already queued have finished."""

        def job() -> Job:
            yield 0
            callback()

        self.submit(job())

    def _run_next_step(self) -> None:
        """Run the next step of the oldest job. No job runs after a failure."""
        if self._has_failed:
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

    def perform(self, effect: DiskEffect) -> None:
        """Queue the job that performs a disk effect."""
        match effect:
            case Persist() | PersistBatches():
                self.submit(self._do_persist(effect))
            case StoreEpoch() | StoreLogId() | StoreMemberUrls() | StoreTailLoss():
                self.submit(self._do_store(effect))
            case TruncateLog():
                self.submit(self._do_truncate(effect))
            case Repair():
                self.submit(self._do_repair(effect))

    def _do_persist(self, effect: Persist | PersistBatches) -> Job:
        log = self._directory.log
        try:
            written = self._write(effect)
        except OutOfSpaceError as error:
            yield self._world.event_time()
            self._node.deliver(PersistRefused(str(error)))
            return
        except DamagedLogError as error:
            for damage in log.damage:
                self._node.deliver(DamageFound(damage))
            self._node.deliver(PersistRefused(str(error), is_disk_full=False))
            return
        except (BadBatch, SizeLimitError) as error:
            self._world.count("batches that do not fit the log")
            is_too_large = isinstance(error, SizeLimitError)
            self._node.deliver(
                PersistRefused(str(error), is_disk_full=False, is_too_large=is_too_large)
            )
            self._node.close_links(str(error))
            return
        except (ReplogError, OSError) as error:
            self._node.deliver(PersistFailed(str(error)))
            raise
        reports_before_sync = self._world.random.random() < 0.5
        if reports_before_sync:
            yield self._world.event_time()
            self._report(written)
        yield self._world.sync_time(self._node)
        try:
            durable = log.sync()
        except (ReplogError, OSError) as error:
            self._node.deliver(PersistFailed(str(error)))
            raise
        yield self._world.event_time()
        if not reports_before_sync:
            self._report(written)
        self._world.synced(self._node)
        self._node.deliver(Persisted(durable))

    def _report(self, event: Event) -> None:
        """Deliver any membership change that a job made, and then its completion event."""
        members = self._directory.log.members
        if members != self._members:
            self._members = members
            self._node.deliver(MembersChanged(members))
        self._node.deliver(event)

    def _write(self, effect: Persist | PersistBatches) -> Written:
        log = self._directory.log
        before = log.head
        if isinstance(effect, PersistBatches):
            head = log.append_batches(effect.batches)
            is_master = self._node is self._world.master
            self._world.count("adopted by the master" if is_master else "stored by a secondary")
            if is_master:
                self._world.clients.adopted.update(range(before.last_id + 1, head.last_id + 1))
            return Written(head, sum(len(batches.payload) for batches in effect.batches))
        encoded = log.append(
            effect.messages,
            epoch=effect.epoch,
            committed_id=effect.committed_id,
            time_ms=self._world.wall_clock_ms() + self._node.clock_skew_ms,
            fields=TrailerFields(
                keys=dict(effect.keys), topics=effect.topics, members=effect.members
            ),
        )
        self._world.batch_written(self._node, effect.epoch, encoded.payload, before)
        return Written(encoded.head, len(encoded.payload), encoded.payload)

    def _do_store(self, effect: StoreEffect) -> Job:
        while not self._try_change(partial(self._store, effect)):
            if isinstance(effect, StoreEpoch | StoreLogId):
                self._node.deliver(DiskWriteDelayed("no space"))
            yield seconds(1.0)
        if isinstance(effect, StoreEpoch):
            yield self._world.event_time()
            self._node.deliver(EpochStored(effect.epoch))

    def _store(self, effect: StoreEffect) -> None:
        match effect:
            case StoreEpoch():
                self._directory.store_epoch(effect)
            case StoreLogId(log_id):
                self._directory.update_state(log_id=LogId(log_id))
                self._directory.log.set_log_id(LogId(log_id))
            case StoreMemberUrls(urls):
                self._directory.update_state(members=urls)
            case StoreTailLoss():
                self._directory.store_tail_loss(effect)

    def _do_truncate(self, effect: TruncateLog) -> Job:
        result: Event = TruncateRefused()
        try:
            while not self._try_change(
                lambda: self._directory.log.truncate(
                    effect.to, is_uncommitted=effect.is_uncommitted
                )
            ):
                self._node.deliver(DiskWriteDelayed("no space"))
                yield seconds(1.0)
        except DamagedLogError:
            self._world.count("truncation refused because of earlier damage")
        else:
            self._world.cut(self._node)
            result = LogTruncated(self._directory.log.head)
        yield self._world.event_time()
        if isinstance(result, TruncateRefused):
            for damage in self._directory.log.damage:
                self._node.deliver(DamageFound(damage))
        self._report(result)

    def _try_change(self, change: Callable[[], object]) -> bool:
        """Attempt a change, and return False if a full disk refused it without side effects."""
        try:
            change()
        except (OSError, StorageError) as error:
            if not is_disk_full(error):
                raise
            self._world.count("change delayed by a full disk")
            return False
        return True

    def _do_repair(self, effect: Repair) -> Job:
        log, payload = self._directory.log, b"".join(batches.payload for batches in effect.batches)
        reason, has_diverged = "the repaired data cannot be read either", False
        try:
            log.repair(effect.damage, payload)
        except SyncFailedError:
            raise
        except (BadBatch, StorageError) as error:
            reason, has_diverged = str(error), isinstance(error, ChainDivergedError)
        result: Event = RepairFailed(effect.damage, reason, has_diverged)
        if not log.is_still_damaged(effect.damage):
            self._world.repaired(self._node)
            result = DamageRepaired(effect.damage, log.head)
        yield self._world.event_time()
        for damage in self._directory.log.damage:
            self._node.deliver(DamageFound(damage))
        self._report(result)

    def note_durable(self) -> None:
        """Update the durable mark if it has moved."""

        def job() -> Job:
            self._directory.log.store_durable_mark()
            self._node.marked_id = self._directory.log.durable.last_id
            yield 0

        if self._node.marked_id != self._directory.log.durable.last_id:
            self.submit(job())
