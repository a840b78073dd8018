"""What of the log may be served: its good segments, its head, its damage.

DISK. Shared by who writes, one thread at a time, and any number of readers.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from threading import Lock
from typing import Final

from replog.core.errors import DamagedLogError, StorageError, TrimmedError
from replog.core.messages import Damage
from replog.core.types import EntryId, Head, LogId
from replog.storage.batches import BEGINNING, BatchBoundary
from replog.storage.files import DataFiles, File
from replog.storage.segments import Segment, place_at
from replog.storage.survey import SegmentSurvey, missing, survey_segment

# --- files that stay open ---------------------------------------------------------------


OPEN_FILES_MAX: Final = 64
"""A GiB of log, and few beside the connections of a node."""


class OpenFiles:
    """The files that small reads used last.

    Invariant: none is of a retired segment, whose file may have been cut, replaced or removed.
    """

    def __init__(self, open_: Callable[[Segment], File]) -> None:
        self._open = open_
        self._lock = Lock()
        self._idle: dict[Segment, File] = {}
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._idle)

    def take(self, segment: Segment) -> File:
        """Return the file of a segment, open for reading, until it is given back or closed.

        Raises:
            OSError: it cannot be opened.
        """
        with self._lock:
            file = self._idle.pop(segment, None)
        return self._open(segment) if file is None else file

    def give_back(self, segment: Segment, file: File) -> None:
        """Keep a file for the next read; the one that was used longest ago makes room."""
        with self._lock:
            if not (segment.is_retired or self._is_closed or segment in self._idle):
                self._idle[segment] = file
                if len(self._idle) <= OPEN_FILES_MAX:
                    return
                file = self._idle.pop(next(iter(self._idle)))
        file.close()

    def retired(self, segment: Segment) -> None:
        """Close the file of a segment that is retired now; one that is taken is not kept."""
        assert segment.is_retired, segment.name
        with self._lock:
            file = self._idle.pop(segment, None)
        if file is not None:
            file.close()

    def close(self) -> None:
        """Close all files, and keep none any more."""
        with self._lock:
            self._is_closed = True
            files, self._idle = self._idle, {}
        for file in files.values():
            file.close()


# --- the good part of the log -----------------------------------------------------------


INDEXES_MAX = 256
"""Segments that keep their index and what is verified of them: 4 GiB of log, 7 MiB of memory."""


class SegmentSet:
    """The good part of the log, from its beginning to `head`.

    The lists are replaced, never changed, so that a reader works on what it took. What is
    behind damage is not in them.

    Invariant: segments meet: each one's `stop.head` is the next one's `start.head`.
    """

    def __init__(self, disk: DataFiles, log_id: LogId | None) -> None:
        self.disk = disk
        self.log_id = log_id
        self.segments: tuple[Segment, ...] = ()
        self.head = BEGINNING.head
        self.damage: tuple[Damage, ...] = ()
        self.open_files = OpenFiles(self.open)
        self._lock = Lock()
        self._indexed: OrderedDict[Segment, None] = OrderedDict()

    @property
    def beginning(self) -> Head:
        """What the first entry here follows on: GENESIS, unless older segments are missing."""
        segments = self.segments
        return segments[0].start.head if segments else self.head

    @property
    def first_id(self) -> EntryId:
        """The first entry that is here, or the next one of an empty log."""
        return EntryId(self.beginning.last_id + 1)

    def replace(
        self,
        segments: Iterable[Segment],
        head: Head,
        damage: tuple[Damage, ...],
        *,
        known: tuple[Damage, ...],
    ) -> bool:
        """Take another good part; segments that are not in it any more are retired.

        Args:
            known: the damage that the other part was made from. Where a reader has found more
                meanwhile, nothing is changed, and False is returned: it would be forgotten.
        """
        with self._lock:
            if self.damage != known:
                return False
            segments = tuple(segments)
            for segment in set(self.segments).difference(segments):
                self._retire(segment)
            self.segments = segments
            self.head = head
            self.damage = damage
            return True

    def extend(self, segment: Segment, ends: Sequence[BatchBoundary], *, is_sealed: bool) -> None:
        """Show what was written behind the head: in the last segment or in a new one.

        See `Segment.wrote` for `ends`.
        """
        with self._lock:
            segment.wrote(ends, is_sealed=is_sealed)
            if self.damage:
                return  # found by a reader just now: this comes back with the repair
            before = self.segments[-1] if self.segments else None
            if before is not segment:
                self.segments = (*self.segments, segment)
            self.head = ends[-1].head
        if before is not None and before is not segment:
            # Its index was made while it was written; nobody may ever read from it (P10).
            self.used(before)

    def put_before(self, segment: Segment) -> None:
        """Show a segment that was missing before the first one."""
        with self._lock:
            assert segment.stop.head == self.beginning, segment.name
            self.segments = (segment, *self.segments)

    def open(self, segment: Segment) -> File:
        """Open the file of a segment for reading.

        Raises:
            OSError: it is not there (any more).
        """
        return self.disk.open(segment.name)

    def place_in(self, segment: Segment, offset: int) -> BatchBoundary | None:
        """Return the batch end at `offset` as the bytes say now; None where they do not verify.

        Raises:
            OSError: they cannot be read.
        """
        try:
            file = self.open(segment)
        except FileNotFoundError:
            return None
        try:
            return place_at(file, segment.start, offset, log_id=self.log_id)
        finally:
            file.close()

    def holding(self, id: EntryId) -> Segment | None:
        """Return the segment in which `id` stands, if the good part has it."""
        segments = self.segments
        at = bisect_right(segments, id, key=_first_id) - 1
        if at < 0 or id > segments[at].stop.head.last_id:
            return None
        return segments[at]

    def beginning_behind(self, id: EntryId) -> Segment | None:
        """Return the segment that begins with the entry behind `id`, if there is one."""
        segments = self.segments
        at = bisect_left(segments, id + 1, key=_first_id)
        return segments[at] if at < len(segments) and segments[at].first_id == id + 1 else None

    def used(self, segment: Segment) -> None:
        """Keep the index of `segment` for now, and free that of the least used one."""
        with self._lock:
            self._indexed[segment] = None
            self._indexed.move_to_end(segment)
            if len(self._indexed) <= INDEXES_MAX:
                return
            oldest, _ = self._indexed.popitem(last=False)
        if oldest.is_sealed:
            oldest.forget()

    def found_bad(self, segment: Segment) -> StorageError:
        """Say what is damaged in a segment and serve it no more; return what to raise (R13).

        Everything from the first bad batch on is out of the good part; what follows on
        the range comes back when it is repaired. Where the oldest files were removed, nothing
        behind them needs them: the log begins later.
        """
        self.notice_removed()
        if segment.first_id < self.first_id:
            return TrimmedError(self.first_id)
        found = self._survey(segment)
        if not found.damage:
            return StorageError(f"{segment.name} could not be read, but verifies now; try again")
        with self._lock:
            if segment in self.segments:
                at = self.segments.index(segment)
                for retired in self.segments[at:]:
                    self._retire(retired)
                good = () if found.good is None else (found.good,)
                self.segments = (*self.segments[:at], *good)
                self.damage = (*found.damage, *self.damage)
                self.head = found.damage[0].before
        return DamagedLogError(damage_text(found.damage[0]))

    def notice_removed(self) -> None:
        """Let the log begin at its oldest file that is there: somebody may remove some."""
        segments = self.segments
        is_there = (self.disk.filesystem.exists(self.disk.path(each.name)) for each in segments)
        at = next((at for at, is_left in enumerate(is_there) if is_left), 0)
        with self._lock:
            if at and self.segments[: at + 1] == segments[: at + 1]:
                self._drop_first(at)

    def begin_at(self, start: Head) -> None:
        """Show nothing before `start`, with which a segment begins: it is about to be deleted."""
        with self._lock:
            self._drop_first(sum(each.first_id <= start.last_id for each in self.segments))

    def _drop_first(self, count: int) -> None:
        for retired in self.segments[:count]:
            self._retire(retired)
        self.segments = self.segments[count:]

    def _retire(self, segment: Segment) -> None:
        segment.is_retired = True
        self._indexed.pop(segment, None)
        self.open_files.retired(segment)

    def _survey(self, segment: Segment) -> SegmentSurvey:
        assert self.log_id is not None, segment.name
        try:
            file = self.open(segment)
        except FileNotFoundError:
            return SegmentSurvey(None, (missing(segment, "the file is not there any more"),))
        try:
            return survey_segment(file, segment, log_id=self.log_id)
        finally:
            file.close()


def _first_id(segment: Segment) -> EntryId:
    return segment.first_id


def damage_text(damage: Damage) -> str:
    """Say where the log is damaged, for people."""
    upto = f" to {damage.last_id}" if damage.last_id and damage.has_entries else ""
    return (
        f"the log is damaged from id {damage.first_id}{upto}, at byte {damage.offset} of "
        f"{damage.segment}: {damage.reason}. Entries below are served; the range is fetched "
        "from another node"
    )
