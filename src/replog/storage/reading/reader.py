"""Read entries as the lines that `GET /logs` serves. Any thread may call this module.

`EntryReader` streams a range in bounded chunks. `try_read_page` is a fast path for small pages that
never rebuilds an index or retries, so it may run on the event loop.
"""

from __future__ import annotations

from binascii import unhexlify
from collections.abc import Callable
from functools import partial

import msgspec

from replog.core.types import EntryId
from replog.storage.format.lines import ENTRY_PREFIX, HEADER_PREFIX, entry_prefix
from replog.storage.format.trailers import (
    NEWLINE_AND_TRAILER_PREFIX,
    TRAILER_LINE_PATTERN,
    TRAILER_PREFIX,
    hash_of_trailer,
)
from replog.storage.reading.lookup import OpenSegment, SegmentReplaced, unavailable_entry_error
from replog.storage.segment_index import EntryByteRange
from replog.storage.segment_set import SegmentSet

# --- fast path for small pages ------------------------------------------------------------


PAGE_READ_BYTES = 256 * 1024
"""Largest file read in `try_read_page`. It takes 0.05 ms from the page cache."""

READ_MARGINS_BYTES = (2048, 16 * 1024, PAGE_READ_BYTES)
"""Bytes to read on each side of the estimated position of a page, for each successive attempt."""

_TAIL_BYTES = 1024

_CheckedRead = Callable[[int, int], bytes | None]
"""`SegmentIndex.read_checked` for one file."""


class Page(msgspec.Struct, frozen=True, gc=False):
    """Complete entry lines, including their newlines.

    Attributes:
        hash: the chain hash of the batch that contains the last entry.
    """

    lines: bytes
    hash: bytes


def try_read_page(segment_set: SegmentSet, first: EntryId, last: EntryId) -> Page | None:
    """Return the non-empty range `first` to `last` if a few small reads are enough, or else None.

    The caller must fall back to `EntryReader` if the range crosses a segment boundary, has no index
    yet, is large, is damaged, or was truncated during the read.
    """
    segment = segment_set.segment_containing(first)
    if segment is None:
        return None
    stop = segment.stop
    if stop.head.last_id < last or (index := segment_set.stored_index(segment)) is None:
        return None
    bounds = index.range_containing(first, last, stop)
    end = index.end_of_large_batch(last)
    files = segment_set.open_files
    try:
        file = files.borrow(segment)
    except OSError:
        return None
    try:
        read = partial(index.read_checked, file)
        page = _search_page(read, bounds, first, last, None if end is None else end.head.hash)
    except OSError:
        page = None
    finally:
        files.release(segment, file)
    return None if segment.is_obsolete else page


def _search_page(
    read: _CheckedRead,
    bounds: EntryByteRange,
    first: EntryId,
    last: EntryId,
    known_hash: bytes | None = None,
) -> Page | None:
    """Search for the lines around their estimated offset, widening the window on each attempt.

    Args:
        known_hash: the hash of the batch that contains `last`, which saves reading its trailer.
    """
    for margin in READ_MARGINS_BYTES:
        start = max(bounds.estimate_offset(first) - margin, bounds.start)
        stop = min(bounds.estimate_offset(last + 1) + margin, bounds.stop)
        if stop - start > PAGE_READ_BYTES:
            return None
        window = read(start, stop)
        if window is None:
            return None
        lines, end = _find_lines(window, first, last, starts_at_boundary=start == bounds.start)
        if lines and known_hash is not None:
            return Page(lines, known_hash)
        if lines:
            hash_hex = _hash_in_window(window, end, last) or _hash_at_end(read, bounds, last)
            if hash_hex is not None:
                return Page(lines, unhexlify(hash_hex))
        if start == bounds.start and stop == bounds.stop:
            return None
    return None


def _find_lines(
    window: bytes, first: EntryId, last: EntryId, *, starts_at_boundary: bool
) -> tuple[bytes, int]:
    """Return the lines `first` to `last` and their end offset, or no lines if any is missing.

    Args:
        starts_at_boundary: whether the window starts at a batch boundary, not inside a line.
    """
    is_first = starts_at_boundary and window.startswith(b'{"id":%d,' % first)
    start = 0 if is_first else window.find(b'\n{"id":%d,' % first) + 1 or None
    end = start if first == last else window.rfind(b'\n{"id":%d,' % last) + 1 or None
    if start is None or end is None:
        return b"", 0
    stop = window.find(b"\n", end) + 1
    lines = window[start:stop]  # It is empty if the window ends inside the last line.
    return lines if first == last else without_trailers(lines), stop


def _hash_in_window(window: bytes, stop: int, last: EntryId) -> bytes | None:
    """Return the hash of the batch that contains `last`, if its trailer was read too.

    Args:
        stop: the offset at which the line of `last` ends.
    """
    return hash_of_trailer(window, window.find(NEWLINE_AND_TRAILER_PREFIX, stop - 1) + 1, last)


def _hash_at_end(read: _CheckedRead, bounds: EntryByteRange, last: EntryId) -> bytes | None:
    """Return the hash of the final batch in `bounds`, if that batch contains `last`."""
    size = min(_TAIL_BYTES, bounds.stop - bounds.start)
    tail = read(bounds.stop - size, bounds.stop)
    if tail is None:
        return None
    return hash_of_trailer(tail, tail.rfind(NEWLINE_AND_TRAILER_PREFIX) + 1, last)


def without_trailers(data: bytes) -> bytes:
    """Remove the trailer lines from `data`, which must consist of complete lines.

    The pattern starts with a literal, so the search runs at about 2 GB/s for any batch size.
    """
    if TRAILER_PREFIX not in data:  # Inside a large batch. This search is twice as fast.
        return data
    return b"".join(TRAILER_LINE_PATTERN.split(data))


# --- streaming reads ----------------------------------------------------------------------


CHUNK_BYTES = 256 * 1024
"""Target chunk size. It amortises per-chunk costs while bounding the memory for a slow client."""

WINDOW_BYTES_MAX = 1024 * 1024
"""Largest file read per chunk. It exceeds `CHUNK_BYTES` because trailers can be most of a file."""


class EntryReader:
    """Streams the entries `first` to `last` in order and without gaps.

    `last` must be committed, so that a concurrent truncation or repair cannot change the result.
    """

    def __init__(self, segment_set: SegmentSet, *, first: EntryId, last: EntryId) -> None:
        assert first >= 1, first
        self._segment_set = segment_set
        self._next_id = first
        self._last_id = last
        self._open_segment: OpenSegment | None = None
        self._offset = 0
        self._window_bytes = CHUNK_BYTES

    def next_chunk(self) -> bytes | None:
        """Return the next complete entry lines, or None at the end of the range.

        Raises:
            DamagedLogError: the next entries are damaged, or come after damage.
        """
        while self._next_id <= self._last_id:
            try:
                lines = self._read_lines()
            except SegmentReplaced:
                self.close()
                continue
            if lines:
                return lines
        self.close()
        return None

    def try_read_page(self) -> Page | None:
        """Return the whole range at once if it is small and indexed, or else None."""
        return try_read_page(self._segment_set, self._next_id, self._last_id)

    def close(self) -> None:
        """Close the open segment file. This is idempotent."""
        if self._open_segment is not None:
            self._open_segment.__exit__()
            self._open_segment = None

    def _read_lines(self) -> bytes:
        open_segment = self._open_segment or self._open()
        segment = open_segment.segment
        if self._offset >= segment.stop.offset:
            self.close()
            return b""
        data = self._read_whole_lines(open_segment)
        self._offset += len(data)
        lines = _entry_lines_only(data)
        window_bytes = CHUNK_BYTES * len(data) // max(len(lines), 1)
        self._window_bytes = min(window_bytes, WINDOW_BYTES_MAX)
        return self._advance_over(lines) if lines else lines

    def _open(self) -> OpenSegment:
        """Open the segment of the next entry and seek to its line."""
        segment = self._segment_set.segment_containing(self._next_id)
        if segment is None:
            raise unavailable_entry_error(self._segment_set, self._next_id)
        open_segment = OpenSegment(self._segment_set, segment).__enter__()
        if self._next_id == segment.first_id:
            self._offset = 0
        else:
            try:
                self._offset = open_segment.offset_of_line(
                    self._next_id, open_segment.bounds_of(self._next_id)
                )
            except BaseException:
                open_segment.__exit__()
                raise
        self._open_segment = open_segment
        return open_segment

    def _read_whole_lines(self, open_segment: OpenSegment) -> bytes:
        start = self._offset
        size = self._window_bytes
        while True:
            # Prefer to stop at a batch boundary, which avoids a copy to drop a partial line.
            end = open_segment.indexed_boundary_before(start + size).offset
            data = open_segment.read(start, end if end - start > size // 2 else start + size)
            stop = data.rfind(b"\n") + 1
            if stop:
                return data[:stop]
            if start + size >= open_segment.segment.stop.offset:
                raise open_segment.corruption_error()  # the last line has lost its newline
            size *= 2

    def _advance_over(self, lines: bytes) -> bytes:
        """Move past the entries in `lines`, and return those that are in the requested range."""
        assert lines.startswith(entry_prefix(self._next_id)), self._next_id
        id_start = lines.rfind(b"\n", 0, -1) + 1 + len(ENTRY_PREFIX)
        last_id = int(lines[id_start : lines.index(b",", id_start)])
        if last_id > self._last_id:
            last_id = self._last_id
            lines = lines[: lines.index(entry_prefix(EntryId(last_id + 1)))]
        self._next_id = EntryId(last_id + 1)
        return lines


def _entry_lines_only(data: bytes) -> bytes:
    """Remove the segment header and the trailers from `data`, leaving only entry lines."""
    if data.startswith(HEADER_PREFIX):
        data = data[data.find(b"\n") + 1 :]
    return without_trailers(data)
