"""Serve a read that filters with `by`, `contains` or `where`.

Each step reads only the entries that the topic index or the field index has selected, or else scans
a part of the log.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import AsyncGenerator, Iterable, Sequence
from dataclasses import dataclass, replace
from io import BytesIO
from itertools import compress, islice
from math import inf
from operator import attrgetter
from time import monotonic
from typing import Final

from replog.core.types import NO_ENTRY, EntryId
from replog.node.reading.topics import TopicIds, TopicReader
from replog.storage.format.entry_metadata import TOPIC_FIELD_ONLY, MetadataFields, topic_field
from replog.storage.reading.field_index import Candidates
from replog.storage.reading.field_table import search_terms
from replog.storage.reading.search import Matches, SearchFilter, ids_between, split_into_pieces
from replog.storage.reading.topic_index import MATCH_ALL_FILTER, filter_prefix

CACHED_LINE_BYTES_MAX: Final = 2 * 1024 * 1024
"""Limit for the matching lines that one search caches. Further lines are read again by id."""

CACHED_MATCHES_MAX: Final = 1_000_000
"""Limit for the ids that one search caches, at 8 bytes each. Further entries are searched again."""

WINDOW_ENTRIES_MIN: Final = 2000
WINDOW_ENTRIES_MAX: Final = 64_000
"""A backward search scans windows of ids that double from the minimum to the maximum."""

TOPIC_IDS_MAX: Final = 8192
"""Maximum number of ids that one scan step requests from the topic index."""

FEW_TOPIC_IDS: Final = 128
"""Reading this many entries of a topic costs less than a scan or the field index."""

TRAILER_LOOKUPS_MAX: Final = 16
SPARSE_ENTRIES_PER_MATCH: Final = 256
"""While matches are this few or this far apart, a topic prefix is checked in batch trailers.

The topic index would first have to merge the ids of all topics with the prefix, which costs as much
as a scan.
"""

SEGMENT_STEP_MATCHES_MAX: Final = 1000
"""A step that hides other topics ends after this many matches, so that a short page stays cheap."""

_NO_METADATA: Final = MetadataFields()
_first_id: Final = attrgetter("matches.first")


@dataclass(frozen=True, slots=True)
class _Step:
    """The result of one search step.

    Attributes:
        lines: the lines of the matches, or None if they were not kept.
    """

    matches: Matches
    lines: bytes | None = None

    def between(self, first: EntryId, last: EntryId) -> _Step:
        """Return the part from `first`, which must be in this step, up to `last`."""
        ids = ids_between(self.matches.ids, first, last)
        matches = Matches(first, min(last, self.matches.last), ids)
        if self.lines is None or len(ids) == len(self.matches.ids):
            return _Step(matches, self.lines)
        skipped = bisect_left(self.matches.ids, first)
        return _Step(matches, b"".join(islice(BytesIO(self.lines), skipped, skipped + len(ids))))


@dataclass(frozen=True, slots=True)
class LastMatches:
    """The result of a backward search.

    Attributes:
        first: the id of the earliest match that was found, or 0.
        missing: how many more matches were wanted.
        unsearched_id: if the time ran out, the highest id that remains to be searched; otherwise 0.
    """

    first: EntryId
    missing: int
    unsearched_id: EntryId


class Search:
    """One search through the log. It raises the same errors as `TopicReader`.

    The headers of a response say where its page ends, so the route finds the matches before it
    sends them. A cache of the scan steps keeps it from searching the same entries twice.

    Args:
        topic: a topic filter that entries must match as well. None returns plain entry lines.
        always_yields: yield to appends from the first step on, and not only once one was seen.
        hides_other_topics: where a step ends must not depend on the entries of other topics.
    """

    def __init__(
        self,
        topics: TopicReader,
        search_filter: SearchFilter,
        topic: str | None,
        *,
        always_yields: bool = False,
        hides_other_topics: bool = False,
    ) -> None:
        self._hides_other_topics = hides_other_topics
        self._always_yields = always_yields
        self._topics = topics
        self._visible_id_at_start = topics.visible_id
        self._filter = search_filter
        self._topic = topic
        self._cached_steps: list[_Step] = []
        """The results of earlier scan steps, ordered by their first id."""
        self._cached_line_bytes = self._cached_matches = 0
        self._uses_topic_index = topic is not None and filter_prefix(topic) is None
        self._topic_ids = TopicIds(topics, topic or MATCH_ALL_FILTER)
        self._indexed_id = NO_ENTRY
        """The topic index is known to cover the entries up to this id."""
        self._terms = search_terms(search_filter.where, search_filter.by)
        self._candidates = Candidates(range(0), None)
        """The result of the last lookup in the field index, which may cover many steps."""

    async def last_matches(
        self, count: int, first: EntryId, last: EntryId, within_s: float = inf
    ) -> LastMatches:
        """Find the last `count` matches in the range. At least one window is scanned."""
        first_match, window, deadline = NO_ENTRY, WINDOW_ENTRIES_MIN, monotonic() + within_s
        while first <= last and count:
            start = EntryId(max(first, last + 1 - window))
            ids, next_id, window_deadline = list[EntryId](), start, monotonic() + within_s
            while next_id == start or (next_id <= last and monotonic() < window_deadline):
                matches = (await self._step(next_id, last)).matches
                ids += matches.ids
                next_id = EntryId(matches.last + 1)
            if next_id <= last:  # The entries are large, so try a window that fits into the time.
                window = min((next_id - start + 1) // 2, last + 1 - next_id)
                continue
            if ids := ids[-count:]:
                first_match, count = ids[0], count - len(ids)
            last, window = EntryId(start - 1), min(2 * window, WINDOW_ENTRIES_MAX)
            if monotonic() >= deadline:
                break
        return LastMatches(first_match, count, last if first <= last and count else NO_ENTRY)

    async def timed_page(
        self, first: EntryId, last: EntryId, limit: int, within_s: float
    ) -> tuple[EntryId, EntryId | None]:
        """Scan until `limit` matches are found or the time is up, but for at least one step.

        Return the id of the last match or 0, and the id at which to continue, if any.
        """
        last_match, deadline = NO_ENTRY, monotonic() + within_s
        while first <= last and limit:
            matches = (await self._step(first, last)).matches
            if ids := matches.ids[:limit]:
                last_match, limit = ids[-1], limit - len(ids)
            first = EntryId((matches.last if limit else last_match) + 1)
            if monotonic() >= deadline:
                break
        return last_match, first if first <= last else None

    async def page_bounds(
        self, first: EntryId, last: EntryId, limit: int
    ) -> tuple[EntryId, EntryId | None]:
        """Return the last id of a page of `limit` matches, and the next matching id, if any."""
        end = EntryId(first - 1)
        async for step in self._steps(first, last):
            ids = step.matches.ids
            if len(ids) > limit:
                return (ids[limit - 1] if limit else end), ids[limit]
            end, limit = ids[-1], limit - len(ids)
        return end, None

    async def entries(
        self, first: EntryId, last: EntryId, fields: MetadataFields
    ) -> AsyncGenerator[bytes, None]:
        """Yield the matching lines in order, at least one at a time."""
        async for step in self._steps(first, last, cache=False):
            if step.lines is not None:
                for piece in self._pieces(step.lines):
                    yield piece
            else:
                async for lines in self._read(
                    self._topic or MATCH_ALL_FILTER,
                    step.matches.ids,
                    _NO_METADATA if self._topic is None else fields,
                ):
                    yield lines

    async def read_step(
        self, first: EntryId, last: EntryId, fields: MetadataFields
    ) -> tuple[bytes, EntryId]:
        """Scan one step from `first`. Return the matching lines and the last id covered."""
        step = await self._scan(first, last)
        if self._topic is not None and step.matches.ids:
            return await self._topics.lines(self._topic, step.matches.ids, fields)
        return step.lines or b"", step.matches.last

    @property
    def _is_yielding(self) -> bool:
        """Whether to yield to appends, because there have been some during this search."""
        return self._always_yields or self._topics.visible_id != self._visible_id_at_start

    def _pieces(self, lines: bytes) -> Iterable[bytes]:
        """Return `lines` in non-empty pieces. Sending a piece blocks the event loop."""
        return split_into_pieces(lines) if self._is_yielding else [lines]

    async def _steps(
        self, first: EntryId, last: EntryId, *, cache: bool = True
    ) -> AsyncGenerator[_Step, None]:
        """Yield the steps from `first` to `last` that have matches, cached or newly scanned."""
        while first <= last:
            step = await self._step(first, last, cache=cache)
            if step.matches.ids:
                yield step
            first = EntryId(step.matches.last + 1)

    async def _step(self, first: EntryId, last: EntryId, *, cache: bool = True) -> _Step:
        index = bisect_right(self._cached_steps, first, key=_first_id)
        if index and first <= self._cached_steps[index - 1].matches.last:
            return self._cached_steps[index - 1].between(first, last)
        step = await self._scan(first, last)
        if cache:
            self._cache(step)
        return step

    def _cache(self, step: _Step) -> None:
        if self._cached_matches + len(step.matches.ids) > CACHED_MATCHES_MAX:
            return
        self._cached_matches += len(step.matches.ids)
        if step.lines is None or self._cached_line_bytes + len(step.lines) > CACHED_LINE_BYTES_MAX:
            step = _Step(step.matches)
        else:
            self._cached_line_bytes += len(step.lines)
        insort(self._cached_steps, step, key=_first_id)

    async def _scan(self, first: EntryId, last: EntryId) -> _Step:
        scan = self._scan_to_segment_end if self._hides_other_topics else self._scan_briefly
        return await scan(first, last)

    async def _scan_to_segment_end(self, first: EntryId, last: EntryId) -> _Step:
        """Scan until the segment ends, or up to match number `SEGMENT_STEP_MATCHES_MAX`.

        Safety: a brief scan ends near a candidate of any topic. Paging headers, heartbeats and the
        chunks of a response show where steps end, so they would reveal what other topics contain.
        """
        if self._indexed_id < last:  # Otherwise only frequent matches would get `not-ready`.
            await self._topics.wait_until_indexed(last)
            self._indexed_id = last
        last, next_id, ids = self._topics.end_of_segment(first, last), first, list[EntryId]()
        while next_id <= last and len(ids) < SEGMENT_STEP_MATCHES_MAX:
            matches = (await self._scan_briefly(next_id, last)).matches
            ids += matches.ids[: SEGMENT_STEP_MATCHES_MAX - len(ids)]
            next_id = EntryId(matches.last + 1)
        return _Step(Matches(first, ids[-1] if len(ids) == SEGMENT_STEP_MATCHES_MAX else last, ids))

    async def _scan_briefly(self, first: EntryId, last: EntryId) -> _Step:
        if self._uses_topic_index:
            return _Step(await self._search_topic(first, last))
        last, candidates = await self._look_up_fields(first, last)
        if candidates is None:
            matches, lines = await self._topics.scan(
                first, last, self._filter, is_yielding=self._is_yielding
            )
        else:
            matches, lines = await self._check(first, last, candidates)
        if self._topic in {None, MATCH_ALL_FILTER}:
            return _Step(matches, lines if self._topic is None else None)
        sparse_count = (matches.last - first) // SPARSE_ENTRIES_PER_MATCH
        if len(matches.ids) <= max(TRAILER_LOOKUPS_MAX, sparse_count):
            return _Step(await self._with_topic(matches))
        self._uses_topic_index = True
        return await self._scan_briefly(first, last)

    async def _search_topic(self, first: EntryId, last: EntryId) -> Matches:
        """Search one step, starting from the entries that the topic index lists."""
        ids = await self._topic_ids.between(first, last, count=TOPIC_IDS_MAX)
        if len(ids) <= FEW_TOPIC_IDS:
            return (await self._check(first, ids[-1] if ids else last, ids))[0]
        last, candidates = await self._look_up_fields(ids[0], last)
        if candidates is None:
            matches, _ = await self._topics.scan(
                ids[0], min(last, ids[-1]), self._filter, ids, is_yielding=self._is_yielding
            )
            return replace(matches, first=first)
        # Beyond the listed ids, trailers decide. Listing all ids of a large topic would cost more.
        listed = {*ids_between(ids, first, last)}
        candidates = [one for one in candidates if one in listed or one > ids[-1]]
        matches, _ = await self._check(first, last, candidates)
        return await self._with_topic(matches) if matches.last > ids[-1] else matches

    async def _look_up_fields(
        self, first: EntryId, last: EntryId
    ) -> tuple[EntryId, Sequence[EntryId] | None]:
        """Return an id up to `last`, and the entries up to it that may match; None if any may."""
        if first not in self._candidates.covered:
            self._candidates = await self._topics.candidates(self._terms, first, last)
        last, ids = EntryId(min(last, self._candidates.covered[-1])), self._candidates.ids
        return last, None if ids is None else ids_between(ids, first, last)

    async def _check(
        self, first: EntryId, last: EntryId, ids: Sequence[EntryId]
    ) -> tuple[Matches, bytes]:
        if not ids:
            return Matches(first, last), b""
        return await self._topics.check_candidates(first, last, self._filter, ids)

    async def _with_topic(self, matches: Matches) -> Matches:
        """Return those of `matches` whose trailers give a topic that matches the filter."""
        assert self._topic is not None
        prefix = filter_prefix(self._topic)
        field = topic_field(self._topic) if prefix is None else topic_field(prefix)[:-1]
        chunks = self._read(MATCH_ALL_FILTER, matches.ids, TOPIC_FIELD_ONLY)
        has_topic = [field in line async for chunk in chunks for line in BytesIO(chunk)]
        return replace(matches, ids=[*compress(matches.ids, has_topic)])

    async def _read(
        self, topic: str, ids: Sequence[EntryId], fields: MetadataFields
    ) -> AsyncGenerator[bytes, None]:
        while ids:
            lines, last_read_id = await self._topics.lines(topic, ids, fields)
            ids = ids[bisect_right(ids, last_read_id) :]
            yield lines
