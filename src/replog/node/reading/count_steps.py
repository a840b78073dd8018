"""Read what a count needs from the log, a little at a time. Any thread may use it.

Each function reads the first few of the ascending `ids`, and at least one. It raises
`DamagedLogError` if the entries are trimmed or fail verification.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import cache
from io import BytesIO
from itertools import repeat
from typing import Final

import msgspec

from replog.core.types import EntryId
from replog.query.field_values import ABSENT
from replog.query.groups import METADATA_NAMES, EntryGroups, Grouping
from replog.query.topic_filter import MATCH_ALL_FILTER
from replog.storage.format.entry_metadata import NO_METADATA, MetadataFields
from replog.storage.format.trailers import TRAILER_PREFIX, trailers_with_topics
from replog.storage.log import Log
from replog.storage.reading.lookup import batches_at, parse_errors_as_damage
from replog.storage.search.search import (
    SCAN_BYTES,
    YIELDING_SCAN_BYTES,
    SearchFilter,
    scan,
    split_into_pieces,
)

DENSE_SPACING_MAX: Final = 8
"""Entries that are on average farther apart are read by id."""

FEW_ENTRIES: Final = 128
"""This many entries are read by id, because a scan would read many more."""

DECODED_BYTES: Final = 128 * 1024
"""The messages in this many bytes are decoded in under 1 ms."""

LONG_INTERVALS_PER_READ: Final = 8
LONG_INTERVAL_ENTRIES: Final = 256
"""From this many entries on, a bisection finds the end of an interval faster than a scan."""


class _Line(msgspec.Struct, frozen=True, gc=False):
    """A stored line. One that is no entry, such as a batch's trailer, has the defaults."""

    id: int = 0
    message: str = ""


class _Metadata(msgspec.Struct, frozen=True, gc=False):
    topic: str | None = None
    by: str | None = None


class _Timed(msgspec.Struct, frozen=True, gc=False):
    time: datetime


class _Batch(msgspec.Struct, frozen=True, gc=False):
    last: int
    time: datetime


class _TrailerLine(msgspec.Struct, frozen=True, gc=False):
    batch: _Batch


_decode_trailers: Final = msgspec.json.Decoder(_TrailerLine).decode_lines
_decode_lines: Final = msgspec.json.Decoder(_Line).decode_lines
_decode_times: Final = msgspec.json.Decoder(_Timed).decode_lines
_decode_metadata: Final = msgspec.json.Decoder(_Metadata).decode_lines


def read_lines(log: Log, ids: Sequence[EntryId], *, is_yielding: bool) -> bytes:
    """Return the lines of the first few `ids`. The lines of other entries are not between them."""
    if not _are_worth_a_scan(ids):
        return log.metadata.lines(MATCH_ALL_FILTER, ids, NO_METADATA)[0]
    if ids[-1] + 1 - ids[0] == len(ids):  # Decoding the trailers too is faster than splitting.
        size = YIELDING_SCAN_BYTES if is_yielding else SCAN_BYTES
        return batches_at(log.segment_set, ids[0], size, needs_entries=True)[0]
    everything = SearchFilter()
    return scan(log.segment_set, ids[0], ids[-1], everything, ids, is_yielding=is_yielding)[1]


def messages_in(lines: bytes, first: int, last: int) -> Iterator[list[str]]:
    """Yield the messages of the entries from `first` to `last` in `lines`, a few at a time."""
    for piece in split_into_pieces(lines, DECODED_BYTES):
        if messages := [line.message for line in _decode_lines(piece) if first <= line.id <= last]:
            yield messages


def read_groups(log: Log, ids: Sequence[EntryId], grouping: Grouping) -> Sequence[EntryGroups]:
    """Return the topics, the authors or the intervals of storage of the first few `ids`."""
    if grouping.per not in METADATA_NAMES:
        return _intervals_of_storage(log, ids, grouping)
    if grouping.per == "topic" and _are_worth_a_scan(ids):
        return _topics_in_trailers(log, ids)
    if grouping.per == "topic":
        return [entry.topic or ABSENT for entry in _metadata(log, ids, MetadataFields(topic=True))]
    return [entry.by or ABSENT for entry in _metadata(log, ids, MetadataFields(by=True))]


def _are_worth_a_scan(ids: Sequence[EntryId]) -> bool:
    return len(ids) > FEW_ENTRIES and ids[-1] - ids[0] < DENSE_SPACING_MAX * (len(ids) - 1)


def _metadata(log: Log, ids: Sequence[EntryId], fields: MetadataFields) -> list[_Metadata]:
    lines, _ = log.metadata.lines(MATCH_ALL_FILTER, ids, fields)
    return _decode_metadata(lines)


def _topics_in_trailers(log: Log, ids: Sequence[EntryId]) -> Sequence[EntryGroups]:
    payload, end = batches_at(log.segment_set, ids[0], SCAN_BYTES)
    with parse_errors_as_damage(log.segment_set, ids[0]):
        names: dict[EntryId, EntryGroups] = {
            entry_id: name
            for _, topics in trailers_with_topics(payload)
            for name, topic_ids in topics.items()
            for entry_id in topic_ids
        }
    return list(map(names.get, ids[: bisect_right(ids, end.head.last_id)], repeat(ABSENT)))


def _intervals_of_storage(
    log: Log, ids: Sequence[EntryId], grouping: Grouping
) -> Sequence[EntryGroups]:
    """Times of storage never decrease, so a bisection finds where a long interval ends."""

    @cache
    def interval_of(entry_id: EntryId) -> int:
        [time_s] = _times_by_id(log, [entry_id])
        return grouping.interval_start(int(time_s))

    if interval_of(ids[0]) != interval_of(ids[:LONG_INTERVAL_ENTRIES][-1]):
        read_times = _times_in_trailers if _are_worth_a_scan(ids) else _times_by_id
        return grouping.intervals_of_times(read_times(log, ids))
    intervals: list[EntryGroups] = []
    for _ in range(LONG_INTERVALS_PER_READ):
        if len(intervals) < len(ids):
            start = interval_of(ids[len(intervals)])
            stop = bisect_right(ids, start, key=interval_of)
            intervals += [start] * (stop - len(intervals))
    return intervals


def _times_by_id(log: Log, ids: Sequence[EntryId]) -> list[float]:
    lines, _ = log.metadata.lines(MATCH_ALL_FILTER, ids, MetadataFields(time=True))
    return [entry.time.timestamp() for entry in _decode_times(lines)]


def _times_in_trailers(log: Log, ids: Sequence[EntryId]) -> list[float]:
    payload, end = batches_at(log.segment_set, ids[0], SCAN_BYTES)
    trailers = [line for line in BytesIO(payload) if line.startswith(TRAILER_PREFIX)]
    ids = list(ids[: bisect_right(ids, end.head.last_id)])  # A list is faster to search.
    times_s: list[float] = []
    with parse_errors_as_damage(log.segment_set, ids[0]):
        for trailer in _decode_trailers(b"".join(trailers)):
            entry_count = bisect_right(ids, trailer.batch.last) - len(times_s)
            times_s += [trailer.batch.time.timestamp()] * entry_count
    return times_s
