"""Recovery, step 2: link the scanned segment files into one log and find the gaps.

This module only reads. `recovery` and `repair` act on the result.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from replog.core.membership import Members
from replog.core.messages import Damage
from replog.core.types import EntryId, Head, LogId
from replog.storage.batches import (
    BEGINNING,
    BadRange,
    BatchBoundary,
)
from replog.storage.files import (
    DataFiles,
    File,
    FileRange,
    first_id_of,
    segment_name,
)
from replog.storage.node_state import NO_MARK, DurableMark, mark_at
from replog.storage.scan import (
    FileScan,
    GoodRun,
    SegmentFile,
    begins_after,
    quick_check,
    scan,
)
from replog.storage.segments import Segment

# --- linking valid runs -------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Gap:
    """A damaged range and the valid data that follows it.

    Attributes:
        stop: the next valid run, or None if the damage reaches the end of the log.
    """

    damage: Damage
    stop: GoodRun | None


@dataclass(frozen=True, slots=True)
class Tail:
    """The bytes after the last valid batch in the last file, or an empty last file.

    Attributes:
        follows: whether the tail starts exactly where the last valid run ends.
    """

    file: SegmentFile
    offset: int
    reason: str
    follows: bool

    @property
    def bytes(self) -> FileRange:
        return FileRange(self.file.name, self.offset, self.file.size)


@dataclass(frozen=True, slots=True)
class Survey:
    """The valid data, gaps and tail found in the segment files.

    Attributes:
        beginning: the boundary at the log start; see `Log.missing`.
        runs: all valid runs, in order.
        segments: the intact part of the log, from the log start to the first gap.
        end: the end of the intact part.
        gaps: the damaged ranges between valid runs, in id order.
        end_of_last: the end of the last valid run. It equals `end` if there are no gaps.
        tail: any bytes after `end_of_last` in the last file.
        next_name, next_offset: the file and offset where the batch after `end_of_last` belongs.
    """

    files: tuple[SegmentFile, ...]
    beginning: BatchBoundary
    runs: tuple[GoodRun, ...]
    segments: tuple[Segment, ...]
    end: BatchBoundary
    gaps: tuple[Gap, ...]
    end_of_last: BatchBoundary
    tail: Tail | None
    next_name: str
    next_offset: int

    @property
    def last_good(self) -> DurableMark:
        """`end_of_last` as a mark, which also identifies its segment."""
        if not self.runs:
            return NO_MARK
        end = self.end_of_last
        return DurableMark(end.head, self.runs[-1].file.first_id, end.offset)

    @property
    def members(self) -> Members | None:
        """The latest valid membership, even if it comes after a gap."""
        for run in reversed(self.runs):
            if run.stop.members is not None or run.start.offset == 0:
                return run.stop.members
        return None


def damaged(before: Head, last_id: EntryId, name: str, offset: int, reason: str) -> Damage:
    """Return a damaged range whose last id is known."""
    return Damage(before, last_id, name, offset, reason, claimed_id=last_id)


def _link(
    files: Sequence[SegmentFile],
    scans: Sequence[FileScan],
    beginning: BatchBoundary,
    mark: DurableMark | None,
) -> Survey:
    """Link the valid runs of all files into one log, recording the gaps between them."""
    bad = {
        (found.name, bad.offset): bad
        for found, scan in zip(files, scans, strict=True)
        for bad in scan.bad
    }
    runs = _consistent_runs([run for scan in scans for run in scan.runs], beginning, mark)
    gaps: list[Gap] = []
    segments: list[Segment] = []
    end, before = beginning, None
    for run in runs:
        if not _follows(before, beginning, run):
            gaps.append(_gap_between(before, beginning, run, bad))
        if not gaps:
            segments.append(run.segment or Segment(run.start, run.stop, is_sealed=run.seals))
            end = run.stop
        before = run
    end_of_last = before.stop if before else beginning
    name, offset = _position_after(before, beginning)
    return Survey(
        files=tuple(files),
        beginning=beginning,
        runs=tuple(runs),
        segments=tuple(segments),
        end=end,
        gaps=tuple(gaps),
        end_of_last=end_of_last,
        tail=_tail(files[-1], before, end_of_last, bad) if files else None,
        next_name=name,
        next_offset=offset,
    )


def _consistent_runs(
    runs: Sequence[GoodRun], beginning: BatchBoundary, mark: DurableMark | None
) -> list[GoodRun]:
    """Return the runs that are consistent with each other, in order.

    Runs can conflict, for example if a file of a diverged log was copied in. A hash covers all
    earlier data, so the run that contains the durable mark is trusted, or else the last run.
    """
    holding = (at for at, run in enumerate(runs) if mark is not None and _may_hold(run, mark))
    trusted = max(holding, default=len(runs) - 1)
    while trusted > 0 and _follows(runs[trusted - 1], beginning, runs[trusted]):
        trusted -= 1
    found: list[GoodRun] = []
    for at, run in enumerate(runs):
        contradicts = at < trusted and not _may_follow(run, beginning, runs[trusted])
        if not contradicts and _may_follow(found[-1] if found else None, beginning, run):
            found.append(run)
    return found


def _follows(before: GoodRun | None, beginning: BatchBoundary, run: GoodRun) -> bool:
    """Return whether `run` directly continues `before`, or the log start if `before` is None.

    Two runs in the same file never do, because only invalid bytes split a file into runs.
    """
    end = before.stop if before else beginning
    is_at_end = before is None or before.stop.offset == before.file.size
    start = run.start.head
    is_same = (start.last_id, start.hash) == (end.head.last_id, end.head.hash)
    return is_same and is_at_end and run.start.offset == 0


def _may_follow(before: GoodRun | None, beginning: BatchBoundary, run: GoodRun) -> bool:
    """Return whether `run` could come after `before`, directly or after a gap.

    A gap consists of missing entries, or of missing batches that have no entries.
    """
    if _follows(before, beginning, run):
        return True
    start, end = run.start, before.stop if before else beginning
    if start.head.last_id == end.head.last_id:
        is_copy = run.stop.head == end.head
        return start.offset > 0 and start.head != end.head and not is_copy
    return start.head.last_id > end.head.last_id


def _gap_between(
    before: GoodRun | None,
    beginning: BatchBoundary,
    run: GoodRun,
    bad: Mapping[tuple[str, int], BadRange],
) -> Gap:
    if before is not None and before.file == run.file:
        name, offset = before.file.name, before.stop.offset
    else:
        name, offset = _position_after(before, beginning)
    if (name, offset) in bad:
        reason = bad[name, offset].reason
    elif offset == 0:
        reason = "the segment is missing, or has been replaced by a different file"
    else:
        reason = "the segment ends before its last batch"
    end = before.stop if before else beginning
    return Gap(damaged(end.head, run.start.head.last_id, name, offset, reason), run)


def _position_after(last: GoodRun | None, beginning: BatchBoundary) -> tuple[str, int]:
    """Return the file name and offset where the batch after the run `last` belongs."""
    if last is not None and (last.stop.offset < last.file.size or not last.seals):
        return last.file.name, last.stop.offset
    end = last.stop if last else beginning
    return segment_name(EntryId(end.head.last_id + 1)), 0


def _tail(
    file: SegmentFile,
    last: GoodRun | None,
    end: BatchBoundary,
    bad: Mapping[tuple[str, int], BadRange],
) -> Tail | None:
    """Return the bytes after the last valid run in the last file, or None if there are none."""
    has_run = last is not None and last.file == file
    offset = end.offset if has_run else 0
    if has_run and offset == file.size:
        return None
    is_next = file.first_id == end.head.last_id + 1
    follows = has_run or (is_next and (last is None or last.stop.offset == last.file.size))
    reason = "the segment does not continue the log" if file.size else "the file is empty"
    if (file.name, offset) in bad:
        reason = bad[file.name, offset].reason
    return Tail(file, offset, reason, follows)


def _may_hold(run: GoodRun, mark: DurableMark) -> bool:
    """Return whether the durable mark lies within `run` or at its start."""
    if run.file.first_id != mark.segment_first_id:
        return False
    if run.start.offset == mark.end_offset:
        return run.start.head == mark.head
    return run.start.offset < mark.end_offset <= run.stop.offset


# --- surveying the directory --------------------------------------------------------------


def survey(
    disk: DataFiles,
    *,
    log_id: LogId,
    mark: DurableMark | None,
    suspects: AbstractSet[str] = frozenset(),
) -> Survey:
    """Scan the last segment and the `suspects` in full, and quick-check all other segments.

    A segment that fails its quick check is also scanned in full. So is the last segment with a
    valid start, because it holds the latest membership.
    """
    files = list_segments(disk)
    beginning = end = _beginning(disk, files, log_id)
    scans: list[FileScan] = []
    for found in files:
        file = disk.open(found.name)
        try:
            run = None
            if found.stop_id is not None and found.name not in suspects:
                run = quick_check(file, found, end, log_id=log_id)
            scans.append(FileScan((run,), ()) if run else scan(file, found, end, log_id=log_id))
        finally:
            file.close()
        if scans[-1].runs:
            end = scans[-1].runs[-1].stop
    result = _link(files, scans, beginning, mark)
    last = next((run for run in reversed(result.runs) if run.start.offset == 0), None)
    if last is None or last.segment is not None:
        return result
    suspects = {*suspects, last.file.name}
    return survey(disk, log_id=log_id, mark=mark, suspects=suspects)


def _beginning(disk: DataFiles, files: Sequence[SegmentFile], log_id: LogId) -> BatchBoundary:
    """Return the boundary at the log start.

    If older segments were deleted, the header of the first remaining one anchors the hash chain.
    """
    if not files or files[0].first_id == 1:
        return BEGINNING
    file = disk.open(files[0].name)
    try:
        return begins_after(file, files[0], log_id=log_id) or BEGINNING
    finally:
        file.close()


def list_segments(disk: DataFiles) -> list[SegmentFile]:
    """Return the segment files in id order, ignoring files with other names."""
    names = [name for name in disk.filesystem.list(disk.segments) if first_id_of(name) is not None]
    ids = [first_id_of(name) or EntryId(0) for name in names]
    return [
        SegmentFile(name, first_id, stop_id, disk.filesystem.size(disk.path(name)))
        for name, first_id, stop_id in zip(names, ids, [*ids[1:], None], strict=False)
    ]


@dataclass(frozen=True, slots=True)
class SegmentSurvey:
    """The valid prefix and the damaged ranges of one segment."""

    good: Segment | None
    damage: tuple[Damage, ...]


def survey_segment(file: File, segment: Segment, *, log_id: LogId) -> SegmentSurvey:
    """Scan a whole segment whose boundaries are known, to locate its damage exactly."""
    stop = segment.stop
    end = stop.head
    stop_id = EntryId(end.last_id + 1)
    size = min(file.size(), stop.offset)
    found = SegmentFile(segment.name, segment.first_id, stop_id, size)
    result = _link([found], [scan(file, found, segment.start, log_id=log_id)], segment.start, None)
    damage = [gap.damage for gap in result.gaps]
    good = result.segments[0] if result.segments else None
    last = result.end_of_last.head
    if last != end:
        if not mark_at((segment,), result.end_of_last).may_precede(mark_at((segment,), stop)):
            return SegmentSurvey(
                None, (missing(segment, "the file has been replaced by a different segment"),)
            )
        reason = result.tail.reason if result.tail else "the segment ends before its last batch"
        name, offset = result.next_name, result.next_offset
        damage.append(damaged(last, end.last_id, name, offset, reason))
    return SegmentSurvey(good, tuple(damage))


def missing(segment: Segment, reason: str) -> Damage:
    """Return a damaged range that covers the whole segment."""
    return damaged(segment.start.head, segment.stop.head.last_id, segment.name, 0, reason)
