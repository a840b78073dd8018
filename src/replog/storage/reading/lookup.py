"""Look up batches and batch boundaries by id, head or time. Any thread may call this module.

Readers get a segment's bytes from `OpenSegment.read`, which checks them against the index.

A lookup starts at a point of the sparse index, and also verifies the hash chain from there, because
a wrong answer could make a follower truncate committed entries. Lookups for readers take a large
batch's ids, time and hash from the index instead, so their cost does not depend on the batch size.
"""

from __future__ import annotations

import errno
import re
import sys
from binascii import hexlify
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, starmap
from typing import Self

import msgspec

from replog.core.errors import DamagedLogError, EntriesTrimmedError, StorageError
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head
from replog.storage.files import File
from replog.storage.format.batches import BadBatch, BatchBoundary, BatchSpan, BatchWalker
from replog.storage.format.lines import MalformedLineError, entry_prefix, format_time
from replog.storage.format.trailers import LINE_END, NEWLINE_AND_TRAILER_PREFIX, IncompleteBatch
from replog.storage.segment_index import EntryByteRange, SegmentIndex
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import Segment, read_verified_run

TIME_MS_MAX = 253_402_300_799_999
"""The last millisecond of the year 9999, which is the latest time that the format can store."""

ALL_SEGMENTS = range(1, sys.maxsize)
"""The first ids that select every segment in `committed_segments`."""

_READ_BYTES = 12 * 1024
"""Read size for lookups. The target is usually within 64 KiB of an index point."""

INITIAL_SEARCH_READ_BYTES = 4096
"""Size of the first read in a search for an entry line or a trailer within a large batch."""

_ENTRY_START_PATTERN = re.compile(rb'\{"id":([0-9]+),"message":')

PARSE_ERRORS = (BadBatch, MalformedLineError, IncompleteBatch, ValueError)
"""What parsing raises if bytes have changed since they were verified."""


class SegmentReplaced(Exception):
    """The segment was truncated or replaced during the read, and must be looked up again."""


def retry_if_replaced[Result](attempt: Callable[[], Result]) -> Result:
    """Call `attempt`, and retry if a truncation or repair replaces the segment that it reads."""
    while True:
        try:
            return attempt()
        except SegmentReplaced:
            continue


def unavailable_entry_error(segment_set: SegmentSet, id: EntryId) -> DamagedLogError:
    """Return the error to raise for an `id` outside the intact part of the log."""
    if id < segment_set.first_id:
        return EntriesTrimmedError(segment_set.first_id)
    if segment_set.damage:
        return DamagedLogError(
            f"entry {id} is in or after a damaged range of the log (from id "
            f"{segment_set.damage[0].first_id}); the range will be fetched from another node"
        )
    return DamagedLogError(f"id {id} is not in the log, which ends at {segment_set.head.last_id}")


def _last_id(segments: Sequence[Segment]) -> EntryId:
    return segments[-1].stop.head.last_id if segments else NO_ENTRY


def _require_end(segment_set: SegmentSet, last_id: EntryId, through: EntryId) -> None:
    """Raise DamagedLogError if a lookup that had to reach `through` ended at `last_id` before it.

    Safety: damage may have shortened the log since the caller chose `through`. The result would
    then leave out entries, and still look complete.
    """
    if last_id < through:
        raise unavailable_entry_error(segment_set, through)


@contextmanager
def parse_errors_as_damage(segment_set: SegmentSet, id: EntryId) -> Iterator[None]:
    """Treat a parse error in the segment of `id` as corruption, since it was verified before."""
    try:
        yield
    except PARSE_ERRORS as error:
        segment = segment_set.segment_containing(id)
        raise (
            unavailable_entry_error(segment_set, id)
            if segment is None
            else segment_set.record_damage(segment)
        ) from error


class OpenSegment:
    """Reads checked bytes from one segment, and reports anything unexpected as damage."""

    def __init__(self, segment_set: SegmentSet, segment: Segment) -> None:
        self.segment_set = segment_set
        self.segment = segment
        self._file: File | None = None

    def __enter__(self) -> Self:
        self.segment_set.stored_index(self.segment)  # This marks it as recently used.
        return self

    def __exit__(self, *exception: object) -> None:
        if self._file is not None:
            self._file.close()

    @property
    def index(self) -> SegmentIndex:
        """The segment's index, which is loaded or rebuilt if necessary. Raises: as `read`."""
        segment = self.segment
        return segment.index or self.segment_set.stored_index(segment) or self._rebuild_index(None)

    def read(self, start: int, stop: int) -> bytes:
        """Return the checked bytes `[start, stop)`, or fewer at the end of the segment.

        Raises:
            DamagedLogError: the bytes fail verification.
            SegmentReplaced: the segment became obsolete during the read.
            StorageError: the read failed for a reason other than corruption.
        """
        index = self.index
        data = self._read_checked(index, start, stop)
        if data is None:
            # Only the hash chain can show corruption. If it holds, the index was wrong.
            data = self._read_checked(self._rebuild_index(index), start, stop)
        if data is None:
            raise self.corruption_error()
        return data

    def _read_checked(self, index: SegmentIndex, start: int, stop: int) -> bytes | None:
        try:
            data = index.read_checked(self.file(), start, stop)
        except OSError as error:
            if error.errno != errno.EIO:
                raise self._read_error(error) from error
            raise self.corruption_error() from error
        if self.segment.is_obsolete:
            raise SegmentReplaced
        return data

    def _rebuild_index(self, suspect: SegmentIndex | None) -> SegmentIndex:
        """Verify the segment, unless another reader has meanwhile replaced the `suspect` index."""
        segment = self.segment
        with segment.verify_lock:
            if segment.is_obsolete:
                raise SegmentReplaced
            index = segment.index
            if index is None or index is suspect:
                try:
                    index = self.segment_set.rebuild_index(segment, self.file())
                except OSError as error:
                    raise self._read_error(error) from error
            if index is None:
                raise self.corruption_error()
            return index

    def index_point_before(self, id: EntryId) -> BatchBoundary:
        """Return the last index point before entry `id`."""
        assert id <= self.segment.stop.head.last_id, (id, self.segment.name)
        return self.index.point_before(id)

    def indexed_boundary_before(self, stop: int) -> BatchBoundary:
        """Return the last index point, or the segment's end, at or before offset `stop`."""
        end = self.segment.stop
        return end if end.offset <= stop else self.index.point_at_or_before_offset(stop)

    def end_of_batches(self, start: BatchBoundary, size: int) -> BatchBoundary:
        """Return a batch boundary about `size` bytes, and at least one batch, after `start`."""
        index = self.index
        end = index.point_at_or_before_offset(start.offset + size)
        if end.offset <= start.offset:
            end = index.point_after_offset(start.offset) or self.segment.stop
        return end

    def batches(self, after: BatchBoundary) -> Iterator[tuple[BatchSpan, BatchBoundary]]:
        """Verify and yield each batch after `after`, with the boundary at its end.

        Raises the same errors as `read`.
        """
        stop_offset = self.segment.stop.offset
        while after.offset < stop_offset:
            run = read_verified_run(
                lambda offset, size: self.read(offset, offset + size),
                after,
                stop_offset=stop_offset,
                log_id=self.segment_set.log_id,
                size=_READ_BYTES,
            )
            for batch in run.batches:
                yield batch, batch.end(after.offset)
            if run.fault is not None:
                raise self.corruption_error()
            after = run.stop

    def batch_of(self, id: EntryId) -> tuple[BatchSpan, BatchBoundary]:
        """Verify and return the batch that holds `id`, with the boundary at its end."""
        for batch, end in self.batches(self.index_point_before(id)):
            if batch.last_id >= id:
                return batch, end
        raise self.corruption_error()

    def bounds_of(self, id: EntryId) -> EntryByteRange:
        """Return an indexed range that contains entry `id`."""
        end = self.segment.stop
        return self.index.range_containing(id, id, end)

    def offset_of_line(self, id: EntryId, bounds: EntryByteRange) -> int:
        """Return the byte offset of an entry's line within `bounds`.

        Interpolation finds the line at once if lines have similar lengths. Every second step is a
        bisection, which keeps the number of reads logarithmic if they do not.
        """
        size = INITIAL_SEARCH_READ_BYTES
        is_interpolating = True
        while True:
            middle = (bounds.start + bounds.stop) // 2
            guess = bounds.estimate_offset(id) if is_interpolating else middle
            start = max(bounds.start, guess - size // 2)
            window = self.read(start, min(start + size, bounds.stop))
            position = window.find(entry_prefix(id))
            if position != -1:
                return start + position
            if len(window) == bounds.stop - bounds.start:
                raise self.corruption_error()
            other = _ENTRY_START_PATTERN.search(window)
            if other is None:  # The bytes that were read all belong to one long line.
                size *= 2
            elif (other_id := int(other[1])) > id:
                stop = start + other.start()
                last_id = EntryId(other_id - 1)
                bounds = EntryByteRange(bounds.start, stop, bounds.first_id, last_id)
            else:
                first_id = EntryId(min(other_id + 1, id))
                bounds = EntryByteRange(start + other.end(), bounds.stop, first_id, bounds.last_id)
            is_interpolating = not is_interpolating

    def file(self) -> File:
        if self._file is None:
            try:
                self._file = self.segment_set.open(self.segment)
            except FileNotFoundError as error:
                raise self.corruption_error() from error
            except OSError as error:
                raise StorageError(f"cannot open {self.segment.name}: {error}") from error
        return self._file

    def corruption_error(self) -> Exception:
        """Record that previously verified bytes have changed, and return the error to raise."""
        if self.segment.is_obsolete:
            return SegmentReplaced()
        return self.segment_set.record_damage(self.segment)

    def _read_error(self, error: OSError) -> StorageError:
        return StorageError(f"cannot read {self.segment.name}: {error}")


def header_of(segment_set: SegmentSet, segment: Segment) -> bytes:
    """Return the header line of a segment. Raises the same errors as `OpenSegment.read`."""
    with OpenSegment(segment_set, segment) as open_segment:
        size = INITIAL_SEARCH_READ_BYTES
        while not (stop := (data := open_segment.read(0, size)).find(b"\n") + 1):
            size *= 4
        return data[:stop]


def batch_of(segment_set: SegmentSet, id: EntryId) -> BatchSpan:
    """Verify and return the batch that contains entry `id`.

    Raises:
        DamagedLogError: verification failed, or `id` is not in the log.
    """

    return _verified_batch(segment_set, id)[0]


def end_of_batch(segment_set: SegmentSet, id: EntryId) -> BatchBoundary:
    """Return the end of the batch that contains entry `id`, with its `first_id` and `time`.

    Raises the same errors as `batch_of`.
    """
    return end_of_large_batch(segment_set, id) or _verified_batch(segment_set, id)[1]


def end_of_large_batch(segment_set: SegmentSet, id: EntryId) -> BatchBoundary | None:
    """Return the end of the batch of `id`, if it is large and its segment has an index."""
    segment = segment_set.segment_containing(id)
    index = None if segment is None else segment_set.stored_index(segment)
    return None if index is None else index.end_of_large_batch(id)


def _verified_batch(segment_set: SegmentSet, id: EntryId) -> tuple[BatchSpan, BatchBoundary]:
    def attempt() -> tuple[BatchSpan, BatchBoundary]:
        segment = segment_set.segment_containing(id)
        if segment is None:
            raise unavailable_entry_error(segment_set, id)
        with OpenSegment(segment_set, segment) as open_segment:
            return open_segment.batch_of(id)

    return retry_if_replaced(attempt)


def batches_from(
    open_segment: OpenSegment, start: BatchBoundary, size: int
) -> tuple[bytes, BatchBoundary]:
    """Return about `size` bytes of verified batches after `start`, and their end."""
    end = open_segment.end_of_batches(start, size)
    return open_segment.read(start.offset, end.offset), end


def batches_at(
    segment_set: SegmentSet, id: EntryId, size: int, *, needs_entries: bool = False
) -> tuple[bytes, BatchBoundary]:
    """Return about `size` bytes of verified batches from entry `id` on, and their end.

    Unless the caller `needs_entries`, only the trailer of a large batch is read.

    Raises:
        DamagedLogError: the bytes fail verification, or `id` is not in the log.
    """

    def attempt() -> tuple[bytes, BatchBoundary]:
        segment = segment_set.segment_containing(id)
        if segment is None:
            raise unavailable_entry_error(segment_set, id)
        with OpenSegment(segment_set, segment) as open_segment:
            start = open_segment.index_point_before(id)
            end = open_segment.end_of_batches(start, size)
            ranges = [(start.offset, end.offset)]
            if not needs_entries:
                ranges = open_segment.index.ranges_with_trailers(start.offset, end.offset)
            payload = b"".join(starmap(open_segment.read, ranges))
        previous_trailer = payload.rfind(
            NEWLINE_AND_TRAILER_PREFIX, 0, max(0, payload.find(entry_prefix(id)))
        )
        if previous_trailer != -1:
            payload = payload[payload.find(b"\n", previous_trailer + 1) + 1 :]
        return payload, end

    return retry_if_replaced(attempt)


def first_id_since(segment_set: SegmentSet, time_ms: int, through: EntryId = NO_ENTRY) -> EntryId:
    """Return the first id appended at or after `time_ms`, or the next id if there is none.

    This reads the batches between two index points.

    Raises:
        DamagedLogError: verification failed, or the entries up to `through` cannot all be searched.
    """
    time_ms = min(max(time_ms, 0), TIME_MS_MAX)
    time = format_time(time_ms)  # timestamps sort as bytes and never decrease along the log

    def attempt() -> EntryId:
        segments = segment_set.segments
        last_id = _last_id(segments)  # It is read first, because the writer may append meanwhile.
        index = bisect_left(segments, time, key=lambda segment: segment.stop.time)
        if index == len(segments):
            _require_end(segment_set, last_id, through)
            return EntryId(last_id + 1)
        segment = segments[index]
        with OpenSegment(segment_set, segment) as open_segment:
            point = open_segment.index.point_before_time(time_ms)
            for end in chain([point], (end for _, end in open_segment.batches(point))):
                if end.time >= time:
                    return end.first_id
                following = open_segment.index.end_of_large_batch(EntryId(end.head.last_id + 1))
                if following is not None and following.time >= time:
                    return following.first_id
            raise open_segment.corruption_error()

    return retry_if_replaced(attempt)


def locate_head(segment_set: SegmentSet, head: Head) -> tuple[Segment, BatchBoundary] | None:
    """Return the segment and boundary of `head`, or None if it is not a batch boundary of the log.

    A boundary between two segments is returned as the start of the later one.

    Raises: DamagedLogError.
    """
    return retry_if_replaced(lambda: _locate_head(segment_set, head))


def _locate_head(segment_set: SegmentSet, head: Head) -> tuple[Segment, BatchBoundary] | None:
    next_segment = segment_set.segment_starting_after(head.last_id)
    if next_segment is not None and next_segment.start.head == head:
        return next_segment, next_segment.start
    last = segment_set.segments[-1] if segment_set.segments else None
    if last is not None and last.stop.head == head:
        return last, last.stop
    for segment, boundary in _boundaries_from(segment_set, head.last_id):
        if boundary.head == head:
            return segment, boundary
        if boundary.head.last_id > head.last_id:
            return None
    return None


def _boundaries_from(
    segment_set: SegmentSet, id: EntryId
) -> Iterator[tuple[Segment, BatchBoundary]]:
    """Yield batch boundaries in order, including all those whose last id is `id`.

    There can be several, even in two segments, because a batch without entries has the same last id
    as its predecessor.
    """
    next_segment = segment_set.segment_starting_after(id)
    for segment in (segment_set.segment_containing(id), next_segment):
        if segment is None:
            continue
        with OpenSegment(segment_set, segment) as open_segment:
            start = (
                segment.start if segment is next_segment else open_segment.index_point_before(id)
            )
            yield segment, start
            for batch, boundary in open_segment.batches(start):
                yield segment, boundary
                if batch.last_id > id:
                    return


def contains(segment_set: SegmentSet, head: Head) -> bool:
    """Return whether `head` is `GENESIS` or a batch boundary in the intact part of the log.

    Raises:
        DamagedLogError: verification failed.
    """
    if head.last_id > segment_set.head.last_id:
        return False
    return head in (GENESIS, segment_set.head) or locate_head(segment_set, head) is not None


def has_boundary(segment_set: SegmentSet, end: BatchBoundary) -> bool:
    """Return whether the log still has `end`, which `batches_at` has returned.

    Unlike `contains`, this verifies no batch, because the offset says where the hash must be.

    Raises: DamagedLogError.
    """
    line_end = end.head.hash.hex().encode() + LINE_END

    def attempt() -> bool:
        segment = segment_set.segment_containing(end.head.last_id)
        if segment is None or segment.stop.offset < end.offset:
            return False
        with OpenSegment(segment_set, segment) as open_segment:
            return open_segment.read(end.offset - len(line_end), end.offset) == line_end

    return end.head == segment_set.head or retry_if_replaced(attempt)


def contains_each(segment_set: SegmentSet, heads: Sequence[Head]) -> tuple[bool, ...]:
    """Return `contains` for each head, reading the batches that share an id only once.

    Raises: DamagedLogError.
    """

    def ends_at(id: EntryId) -> set[Head]:
        return {boundary.head for _, boundary in _boundaries_from(segment_set, id)}

    counts = Counter(head.last_id for head in heads if head != GENESIS)
    ends = {
        last_id: retry_if_replaced(partial(ends_at, last_id)) | {GENESIS}
        for last_id, count in counts.items()
        if count > 1 and last_id <= segment_set.head.last_id
    }
    return tuple(
        head in ends[head.last_id] if head.last_id in ends else contains(segment_set, head)
        for head in heads
    )


def earlier_heads_at_same_id(segment_set: SegmentSet, head: Head) -> tuple[Head, ...]:
    """Return the earlier batch ends with the same last id as `head`, due to empty batches.

    Such heads exist because batches without entries use no id. Raises: DamagedLogError.
    """

    def attempt() -> tuple[Head, ...]:
        heads: list[Head] = []
        for _, boundary in _boundaries_from(segment_set, head.last_id):
            if boundary.head == head or boundary.head.last_id > head.last_id:
                break
            if boundary.head.last_id == head.last_id and boundary.offset:
                heads.append(boundary.head)
        return tuple(dict.fromkeys(heads))

    return retry_if_replaced(attempt)


def batch_boundaries_around(segment_set: SegmentSet, id: EntryId) -> tuple[Head, Head | None]:
    """Return adjacent batch ends `below` and `above`: `below.last_id <= id < above.last_id`.

    If `id` is at or after the end of the log, this returns the head and None. If it is before the
    log start, this returns the heads around the first entry.

    Raises: DamagedLogError.
    """

    def attempt() -> tuple[Head, Head | None]:
        head = segment_set.head
        next_id = EntryId(max(id, segment_set.log_start.last_id) + 1)
        segment = segment_set.segment_containing(next_id)
        if id >= head.last_id or segment is None:
            return head, None
        with OpenSegment(segment_set, segment) as open_segment:
            point = open_segment.index_point_before(next_id)
            below = point.head
            for batch, _ in open_segment.batches(point):
                if batch.last_id >= next_id:
                    return below, batch.head
                below = batch.head
            raise open_segment.corruption_error()

    return retry_if_replaced(attempt)


def read_batches(
    segment_set: SegmentSet, after: Head, *, through: EntryId, size_max: int
) -> tuple[Head, bytes] | None:
    """Return verified batches of one segment that follow `after`, and the last one's head.

    `GENESIS` means the log start, even in a trimmed log. The result has no id above `through`, and
    fits in `size_max` bytes unless the first batch alone is larger. Returns None if there is no
    such batch, or if `after` is not a batch boundary of this log.

    Raises:
        DamagedLogError: verification failed.
    """
    return retry_if_replaced(
        lambda: _read_batches(segment_set, after, through=through, size_max=size_max)
    )


def _read_batches(
    segment_set: SegmentSet, after: Head, *, through: EntryId, size_max: int
) -> tuple[Head, bytes] | None:
    if after == GENESIS:
        segment_set.drop_deleted_segments()
        after = segment_set.log_start
    if through < after.last_id:
        return None
    location = _locate_indexed_head(segment_set, after) or _locate_head(segment_set, after)
    if location is None:
        return None
    segment, start = location
    with OpenSegment(segment_set, segment) as open_segment:
        stop = open_segment.index.point_at_or_before_offset(start.offset + size_max)
        is_within_limit = True
        if stop.offset <= start.offset:  # no other index point lies within `size_max`
            stop = open_segment.index.point_after_offset(start.offset) or segment.stop
            is_within_limit = False
        payload = open_segment.read(start.offset, stop.offset)
        if is_within_limit and stop.head.last_id <= through:
            if not payload.endswith(hexlify(stop.head.hash) + LINE_END):
                raise open_segment.corruption_error()
            return stop.head, payload
        return _verified_prefix(open_segment, payload, start, through=through, size_max=size_max)


def _verified_prefix(
    open_segment: OpenSegment,
    payload: bytes,
    start: BatchBoundary,
    *,
    through: EntryId,
    size_max: int,
) -> tuple[Head, bytes] | None:
    """Verify `payload` and return its longest prefix within the limits of `read_batches`."""
    is_first = start.offset == 0
    walker = BatchWalker(
        payload, start, log_id=open_segment.segment_set.log_id, starts_segment=is_first
    )
    run = walker.verify_all()
    if run.fault is not None:
        raise open_segment.corruption_error()
    eligible = [batch for batch in run.batches if batch.last_id <= through]
    fitting = [batch for batch in eligible if batch.stop <= size_max]
    if not eligible:
        return None
    last = fitting[-1] if fitting else eligible[0]
    return last.head, payload[: last.stop]


class CommittedSegment(msgspec.Struct, frozen=True, gc=False):
    """The committed prefix of a segment, up to `end`. If `is_sealed`, it is the whole file."""

    first_id: EntryId
    end: BatchBoundary
    is_sealed: bool


def committed_segments(
    segment_set: SegmentSet, committed_id: EntryId, first_ids: range = ALL_SEGMENTS
) -> tuple[CommittedSegment, ...]:
    """Return the segments that contain committed entries, in order.

    Empty batches after the last committed entry are excluded, because a new leader may still
    replace them.

    Args:
        first_ids: return only the segments that begin with one of these entries.

    Raises:
        DamagedLogError: verification failed, or damage hides some of these segments.
    """

    def attempt() -> tuple[CommittedSegment, ...]:
        committed: list[CommittedSegment] = []
        segments = segment_set.segments
        start = bisect_left(segments, first_ids.start, key=lambda segment: segment.first_id)
        for segment in map(segments.__getitem__, range(start, len(segments))):
            if segment.first_id > committed_id or segment.first_id not in first_ids:
                break
            is_sealed = segment.is_sealed  # read before `stop`, which the writer updates first
            end: BatchBoundary | None = segment.stop
            if not is_sealed or segment.stop.head.last_id >= committed_id:
                end = _end_of_last_nonempty_batch(segment_set, segment, committed_id)
                # Report the segment as unsealed if its final, empty batch was left out.
                is_sealed &= end == segment.stop
            if end is not None:
                committed.append(CommittedSegment(segment.first_id, end, is_sealed))
        else:
            _require_end(segment_set, _last_id(segments), committed_id)
        return tuple(committed)

    return retry_if_replaced(attempt)


def _end_of_last_nonempty_batch(
    segment_set: SegmentSet, segment: Segment, last_id: EntryId
) -> BatchBoundary | None:
    """Return the end of the last non-empty batch whose ids are all at most `last_id`."""
    last_id = min(last_id, segment.stop.head.last_id)
    if last_id < segment.first_id:
        return None
    with OpenSegment(segment_set, segment) as open_segment:
        point = open_segment.index_point_before(last_id)
        end = open_segment.index.end_of_large_batch(last_id)
        if end is not None and end.head.last_id == last_id:
            return end
        end = point if point.offset else None
        for batch, boundary in open_segment.batches(point):
            if batch.last_id <= last_id and batch.first_id <= batch.last_id:
                end = boundary
            if batch.last_id >= last_id:
                break
        return end


def read_segment(segment_set: SegmentSet, first_id: EntryId, start: int, stop: int) -> bytes:
    """Return the committed bytes `[start, stop)` of the segment that begins with `first_id`.

    Raises:
        DamagedLogError: the bytes fail verification, or are no longer stored.
    """

    def attempt() -> bytes:
        segment = segment_set.segment_containing(first_id)
        if segment is None or segment.first_id != first_id:
            raise unavailable_entry_error(segment_set, first_id)
        if segment.stop.offset < stop:
            raise unavailable_entry_error(segment_set, EntryId(segment.stop.head.last_id + 1))
        with OpenSegment(segment_set, segment) as open_segment:
            return open_segment.read(start, stop)

    return retry_if_replaced(attempt)


def _locate_indexed_head(
    segment_set: SegmentSet, head: Head
) -> tuple[Segment, BatchBoundary] | None:
    """Return the segment and boundary of `head` if it is an index point."""
    segment = segment_set.segment_containing(EntryId(head.last_id + 1))
    if segment is None or (index := segment_set.stored_index(segment)) is None:
        return None
    boundary = index.point_before(EntryId(head.last_id + 1))
    return (segment, boundary) if boundary.head == head else None
