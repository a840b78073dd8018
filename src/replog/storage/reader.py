"""Reading entries: lines exactly as GET /logs serves them.

DISK. For any thread. `EntryReader` streams them, a bounded chunk at a time, and keeps nothing but
its place and one open file. Small pages at hand are read at once, on the event loop too: nothing is
verified for them, and nothing looked for again.
"""

from __future__ import annotations

from binascii import unhexlify

import msgspec

from replog.core.types import EntryId
from replog.storage.batches import NEXT_TRAILER, TRAILER_LINE
from replog.storage.files import File
from replog.storage.format import (
    HEADER_BEGINNING,
    PLAIN_TRAILER,
    TRAILER_GROUPS_HASH,
    LineError,
    parse_trailer,
)
from replog.storage.lookup import OpenSegment, SegmentReplaced, missing
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import Bounds

# --- small pages at hand ----------------------------------------------------------------


PAGE_READ_BYTES = 256 * 1024
"""What one read may take: 0.05 ms where it stands in the page cache."""

MARGINS = (2048, 16 * 1024, PAGE_READ_BYTES)
"""So far around the place where entries should be they are looked for, one after the other."""

_TAIL_BYTES = 1024


class Page(msgspec.Struct, frozen=True, gc=False):
    """Whole entry lines, each with its newline.

    Attributes:
        hash: that of the log at the end of the batch that holds the last one.
    """

    lines: bytes
    hash: bytes


def page_at_hand(contents: SegmentSet, first: EntryId, last: EntryId) -> Page | None:
    """Return the entries `first` to `last`, at least one, where small reads give them.

    None where it would take more than that: a segment's border, bytes that are not verified
    yet, long entries, a cut meanwhile, damage.
    """
    segment = contents.holding(first)
    if segment is None:
        return None
    contents.used(segment)
    verified = segment.verified
    if verified.head.last_id < last:
        return None
    bounds = segment.index.around(first, last, verified)
    files = contents.open_files
    try:
        file = files.take(segment)
    except OSError:
        return None
    try:
        page = _page_in(file, bounds, first, last)
    except OSError:
        page = None
    finally:
        files.give_back(segment, file)
    return None if segment.is_retired else page


def _page_in(file: File, bounds: Bounds, first: EntryId, last: EntryId) -> Page | None:
    """Look for the lines near where they should be, then farther around."""
    for margin in MARGINS:
        start = max(bounds.offset_of(first) - margin, bounds.start)
        stop = min(bounds.offset_of(last + 1) + margin, bounds.stop)
        if stop - start > PAGE_READ_BYTES:
            return None
        window = file.read_at(start, stop - start)
        lines, end = _lines_in(window, first, last, is_at_end=start == bounds.start)
        if lines:
            digits = _hash_behind(window, end, last) or _hash_at_end(file, bounds, last)
            if digits is not None:
                return _page(lines, digits)
        if start == bounds.start and stop == bounds.stop:
            return None
    return None


def _page(lines: bytes, digits: bytes) -> Page | None:
    try:
        return Page(lines, unhexlify(digits))
    except ValueError:  # a plain trailer's digits are not looked at: see `PLAIN_TRAILER`
        return None


def _lines_in(
    window: bytes, first: EntryId, last: EntryId, *, is_at_end: bool
) -> tuple[bytes, int]:
    """Return the lines of `first` to `last` and where they end; none where one is not there.

    Args:
        is_at_end: the window begins at a batch end, not somewhere in a line.
    """
    is_first = is_at_end and window.startswith(b'{"id":%d,' % first)
    start = 0 if is_first else window.find(b'\n{"id":%d,' % first) + 1 or None
    end = start if first == last else window.rfind(b'\n{"id":%d,' % last) + 1 or None
    if start is None or end is None:
        return b"", 0
    stop = window.find(b"\n", end) + 1
    lines = window[start:stop]
    if first != last:
        lines = without_trailers(lines)
    return (lines, stop) if lines.count(b"\n") == last - first + 1 else (b"", 0)


def _hash_behind(window: bytes, stop: int, last: EntryId) -> bytes | None:
    """Return the hash that the batch of `last` ends in, if that is in the window.

    Args:
        stop: where the line of `last` ends: the next trailer is that of its batch.
    """
    return _digits_in(window, window.find(NEXT_TRAILER, stop - 1) + 1, last)


def _hash_at_end(file: File, bounds: Bounds, last: EntryId) -> bytes | None:
    """Return the hash that the batch of `last` ends in, if it is the one at the end."""
    size = min(_TAIL_BYTES, bounds.stop - bounds.start)
    tail = file.read_at(bounds.stop - size, size)
    return _digits_in(tail, tail.rfind(NEXT_TRAILER) + 1, last)


def _digits_in(window: bytes, start: int, last: EntryId) -> bytes | None:
    """Return the hash of the trailer at `start`, 0 is none, if its batch holds `last`."""
    if start == 0:
        return None
    plain = PLAIN_TRAILER.match(window, start)
    if plain is not None:
        first_id, last_id, digits = int(plain[1]), int(plain[2]), plain[TRAILER_GROUPS_HASH]
    else:
        try:
            trailer = parse_trailer(window[start : window.find(b"\n", start) + 1])
        except LineError:
            return None
        first_id, last_id, digits = trailer.first_id, trailer.last_id, trailer.hash
    return digits if first_id <= last <= last_id else None


def without_trailers(data: bytes) -> bytes:
    """Return whole lines without the trailer lines among them.

    A pattern that is a literal at its beginning is found by a search for bytes: 2.2 GB/s in
    long batches, 2 GB/s where each holds one entry.
    """
    return b"".join(TRAILER_LINE.split(data))


# --- streams of entries -----------------------------------------------------------------


CHUNK_BYTES = 256 * 1024
"""Large enough that a chunk costs little beside its bytes; small enough for slow readers."""

WINDOW_BYTES_MAX = 1024 * 1024
"""Of the file, for one chunk: of batches of one short entry two thirds are trailers."""


_LINE_END = b"}\n"
"""Of an entry line, and of any other. Python as distributions build it counts two bytes at
2.5 GB/s and one at 0.7; as compiled without profiles, at 0.8 and 1.7."""


class EntryReader:
    """Streams the entries `first` to `last`, in order, without a gap.

    `last` must be committed: what is cut or repaired while it runs does not concern it.
    """

    def __init__(self, contents: SegmentSet, *, first: EntryId, last: EntryId) -> None:
        assert first >= 1, first
        self._contents = contents
        self._next_id = first
        self._last_id = last
        self._opened: OpenSegment | None = None
        self._offset = 0
        self._window_bytes = CHUNK_BYTES

    def next_chunk(self) -> bytes | None:
        """Return some more entry lines, each whole with its newline; None at the end.

        Raises:
            DamagedLogError: the next entries do not verify, or are behind damage.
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

    def page_at_hand(self) -> Page | None:
        """Return all of it where one small read gives it: see `page_at_hand`."""
        return page_at_hand(self._contents, self._next_id, self._last_id)

    def close(self) -> None:
        """Give the file back. A second call does nothing."""
        if self._opened is not None:
            self._opened.__exit__()
            self._opened = None

    def _read_lines(self) -> bytes:
        opened = self._opened or self._open()
        segment = opened.segment
        if self._offset >= segment.stop.offset:
            self.close()
            return b""
        data = self._read_whole_lines(opened)
        self._offset += len(data)
        lines = _without_other_lines(data)
        window_bytes = CHUNK_BYTES * len(data) // max(len(lines), 1)
        self._window_bytes = min(window_bytes, WINDOW_BYTES_MAX)
        return self._checked(opened, lines)

    def _open(self) -> OpenSegment:
        """Find the segment of the next entry, and where in it to begin."""
        segment = self._contents.holding(self._next_id)
        if segment is None:
            raise missing(self._contents, self._next_id)
        opened = OpenSegment(self._contents, segment).__enter__()
        if self._next_id == segment.first_id:
            self._offset = 0
        else:
            try:
                self._offset = opened.offset_of_line(self._next_id)
            except BaseException:
                opened.__exit__()
                raise
        self._opened = opened
        return opened

    def _read_whole_lines(self, opened: OpenSegment) -> bytes:
        start, size = self._offset, self._window_bytes
        while True:
            # What is read up to a batch end holds whole lines, and need not be copied to be cut.
            end = opened.known_end(start + size).offset
            data = opened.read(start, end if end - start > size // 2 else start + size)
            stop = data.rfind(b"\n") + 1
            if stop:
                return data[:stop]
            if start + size >= opened.segment.stop.offset:
                raise opened.rotten()  # the last line ends there, or did
            size *= 2

    def _checked(self, opened: OpenSegment, lines: bytes) -> bytes:
        """Check by its first id and the number of lines that a chunk is what should follow.

        Where it ends at a known batch end, none may be missing: a disk that lost a write gives
        zeros for it, once the page cache has forgotten what was written.
        """
        count = lines.count(_LINE_END)
        end = opened.known_end(self._offset)
        if end.offset == self._offset and self._next_id + count - 1 != end.head.last_id:
            raise opened.rotten()
        if not lines:
            return lines
        if not lines.startswith(b'{"id":%d,' % self._next_id):
            raise opened.rotten()
        if self._next_id + count > self._last_id + 1:
            beyond = lines.find(b'\n{"id":%d,' % (self._last_id + 1))
            if beyond == -1:
                raise opened.rotten()
            lines, count = lines[: beyond + 1], self._last_id + 1 - self._next_id
        self._next_id = EntryId(self._next_id + count)
        return lines


def _without_other_lines(data: bytes) -> bytes:
    """Return whole lines without header and trailer lines.

    A header can only be the first.
    """
    if data.startswith(HEADER_BEGINNING):
        data = data[data.find(b"\n") + 1 :]
    return without_trailers(data)
