"""What `replog import` prints: its progress, the result of a dry run, and a search to try."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterable
from typing import Final

from replog.cli.nodes.node_client import Endpoints
from replog.cli.output import ProgressLine, format_count, format_duration, print_note
from replog.importer.entries import EntryReader, NewEntry
from replog.importer.fields import decode_fields
from replog.text import printable

_SHOWN_ENTRIES: Final = 3
_SHOWN_CHARS_MAX: Final = 1000
_SHOWN_TOPICS: Final = 20
_COUNTED_TOPICS_MAX: Final = 100_000
"""This bounds the memory if each record has a topic of its own."""


class ImportProgress:
    """The progress line, which estimates the remaining time of the current step."""

    def __init__(self) -> None:
        self._line = ProgressLine()
        self._step = ""
        self._first = 0
        self._done = 0
        self._started_at = 0.0

    def show(self, step: str, done: int, total: int) -> None:
        if step != self._step or done < self._done:
            self._step = step
            self._first = done
            self._started_at = time.monotonic()
        self._done = done
        if done > self._first:
            left_s = (time.monotonic() - self._started_at) * (total - done) / (done - self._first)
            share = done / max(total, done)
            self._line.show(lambda: f"{step}: {share:.0%}, {format_duration(max(left_s, 1))} left")

    def note(self, text: str) -> None:
        self.end()
        print_note(text)

    def end(self) -> None:
        self._line.end()


class ImportPreview:
    """Collects what `--dry-run` prints."""

    def __init__(self) -> None:
        self._files: list[str] = []
        self._topics: Counter[str | None] = Counter()
        self._first_entries: list[NewEntry] = []
        self._count = 0

    def add(self, reader: EntryReader, entries: Iterable[NewEntry]) -> None:
        count = 0
        for entry in entries:
            count += 1
            if len(self._topics) < _COUNTED_TOPICS_MAX or entry.topic in self._topics:
                self._topics[entry.topic] += 1
            if len(self._first_entries) < _SHOWN_ENTRIES:
                self._first_entries.append(entry)
        self._count += count
        records = format_count(count, "record")
        self._files.append(f"{reader.source.name}: {reader.description}, {records}")

    def print(self) -> None:
        if not self._count:
            return
        print(*self._files, "Topics:", sep="\n")
        shown = dict(self._topics.most_common(_SHOWN_TOPICS))
        for topic, count in shown.items():
            print(f"  {topic or '(no topic)'}: {format_count(count, 'entry')}")
        if others := self._count - sum(shown.values()):
            bound = "at least " if len(self._topics) == _COUNTED_TOPICS_MAX else ""
            topics = format_count(len(self._topics) - len(shown), "other topic")
            print(f"  {bound}{topics}: {format_count(others, 'entry')}")
        print("First entries:")
        for entry in self._first_entries:
            text = printable(entry.message.decode())
            print(f"  {text[:_SHOWN_CHARS_MAX]}{'…' if len(text) > _SHOWN_CHARS_MAX else ''}")


def suggest_search(entry: NewEntry, endpoints: Endpoints) -> str:
    """Return a command that finds entries like `entry`, by a field with a word if it has one."""
    conditions = []
    for pattern in (r'"([^\W\d][\w.@/-]{0,39})"', r'"?(\w{1,40})"?'):
        for name, raw in decode_fields(entry.message).items():
            value = re.fullmatch(pattern, bytes(raw).decode())
            if name.isidentifier() and value and value[0] != "null":
                conditions.append(f"{name}={value[1]}")
    return endpoints.suggest("get", topic=entry.topic, where=conditions[:1], last=5)
