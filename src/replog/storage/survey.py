"""Opening a data directory: what stands in its segments, and what a start makes of it.

DISK. `survey` reads and decides nothing; `recover` applies the Opening rules: what is cut, what is
damage, what is written again. After them the log counts up to `Recovered.end`, and every byte
below it is durable.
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
    glance,
    scan,
)
from replog.storage.segments import Segment

# --- linking good runs into the log -----------------------------------------------------


@dataclass(frozen=True, slots=True)
class Gap:
    """A damaged range, and where good bytes go on behind it.

    Attributes:
        stop: the run behind it; None where nothing good follows.
    """

    damage: Damage
    stop: GoodRun | None


@dataclass(frozen=True, slots=True)
class Tail:
    """Bytes of the last file behind its last good batch, or an empty last file.

    Attributes:
        follows: they stand where the last good run ends; nothing is missing between.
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
    """What was found.

    Attributes:
        beginning: what the log follows on, see `Log.missing`.
        runs: all good runs, in order.
        segments: the good part of the log from its beginning, up to the first gap.
        end: where that part ends.
        gaps: the ranges between good runs, in order of their ids.
        end_of_last: the end of the last good run; the same as `end` without gaps.
        tail: what is behind it in the last file, if anything is.
        next_name, next_offset: where the batch behind `end_of_last` should stand.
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
        """`end_of_last`, with its file."""
        if not self.runs:
            return NO_MARK
        end = self.end_of_last
        return DurableMark(end.head, self.runs[-1].file.first_id, end.offset)

    @property
    def members(self) -> Members | None:
        """The newest list of nodes, also one that stands behind a gap."""
        for run in reversed(self.runs):
            if run.stop.members is not None or run.start.offset == 0:
                return run.stop.members
        return None


def damaged(before: Head, last_id: EntryId, name: str, offset: int, reason: str) -> Damage:
    """Return a damaged range behind which good batches follow."""
    return Damage(before, last_id, name, offset, reason, claimed_id=last_id)


def _link(
    files: Sequence[SegmentFile],
    scans: Sequence[FileScan],
    beginning: BatchBoundary,
    mark: DurableMark | None,
) -> Survey:
    """Say what the good runs of all files make of the log."""
    bad = {
        (found.name, bad.offset): bad
        for found, scan in zip(files, scans, strict=True)
        for bad in scan.bad
    }
    runs = _of_one_log([run for scan in scans for run in scan.runs], beginning, mark)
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
    name, offset = _place_behind(before, beginning)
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


def _of_one_log(
    runs: Sequence[GoodRun], beginning: BatchBoundary, mark: DurableMark | None
) -> list[GoodRun]:
    """Return the runs that can be of one log, in order.

    Some may contradict others: files of another log or history, a copy of old batches. A hash
    covers all before it, so the run that holds the durable mark is believed, or else the last one.
    """
    holding = (at for at, run in enumerate(runs) if mark is not None and _may_hold(run, mark))
    certain = max(holding, default=len(runs) - 1)
    while certain > 0 and _follows(runs[certain - 1], beginning, runs[certain]):
        certain -= 1
    found: list[GoodRun] = []
    for at, run in enumerate(runs):
        contradicts = at < certain and not _may_follow(run, beginning, runs[certain])
        if not contradicts and _may_follow(found[-1] if found else None, beginning, run):
            found.append(run)
    return found


def _follows(before: GoodRun | None, beginning: BatchBoundary, run: GoodRun) -> bool:
    """Say whether nothing is between two runs: in one file there are bad bytes, always.

    `before` is None for the beginning of the log.
    """
    end = before.stop if before else beginning
    is_at_end = before is None or before.stop.offset == before.file.size
    start = run.start.head
    is_same = (start.last_id, start.hash) == (end.head.last_id, end.head.hash)
    return is_same and is_at_end and run.start.offset == 0


def _may_follow(before: GoodRun | None, beginning: BatchBoundary, run: GoodRun) -> bool:
    """Say whether a run follows on another, or may behind what is missing between.

    That is ids, or batches that cover none.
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
        name, offset = _place_behind(before, beginning)
    if (name, offset) in bad:
        reason = bad[name, offset].reason
    elif offset == 0:
        reason = "the segment is missing, or is not the one that should stand here"
    else:
        reason = "the segment ends before its last batch"
    end = before.stop if before else beginning
    return Gap(damaged(end.head, run.start.head.last_id, name, offset, reason), run)


def _place_behind(last: GoodRun | None, beginning: BatchBoundary) -> tuple[str, int]:
    """Return the file and offset at which the bytes behind the last run should stand."""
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
    """Return what stands behind the last run in the last file."""
    has_run = last is not None and last.file == file
    offset = end.offset if has_run else 0
    if has_run and offset == file.size:
        return None
    is_next = file.first_id == end.head.last_id + 1
    follows = has_run or (is_next and (last is None or last.stop.offset == last.file.size))
    reason = "it is not the segment that follows" if file.size else "the file is empty"
    if (file.name, offset) in bad:
        reason = bad[file.name, offset].reason
    return Tail(file, offset, reason, follows)


def _may_hold(run: GoodRun, mark: DurableMark) -> bool:
    """Say whether the mark is in a run, or where it begins: what follows on it holds it too."""
    if run.file.first_id != mark.segment_first_id:
        return False
    if run.start.offset == mark.end_offset:
        return run.start.head == mark.head
    return run.start.offset < mark.end_offset <= run.stop.offset


# --- what stands in the directory -------------------------------------------------------


def survey(
    disk: DataFiles,
    *,
    log_id: LogId,
    mark: DurableMark | None,
    suspects: AbstractSet[str] = frozenset(),
) -> Survey:
    """Read both ends of each segment, and every byte of the last one and of `suspects`.

    Files whose ends do not meet those of their neighbours are read whole as well, and the last
    one that is good at its beginning: the newest list of nodes is in it.
    """
    files = list_segments(disk)
    beginning = end = _beginning(disk, files, log_id)
    scans: list[FileScan] = []
    for found in files:
        file = disk.open(found.name)
        try:
            run = None
            if found.stop_id is not None and found.name not in suspects:
                run = glance(file, found, end, log_id=log_id)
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
    """Return what the log follows on: the first header anchors the chain.

    Where older segments were removed, everything from there on is proven without them.
    """
    if not files or files[0].first_id == 1:
        return BEGINNING
    file = disk.open(files[0].name)
    try:
        return begins_after(file, files[0], log_id=log_id) or BEGINNING
    finally:
        file.close()


def list_segments(disk: DataFiles) -> list[SegmentFile]:
    """Return the segment files in order of their ids; other names are none of ours."""
    names = [name for name in disk.filesystem.list(disk.segments) if first_id_of(name) is not None]
    ids = [first_id_of(name) or EntryId(0) for name in names]
    return [
        SegmentFile(name, first_id, stop_id, disk.filesystem.size(disk.path(name)))
        for name, first_id, stop_id in zip(names, ids, [*ids[1:], None], strict=False)
    ]


@dataclass(frozen=True, slots=True)
class SegmentSurvey:
    """What is wrong in one segment: what is good at its beginning, and what is damaged."""

    good: Segment | None
    damage: tuple[Damage, ...]


def survey_segment(file: File, segment: Segment, *, log_id: LogId) -> SegmentSurvey:
    """Read a whole segment of which both ends are known, to say exactly what is damaged."""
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
            return SegmentSurvey(None, (missing(segment, "it is another segment"),))
        reason = result.tail.reason if result.tail else "the segment ends before its last batch"
        name, offset = result.next_name, result.next_offset
        damage.append(damaged(last, end.last_id, name, offset, reason))
    return SegmentSurvey(good, tuple(damage))


def missing(segment: Segment, reason: str) -> Damage:
    """Return the damage of a segment of which nothing is left."""
    return damaged(segment.start.head, segment.stop.head.last_id, segment.name, 0, reason)
