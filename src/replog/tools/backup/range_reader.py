"""Read the verified batches of a backup that a range of ids and times needs.

File names and unverified times only suggest where to start. What proves a result complete is an
unbroken hash chain from a batch before the range to one after it, or to the backup's ends.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter
from typing import Final

from replog.core.errors import ArchivedObjectError, DamagedLogError
from replog.storage.files import DataFiles
from replog.storage.format.batches import (
    GENESIS_BOUNDARY,
    BatchBoundary,
    BatchWalker,
    VerifiedRun,
    start_boundary_of,
)
from replog.storage.format.lines import NUMBER_MAX, format_time
from replog.storage.recovery.recovery import was_complete_batch
from replog.storage.recovery.scan import SegmentFile, scan_file
from replog.tools.backup.offsets import OFFSETS_FILE_NAME
from replog.tools.backup.rewriter import RestorePoint
from replog.tools.backup.verification import LOST_MARKS_TEXT, DirectoryListing
from replog.tools.backup.view import (
    BackupView,
    SegmentRange,
    entry_time,
    find_period,
    find_unarchived,
    last_trailer,
    segment_header,
)

TIME_MS_MAX: Final = 253_402_300_799_999
"""The end of the year 9999. From 0 to this value, stored timestamps sort as text."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The entries that have one of `ids`, and were stored in `[since_ms, until_ms)`."""

    ids: range
    since_ms: int
    until_ms: int


@dataclass(frozen=True, slots=True)
class LoadedRun:
    """One or more verified batches of a segment. Their offsets refer to `payload`."""

    file: SegmentFile
    verified: VerifiedRun
    payload: bytes

    @property
    def ids(self) -> range:
        return range(self.verified.start.head.last_id + 1, self.verified.stop.head.last_id + 1)


class BackupGapError(DamagedLogError):
    """Entries within the bounds may be corrupt or missing.

    Attributes:
        previous_time: the time of the last intact batch before them, if there is one.
        previous_id: the last entry of that batch, or 0.
        next_id: the first intact entry after them, if there is one.
    """

    def __init__(self, text: str, earlier: LoadedRun | None, later: LoadedRun | None) -> None:
        super().__init__(text)
        self.previous_time = earlier.verified.stop.time.decode() if earlier else None
        self.previous_id = earlier.ids.stop - 1 if earlier else 0
        self.next_id = later and max(later.ids.start, earlier.ids.stop if earlier else 0)


@dataclass(slots=True)
class Coverage:
    """What a reader has learned about the backup's ends, if its bounds reach them.

    Attributes:
        notes: where the backup begins or ends.
        doubts: why nothing shows whether entries were lost there.
    """

    notes: set[str] = field(default_factory=set)
    doubts: set[str] = field(default_factory=set)


class RangeReader:
    """Holds a few segments in memory at a time.

    Args:
        progress: receives the bytes that were read, and the bytes to read in all.
    """

    def __init__(
        self,
        view: BackupView,
        listing: DirectoryListing,
        bounds: Bounds,
        coverage: Coverage,
        progress: Callable[[int, int], None],
    ) -> None:
        self._view = view
        self._listing = listing
        self._bounds = bounds
        self._coverage = coverage
        self._progress = progress
        self._disk = listing.disk
        self._files = listing.files
        self._since = format_time(bounds.since_ms)
        self._until = format_time(bounds.until_ms)
        self._faults: dict[tuple[str, int], str] = {}
        """The reason for each fault in the loaded segments, by file name and offset."""
        self._known_hashes: set[bytes] = set()
        """The hashes at both ends of the segment that was accepted last."""

    def runs(self, *, is_backward: bool) -> Iterator[LoadedRun]:
        """Yield linked runs that include every entry within the bounds, and some outside them.

        Raises: BackupGapError, BucketError, FormatError, OSError.
        """
        covers_far_side = self._covers_start if is_backward else self._covers_end
        previous = None
        for run in chain(self._runs_from_near_side(is_backward=is_backward), [None]):
            self._check_between(*((run, previous) if is_backward else (previous, run)))
            if run is not None:
                yield run
                if covers_far_side(run):
                    return
            previous = run

    def _covers_start(self, run: LoadedRun) -> bool:
        """Return whether no entry before `run` is within the bounds."""
        return run.ids.start <= self._bounds.ids.start or run.verified.batches[0].time < self._since

    def _covers_end(self, run: LoadedRun) -> bool:
        """Return whether no entry after `run` is within the bounds."""
        return run.ids.stop >= self._bounds.ids.stop or run.verified.stop.time >= self._until

    # --- choosing and loading segments ---

    def _runs_from_near_side(self, *, is_backward: bool) -> Iterator[LoadedRun]:
        """Start at a run that covers the side where reading begins, or at the backup's own end."""
        if not self._files:
            return
        step = -1 if is_backward else 1
        order = range(len(self._files))[::step]
        planned = self._plan()[::step]
        start = order.index(planned[0])
        stop = order.index(planned[-1]) + 1
        covers_near_side = self._covers_end if is_backward else self._covers_start
        while True:
            runs = self._load(order[start:stop])
            run = next(runs, None)
            if start == 0 or (run and covers_near_side(run)):
                break
            start -= 1
        while run is not None:
            yield run
            run = next(runs, None)
        for index in order[stop:]:
            yield from self._load(range(index, index + step, step))

    def _plan(self) -> range:
        """Return the indexes of the segments that suffice if they are intact."""
        files = self._files
        bounds = self._bounds

        def index_of(entry_id: int) -> int:
            return max(0, bisect_right(files, entry_id, key=attrgetter("first_id")) - 1)

        end = RestorePoint(time_ms=bounds.until_ms - 1 if bounds.until_ms < TIME_MS_MAX else None)
        period = find_period(self._disk, bounds.since_ms or None, end)
        first = index_of(max(period.start, bounds.ids.start))
        last = max(first, index_of(min(period.stop or NUMBER_MAX, bounds.ids.stop) - 1))
        if first and files[first].first_id > bounds.ids.start:
            # The previous segment may end in the millisecond in which this one begins.
            begins_at = entry_time(self._disk, files[first], files[first].first_id)
            if begins_at >= self._since:
                first -= 1
        return range(first, last + 1)

    def _load(self, indexes: range) -> Iterator[LoadedRun]:
        files = [self._files[index] for index in indexes]
        contents = self._view.read_files([self._disk.path(file.name) for file in files])
        read_bytes = 0
        total_bytes = sum(file.size for file in files)
        for count, index in enumerate(indexes):
            self._progress(read_bytes, total_bytes)
            try:
                data = next(contents)[: files[count].size]  # A running backup may have added more.
            except ArchivedObjectError as error:
                raise self._archived_error(files[count:][:: indexes.step]) from error
            read_bytes += len(data)
            yield from self._verify(index, data)[:: indexes.step]

    def _archived_error(self, unread: Sequence[SegmentFile]) -> ArchivedObjectError:
        view = self._view.limited_to(SegmentRange(unread[0].first_id, unread[-1].stop_id))
        with suppress(ArchivedObjectError):
            stop_id = find_unarchived(DataFiles(view, self._disk.directory))
            unread = [file for file in unread if file.first_id < stop_id] or unread
        others = f" to {unread[-1].name}" if len(unread) > 1 else ""
        return ArchivedObjectError(
            "the search reached archived objects, and cannot tell which of them it needs. Retrieve "
            "those of the period that you search from their storage class, or all of these: "
            f"{self._disk.path(unread[0].name)}{others}"
        )

    # --- verifying ---

    def _verify(self, index: int, data: bytes) -> list[LoadedRun]:
        """Return the intact parts of a segment, and record its faults."""
        file = self._files[index]

        def verify_from(start: BatchBoundary, stop: int) -> LoadedRun:
            payload = data[start.offset : stop]
            walker = BatchWalker(payload, start, log_id=None, starts_segment=start.offset == 0)
            return LoadedRun(file, walker.verify_all(), payload)

        runs = [first := verify_from(start_boundary_of(data), len(data))]
        if (fault := first.verified.fault) is not None:
            with closing(self._disk.open(file.name)) as opened:
                scan = scan_file(opened, file, GENESIS_BOUNDARY, log_id=None)
            later = [run for run in scan.runs if run.start.offset >= max(1, fault.offset)]
            runs += [verify_from(run.start, run.stop.offset) for run in later]
            self._faults |= {
                (file.name, found.offset): found.reason for found in (fault, *scan.faults)
            }
            end = runs[-1].verified.stop
            if file.stop_id is None and not was_complete_batch(data[end.offset :], after=end.head):
                self._faults.pop((file.name, end.offset), None)  # A torn write is no damage.
        runs = [run for run in runs if run.verified.batches]
        if runs and not self._belongs(index, runs):
            self._faults[file.name, 0] = "the segment does not fit the backup's hash chain"
            return []
        if runs:
            self._known_hashes = _end_hashes(runs)
        return runs

    def _belongs(self, index: int, runs: Sequence[LoadedRun]) -> bool:
        """Return False for a segment that is valid in itself, but was copied from elsewhere."""
        file = self._files[index]
        mark = self._listing.mark
        start = runs[0].verified.start
        stop = runs[-1].verified.stop
        if start.offset == 0 and runs[0].ids.start != file.first_id:
            return False
        if mark and mark.segment_first_id == file.first_id:
            for run in runs:
                if run.verified.start.offset < mark.end_offset <= run.verified.stop.offset:
                    return any(batch.hash == mark.head.hash for batch in run.verified.batches)
        if self._known_hashes & _end_hashes(runs):
            return True
        # One agreeing neighbour suffices, because the other may be the one that is damaged.
        agreements = []
        before = last_trailer(self._disk, self._files[index - 1]) if index else None
        if before and before.seal and start.offset == 0 and before.last_id == start.head.last_id:
            agreements.append(before.hash.decode() == start.head.hash.hex())
        if after := file.stop_id and segment_header(self._disk, self._files[index + 1]):
            is_adjacent = runs[-1].verified.seals_segment and after.first_id == runs[-1].ids.stop
            if is_adjacent or runs[0].verified.log_id not in {None, after.log_id}:
                agreements.append(after.prev.decode() == stop.head.hash.hex())
        return any(agreements) or not agreements

    def _check_between(self, earlier: LoadedRun | None, later: LoadedRun | None) -> None:
        """Fail if the bounds reach a gap between two runs. None is the backup's start or end."""
        if earlier and self._covers_end(earlier):
            return
        if later and self._covers_start(later):
            return
        if later is None:
            self._check_end(earlier)
        elif earlier is None:
            self._check_start(later)
        elif earlier.verified.stop.head.hash != later.verified.start.head.hash:
            raise self._gap_error(earlier, later)

    def _check_start(self, run: LoadedRun) -> None:
        listing = self._listing
        first_id = run.ids.start
        if first_id != self._files[0].first_id and self._bounds.ids.stop > self._files[0].first_id:
            raise self._gap_error(None, run)
        log_start = listing.offsets.log_start if listing.offsets else None
        if log_start and log_start < min(first_id, self._bounds.ids.stop):
            text = f"entries {log_start} to {first_id - 1} are missing, although the cluster had"
            raise BackupGapError(f"{text} them when the backup last ran", None, run)
        time = run.verified.batches[0].time.decode()
        self._coverage.notes.add(f"the backup begins with entry {first_id} ({time})")
        record = f"{OFFSETS_FILE_NAME}, which records the log's start,"
        risk = f"the entries before {first_id} may have been lost"
        if listing.offsets_error:
            raise BackupGapError(f"{record} is corrupt, so {risk}", None, run)
        if listing.lacks_offsets:
            self._coverage.doubts.add(f"{record} is missing, so {risk}")

    def _check_end(self, run: LoadedRun | None) -> None:
        last_id = run.ids.stop - 1 if run else 0
        if last_id < self._listing.durable_id or self._fault_between(run, None):
            raise self._gap_error(run, None)
        end = (
            f"ends with entry {last_id} ({run.verified.stop.time.decode()})" if run else "is empty"
        )
        self._coverage.notes.add(f"the backup {end}")
        if not self._listing.is_durable_end_known:
            self._coverage.doubts.add(LOST_MARKS_TEXT)

    def _fault_between(self, earlier: LoadedRun | None, later: LoadedRun | None) -> str | None:
        for (name, offset), reason in sorted(self._faults.items()):
            if later and (name, offset) > (later.file.name, later.verified.start.offset):
                break
            if not earlier or (name, offset) >= (earlier.file.name, earlier.verified.stop.offset):
                return f"{name} at byte {offset}: {reason}"
        return None

    def _gap_error(self, earlier: LoadedRun | None, later: LoadedRun | None) -> BackupGapError:
        first_id = earlier.ids.stop if earlier else self._files[0].first_id if self._files else 1
        if later and later.ids.start <= first_id:
            text = f"the hash chain breaks before entry {first_id}"
        elif later and later.ids.start == first_id + 1:
            text = f"entry {first_id} is missing or corrupt"
        else:
            end = f"to {later.ids.start - 1}" if later else "and later"
            text = f"entries {first_id} {end} are missing or corrupt"
        fault = self._fault_between(earlier, later)
        return BackupGapError(f"{text}: {fault}" if fault else text, earlier, later)


def _end_hashes(runs: Sequence[LoadedRun]) -> set[bytes]:
    return {runs[0].verified.start.head.hash, runs[-1].verified.stop.head.hash}
