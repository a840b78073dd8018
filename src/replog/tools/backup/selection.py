"""Choose the entries to erase by their content, and name that choice with a short code."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

import msgspec

from replog.client.results import Entry
from replog.query.field_conditions import FieldCondition
from replog.query.json_matching import has_fields
from replog.storage.format.batches import BatchSpan, iter_batch_spans
from replog.storage.format.entry_metadata import MetadataFields, entry_lines_with_metadata
from replog.storage.format.lines import INGEST_KEY_PREFIX
from replog.tools.backup.offsets import OffsetSnapshot, encode_offsets
from replog.tools.backup.text_search import TextSearch
from replog.tools.backup.traces import Place, Trace, find_traces

_CODE_DIGITS: Final = 12
_CONSUMER_PLACES: Final = {Place.ERROR, Place.HOLDER}
_SHOWN_FIELDS: Final = MetadataFields(topic=True, time=True, by=True)
_decode_entry = msgspec.json.Decoder(Entry).decode


@dataclass(frozen=True, slots=True)
class Matches:
    """What a search of a log has found.

    Attributes:
        entries: the entries to erase, in order.
        consumer_texts: the matching errors and process names of consumers. An erasure removes all
            such texts, whichever entries it erases.
        remaining: the traces outside messages that would survive an erasure of `entries`.
    """

    entries: list[Entry]
    consumer_texts: list[Trace]
    remaining: list[Trace]


@dataclass(frozen=True, slots=True)
class Selection:
    """The entries that have one of `ids` or `topics`, the text or the fields, but no `kept_ids`."""

    ids: frozenset[int]
    topics: frozenset[str]
    text: TextSearch
    where: tuple[FieldCondition, ...]
    kept_ids: frozenset[int]

    def search(self, segments: Iterable[bytes], offsets: OffsetSnapshot | None) -> Matches:
        """Search the verified `segments` of a log, and the offsets that a backup has saved."""
        entries: list[Entry] = []
        traces: list[Trace] = []
        for payload in segments:
            segment_entries, segment_traces = self._search_segment(payload)
            entries += segment_entries
            traces += segment_traces
        if offsets:
            traces += find_traces(self.text, encode_offsets(offsets))
        traces = list(dict.fromkeys(traces))
        consumer_texts = [trace for trace in traces if trace.place in _CONSUMER_PLACES]
        remaining = list(filter(_survives_erasure, traces))
        return Matches(entries, consumer_texts, remaining)

    def _search_segment(self, payload: bytes) -> tuple[list[Entry], list[Trace]]:
        """Return the selected entries, and the traces outside the messages."""
        traces = list(find_traces(self.text, payload))
        matching_ids = {trace.entry_id for trace in traces if trace.place is Place.MESSAGE}
        entries: list[Entry] = []
        keyless_ids: set[int] = set()
        if matching_ids or self.ids or self.topics or self.where:
            for batch in iter_batch_spans(payload):
                if selected := self._select_entries(payload, batch, matching_ids):
                    entries += selected
                    keyless_ids.update(batch.keys)  # A batch with an erased entry loses its keys.
        others = (trace for trace in traces if trace.place is not Place.MESSAGE)
        return entries, [trace for trace in others if trace.entry_id not in keyless_ids]

    def _select_entries(
        self, payload: bytes, batch: BatchSpan, matching_ids: set[int | None]
    ) -> list[Entry]:
        ids = range(batch.first_id, batch.last_id + 1)
        has_id = not (self.ids.isdisjoint(ids) and matching_ids.isdisjoint(ids))
        has_topic = bool(self.topics) and not self.topics.isdisjoint(batch.topics)
        if not (has_id or has_topic or self.where):
            return []
        lines = entry_lines_with_metadata(payload, batch, _SHOWN_FIELDS)
        entries = []
        for entry in map(_decode_entry, lines):
            is_selected = entry.id in matching_ids or self._selects_without_text(entry)
            if is_selected and entry.id not in self.kept_ids:
                entries.append(entry)
        return entries

    def _selects_without_text(self, entry: Entry) -> bool:
        if entry.id in self.ids or entry.topic in self.topics:
            return True
        return bool(self.where) and has_fields(entry.message, self.where)


def _survives_erasure(trace: Trace) -> bool:
    if trace.place is Place.KEY:
        return not trace.content.startswith(INGEST_KEY_PREFIX)
    return trace.place not in _CONSUMER_PLACES


def confirmation_code(log_id: str | None, first_id: int, entries: Iterable[Entry]) -> str:
    """Return a code that differs for any other entries, and for a source with less history.

    The code covers the times, because a take-over reuses ids. The code omits the messages, because
    the code stays in the shell's history, where it could confirm a guess.
    """
    digest = sha256(f"{log_id} {first_id}".encode())
    for entry in entries:
        digest.update(f"\n{entry.id} {entry.time}".encode())
    return digest.hexdigest()[:_CODE_DIGITS]
