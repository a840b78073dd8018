"""Read-only views of a backup or a data directory, and the segments that hold a period."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cache
from os.path import basename
from typing import Final, Protocol

from replog.core.errors import ArchivedObjectError
from replog.core.types import NO_ENTRY, EntryId
from replog.storage.files import (
    DataFiles,
    Filesystem,
    PosixFile,
    PosixFilesystem,
    parse_segment_name,
    read_skipping_bad_blocks,
    to_storage_error,
)
from replog.storage.format.lines import (
    Header,
    MalformedLineError,
    entry_prefix,
    is_valid_timestamp,
    parse_time,
)
from replog.storage.format.trailers import IncompleteBatch, Trailer, find_trailer
from replog.storage.recovery.scan import SegmentFile, read_header, read_last_trailer
from replog.storage.recovery.survey import list_segments
from replog.tools.backup.rewriter import RestorePoint

_UNREADABLE: Final = (OSError, MalformedLineError, ArchivedObjectError)
_FIRST_READ_BYTES: Final = 16 * 1024


@dataclass(frozen=True, slots=True)
class SegmentRange:
    """The segments whose first ids are in `[start, stop)`."""

    start: EntryId = NO_ENTRY
    stop: EntryId | None = None

    def shows(self, path: str) -> bool:
        """Return whether a file is visible. `marks` is not if it describes a hidden end."""
        name = basename(path)
        first_id = parse_segment_name(name)
        if first_id is None:
            return name != "marks" or self.stop is None
        return self.start <= first_id and (self.stop is None or first_id < self.stop)


class BackupView(Filesystem, Protocol):
    """A filesystem that is only read."""

    def limited_to(self, segments: SegmentRange) -> BackupView:
        """Return a view without the other segments."""

    def read_files(self, paths: Sequence[str]) -> Iterator[bytes]:
        """Yield the content of each file, with zeros in the place of bad blocks."""


class DirectoryView(PosixFilesystem):
    """A `BackupView` of the real disk, which opens every file read-only."""

    def __init__(self, segments: SegmentRange | None = None) -> None:
        self._segments = segments or SegmentRange()

    def limited_to(self, segments: SegmentRange) -> DirectoryView:
        return DirectoryView(segments)

    def read_files(self, paths: Sequence[str]) -> Iterator[bytes]:
        for path in paths:
            with closing(self.open(path, writable=False)) as file:
                data = read_skipping_bad_blocks(file, 0, file.size())
            yield data

    def open(self, path: str, *, writable: bool, create: bool = False) -> PosixFile:
        del writable, create
        return super().open(path, writable=False)

    def exists(self, path: str) -> bool:
        return self._segments.shows(path) and super().exists(path)

    def list(self, directory: str) -> list[str]:
        return [name for name in super().list(directory) if self._segments.shows(name)]


def segment_header(disk: DataFiles, segment: SegmentFile) -> Header | None:
    """Return the unverified header of a segment, or None if it is not readable."""
    with suppress(*_UNREADABLE), closing(disk.open(segment.name)) as file:
        return read_header(file)
    return None


def last_trailer(disk: DataFiles, segment: SegmentFile) -> Trailer | None:
    """Return the unverified last trailer of a segment, or None if it is not readable."""
    with suppress(*_UNREADABLE), closing(disk.open(segment.name)) as file:
        trailer = read_last_trailer(file, segment.size)
        return trailer if trailer and is_valid_timestamp(trailer.time) else None
    return None


def entry_time(disk: DataFiles, segment: SegmentFile, entry_id: EntryId) -> bytes:
    """Return the unverified time of an entry in a segment, or b"" if it is not readable."""
    data = b""
    with suppress(*_UNREADABLE), closing(disk.open(segment.name)) as file:
        while more := file.read_at(len(data), max(_FIRST_READ_BYTES, 8 * len(data))):
            data += more
            with suppress(IncompleteBatch):
                if (start := data.find(entry_prefix(entry_id))) != -1:
                    return find_trailer(data, start, start)[1].time
    return b""


def find_unarchived(disk: DataFiles) -> EntryId:
    """Return the first id after the last archived segment.

    Raises:
        ArchivedObjectError: the last segment is archived.
    """
    for segment in reversed(list_segments(disk)):
        try:
            with closing(disk.open(segment.name)) as file:
                file.read_at(0, 1)
        except ArchivedObjectError:
            if segment.stop_id is None:
                raise
            return segment.stop_id
    return NO_ENTRY


def find_period(disk: DataFiles, from_ms: int | None, end: RestorePoint) -> SegmentRange:
    """Return the segments that a restore from `from_ms` to `end` needs, by binary search.

    The range includes any unreadable or missing segment that may hold part of the period, so that
    verification reports it and the period is not silently shortened.

    Raises: StorageError.
    """
    try:
        files = list_segments(disk) if disk.filesystem.exists(disk.segments) else []
    except OSError as error:
        raise to_storage_error(error, f"{disk.segments} cannot be read") from error
    trailer_of = cache(lambda file: last_trailer(disk, file))

    def first_ending_after(time_ms: int, *, step: int) -> int:
        def ends_after(index: int) -> bool:
            """Judge an unreadable segment by its nearest readable neighbour, `step` by `step`."""
            while 0 <= index < len(files):
                if (trailer := trailer_of(files[index])) is not None:
                    return parse_time(trailer.time) > time_ms
                index += step
            return step > 0

        # Search from the end, so that a recent period costs no requests for years of archives.
        last = len(files) - 1
        distance = 1
        while distance < last and ends_after(last - distance):
            distance *= 2
        return bisect_left(range(last), 1, max(0, last - distance), key=ends_after)

    def first_needed(from_ms: int) -> int:
        first = first_ending_after(from_ms - 1, step=1)
        readable = next((at for at in range(first, len(files)) if trailer_of(files[at])), first)
        begins = entry_time(disk, files[readable], files[readable].first_id)
        if is_valid_timestamp(begins) and parse_time(begins) <= from_ms:
            return readable
        if first and (before := trailer_of(files[first - 1])) is not None:
            is_linked = before.seal and before.last_id + 1 == files[first].first_id
            if not is_linked:
                first -= 1
        return first

    first = first_needed(from_ms) if files and from_ms is not None else 0
    last = len(files)
    if end.time_ms is not None:
        last = first_ending_after(end.time_ms, step=-1)
    elif end.last_id is not None and files and files[first].first_id <= end.last_id:
        last = bisect_left(files, end.last_id + 1, key=lambda file: file.first_id)
    last = max(first, last)
    return SegmentRange(
        files[first].first_id if first else NO_ENTRY,
        files[last].stop_id if last < len(files) else None,
    )
