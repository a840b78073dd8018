"""Recovery, step 1: find the valid and the invalid byte ranges of one segment file.

This module only reads. `survey` combines its results, and `recovery` acts on them.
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
    boundary_before,
    hash_after,
)
from replog.storage.files import (
    File,
    read_skipping_bad_blocks,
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
    without_keys_and_topics,
)
from replog.storage.segments import STRETCH_BYTES, Segment, read_stretch

_HEADER_READ_BYTES = 2048
"""Twice the size of a segment header with five members."""

_FIRST_ID = re.compile(rb'\{"(?:id|batch":\{"first)":([1-9][0-9]{0,15}),')
_TAIL_READ_BYTES = 1024
_SEARCH_BYTES_MAX = 128 * 1024 * 1024
"""In larger files, recovery does not search for valid batches after an invalid one."""


@dataclass(frozen=True, slots=True)
class SegmentFile:
    """A file in segments/. According to the file names, it holds the ids `[first_id, stop_id)`."""

    name: str
    first_id: EntryId
    stop_id: EntryId | None
    size: int


@dataclass(frozen=True, slots=True)
class GoodRun:
    """Consecutive valid batches in one file.

    Attributes:
        start: the boundary before the run. If the preceding data is unknown, its hash comes from
            the run's first batch and its epoch is 0.
        segment: the verified and indexed segment, if the run was read from the start of the file.
            It is None after a `quick_check`.
    """

    file: SegmentFile
    start: BatchBoundary
    stop: BatchBoundary
    seals: bool
    segment: Segment | None


@dataclass(frozen=True, slots=True)
class FileScan:
    """The valid runs of a file in order, and the position of each fault."""

    runs: tuple[GoodRun, ...]
    bad: tuple[BadRange, ...]


def quick_check(
    file: File, found: SegmentFile, before: BatchBoundary, *, log_id: LogId
) -> GoodRun | None:
    """Check only the header and the last batch of a sealed segment.

    Returns None if they do not fit after `before`; a full `scan` then finds the fault. The last
    batch's hash is verified, because its trailer is trusted until the segment is first read.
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
    """Return the boundary before the log's first segment, or None if its first batch is invalid."""
    try:
        header = read_header(file)
    except (OSError, LineError):
        return None
    if (header.log_id, header.first_id) != (log_id, found.first_id):
        return None
    start = boundary_before(header)
    first = read_stretch(
        file, start, stop_offset=found.size, log_id=log_id, size=_HEADER_READ_BYTES
    )
    return start if first.batches else None


def read_header(file: File) -> Header:
    """Read and parse the header of a segment file. Raises: LineError, OSError."""
    return parse_header(read_header_line(file))


def read_header_line(file: File) -> bytes:
    """Return the unparsed first line of a segment file. Raises: OSError."""
    beginning, stop = _read_beginning(file)
    return beginning[:stop]


def _read_beginning(file: File) -> tuple[bytes, int]:
    """Return the first bytes of a file and the length of its header line, or 0 if that is torn."""
    size = _HEADER_READ_BYTES
    while True:
        beginning = file.read_at(0, size)
        stop = beginning.find(b"\n") + 1
        is_exhausted = len(beginning) < size or size > BATCH_BYTES_MAX
        if is_exhausted or 0 < stop <= size // 2 or not beginning.startswith(HEADER_BEGINNING):
            return beginning, stop
        size *= 4


def read_last_trailer(file: File, size: int) -> Trailer | None:
    """Return the trailer that ends at byte offset `size`, or None if there is none.

    Only its fixed fields and its seal may be used. Parsing thousands of keys for each segment would
    slow down every start and every backup.

    Raises:
        LineError: the trailer is invalid.
        OSError: the file cannot be read.
    """
    wanted = _TAIL_READ_BYTES
    while True:
        tail = file.read_at(max(0, size - wanted), min(size, wanted))
        start = tail.rfind(b"\n" + TRAILER_BEGINNING) + 1
        if start:
            return parse_trailer(without_keys_and_topics(tail[start:]))
        if wanted >= min(size, BATCH_BYTES_MAX):
            return None
        wanted *= 4


def _read_last_batch(file: File, found: SegmentFile) -> Trailer | None:
    """Return the trailer of a file's last batch, or None if that batch fails its hash check."""
    trailer = read_last_trailer(file, found.size)
    if trailer is None:
        return None
    size = _TAIL_READ_BYTES
    while True:
        tail = file.read_at(max(0, found.size - size), min(found.size, size))
        start = tail.rfind(b'{"id":%d,' % trailer.first_id)
        if trailer.last_id < trailer.first_id:  # an empty batch that seals an aged segment
            start = tail.rfind(NEXT_TRAILER) + 1
        is_first_batch = start != -1 and tail.find(NEXT_TRAILER, 0, start) == -1
        if trailer.first_id == found.first_id and is_first_batch:
            start = 0 if size >= found.size else -1  # the first batch includes the header
        if start != -1:
            stop = len(tail) - HASH_AND_END_BYTES
            digest = hash_after(unhexlify(trailer.prev), tail, start, stop)
            return trailer if digest == unhexlify(trailer.hash) else None
        if size >= min(found.size, BATCH_BYTES_MAX):
            return None
        size *= 4


def scan(file: File, found: SegmentFile, before: BatchBoundary, *, log_id: LogId) -> FileScan:
    """Read a whole file and return all its valid runs and faults.

    If the header does not match `before`, the first run starts from the hash in the header. The
    caller must check whether the runs are connected.
    """
    start = _start_boundary(file, found, before)
    if start is None:
        reason = "the segment's contents do not match its file name"
        return FileScan((), (BadRange(0, reason, is_unfinished=False),))
    runs: list[GoodRun] = []
    bad: list[BadRange] = []
    while True:
        run, stopped = _verify_run(file, found, start, log_id=log_id)
        if run.stop.offset > start.offset:
            runs.append(run)
        if stopped is None:
            return FileScan(tuple(runs), tuple(bad))
        bad.append(stopped)
        # Always advance, because a batch with a correct hash may still be rejected here.
        resume_at = _next_good(file, found, max(run.stop.offset, start.offset + 1))
        end = run.stop.offset, run.stop.head.hash
        if resume_at is not None and (resume_at.offset, resume_at.head.hash) == end:
            # This is the rejected batch again: its hash is right, but its epoch or time is not.
            resume_at = _next_good(file, found, run.stop.offset + 1)
        if resume_at is None:
            return FileScan(tuple(runs), tuple(bad))
        start = resume_at


def _start_boundary(file: File, found: SegmentFile, before: BatchBoundary) -> BatchBoundary | None:
    """Return the boundary before a file, or None if the file has the wrong name.

    The name counts as wrong only if both the header and the next line contradict it. If just one
    does, that line is corrupt. Batches in a misnamed file must not be used at this position.
    """
    named_id, previous_id = found.first_id, EntryId(found.first_id - 1)
    follows = before.head.last_id == previous_id
    start = BatchBoundary(0, Head(Epoch(0), previous_id, before.head.hash), b"")
    if follows:
        start = replace(before, offset=0)
    try:
        beginning, stop = _read_beginning(file)
        header = parse_header(beginning[:stop])
    except (OSError, LineError):
        return start
    first = _FIRST_ID.match(beginning, stop)
    if header.first_id != named_id and first is not None and int(first[1]) != named_id:
        return None
    if follows and header.prev == before.head.hash.hex().encode():
        return start
    return BatchBoundary(0, Head(Epoch(0), previous_id, unhexlify(header.prev)), b"")


def _verify_run(
    file: File, found: SegmentFile, start: BatchBoundary, *, log_id: LogId
) -> tuple[GoodRun, BadRange | None]:
    """Verify from `start` to the end of the file or to the first invalid batch."""
    segment = Segment(replace(start, offset=0), start, is_sealed=False)
    segment.verified = start
    seals, bad = False, None
    while bad is None and segment.verified.offset < found.size:
        stretch = read_stretch(
            file, segment.verified, stop_offset=found.size, log_id=log_id, size=STRETCH_BYTES
        )
        if seals:
            reason = "there is data after the batch that seals the segment"
            bad = BadRange(segment.verified.offset, reason, is_unfinished=False)
            break
        segment.take(stretch)
        seals, bad = stretch.seals, stretch.bad
    segment.stop = segment.verified
    segment.is_sealed = seals
    run = GoodRun(found, start, segment.stop, seals, segment if start.offset == 0 else None)
    return run, bad


def _next_good(file: File, found: SegmentFile, offset: int) -> BatchBoundary | None:
    """Return the boundary before the first batch after `offset` whose own hash is correct.

    A trailer gives its batch's first id and previous hash, and `{"id":N,` occurs only at the start
    of an entry line. A batch can therefore be found even if the previous trailer is destroyed.
    """
    if found.size > _SEARCH_BYTES_MAX:
        return None
    payload = read_skipping_bad_blocks(file, offset, found.size)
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
        if start is not None and _is_in_id_range(found, trailer):
            prev = unhexlify(trailer.prev)
            digest = hash_after(prev, payload, start, stop - HASH_AND_END_BYTES)
            if digest == unhexlify(trailer.hash):
                head = Head(Epoch(0), EntryId(trailer.first_id - 1), prev)
                return BatchBoundary(offset + start, head, b"")
        at = stop
    return None


def _batch_start(payload: bytes, trailer: Trailer, at: int) -> int | None:
    """Return the start offset of the batch whose trailer is at `at`, or None if it is not found.

    This ignores the segment header, because the caller has already tried the file's first batch.
    """
    if trailer.last_id < trailer.first_id:
        return at
    start = payload.rfind(b'{"id":%d,' % trailer.first_id, 0, at)
    return None if start == -1 else start


def _is_in_id_range(found: SegmentFile, trailer: Trailer) -> bool:
    return found.first_id <= trailer.first_id and (
        found.stop_id is None or trailer.last_id < found.stop_id
    )
