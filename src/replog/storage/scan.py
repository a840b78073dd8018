"""Opening a data directory: what stands in its segments, and what a start makes of it.

DISK. `survey` reads and decides nothing; `recover` applies the Opening rules: what is cut, what is
damage, what is written again. After them the log counts up to `Recovered.end`, and every byte
below it is durable.
"""

from __future__ import annotations

import re
from binascii import unhexlify
from dataclasses import dataclass

from msgspec.structs import replace

from replog.core.types import EntryId, Epoch, Head, LogId
from replog.storage.batches import (
    NEXT_TRAILER,
    BadRange,
    BatchBoundary,
    follows_on,
    hash_after,
)
from replog.storage.files import (
    File,
    read_what_can_be_read,
)
from replog.storage.format import (
    BATCH_BYTES_MAX,
    HASH_AND_END_BYTES,
    HEADER_BEGINNING,
    TRAILER_BEGINNING,
    Header,
    LineError,
    Trailer,
    parse_header,
    parse_trailer,
)
from replog.storage.segments import STRETCH_BYTES, Segment, read_stretch

# --- what stands in one file ------------------------------------------------------------


_HEADER_READ_BYTES = 2048
"""Twice what a header line has that names five nodes."""

_FIRST_ID = re.compile(rb'\{"(?:id|batch":\{"first)":([1-9][0-9]{0,15}),')
_TAIL_READ_BYTES = 1024
_SEARCH_BYTES_MAX = 128 * 1024 * 1024
"""Good batches behind a bad one are looked for in files up to this size."""


@dataclass(frozen=True, slots=True)
class SegmentFile:
    """A file in segments/; ids of its entries are in `[first_id, stop_id)`."""

    name: str
    first_id: EntryId
    stop_id: EntryId | None
    size: int


@dataclass(frozen=True, slots=True)
class GoodRun:
    """Batches of one file that follow on one another.

    Attributes:
        start: what they follow on; where that is not known from the file before, the
            hash is what the first of them says, and the epoch is 0.
        segment: where every batch was read: what was learned; None after a glance.
    """

    file: SegmentFile
    start: BatchBoundary
    stop: BatchBoundary
    seals: bool
    segment: Segment | None


@dataclass(frozen=True, slots=True)
class FileScan:
    """The good runs of a file, in order, and each place where bytes are not good."""

    runs: tuple[GoodRun, ...]
    bad: tuple[BadRange, ...]


def glance(
    file: File, found: SegmentFile, before: BatchBoundary, *, log_id: LogId
) -> GoodRun | None:
    """Look at the header and the last batch of a sealed segment: two small reads.

    Returns None where they are not what should follow on `before`: then it takes a scan
    to say what is wrong. The hash of the last batch is compared, for all that is known of
    the segment until somebody reads it is what its trailer says.
    """
    try:
        header = read_header(file)
        trailer = _read_last_batch(file, found)
    except (OSError, LineError):
        return None
    if (
        trailer is None
        or header.log_id != log_id
        or header.first_id != found.first_id
        or before.head.last_id + 1 != found.first_id
        or header.prev != before.head.hash.hex().encode()
        or before.members not in (None, header.members)
        or not trailer.seal
        or trailer.last_id + 1 != found.stop_id
        or trailer.epoch < before.head.epoch
        or trailer.time < before.time
    ):
        return None
    head = Head(trailer.epoch, trailer.last_id, unhexlify(trailer.hash))
    start = BatchBoundary(0, before.head, before.time, header.members)
    return GoodRun(
        found, start, BatchBoundary(found.size, head, trailer.time), seals=True, segment=None
    )


def begins_after(file: File, found: SegmentFile, *, log_id: LogId) -> BatchBoundary | None:
    """Return what the first segment of a log follows on, by its header and its first batch.

    None where they do not agree, or one does not verify.
    """
    try:
        header = read_header(file)
    except (OSError, LineError):
        return None
    if (header.log_id, header.first_id) != (log_id, found.first_id):
        return None
    start = follows_on(header)
    first = read_stretch(
        file, start, stop_offset=found.size, log_id=log_id, size=_HEADER_READ_BYTES
    )
    return start if first.batches else None


def read_header(file: File) -> Header:
    """Return what the first line of a segment file says. Raises: LineError, OSError."""
    return parse_header(read_header_line(file))


def read_header_line(file: File) -> bytes:
    """Return the first line of a segment file, unread. Raises: OSError."""
    beginning, stop = _read_beginning(file)
    return beginning[:stop]


def _read_beginning(file: File) -> tuple[bytes, int]:
    """Return the header line and some bytes behind it, and where it ends; 0 if it has no end."""
    size = _HEADER_READ_BYTES
    while True:
        beginning = file.read_at(0, size)
        stop = beginning.find(b"\n") + 1
        is_all = len(beginning) < size or size > BATCH_BYTES_MAX
        if is_all or 0 < stop <= size // 2 or not beginning.startswith(HEADER_BEGINNING):
            return beginning, stop
        size *= 4


def read_last_trailer(file: File, size: int) -> Trailer | None:
    """Return the trailer whose line ends at the offset `size`; None where none does.

    Raises:
        LineError: what ends there is no trailer of format 1.
        OSError: it cannot be read.
    """
    wanted = _TAIL_READ_BYTES
    while True:
        tail = file.read_at(max(0, size - wanted), min(size, wanted))
        start = tail.rfind(b"\n" + TRAILER_BEGINNING) + 1
        if start:
            return parse_trailer(tail[start:])
        if wanted >= min(size, BATCH_BYTES_MAX):
            return None
        wanted *= 4


def _read_last_batch(file: File, found: SegmentFile) -> Trailer | None:
    """Return the trailer of a file's last batch if its hash is right."""
    trailer = read_last_trailer(file, found.size)
    if trailer is None:
        return None
    size = _TAIL_READ_BYTES
    while True:
        tail = file.read_at(max(0, found.size - size), min(found.size, size))
        start = tail.rfind(b'{"id":%d,' % trailer.first_id)
        if trailer.last_id < trailer.first_id:  # it seals the segment for its age
            start = tail.rfind(NEXT_TRAILER) + 1
        is_only = start != -1 and tail.find(NEXT_TRAILER, 0, start) == -1
        if trailer.first_id == found.first_id and is_only:
            start = 0 if size >= found.size else -1  # the header line is its
        if start != -1:
            stop = len(tail) - HASH_AND_END_BYTES
            digest = hash_after(unhexlify(trailer.prev), tail, start, stop)
            return trailer if digest == unhexlify(trailer.hash) else None
        if size >= min(found.size, BATCH_BYTES_MAX):
            return None
        size *= 4


def scan(file: File, found: SegmentFile, before: BatchBoundary, *, log_id: LogId) -> FileScan:
    """Read the whole file: every good run in it, and every place that is not good.

    The first run follows on `before` where the file's header says so, else on what the
    header says itself: whether the runs meet is for the caller to see.
    """
    start = _start(file, found, before)
    if start is None:
        reason = "it is not the segment that its name says"
        return FileScan((), (BadRange(0, reason, is_unfinished=False),))
    runs: list[GoodRun] = []
    bad: list[BadRange] = []
    while True:
        run, stopped = _walk(file, found, start, log_id=log_id)
        if run.stop.offset > start.offset:
            runs.append(run)
        if stopped is None:
            return FileScan(tuple(runs), tuple(bad))
        bad.append(stopped)
        # A batch that is good by itself may still not be one of this log: go on behind it.
        again = _next_good(file, found, max(run.stop.offset, start.offset + 1))
        end = run.stop.offset, run.stop.head.hash
        if again is not None and (again.offset, again.head.hash) == end:
            # The bad batch itself: what is wrong (its epoch, its time) does not show alone.
            again = _next_good(file, found, run.stop.offset + 1)
        if again is None:
            return FileScan(tuple(runs), tuple(bad))
        start = again


def _start(file: File, found: SegmentFile, before: BatchBoundary) -> BatchBoundary | None:
    """Return what a file follows on; None where it stands under a wrong name.

    Then its header and the line behind it say so: rot changes one of the two. Good batches in
    such a file are good somewhere else.
    """
    own, before_own = found.first_id, EntryId(found.first_id - 1)
    follows = before.head.last_id == before_own
    start = BatchBoundary(0, Head(Epoch(0), before_own, before.head.hash), b"")
    if follows:
        start = replace(before, offset=0)
    try:
        beginning, stop = _read_beginning(file)
        header = parse_header(beginning[:stop])
    except (OSError, LineError):
        return start
    first = _FIRST_ID.match(beginning, stop)
    if header.first_id != own and first is not None and int(first[1]) != own:
        return None
    if follows and header.prev == before.head.hash.hex().encode():
        return start
    return BatchBoundary(0, Head(Epoch(0), before_own, unhexlify(header.prev)), b"")


def _walk(
    file: File, found: SegmentFile, start: BatchBoundary, *, log_id: LogId
) -> tuple[GoodRun, BadRange | None]:
    """Walk from a known place to the end of the file or the first bad batch."""
    segment = Segment(replace(start, offset=0), start, is_sealed=False)
    segment.verified = start
    seals, bad = False, None
    while bad is None and segment.verified.offset < found.size:
        stretch = read_stretch(
            file, segment.verified, stop_offset=found.size, log_id=log_id, size=STRETCH_BYTES
        )
        if seals:
            reason = "bytes follow on the batch that seals the segment"
            bad = BadRange(segment.verified.offset, reason, is_unfinished=False)
            break
        segment.take(stretch)
        seals, bad = stretch.seals, stretch.bad
    segment.stop = segment.verified
    segment.is_sealed = seals
    run = GoodRun(found, start, segment.stop, seals, segment if start.offset == 0 else None)
    return run, bad


def _next_good(file: File, found: SegmentFile, offset: int) -> BatchBoundary | None:
    """Return where, behind a bad batch, a batch stands that is good by itself.

    Its trailer names its first id and the hash that it follows on; `{"id":N,` stands
    nowhere but at the beginning of an entry line, for inside a message its quotes are
    escaped. So the batch is found even where the end of the one before it is gone.
    """
    if found.size > _SEARCH_BYTES_MAX:
        return None
    payload = read_what_can_be_read(file, offset, found.size)
    at = 0
    while (at := payload.find(TRAILER_BEGINNING, at)) != -1:
        stop = payload.find(b"\n", at) + 1
        if not stop:
            return None
        try:
            trailer = parse_trailer(payload[at:stop])
        except LineError:
            at += 1
            continue
        start = _batch_start(payload, trailer, at)
        if start is not None and _is_in(found, trailer):
            prev = unhexlify(trailer.prev)
            digest = hash_after(prev, payload, start, stop - HASH_AND_END_BYTES)
            if digest == unhexlify(trailer.hash):
                head = Head(Epoch(0), EntryId(trailer.first_id - 1), prev)
                return BatchBoundary(offset + start, head, b"")
        at = stop
    return None


def _batch_start(payload: bytes, trailer: Trailer, at: int) -> int | None:
    """Return where the batch of the trailer at `at` begins; a header line is never found,
    for a file's first batch has been tried before."""
    if trailer.last_id < trailer.first_id:
        return at
    start = payload.rfind(b'{"id":%d,' % trailer.first_id, 0, at)
    return None if start == -1 else start


def _is_in(found: SegmentFile, trailer: Trailer) -> bool:
    return found.first_id <= trailer.first_id and (
        found.stop_id is None or trailer.last_id < found.stop_id
    )
