"""What `replog import` prints: its progress and its results."""

from __future__ import annotations

import re
import time
from typing import Final

from replog.admin.nodes.node_client import Endpoints
from replog.common.printing import ProgressLine, format_count, format_duration, print_note
from replog.common.text import printable
from replog.tools.importer.entries import NewEntry
from replog.tools.importer.fields import decode_fields
from replog.tools.importer.job import AbandonedImport, ImportResult
from replog.tools.importer.preview import ImportPreview

_SHOWN_CHARS_MAX: Final = 1000
_SHOWN_TOPICS: Final = 20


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


def print_result(result: ImportResult, endpoints: Endpoints) -> None:
    advice = f" Try: {_suggest_search(result.example, endpoints)}" if result.example else ""
    print(f"Imported {_describe_counts(result)}.{advice}")


def print_preview(preview: ImportPreview, result: ImportResult) -> None:
    if preview.first_entries:
        for file in preview.files:
            print(f"{file.name}: {file.description}, {format_count(file.records, 'record')}")
        _print_topics(preview)
        print("First entries:")
        for entry in preview.first_entries:
            text = printable(entry.message.decode())
            print(f"  {text[:_SHOWN_CHARS_MAX]}{'…' if len(text) > _SHOWN_CHARS_MAX else ''}")
    print(f"Without --dry-run, this command would import {_describe_counts(result)}.")


def print_abandoned(abandoned: AbandonedImport) -> None:
    first, *other_files = abandoned.files
    others = f" and {format_count(len(other_files), 'other file')}" if other_files else ""
    in_doubt = abandoned.in_doubt
    total = format_count(abandoned.total, "record")
    if abandoned.may_be_lost:
        stored = (
            "A restore or a take-over may have lost some of its entries, so it is unknown how many "
            f"of its {total} the log has. Search the log to find the last one that it has."
        )
    else:
        doubt = f", and the next {in_doubt} may have been stored too" if in_doubt else ""
        stored = f"The log confirmed the first {abandoned.confirmed} of {total}{doubt}."
    print(f"Abandoned the import of {first.name}{others}. {stored}")


def _print_topics(preview: ImportPreview) -> None:
    print("Topics:")
    shown = dict(preview.topics.most_common(_SHOWN_TOPICS))
    for topic, count in shown.items():
        print(f"  {topic or '(no topic)'}: {format_count(count, 'entry')}")
    total = sum(file.records for file in preview.files)
    if others := total - sum(shown.values()):
        bound = "at least " if preview.may_lack_topics else ""
        topics = format_count(len(preview.topics) - len(shown), "other topic")
        print(f"  {bound}{topics}: {format_count(others, 'entry')}")


def _describe_counts(result: ImportResult) -> str:
    text = format_count(result.appended, "entry")
    return f"{text}; {result.earlier} had already been imported" if result.earlier else text


def _suggest_search(entry: NewEntry, endpoints: Endpoints) -> str:
    """Return a command that finds entries like `entry`, by a field with a word if it has one."""
    conditions = []
    for pattern in (r'"([^\W\d][\w.@/-]{0,39})"', r'"?(\w{1,40})"?'):
        for name, raw in decode_fields(entry.message).items():
            value = re.fullmatch(pattern, bytes(raw).decode())
            if name.isidentifier() and value and value[0] != "null":
                conditions.append(f"{name}={value[1]}")
    return endpoints.suggest("get", topic=entry.topic, where=conditions[:1], last=5)
