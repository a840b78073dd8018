"""Replace a damaged range with data from another node.

Only the writer thread may call this module. Removed bytes are first saved in the quarantine. A
crash at any point leaves a log that can be opened, because each file is replaced with an
atomic rename.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import zip_longest

from msgspec.structs import replace

from replog.core.errors import StorageError
from replog.core.messages import Damage
from replog.core.types import GENESIS, EntryId, LogId
from replog.storage.files import (
    DAMAGED_LABEL,
    DataFiles,
    File,
    FileRange,
    QuarantinedBytes,
    parse_segment_name,
    repair_name,
    segment_name,
    sync_file,
)
from replog.storage.format.batches import (
    BadBatch,
    BatchBoundary,
    BatchWalker,
    ChainDivergedError,
    iter_batch_spans,
    start_boundary_of,
)
from replog.storage.format.lines import HEADER_PREFIX
from replog.storage.node_state import DurableMark, MarksFile
from replog.storage.recovery.recovery import remove_repair_leftovers
from replog.storage.recovery.scan import SegmentFile, ValidRun
from replog.storage.recovery.survey import Gap, LogSurvey, list_segments, survey_log
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import Segment
from replog.storage.truncation import copy_range

_NEWLINE_AND_HEADER_PREFIX = b"\n" + HEADER_PREFIX


@dataclass(frozen=True, slots=True)
class _RepairPart:
    """The part of the repair data that belongs in one segment file."""

    name: str
    payload: bytes
    start: BatchBoundary
    stop: BatchBoundary
    seals_segment: bool


@dataclass(frozen=True, slots=True)
class RepairPlan:
    """The file changes that a repair requires.

    Attributes:
        replaced_ranges: the byte ranges to copy to the quarantine first.
        removed_names: files that conflict with the new files.
        new_parts: one part per new file. The first file keeps the old bytes before its part.
        suffix: the old bytes to keep after the last part.
        damaged_in_suffix: the parts of `suffix` in which zeros may replace unreadable blocks. Any
            other read error fails the repair, because it may pass.
    """

    replaced_ranges: tuple[FileRange, ...]
    removed_names: tuple[str, ...]
    new_parts: tuple[_RepairPart, ...]
    suffix: FileRange
    damaged_in_suffix: tuple[FileRange, ...] = ()


def plan_repair(
    segment_set: SegmentSet,
    marks: MarksFile,
    damage: Damage,
    payload: bytes,
    suspects: frozenset[str],
) -> RepairPlan:
    """Verify that `payload` fits the hash chain around `damage`, and plan the repair.

    Raises:
        BadBatch: the payload is invalid, or belongs to a diverged log (`ChainDivergedError`).
        StorageError: the range is not damaged, or no longer is.
    """
    log_id = segment_set.log_id
    assert log_id is not None
    surveyed = survey_log(segment_set.disk, log_id=log_id, mark=marks.durable, suspects=suspects)
    gap = next((gap for gap in surveyed.gaps if gap.damage.before == damage.before), None)
    start = _damage_start(surveyed, damage, gap)
    stop = gap.next_run if gap is not None else None
    name = damage.segment
    if damage.before == GENESIS and stop is not None:
        # If the first batch of a trimmed log is corrupt, nothing shows where the log starts. The
        # repair data then says so, and the hash of the next intact batch confirms it.
        start = start_boundary_of(payload)
        name = segment_name(EntryId(start.head.last_id + 1))
    parts = _split_by_segment(payload, start, name, log_id)
    if stop is not None:
        size = _end_offset_of_batch(payload, stop.start.head.hash)
        if size is None:
            end = parts[-1].stop.head
            raise ChainDivergedError(
                0,
                f"the repair data ends at {end} and does not connect to the intact batches after "
                "it",
            )
        if size < len(payload):
            parts = _split_by_segment(payload[:size], start, name, log_id)
    elif not _agrees_with_mark(parts, payload, damage, marks):
        raise BadBatch(
            0, "the repair data does not contain the last batch that this node recorded as stored"
        )
    ends = ((run.stop.head.position, run.file.name, run.stop.offset) for run in surveyed.runs)
    kept = max(
        (name for position, name, end in ends if (position, name, end) <= damage.sort_key),
        default="",
    )
    affected = [
        segment_file
        for segment_file in surveyed.files
        if segment_file.name > kept or segment_file.name == damage.segment
    ]
    plan = _plan_file_changes(affected, parts, stop)
    return dataclasses.replace(
        plan, damaged_in_suffix=_confirmed_damage(plan.suffix, segment_set.damage, surveyed)
    )


def _confirmed_damage(
    suffix: FileRange, known: Sequence[Damage], surveyed: LogSurvey
) -> tuple[FileRange, ...]:
    """Return the byte ranges of the known damage in `suffix` that the survey has found again.

    A range counts only if it stays in the same place, as a bad block does. The quarantine keeps
    what zeros replace, but intermittent errors would otherwise scatter zeros over intact entries,
    and an operator would have to copy back those that no other node has.
    """
    known_bounds = {(damage.before, damage.last_id) for damage in known}
    ranges = []
    for run, following in zip_longest(surveyed.runs, surveyed.runs[1:]):
        is_in_suffix = (
            run.file.name == suffix.name and suffix.start <= run.stop.offset < suffix.stop
        )
        last_id = None if following is None else following.start.head.last_id
        if is_in_suffix and (run.stop.head, last_id) in known_bounds:
            ends_in_file = following is not None and following.file.name == suffix.name
            stop = following.start.offset if ends_in_file else suffix.stop
            ranges.append(FileRange(suffix.name, run.stop.offset, stop))
    return tuple(ranges)


def _damage_start(surveyed: LogSurvey, damage: Damage, gap: Gap | None) -> BatchBoundary:
    """Return the batch boundary at which the damaged range begins."""
    ends = [run.stop for run in surveyed.runs if run.stop.head == damage.before]
    if damage.before == surveyed.log_start.head:
        ends.append(surveyed.log_start)
    has_valid_successor = (
        surveyed.last_valid_end.head != damage.before and damage.last_id is not None
    )
    if not ends or (gap is None and has_valid_successor):
        raise StorageError(f"the log is not damaged after {damage.before}; nothing to repair")
    return replace(ends[-1], offset=damage.offset)


def _split_by_segment(
    payload: bytes, start: BatchBoundary, name: str, log_id: LogId
) -> list[_RepairPart]:
    """Verify `payload` and split it into one part per segment file."""
    parts: list[_RepairPart] = []
    offset = 0
    while offset < len(payload):
        # Headers occur only at the start of a segment. Slice up to the next one, to avoid copying
        # the whole remainder for each segment.
        next_offset = payload.find(_NEWLINE_AND_HEADER_PREFIX, offset) + 1 or len(payload)
        segment_bytes = payload[offset:next_offset]
        run = BatchWalker(
            segment_bytes, start, log_id=log_id, starts_segment=start.offset == 0
        ).verify_all()
        size = run.stop.offset - start.offset
        if not run.batches or (run.fault is not None and not run.seals_segment):
            reason = run.fault.reason if run.fault is not None else "the data contains no batch"
            raise BadBatch(offset + size, reason)
        if next_offset < len(payload) and not run.seals_segment:
            raise BadBatch(next_offset, "a header line appears in the middle of a segment")
        parts.append(
            _RepairPart(name, payload[offset : offset + size], start, run.stop, run.seals_segment)
        )
        offset += size
        start = replace(run.stop, offset=0)
        name = segment_name(EntryId(start.head.last_id + 1))
    if not parts:
        raise BadBatch(0, "the data contains no batch")
    return parts


def _end_offset_of_batch(payload: bytes, hash: bytes) -> int | None:
    """Return the end offset of the batch with this hash, or None if there is none."""
    return next((batch.stop for batch in iter_batch_spans(payload) if batch.hash == hash), None)


def _agrees_with_mark(
    parts: Sequence[_RepairPart], payload: bytes, damage: Damage, marks: MarksFile
) -> bool:
    """Return whether repair data for the log's tail is consistent with the durable mark.

    Safety: no later batch confirms the hash of a repaired tail. Without this check, batches of a
    diverged log could replace entries that this node has acknowledged.
    """
    mark = marks.durable
    if mark is None or mark.order <= damage.sort_key:
        return True
    end = parts[-1].stop
    first_id = parse_segment_name(parts[-1].name)
    assert first_id is not None, parts[-1].name
    if DurableMark(end.head, first_id, end.offset).may_precede(mark):
        return True  # a partial repair; the rest of the range stays damaged
    return _end_offset_of_batch(payload, mark.head.hash) is not None


def _plan_file_changes(
    files: Sequence[SegmentFile], parts: Sequence[_RepairPart], stop: ValidRun | None
) -> RepairPlan:
    """Plan the changes to `files`, from the first part up to the next valid run `stop`.

    If no valid run follows, the bytes after the last part are kept. Segment files are identical on
    all nodes, so those bytes may be more of the log, which another node can repair.
    """
    first, last = parts[0], parts[-1]
    if stop is None:
        stop_name = last.name
        stop_offset = last.stop.offset
    else:
        stop_name = stop.file.name
        stop_offset = stop.start.offset
        if last.seals_segment if stop_offset else last.name == stop_name:
            raise BadBatch(0, "the repair data and this log end a segment at different batches")
        if stop_offset and last.name != stop_name:
            raise BadBatch(0, "the repair data and this log start a segment at different batches")
    replaced: list[FileRange] = []
    suffix = FileRange(stop_name, 0, 0)
    affected = [segment_file for segment_file in files if segment_file.name <= stop_name]
    for file in affected:
        if file.name == stop_name != last.name and last.seals_segment:
            continue  # The next segment stays in the log unchanged.
        begin = first.start.offset if file.name == first.name else 0
        end = file.size
        if file.name == stop_name and not last.seals_segment:
            end = min(stop_offset, file.size)
            suffix = FileRange(file.name, end, file.size)
        replaced.append(FileRange(file.name, begin, end))
    kept = {stop_name, *(part.name for part in parts)}
    removed = tuple(segment_file.name for segment_file in affected if segment_file.name not in kept)
    return RepairPlan(tuple(replaced), removed, tuple(parts), suffix)


def restore_preceding_segment(segment_set: SegmentSet, payload: bytes) -> None:
    """Restore the missing segment that directly precedes the log start.

    Raises:
        BadBatch: `payload` is not that segment. Nothing was changed.
        OSError, SyncFailedError: see `apply_repair`.
    """
    assert segment_set.log_id is not None
    segment_set.drop_deleted_segments()  # otherwise a gap could follow the restored segment
    start = start_boundary_of(payload)
    parts = _split_by_segment(
        payload, start, segment_name(EntryId(start.head.last_id + 1)), segment_set.log_id
    )
    part = parts[0]  # A fetch also returns any empty batches that start the next segment.
    if not part.seals_segment or part.stop.head != segment_set.log_start:
        raise BadBatch(
            0, f"the repair data is not the segment that ends at {segment_set.log_start}"
        )
    files = list_segments(segment_set.disk)
    replaced = tuple(FileRange(part.name, 0, file.size) for file in files if file.name == part.name)
    apply_repair(segment_set.disk, RepairPlan(replaced, (), (part,), FileRange(part.name, 0, 0)))
    segment_set.prepend(Segment(part.start, part.stop, is_sealed=True))


def apply_repair(disk: DataFiles, plan: RepairPlan) -> tuple[QuarantinedBytes, ...]:
    """Change the files as planned, and return what was saved. The caller must then run recovery.

    Raises:
        OSError: a disk operation failed. No segment file is left partly written.
        SyncFailedError: the state of the disk is unknown, and the node must exit.
    """
    remove_repair_leftovers(disk)
    try:
        has_zeros = [_write_repaired_file(disk, part, plan) for part in plan.new_parts][-1]
        unreadable = plan.suffix.name if has_zeros else None
        copies = disk.copy_to_quarantine(
            plan.replaced_ranges, reason=DAMAGED_LABEL, unreadable=unreadable
        )
    except OSError:
        remove_repair_leftovers(disk)
        raise
    for name in plan.removed_names:  # These files would overlap the repaired ones.
        disk.remove(name)
    for part in plan.new_parts:
        disk.replace_with_repaired(part.name)
    disk.sync_segments_directory()
    return copies


def _write_repaired_file(disk: DataFiles, part: _RepairPart, plan: RepairPlan) -> bool:
    """Write a repaired segment under a temporary name: the old prefix, `part`, then any suffix.

    Returns whether zeros have replaced a bad block of the suffix.
    """
    with closing(disk.open(repair_name(part.name), writable=True, create=True)) as target:
        copy_range(disk, FileRange(part.name, 0, part.start.offset), target, 0)
        target.write_at(part.start.offset, part.payload)
        has_zeros = part is plan.new_parts[-1] and _copy_suffix(
            disk, plan, target, part.stop.offset
        )
        sync_file(target)
    return has_zeros


def _copy_suffix(disk: DataFiles, plan: RepairPlan, target: File, offset: int) -> bool:
    name = plan.suffix.name
    start = plan.suffix.start
    shift = offset - start
    has_zeros = False
    for damaged in plan.damaged_in_suffix:
        assert start <= damaged.start <= damaged.stop <= plan.suffix.stop, (damaged, plan.suffix)
        copy_range(disk, FileRange(name, start, damaged.start), target, start + shift)
        try:
            copy_range(disk, damaged, target, damaged.start + shift)
        except OSError:  # The second attempt raises any error other than a bad block again.
            copy_range(disk, damaged, target, damaged.start + shift, skips_bad_blocks=True)
            has_zeros = True
        start = damaged.stop
    copy_range(disk, FileRange(name, start, plan.suffix.stop), target, start + shift)
    return has_zeros
