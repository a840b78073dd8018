"""The steps of a count, which read entries and put them into groups. Any thread may run them.

A step that `is_yielding` is short and releases the GIL often, as that of a search does.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from functools import cache
from operator import attrgetter
from time import sleep, thread_time
from typing import Final

import msgspec

from replog.core.types import EntryId
from replog.query.field_values import values_at
from replog.query.groups import METADATA_NAMES, Grouping, Tally, tally_values
from replog.query.topic_filter import MATCH_ALL_FILTER
from replog.storage.format.entry_metadata import NO_METADATA, MetadataFields
from replog.storage.format.lines import parse_time
from replog.storage.format.trailers import trailers_with_topics
from replog.storage.log import Log
from replog.storage.reading.lookup import batches_at, parse_errors_as_damage
from replog.storage.search.search import (
    SCAN_BYTES,
    YIELDING_SCAN_BYTES,
    SearchFilter,
    scan,
    split_into_pieces,
)

STEP_CPU_S: Final = 0.008
"""A step that does not yield reads for about this long, to save switches between threads."""

MESSAGES_PER_YIELD: Final = 100
INTERVALS_PER_READ: Final = 8

DENSE_SPACING_MAX: Final = 8
"""Entries that are on average farther apart are read by id."""


class _Line(msgspec.Struct, frozen=True, gc=False):
    """A stored line. One that is no entry, such as a batch's trailer, has the defaults."""

    id: int = 0
    message: str = ""


class _Metadata(msgspec.Struct, frozen=True, gc=False):
    topic: str | None = None
    by: str | None = None
    time: str = ""


_decode_lines: Final = msgspec.json.Decoder(_Line).decode_lines
_decode_metadata: Final = msgspec.json.Decoder(_Metadata).decode_lines


def count_ids(
    tally: Tally, log: Log, ids: Sequence[EntryId], grouping: Grouping, *, is_yielding: bool
) -> None:
    """Add the first few of `ids` to `tally`, and at least one.

    Raises:
        DamagedLogError: the entries are trimmed or fail verification.
        TooManyGroupsError: `tally` is full.
    """
    deadline = thread_time() + STEP_CPU_S
    while ids:
        part = _count_one_read(log, ids, grouping, is_yielding=is_yielding)
        tally.add(part)
        ids = ids[part.total :]
        if is_yielding or thread_time() >= deadline:
            break


def count_lines(
    lines: bytes, ids: Sequence[EntryId], grouping: Grouping, *, is_yielding: bool
) -> Tally:
    """Count the entries in `lines` by the field `grouping.path`, from `ids[0]` to `ids[-1]`."""
    assert grouping.path is not None, grouping
    first = ids[0]
    last = ids[-1]
    values: list[object] = []
    for piece in split_into_pieces(lines):
        messages = [line.message for line in _decode_lines(piece) if first <= line.id <= last]
        for start in range(0, len(messages), MESSAGES_PER_YIELD):
            values += values_at(grouping.path, messages[start : start + MESSAGES_PER_YIELD])
            if is_yielding:
                sleep(0)
    return tally_values(values, grouping)


def _count_one_read(
    log: Log, ids: Sequence[EntryId], grouping: Grouping, *, is_yielding: bool
) -> Tally:
    """Count the first few of `ids`. The tally's total says how many."""
    if grouping.path is not None:
        lines = _read_lines(log, ids, is_yielding=is_yielding)
        return count_lines(lines, ids, grouping, is_yielding=is_yielding)
    if grouping.per == "topic" and _are_dense(ids):
        return _count_topics_in_trailers(log, ids)
    if grouping.per in METADATA_NAMES:
        return _count_by_metadata(log, ids, grouping.per)
    return _count_by_storage_time(log, ids, grouping)


def _are_dense(ids: Sequence[EntryId]) -> bool:
    return ids[-1] - ids[0] < DENSE_SPACING_MAX * (len(ids) - 1)


def _read_lines(log: Log, ids: Sequence[EntryId], *, is_yielding: bool) -> bytes:
    """Return the lines of the first few `ids`. The lines of other entries are not between them."""
    if not _are_dense(ids):
        return log.metadata.lines(MATCH_ALL_FILTER, ids, NO_METADATA)[0]
    if ids[-1] + 1 - ids[0] == len(ids):  # Decoding the trailers too is faster than splitting.
        size = YIELDING_SCAN_BYTES if is_yielding else SCAN_BYTES
        return batches_at(log.segment_set, ids[0], size, needs_entries=True)[0]
    everything = SearchFilter()
    return scan(log.segment_set, ids[0], ids[-1], everything, ids, is_yielding=is_yielding)[1]


def _count_topics_in_trailers(log: Log, ids: Sequence[EntryId]) -> Tally:
    payload, end = batches_at(log.segment_set, ids[0], SCAN_BYTES)
    wanted = set(ids[: bisect_right(ids, end.head.last_id)])
    with parse_errors_as_damage(log.segment_set, ids[0]):
        groups = Counter[str | int](
            name
            for _, topics in trailers_with_topics(payload)
            for name, topic_ids in topics.items()
            for entry_id in topic_ids
            if entry_id in wanted
        )
    return Tally(len(wanted), len(wanted) - groups.total(), groups)


def _count_by_metadata(log: Log, ids: Sequence[EntryId], name: str) -> Tally:
    fields = MetadataFields(topic=name == "topic", by=name == "by")
    lines, _ = log.metadata.lines(MATCH_ALL_FILTER, ids, fields)
    groups = Counter(map(attrgetter(name), _decode_metadata(lines)))
    total = groups.total()
    missing = groups.pop(None, 0)
    return Tally(total, missing, groups)


def _count_by_storage_time(log: Log, ids: Sequence[EntryId], grouping: Grouping) -> Tally:
    """Times of storage never decrease, so a bisection finds where each interval ends."""

    @cache
    def interval_of(entry_id: EntryId) -> int:
        line, _ = log.metadata.lines(MATCH_ALL_FILTER, [entry_id], MetadataFields(time=True))
        [entry] = _decode_metadata(line)
        return grouping.interval_start(parse_time(entry.time.encode()) // 1000)

    tally = Tally()
    while tally.total < len(ids) and len(tally.groups) < INTERVALS_PER_READ:
        start = interval_of(ids[tally.total])
        stop = bisect_right(ids, start, key=interval_of)
        tally.groups[start] = stop - tally.total
        tally.total = stop
    return tally
