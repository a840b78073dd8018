"""Collects what a dry run has found, in bounded memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from replog.tools.importer.entries import EntryBatch, EntryReader, NewEntry

_FIRST_ENTRIES: Final = 3
_COUNTED_TOPICS_MAX: Final = 100_000
"""This bounds the memory if each record has a topic of its own."""


class PreviewedFile(NamedTuple):
    name: str
    description: str
    records: int


class ImportPreview:
    def __init__(self) -> None:
        self.files: list[PreviewedFile] = []
        self.topics: Counter[str | None] = Counter()
        self.first_entries: list[NewEntry] = []

    @property
    def may_lack_topics(self) -> bool:
        return len(self.topics) == _COUNTED_TOPICS_MAX

    def add(self, reader: EntryReader, batches: Iterable[EntryBatch]) -> None:
        """Add a file. If `batches` raises an error, nothing is added."""
        count = 0
        file_topics: Counter[str | None] = Counter()
        first_entries = self.first_entries.copy()
        for topics, messages in batches:
            count += len(messages)
            _add_counts(file_topics, Counter(topics))
            missing = _FIRST_ENTRIES - len(first_entries)
            first_entries += map(NewEntry, topics[:missing], messages, strict=False)
        _add_counts(self.topics, file_topics)
        self.first_entries = first_entries
        self.files.append(PreviewedFile(reader.source.name, reader.description, count))


def _add_counts(totals: Counter[str | None], counts: Counter[str | None]) -> None:
    for topic, count in counts.items():
        if topic in totals or len(totals) < _COUNTED_TOPICS_MAX:
            totals[topic] += count
