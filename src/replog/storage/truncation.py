"""Truncate the end of the log.

Only the writer thread may call this module. Removed bytes are first saved in the quarantine. A
crash at any point leaves a log that can be opened, because the marks are lowered before any
data is removed.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass

from replog.core.errors import DamagedLogError, StorageError, SyncFailedError
from replog.core.messages import Damage
from replog.core.types import GENESIS, EntryId, Head
from replog.storage.files import (
    ACCEPTED_LOSS_LABEL,
    NOT_IN_MASTER_LABEL,
    UNCOMMITTED_LABEL,
    DataFiles,
    File,
    FileRange,
    QuarantinedBytes,
    repair_name,
    sync_file,
)
from replog.storage.format.batches import (
    GENESIS_BOUNDARY,
    BatchBoundary,
)
from replog.storage.node_state import DurableMark, MarksFile, durable_mark_at
from replog.storage.reading.lookup import locate_head
from replog.storage.recovery.recovery import remove_repair_leftovers
from replog.storage.recovery.scan import SegmentFile
from replog.storage.recovery.survey import list_segments
from replog.storage.segment_set import SegmentSet, damage_message
from replog.storage.segments import VERIFY_STEP_BYTES, Segment
from replog.storage.writer import SegmentWriter


@dataclass(frozen=True, slots=True)
class TruncationPlan:
    """The file changes that a truncation requires.

    Attributes:
        kept_segments: the remaining segments, of which the last may be shortened.
        end: the new end of the log.
        shortened_file: the file to truncate at `end.offset`, or None if only whole files are
            deleted.
        removed_files: the files to delete, in id order.
        known_damage: the damage that was known when the plan was made.
    """

    kept_segments: tuple[Segment, ...]
    end: BatchBoundary
    shortened_file: SegmentFile | None
    removed_files: tuple[SegmentFile, ...]
    known_damage: tuple[Damage, ...]

    @property
    def mark(self) -> DurableMark:
        return durable_mark_at(self.kept_segments, self.end)


def plan_truncation(segment_set: SegmentSet, to: Head) -> TruncationPlan:
    """Plan a truncation that makes `to` the head of the log, without changing any file.

    Raises:
        DamagedLogError: the log is damaged before `to`.
        StorageError: `to` is not a batch boundary of this log.
        OSError: a segment cannot be read.
    """
    files = list_segments(segment_set.disk)
    known_damage = segment_set.damage
    if to in (GENESIS, segment_set.log_start):
        return TruncationPlan((), GENESIS_BOUNDARY, None, tuple(files), known_damage)
    location = locate_head(segment_set, to)
    if location is None:
        if segment_set.damage and segment_set.head.position <= to.position:
            raise DamagedLogError(damage_message(segment_set.damage[0]))
        raise StorageError(f"cannot truncate the log: it has no batch that ends at {to}")
    segment = location[0]
    offset = location[1].offset
    segments = segment_set.segments
    if segment not in segments:  # a reader just found damage in it
        raise DamagedLogError(damage_message(segment_set.damage[0]))
    index = segments.index(segment)
    if offset == 0 and index > 0:
        segment = segments[index - 1]
        index = index - 1
        offset = segment.stop.offset
    prefix = segment_set.verified_prefix(segment, offset)
    end = prefix.stop
    kept = segment if offset == segment.stop.offset else prefix
    segment_file = next((file for file in files if file.name == segment.name), None)
    later = tuple(file for file in files if file.name > segment.name)
    is_longer = segment_file is not None and segment_file.size > end.offset
    return TruncationPlan(
        (*segments[:index], kept), end, segment_file if is_longer else None, later, known_damage
    )


def copy_to_quarantine(
    segment_set: SegmentSet, plan: TruncationPlan, *, label: str | None
) -> tuple[QuarantinedBytes, ...]:
    """Durably copy the bytes that `plan` will remove to the quarantine.

    `label` goes into the file names. Only the latest copies with `UNCOMMITTED_LABEL` are kept,
    because repeated failovers and client retries could otherwise fill the disk. None means that the
    entries were trimmed. Then only an unreadable tail is kept, which may hold later entries too.

    If the file to shorten is kept whole, this also writes the shorter file that will replace it.

    Raises: OSError, SyncFailedError; see `DataFiles.copy_to_quarantine`.
    """
    parts = [
        FileRange(segment_file.name, 0, segment_file.size) for segment_file in plan.removed_files
    ]
    if plan.shortened_file is not None:
        parts.insert(
            0, FileRange(plan.shortened_file.name, plan.end.offset, plan.shortened_file.size)
        )
    if label is None:
        tails = [
            damage
            for damage in plan.known_damage
            if damage.last_id is None and damage.is_read_error
        ]
        parts = [part for part in parts if any(part.name >= tail.segment for tail in tails)]
    disk = segment_set.disk
    copies = disk.copy_to_quarantine(parts, reason=label or NOT_IN_MASTER_LABEL)
    if name := _file_to_replace(plan, copies):
        try:
            remove_repair_leftovers(disk)
            with closing(disk.open(repair_name(name), writable=True, create=True)) as target:
                copy_range(disk, FileRange(name, 0, plan.end.offset), target, 0)
                sync_file(target)
        except OSError:
            remove_repair_leftovers(disk)
            disk.discard_copies(copies)
            raise
    if label == UNCOMMITTED_LABEL:
        disk.prune_quarantine(UNCOMMITTED_LABEL, keep=copies)
    return copies


def _file_to_replace(plan: TruncationPlan, copies: Sequence[QuarantinedBytes]) -> str | None:
    """Return the name of the file to shorten, if the quarantine shares that file."""
    file = plan.shortened_file
    if file is None:
        return None
    is_linked = any(copy.is_linked and copy.segment == file.name for copy in copies)
    return file.name if is_linked else None


def quarantine_first_segment(segment_set: SegmentSet) -> tuple[QuarantinedBytes, ...]:
    """Move the first segment file to the quarantine, unless it is the only one.

    Raises:
        OSError, SyncFailedError: the file may now exist in both directories.
    """
    files = list_segments(segment_set.disk)
    if len(files) < 2:
        return ()
    first = files[0]
    parts = [FileRange(first.name, 0, first.size)]
    quarantined = segment_set.disk.copy_to_quarantine(parts, reason=ACCEPTED_LOSS_LABEL)
    segment_set.disk.remove(first.name)
    return quarantined


def apply_truncation(
    segment_set: SegmentSet,
    marks: MarksFile,
    writer: SegmentWriter,
    plan: TruncationPlan,
    copies: Sequence[QuarantinedBytes],
) -> None:
    """Truncate the log after `copy_to_quarantine`. The caller must restart `writer` afterwards.

    Raises:
        DamagedLogError: a reader found damage after the plan was made. Nothing was truncated.
        SyncFailedError: a disk operation failed partway, and the node must exit.
    """
    # Mark the segments obsolete first, so that readers do not mistake the truncation for damage.
    if not segment_set.replace(
        plan.kept_segments, plan.end.head, (), known_damage=plan.known_damage
    ):
        with suppress(OSError):
            remove_repair_leftovers(segment_set.disk)
            segment_set.disk.discard_copies(copies)
        raise DamagedLogError(damage_message(segment_set.damage[0]))
    try:
        _lower_marks(marks, plan)
        writer.close()
        _remove_truncated_data(segment_set, plan, copies)
    except SyncFailedError as error:
        writer.failure = str(error)
        raise
    except OSError as error:
        writer.fail(f"truncating the log to {plan.end.head}", error)


def _lower_marks(marks: MarksFile, plan: TruncationPlan) -> None:
    """Lower the durable mark and the commit mark to the new end of the log, and sync them.

    Safety: each mark is written twice to overwrite both of its slots. If the old, higher value
    survived, recovery could report the truncated range as damage.
    """
    to = plan.end.head
    lowers_commit = marks.commit_mark > to.last_id
    if lowers_commit:
        marks.store_commit_mark(EntryId(to.last_id))
        marks.store_commit_mark(EntryId(to.last_id))
    if lowers_commit or marks.durable is None or marks.durable.head != to:
        marks.store_durable_mark(plan.mark)
        marks.store_durable_mark(plan.mark)


def _remove_truncated_data(
    segment_set: SegmentSet, plan: TruncationPlan, copies: Sequence[QuarantinedBytes]
) -> None:
    """Durably delete the planned files, newest first, and then shorten the last remaining file.

    Safety: in any other order, a crash would leave a gap that recovery reports as damage.
    """
    for segment_file in reversed(plan.removed_files):
        segment_set.disk.remove(segment_file.name)
    if name := _file_to_replace(plan, copies):
        segment_set.disk.replace_with_repaired(name)
        segment_set.open_files.evict(plan.kept_segments[-1])
    elif plan.shortened_file is not None:
        segment_set.disk.truncate(plan.shortened_file.name, plan.end.offset)
    # The last remaining file may be new, so its directory entry may not be durable yet.
    segment_set.disk.sync_segments_directory()


def copy_range(
    disk: DataFiles, source: FileRange, target: File, offset: int, *, skips_bad_blocks: bool = False
) -> None:
    for start in range(source.start, source.stop, VERIFY_STEP_BYTES):
        part = FileRange(source.name, start, min(start + VERIFY_STEP_BYTES, source.stop))
        data = disk.read(part, skips_bad_blocks=skips_bad_blocks)
        target.write_at(offset + start - source.start, data)
