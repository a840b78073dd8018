"""Detects the format of a source, and turns its records into entries that the log accepts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from replog.tools.importer.csv_records import CsvRecords, WrongGuessError
from replog.tools.importer.json_amounts import JsonAmountCheck
from replog.tools.importer.json_records import JsonRecords, compact_json, record_error
from replog.tools.importer.options import FileFormat, ImportOptions
from replog.tools.importer.records import RecordBatch, RecordError, SourceRecord, split_into_batches
from replog.tools.importer.searchability import EnvelopeCheck, TimeFieldCheck
from replog.tools.importer.source import CHUNK_BYTES, InputError, Source
from replog.tools.importer.sql_clients import refuse_display_layout
from replog.tools.importer.timestamps import Timestamper
from replog.tools.importer.topics import TopicTemplate

_JSON_START: Final = re.compile(r'\{|\[\s*(?:[\[\]{"]|(?:-?[\d.]+|null|true|false)\s*,|$)')
"""A line such as `[INFO] started` does not match."""
_JSON_EXTENSIONS: Final = {".json", ".jsonl", ".ndjson"}
_EXPANSION_MAX: Final = 4
"""A record's maximum size in the file, with indentation, as a multiple of the message limit."""


class NewEntry(NamedTuple):
    topic: str | None
    message: bytes


class EntryBatch(NamedTuple):
    """The topic and the message for each record of a batch."""

    topics: Sequence[str | None]
    messages: Sequence[bytes]


class EntryReader:
    """The records of a source and their entries, in batches. Each iteration reads the source again.

    The constructor and iterating raise `InputError`. Some errors come after the last entry, so no
    entry may be appended before the iteration has ended.

    Args:
        may_guess: as in `CsvRecords`. The constructor and iterating then raise `WrongGuessError`.

    Attributes:
        description: the format, for the user.
    """

    def __init__(
        self,
        source: Source,
        options: ImportOptions,
        message_bytes_max: int,
        *,
        may_guess: bool = False,
    ) -> None:
        self.source = source
        self._may_guess = may_guess
        self._options = options
        self._template = None if options.topic is None else TopicTemplate(options.topic)
        self._message_bytes_max = message_bytes_max
        self.description = "empty"
        self._records = self._open(options, _EXPANSION_MAX * message_bytes_max + CHUNK_BYTES)
        self._table = self._records if isinstance(self._records, CsvRecords) else None

    def __iter__(self) -> Iterator[tuple[RecordBatch, EntryBatch]]:
        try:
            yield from self._read()
        except InputError as error:
            if self._table is not None and self._table.is_guess:
                raise WrongGuessError from error  # Later rows can make a time readable.
            raise

    def _read(self) -> Iterator[tuple[RecordBatch, EntryBatch]]:
        source = self.source
        options = self._options
        timestamper = None if options.time is None else Timestamper(source, options, self._records)
        times = TimeFieldCheck(source, options.text)
        envelopes = EnvelopeCheck(source, can_split=options.split is None)
        is_json = isinstance(self._records, JsonRecords)
        amounts = JsonAmountCheck(source, options.text)
        has_json = is_json or (self._table is not None and self._table.encoder.has_json)
        for batch in self._records:
            if has_json:
                amounts.add(batch)
            if is_json:
                envelopes.add(batch)
            if timestamper is None:
                times.add(batch)
                messages = batch.messages
            else:
                messages = timestamper.stamp(batch)
            self._check_sizes(batch.lines, messages)
            yield batch, EntryBatch(self._render_topics(batch), messages)
        envelopes.finish()
        times.finish(self._records)
        amounts.finish(self._records)
        if timestamper is not None:
            timestamper.finish()

    def as_written(self, record: SourceRecord) -> bytes:
        """Return the message that release 1 made of the record, without `--time`."""
        if self._table is None or record.row is None:
            return record.message
        return self._table.encoder.encode_as_written(record.row)

    def end_variants(self) -> tuple[Iterable[bytes], Iterable[bytes]]:
        """Return the other messages that release 1 may have made of the first and the last row."""
        return ((), ()) if self._table is None else self._table.end_variants()

    def _check_sizes(self, lines: Sequence[int], messages: Sequence[bytes]) -> None:
        if max(map(len, messages)) <= self._message_bytes_max:
            return
        for line, message in zip(lines, messages, strict=True):
            if len(message) > self._message_bytes_max:
                cause = (
                    f"the record is too large: it has {len(message)} bytes, and the log's "
                    f"message_bytes_max is {self._message_bytes_max}"
                )
                raise record_error(self.source, SourceRecord(line, message), cause)

    def _render_topics(self, batch: RecordBatch) -> Sequence[str | None]:
        if self._template is None:
            return [None] * len(batch)
        try:
            return self._template.render(batch)
        except RecordError as error:
            raise record_error(self.source, batch[error.index], str(error)) from error

    def _open(self, options: ImportOptions, record_chars_max: int) -> Iterable[RecordBatch]:
        source = self.source
        head = next(filter(None, map(str.lstrip, source.chunks())), "")
        if not head:
            return ()
        if options.format is not FileFormat.LINES and options.header_line is None:
            refuse_display_layout(source)
        if _is_json(source, options, head):
            self.description = _describe_json(options, head)
            return JsonRecords(source, options, record_chars_max)
        if options.split is not None:
            raise source.error(None, "--split applies only to JSON")
        if options.format is FileFormat.LINES:
            if options.time is not None:
                raise source.error(None, "--time needs a field, but plain lines have none")
            self.description = "plain lines"
            return _PlainLines(source, record_chars_max)
        table = CsvRecords(source, options, record_chars_max, may_guess=self._may_guess)
        names = {",": "CSV", "\t": "TSV"}
        self.description = names.get(table.delimiter, f"CSV with the delimiter {table.delimiter!r}")
        return table


def _is_json(source: Source, options: ImportOptions, head: str) -> bool:
    if options.format is not None:
        return options.format in {FileFormat.JSON, FileFormat.JSONL}
    if options.delimiter is not None or options.header_line is not None:
        return False
    return source.extension in _JSON_EXTENSIONS or _JSON_START.match(head) is not None


def _describe_json(options: ImportOptions, head: str) -> str:
    if head.startswith("[") and options.format is not FileFormat.JSONL:
        return "JSON array"
    is_lines = options.split is None and compact_json(head.partition("\n")[0]) is not None
    return "JSON Lines" if is_lines else "JSON objects"


@dataclass(frozen=True, slots=True)
class _PlainLines:
    source: Source
    chars_max: int

    def __iter__(self) -> Iterator[RecordBatch]:
        return split_into_batches(self._read())

    def _read(self) -> Iterator[SourceRecord]:
        for number, line in enumerate(self.source.lines(self.chars_max), 1):
            if text := line.rstrip("\r\n"):
                yield SourceRecord(number, text.encode())
