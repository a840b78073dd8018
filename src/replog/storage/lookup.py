"""Finding things in verified bytes: batch ends, whole batches, trailers, times.

DISK. For any thread. A segment's index says where to look; from there on batches are read and
verified once more. So bytes that rotted since this process first read them are found out, and
nobody gives anything up because of a rotten answer (R3).
"""

from __future__ import annotations

import errno
from binascii import hexlify
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Self, TypeVar

import msgspec

from replog.core.errors import DamagedLogError, StorageError, TrimmedError
from replog.core.types import GENESIS, EntryId, Head
from replog.storage.batches import (
    NEXT_TRAILER,
    BadBatch,
    BatchBoundary,
    BatchSpan,
    BatchWalker,
    Unfinished,
)
from replog.storage.files import File
from replog.storage.format import LINE_END, LineError, entry_beginning, format_time
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import SPACING_BYTES, Segment, read_stretch

TIME_MS_MAX = 253_402_300_799_999
"""The last millisecond that the form of the format can write: the year 9999 ends."""

_READ_BYTES = 16 * 1024
"""Batches are verified so many bytes at a time: what is looked for stands within 64 KiB."""

_WINDOW_BYTES = 256 * 1024
_LINE_BEGINNING_BYTES = 32
"""At least what `{"id":N,` and the newline before it have."""

_Found = TypeVar("_Found")


class SegmentReplaced(Exception):
    """The segment was cut or replaced meanwhile: look it up again."""


def again(look: Callable[[], _Found]) -> _Found:
    """Call `look` until no cut or repair comes in between: each one is another attempt."""
    while True:
        try:
            return look()
        except SegmentReplaced:
            continue


def missing(contents: SegmentSet, id: EntryId) -> DamagedLogError:
    """Return what to raise where `id` is asked for, and the good part does not have it."""
    if id < contents.first_id:
        return TrimmedError(contents.first_id)
    if contents.damage:
        return DamagedLogError(
            f"id {id} is at or behind a damaged range of the log "
            f"(id {contents.damage[0].first_id} on); it is fetched from another node"
        )
    return DamagedLogError(f"id {id} is not in the log, which ends at {contents.head.last_id}")


@contextmanager
def parsing(contents: SegmentSet, id: EntryId) -> Iterator[None]:
    """Report a parse error in the segment of `id` as damage: its bytes were verified earlier."""
    try:
        yield
    except (BadBatch, LineError, Unfinished, ValueError) as error:
        segment = contents.holding(id)
        raise missing(contents, id) if segment is None else contents.found_bad(segment) from error


class OpenSegment:
    """A segment's file open for reading; what cannot be found in it is damage, or a cut."""

    def __init__(self, contents: SegmentSet, segment: Segment) -> None:
        self.contents = contents
        self.segment = segment
        self._file: File | None = None

    def __enter__(self) -> Self:
        self.contents.used(self.segment)
        return self

    def __exit__(self, *exception: object) -> None:
        if self._file is not None:
            self._file.close()

    def read(self, start: int, stop: int) -> bytes:
        """Return verified bytes of `[start, stop)`, short only at the segment's end.

        Raises:
            DamagedLogError: they do not verify.
            Retired: the segment is another one meanwhile.
            StorageError: they cannot be read for a reason that is not theirs.
        """
        segment = self.segment
        stop = min(stop, segment.stop.offset)
        self.verify(stop)
        try:
            data = self.file().read_at(start, stop - start)
        except OSError as error:
            if error.errno != errno.EIO:
                raise self._unread(error) from error
            raise self.rotten() from error
        if segment.is_retired:
            raise SegmentReplaced
        if len(data) != stop - start:
            raise self.rotten()
        return data

    def verify(self, stop: int) -> None:
        """Verify what stands below the offset `stop` and is not yet. Raises: as `read`."""
        segment, log_id = self.segment, self.contents.log_id
        assert log_id is not None, segment.name
        stop = min(stop, segment.stop.offset)
        while segment.verified.offset < stop:
            try:
                stretch = segment.verify_next(self.file(), log_id=log_id, before=stop)
            except OSError as error:
                raise self._unread(error) from error
            if segment.is_retired:
                raise SegmentReplaced
            if stretch is not None and stretch.bad is not None:
                raise self.contents.found_bad(segment)

    def point_before(self, id: EntryId) -> BatchBoundary:
        """Return a batch end below `id`, or the segment's start; all up to `id` is verified."""
        assert id <= self.segment.stop.head.last_id, (id, self.segment.name)
        while self.segment.verified.head.last_id < id:
            self.verify(self.segment.verified.offset + 1)
        return self.segment.index.before(id)

    def known_end(self, stop: int) -> BatchBoundary:
        """Return the last batch end that is known and not beyond the offset `stop`."""
        self.verify(stop)
        end = self.segment.stop
        return end if end.offset <= stop else self.segment.index.within(stop)

    def end_of_batches(self, start: BatchBoundary, size: int) -> BatchBoundary:
        """Return a batch boundary about `size` bytes after `start`, and at least one batch on."""
        self.verify(start.offset + max(size, SPACING_BYTES) + 1)  # Adds a later point to the index.
        index = self.segment.index
        end = index.within(start.offset + size)
        if end.offset <= start.offset:
            end = index.behind(start.offset) or self.segment.stop
        return end

    def batches(self, after: BatchBoundary) -> Iterator[tuple[BatchSpan, BatchBoundary]]:
        """Yield the batches behind a batch end, and where each ends, verified now.

        Raises: as `read`.
        """
        segment, stop_offset = self.segment, self.segment.stop.offset
        while after.offset < stop_offset:
            try:
                run = read_stretch(
                    self.file(),
                    after,
                    stop_offset=stop_offset,
                    log_id=self.contents.log_id,
                    size=_READ_BYTES,
                )
            except OSError as error:
                raise self._unread(error) from error
            if segment.is_retired:
                raise SegmentReplaced
            for batch in run.batches:
                yield batch, BatchBoundary(after.offset + batch.stop, batch.head, batch.time)
            if run.bad is not None:
                raise self.rotten()
            after = run.stop

    def batch_of(self, id: EntryId) -> BatchSpan:
        """Return the batch that holds `id`."""
        for batch, _ in self.batches(self.point_before(id)):
            if batch.last_id >= id:
                return batch
        raise self.rotten()

    def offset_of_line(self, id: EntryId) -> int:
        """Return where the line of `id` begins, in constant memory."""
        offset = self.point_before(id).offset
        line = b'\n{"id":%d,' % id
        while True:
            window = self.read(offset, offset + _WINDOW_BYTES)
            if window.startswith(line[1:]):
                return offset
            at = window.find(line)
            if at != -1:
                return offset + at + 1
            if offset + len(window) >= self.segment.stop.offset:
                raise self.rotten()
            offset += len(window) - _LINE_BEGINNING_BYTES

    def file(self) -> File:
        if self._file is None:
            try:
                self._file = self.contents.open(self.segment)
            except FileNotFoundError as error:
                raise self.rotten() from error
            except OSError as error:
                raise StorageError(f"cannot open {self.segment.name}: {error}") from error
        return self._file

    def rotten(self) -> Exception:
        """Return what to raise for bytes that are not what they were when verified."""
        if self.segment.is_retired:
            return SegmentReplaced()
        return self.contents.found_bad(self.segment)

    def _unread(self, error: OSError) -> StorageError:
        return StorageError(f"cannot read {self.segment.name}: {error}")


def batch_of(contents: SegmentSet, id: EntryId) -> BatchSpan:
    """Return the batch that holds `id`: its range, its time, its keys and its hash.

    Raises:
        DamagedLogError: the bytes that would tell do not verify, or `id` is not in the log.
    """

    def look() -> BatchSpan:
        segment = contents.holding(id)
        if segment is None:
            raise missing(contents, id)
        with OpenSegment(contents, segment) as opened:
            return opened.batch_of(id)

    return again(look)


def batches_at(contents: SegmentSet, id: EntryId, size: int) -> tuple[bytes, BatchBoundary]:
    """Return about `size` bytes of verified batches, starting with that of `id`, and their end.

    Raises:
        DamagedLogError: the bytes fail verification, or `id` is not in the log.
    """

    def look() -> tuple[bytes, BatchBoundary]:
        segment = contents.holding(id)
        if segment is None:
            raise missing(contents, id)
        with OpenSegment(contents, segment) as opened:
            start = opened.point_before(id)
            end = opened.end_of_batches(start, size)
            payload = opened.read(start.offset, end.offset)
        previous_trailer = payload.rfind(NEXT_TRAILER, 0, max(0, payload.find(entry_beginning(id))))
        if previous_trailer != -1:
            payload = payload[payload.find(b"\n", previous_trailer + 1) + 1 :]
        return payload, end

    return again(look)


def first_since(contents: SegmentSet, time_ms: int) -> EntryId:
    """Return the first id whose batch was made at or after `time_ms`.

    Where there is none it is the id that follows on the head. Of all segments one is read,
    from its beginning to that batch, where that was not verified before.

    Raises:
        DamagedLogError: the bytes that would tell do not verify.
    """
    time_ms = min(max(time_ms, 0), TIME_MS_MAX)
    time = format_time(time_ms)  # such times sort as bytes, and never decrease along the log

    def look() -> EntryId:
        head, segments = contents.head, contents.segments
        at = bisect_left(segments, time, key=lambda segment: segment.stop.time)
        if at == len(segments):
            return EntryId(head.last_id + 1)
        segment = segments[at]
        with OpenSegment(contents, segment) as opened:
            while (verified := segment.verified).time < time:
                opened.verify(verified.offset + 1)
            for batch, _ in opened.batches(segment.index.before_time(time_ms)):
                if batch.time >= time:
                    return batch.first_id
            raise opened.rotten()

    return again(look)


def end_of(contents: SegmentSet, head: Head) -> tuple[Segment, BatchBoundary] | None:
    """Return the segment and place of the batch that follows on `head`, if it is a batch end.

    For an end between two segments it is the beginning of the later one; at the end of
    the log it is the end of the last one. Raises: DamagedLogError.
    """
    return again(lambda: _end_of(contents, head))


def _end_of(contents: SegmentSet, head: Head) -> tuple[Segment, BatchBoundary] | None:
    behind = contents.beginning_behind(head.last_id)
    if behind is not None and behind.start.head == head:
        return behind, behind.start
    last = contents.segments[-1] if contents.segments else None
    if last is not None and last.stop.head == head:
        return last, last.stop
    for segment, place in _ends_from(contents, head.last_id):
        if place.head == head:
            return segment, place
        if place.head.last_id > head.last_id:
            return None
    return None


def _ends_from(contents: SegmentSet, id: EntryId) -> Iterator[tuple[Segment, BatchBoundary]]:
    """Yield batch ends in order, from one at or before the first that has `id` as its last on.

    Batches without entries share the last id of the batch before them, and may stand on both
    sides of a segment's beginning.
    """
    behind = contents.beginning_behind(id)
    for segment in (contents.holding(id), behind):
        if segment is None:
            continue
        with OpenSegment(contents, segment) as opened:
            start = segment.start if segment is behind else opened.point_before(id)
            yield segment, start
            for batch, place in opened.batches(start):
                yield segment, place
                if batch.last_id > id:
                    return


def contains(contents: SegmentSet, head: Head) -> bool:
    """Say whether `head` is a batch end of the good part of the log; `GENESIS` always is.

    Raises:
        DamagedLogError: the bytes that would tell do not verify (any more).
    """
    if head.last_id > contents.head.last_id:
        return False
    return head in (GENESIS, contents.head) or end_of(contents, head) is not None


def contains_each(contents: SegmentSet, heads: Sequence[Head]) -> tuple[bool, ...]:
    """Return `contains` for each head, reading the batches that share an id only once.

    Raises: as `contains`.
    """

    def ends_at(id: EntryId) -> set[Head]:
        return {place.head for _, place in _ends_from(contents, id)}

    counts = Counter(head.last_id for head in heads if head != GENESIS)
    ends = {
        last_id: again(partial(ends_at, last_id)) | {GENESIS}
        for last_id, count in counts.items()
        if count > 1 and last_id <= contents.head.last_id
    }
    return tuple(
        head in ends[head.last_id] if head.last_id in ends else contains(contents, head)
        for head in heads
    )


def level_with(contents: SegmentSet, head: Head) -> tuple[Head, ...]:
    """Return the batch ends before `head` that share its last id, in order.

    Batches without entries have the id of the entry before them. Raises: as `contains`.
    """

    def look() -> tuple[Head, ...]:
        found: list[Head] = []
        for _, place in _ends_from(contents, head.last_id):
            if place.head == head or place.head.last_id > head.last_id:
                break
            if place.head.last_id == head.last_id and place.offset:
                found.append(place.head)
        return tuple(dict.fromkeys(found))

    return again(look)


def around(contents: SegmentSet, id: EntryId) -> tuple[Head, Head | None]:
    """Return the batch ends around `id`: `below.last_id <= id < above.last_id`.

    `above` is None, and `below` the head, where `id` is at or beyond it. Where the log begins
    behind `id`, it is the first two ends that are known.

    Raises: DamagedLogError; as `contains`.
    """

    def look() -> tuple[Head, Head | None]:
        head = contents.head
        next_id = EntryId(max(id, contents.beginning.last_id) + 1)
        segment = contents.holding(next_id)
        if id >= head.last_id or segment is None:
            return head, None
        with OpenSegment(contents, segment) as opened:
            point = opened.point_before(next_id)
            below = point.head
            for batch, _ in opened.batches(point):
                if batch.last_id >= next_id:
                    return below, batch.head
                below = batch.head
            raise opened.rotten()

    return again(look)


def read_batches(
    contents: SegmentSet, after: Head, *, through: EntryId, size_max: int
) -> tuple[Head, bytes] | None:
    """Return whole verified batches of one segment that follow on `after`, and their end.

    Those behind `GENESIS` are the first that are here, wherever the log begins.
    At least one, however long; of more, as many as fit into `size_max` bytes; none beyond
    `through`. None where there is none, or where `after` is no batch end of the log.

    Raises:
        DamagedLogError: the bytes do not verify.
    """
    return again(lambda: _read_batches(contents, after, through=through, size_max=size_max))


def _read_batches(
    contents: SegmentSet, after: Head, *, through: EntryId, size_max: int
) -> tuple[Head, bytes] | None:
    if after == GENESIS:
        contents.notice_removed()
        after = contents.beginning
    if through < after.last_id:
        return None
    found = _indexed_end(contents, after) or _end_of(contents, after)
    if found is None:
        return None
    segment, start = found
    with OpenSegment(contents, segment) as opened:
        opened.verify(start.offset + size_max)
        stop, is_known = segment.index.within(start.offset + size_max), True
        if stop.offset <= start.offset:  # the next batch is long, or the segment's end near
            stop, is_known = segment.index.behind(start.offset) or segment.stop, False
        payload = opened.read(start.offset, stop.offset)
        if is_known and stop.head.last_id <= through:
            if not payload.endswith(hexlify(stop.head.hash) + LINE_END):
                raise opened.rotten()
            return stop.head, payload
        return _batches_in(opened, payload, start, through=through, size_max=size_max)


def _batches_in(
    opened: OpenSegment, payload: bytes, start: BatchBoundary, *, through: EntryId, size_max: int
) -> tuple[Head, bytes] | None:
    """Return what `_read_batches` is to return of bytes that may hold more than that."""
    is_first = start.offset == 0
    walk = BatchWalker(payload, start, log_id=opened.contents.log_id, starts_segment=is_first)
    run = walk.to_the_end()
    if run.bad is not None:
        raise opened.rotten()
    taken = [batch for batch in run.batches if batch.last_id <= through]
    fitting = [batch for batch in taken if batch.stop <= size_max]
    if not taken:
        return None
    last = fitting[-1] if fitting else taken[0]
    return last.head, payload[: last.stop]


class CommittedSegment(msgspec.Struct, frozen=True, gc=False):
    """The committed batches of one segment: its file up to `end`; all of it where it is sealed."""

    first_id: EntryId
    end: BatchBoundary
    is_sealed: bool


def committed_segments(contents: SegmentSet, committed_id: EntryId) -> tuple[CommittedSegment, ...]:
    """Return the segments that hold committed entries, in order.

    Batches without entries behind the last of these are left out: another master may still put
    others in their place.

    Raises:
        DamagedLogError: the bytes that would tell where they end do not verify.
    """

    def look() -> tuple[CommittedSegment, ...]:
        found: list[CommittedSegment] = []
        for segment in contents.segments:
            if segment.first_id > committed_id:
                break
            is_sealed = segment.is_sealed  # before `stop`: the writer moves that one first
            end: BatchBoundary | None = segment.stop
            if not is_sealed or segment.stop.head.last_id >= committed_id:
                end = _end_of_entries(contents, segment, committed_id)
                is_sealed &= end == segment.stop  # else what sealed it has no entries
            if end is not None:
                found.append(CommittedSegment(segment.first_id, end, is_sealed))
        return tuple(found)

    return again(look)


def _end_of_entries(
    contents: SegmentSet, segment: Segment, last_id: EntryId
) -> BatchBoundary | None:
    """Return the end of the last batch with entries up to `last_id` alone."""
    last_id = min(last_id, segment.stop.head.last_id)
    if last_id < segment.first_id:
        return None
    with OpenSegment(contents, segment) as opened:
        point = opened.point_before(last_id)
        end = point if point.offset else None
        for batch, place in opened.batches(point):
            if batch.last_id <= last_id and batch.first_id <= batch.last_id:
                end = place
            if batch.last_id >= last_id:
                break
        return end


def read_segment(contents: SegmentSet, first_id: EntryId, start: int, stop: int) -> bytes:
    """Return the bytes `[start, stop)` of the segment that begins with `first_id`, all committed.

    Raises:
        DamagedLogError: they do not verify, or are not here any more.
    """

    def look() -> bytes:
        segment = contents.holding(first_id)
        if segment is None or segment.first_id != first_id:
            raise missing(contents, first_id)
        if segment.stop.offset < stop:
            raise missing(contents, EntryId(segment.stop.head.last_id + 1))
        with OpenSegment(contents, segment) as opened:
            return opened.read(start, stop)

    return again(look)


def _indexed_end(contents: SegmentSet, head: Head) -> tuple[Segment, BatchBoundary] | None:
    """Return where `head` is a batch end if the index knows: without a look at the file."""
    segment = contents.holding(EntryId(head.last_id + 1))
    if segment is None:
        return None
    place = segment.index.before(EntryId(head.last_id + 1))
    return (segment, place) if place.head == head else None
