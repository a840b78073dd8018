"""Search a backup in place, with the filters of a node."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Final

import msgspec

from replog.client.results import Entry
from replog.core.errors import StorageError
from replog.core.types import EntryId, LogId
from replog.query.topic_filter import TopicFilter
from replog.storage.format.batches import BatchSpan
from replog.storage.format.entry_metadata import (
    MetadataFields,
    encoded_name_prefixes,
    entry_lines_with_metadata,
)
from replog.storage.format.lines import format_time
from replog.storage.search.search import SCAN_BYTES, SearchFilter, ids_between, matching_ids
from replog.tools.backup.backup import describe_cursor_mismatch, read_log_id
from replog.tools.backup.range_reader import (
    BackupGapError,
    Bounds,
    Coverage,
    LoadedRun,
    RangeReader,
)
from replog.tools.backup.verification import DirectoryListing
from replog.tools.backup.view import BackupView, segment_header

KEPT_BYTES_MAX: Final = 16 * 1024 * 1024
"""If the last N matches take more memory than this, they are read a second time instead."""

_decode_entries = msgspec.json.Decoder(Entry).decode_lines


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupQuery:
    """The selection of `replog get`.

    Attributes:
        last: select only this many of the newest matches.
        log_id_prefix: from a cursor, or "" for any log.
        seen_id: the last entry that the holder of that cursor has seen.
        has_details: return each entry's time and author.
    """

    bounds: Bounds
    search_filter: SearchFilter
    topic: TopicFilter
    last: int | None
    log_id_prefix: str
    seen_id: int
    has_details: bool


class BackupSearch:
    """One search of a backup, an erasure's archive or a data directory.

    Attributes:
        has_entries_in_period: the topic has an entry in the period, whether or not it matches.
    """

    def __init__(
        self,
        view: BackupView,
        listing: DirectoryListing,
        query: BackupQuery,
        progress: Callable[[int, int], None],
    ) -> None:
        self._view = view
        self._listing = listing
        self._query = query
        self._progress = progress
        self._is_cursor_checked = False
        self.coverage = Coverage()
        self.has_entries_in_period = False

    def pages(self) -> Iterator[list[Entry]]:
        """Yield the matches in ascending order.

        Raises:
            BackupGapError: only the matches before the gap were yielded, or with `last`, after it.
            BucketError, OSError, StorageError: the backup cannot be read.
        """
        bounds = self._committed_bounds()
        last = self._query.last
        if bounds.ids and bounds.since_ms < bounds.until_ms and last != 0:
            chunks = self._last_lines(bounds, last) if last else self._lines(bounds)
            yield from map(_decode_entries, chunks)

    def _committed_bounds(self) -> Bounds:
        """Exclude what a failover may still remove from a node's directory."""
        bounds = self._query.bounds
        listing = self._listing
        path = self._listing.disk.directory
        if listing.state is None or listing.state.role is None:  # No node has ever run on it.
            return bounds
        last_id = listing.marks.commit_mark if listing.marks else 0
        if not last_id and listing.files:
            # Release 1.1.0 stored a role in an erasure's archive too.
            header = segment_header(listing.disk, listing.files[-1])
            if header and header.has_erasures:
                return bounds
            raise StorageError(
                f"{listing.disk.marks} is lost or records no commit, so it is unknown which of "
                "this node's entries are committed; search a backup or another node"
            )
        self.coverage.notes.add(f"{path} is a node's directory, committed up to entry {last_id}")
        return replace(bounds, ids=range(bounds.ids.start, min(bounds.ids.stop, last_id + 1)))

    def _last_lines(self, bounds: Bounds, count: int) -> Iterator[bytes]:
        kept: list[bytes] = []
        size = 0
        first_id = 0
        gap = None
        try:
            for chunk in self._lines(bounds, is_backward=True):
                lines = chunk.split(b"\n")[-count:]
                first_id = _decode_entries(lines[0])[0].id
                size = size + len(chunk)
                if size <= KEPT_BYTES_MAX:
                    kept.append(b"\n".join(lines))
                if not (count := count - len(lines)):
                    break
        except BackupGapError as error:
            gap = error
        if size <= KEPT_BYTES_MAX:
            yield from reversed(kept)
        else:
            yield from self._lines(replace(bounds, ids=range(first_id, bounds.ids.stop)))
        if gap is not None:
            raise gap

    def _lines(self, bounds: Bounds, *, is_backward: bool = False) -> Iterator[bytes]:
        """Yield chunks of matching lines. Each is in ascending order, and has no final newline."""
        since = format_time(bounds.since_ms)
        until = format_time(bounds.until_ms)
        reader = RangeReader(self._view, self._listing, bounds, self.coverage, self._progress)
        for run in reader.runs(is_backward=is_backward):
            self._check_cursor(run)
            batches = (
                batch
                for batch in run.verified.batches
                if since <= batch.time < until and batch.first_id <= batch.last_id
            )
            steps = [
                list(step) for _, step in groupby(batches, lambda batch: batch.stop // SCAN_BYTES)
            ]
            for step in reversed(steps) if is_backward else steps:
                if lines := b"\n".join(self._matching_lines(run.payload, step, bounds.ids)):
                    yield lines

    def _check_cursor(self, run: LoadedRun) -> None:
        query = self._query
        if not query.log_id_prefix or self._is_cursor_checked:
            return
        disk = self._listing.disk
        log_id = run.verified.log_id or read_log_id(disk) or LogId("")
        if mismatch := describe_cursor_mismatch(disk, log_id, query.log_id_prefix, query.seen_id):
            raise StorageError(mismatch)
        self._is_cursor_checked = True

    def _matching_lines(
        self, payload: bytes, batches: Sequence[BatchSpan], wanted_ids: range
    ) -> Iterator[bytes]:
        query = self._query
        first = batches[0]
        last = batches[-1]
        among = None if query.topic.matches_all else _ids_of_topic(batches, query.topic)
        if among == []:
            return
        self.has_entries_in_period = True
        stored = payload[first.entries_start : last.stop]
        ids = matching_ids(stored, first.first_id, last.last_id, query.search_filter, among)
        ids = ids_between(ids, wanted_ids.start, wanted_ids.stop - 1)
        fields = MetadataFields(topic=True, time=query.has_details, by=query.has_details)
        for batch in batches if ids else ():
            if found := ids_between(ids, batch.first_id, batch.last_id):
                lines = entry_lines_with_metadata(payload, batch, fields)
                yield from (lines[entry_id - batch.first_id] for entry_id in found)


def _ids_of_topic(batches: Sequence[BatchSpan], topic_filter: TopicFilter) -> list[EntryId]:
    encoded = encoded_name_prefixes(topic_filter)
    return sorted(
        entry_id
        for batch in batches
        if any(name in batch.encoded_topics for name in encoded)
        for name, ids in batch.topics.items()
        if topic_filter.matches(name)
        for entry_id in ids
    )
