"""Reads the records of JSON Lines, arrays and concatenated values, in bounded memory.

The standard library finds the end of each value, and msgspec removes its white space. No value is
encoded again, so numbers and escapes keep their spelling. The splitter of `/ingest` does not fit,
because it needs the whole text in memory and knows no line numbers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Final, NoReturn

import msgspec

from replog.tools.importer.fields import decode_fields
from replog.tools.importer.options import FileFormat, ImportOptions
from replog.tools.importer.records import RecordBatch, SourceRecord, split_into_batches
from replog.tools.importer.source import InputError, Source
from replog.tools.importer.sql_clients import ESCAPE_ADVICE, NAME_ABOVE_JSON, ROW_COUNT, EscapeCheck

_CUT_OFF: Final = "the file is cut off inside a JSON value"
_TOKEN_START: Final = re.compile("[^ \t\n\ufeff]")
"""Concatenated files have byte order marks between their values."""
_STRING_OR_SPACE: Final = re.compile(r'("[^"\\]*(?:\\.[^"\\]*)*")|\s+')
_STRING_WITH_BACKSLASH: Final = re.compile(r'(?:"([^"]*)":\[?)?"([^"\\]*\\[^"]*)"')
"""Finds such a string and its key, in compact JSON without escaped quotes."""
_LOOKAHEAD_CHARS: Final = 16
"""A value or an error that is this near the end of the buffer may look different with more text."""
_WRAPPED_SHARE_MIN: Final = 0.8
"""An object probably only wraps the records if one array takes this share of its size."""


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(name)


# The hooks discard the values, which saves memory and accepts integers of any length.
_validator: Final = json.JSONDecoder(object_pairs_hook=len, parse_int=len, parse_float=len)
_strict_validator: Final = json.JSONDecoder(
    object_pairs_hook=len, parse_int=len, parse_float=len, parse_constant=_refuse_constant
)


def compact_json(text: str, *, allows_nan: bool = True) -> bytes | None:
    """Return one JSON value without white space, or None if `text` is not one.

    Args:
        allows_nan: accept NaN and Infinity, which Python writes and a search reads.
    """
    try:
        try:
            return msgspec.json.format(text.encode(), indent=-1)
        except msgspec.DecodeError:
            # msgspec also refuses the escape of a lone surrogate, which JSON allows.
            (_validator if allows_nan else _strict_validator).decode(text)
            return _STRING_OR_SPACE.sub(r"\1", text).encode()
    except ValueError, RecursionError:
        return None


def _has_doubled_backslashes(text: str) -> bool:
    """Return whether `text` is what PostgreSQL's text format makes of JSON with escapes."""
    parts = text.split("\\\\")
    is_doubled = len(parts) > 1 and not any("\\" in part for part in parts)
    return is_doubled and compact_json("\\".join(parts)) is not None


class _JsonScanner:
    """A position in the text of a source. `line` is the line of that position."""

    def __init__(self, source: Source, value_chars_max: int) -> None:
        self._source = source
        self._chunks = source.chunks()
        self._value_chars_max = value_chars_max
        self._text = ""
        self._offset = 0
        self.line = 1

    def peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end."""
        while (match := _TOKEN_START.search(self._text, self._offset)) is None:
            self._advance(len(self._text))
            if not self._read_more():
                return ""
        self._advance(match.start())
        return match[0]

    def take(self, *characters: str) -> str:
        found = self.peek()
        if found not in characters:
            cause = f"the JSON is malformed: expected {' or '.join(characters)} but found {found!r}"
            raise self._source.error(self.line, cause if found else _CUT_OFF)
        self._offset += 1
        return found

    def items(self, opening: str, closing: str) -> Iterator[None]:
        """Step through an array or an object. The caller reads one item at each step."""
        self.take(opening)
        if self.peek() == closing:
            self.take(closing)
            return
        yield
        while self.take(",", closing) == ",":
            yield

    def object_lines(self) -> Iterator[SourceRecord]:
        """Read the next lines that each hold one object. This is only a faster form of `value`."""
        text = self._text
        while text.startswith("{", self._offset) and (end := text.find("\n", self._offset) + 1):
            if (message := compact_json(text[self._offset : end])) is None:
                return
            yield SourceRecord(self.line, message)
            self._offset = end
            self.line = self.line + 1

    def value(self) -> SourceRecord:
        self.peek()
        end = self._find_end_of_value()
        message = compact_json(self._text[self._offset : end])
        if message is None:
            raise self._source.error(self.line, "the JSON is nested too deeply")
        record = SourceRecord(self.line, message)
        self._advance(end)
        return record

    def _find_end_of_value(self) -> int:
        while True:
            safe_end = len(self._text) - _LOOKAHEAD_CHARS
            try:
                _, end = _validator.raw_decode(self._text, self._offset)
            except json.JSONDecodeError as error:
                is_open_string = error.msg.startswith("Unterminated string")
                if (error.pos < safe_end and not is_open_string) or not self._read_more():
                    raise self._syntax_error(error, is_open_string=is_open_string) from error
            except RecursionError as error:
                raise self._source.error(self.line, "the JSON is nested too deeply") from error
            else:
                if end < safe_end or not self._read_more():
                    return end

    def _syntax_error(self, error: json.JSONDecodeError, *, is_open_string: bool) -> InputError:
        if _has_doubled_backslashes(self._text[self._offset :].partition("\n")[0]):
            return self._source.error(self.line, ESCAPE_ADVICE)
        if footer := ROW_COUNT.match(self._text, self._offset):
            remedy = "start sqlcmd's query with SET NOCOUNT ON" if footer[2] else "use psql -At"
            return self._source.error(self.line, f"the count of rows is not JSON; {remedy}")
        if is_open_string or error.pos == len(self._text):
            return self._source.error(self.line, _CUT_OFF)
        line = self.line + self._text.count("\n", self._offset, error.pos)
        where = "" if line == self.line else f" on line {line}"
        cause = f"{error.msg.removesuffix(' at')} at {self._text[error.pos : error.pos + 20]!r}"
        if self.line == 1 and error.pos == 0 and NAME_ABOVE_JSON.match(self._text):
            cause += ". If this is a column's name, omit it with psql -At, mysql -N or sqlcmd -h -1"
        return self._source.error(self.line, f"the JSON is malformed{where}: {cause}")

    def _advance(self, offset: int) -> None:
        self.line += self._text.count("\n", self._offset, offset)
        self._offset = offset

    def _read_more(self) -> bool:
        if len(self._text) - self._offset > self._value_chars_max:
            raise self._source.error(
                self.line,
                "the record is larger than message_bytes_max allows; if the record holds an array "
                "of records, name that field with --split",
            )
        if chunk := next(self._chunks, ""):
            self._text = self._text[self._offset :] + chunk
            self._offset = 0
        return bool(chunk)


class JsonRecords:
    """The records of a JSON source. Iterating raises `InputError`.

    As at `/ingest`, an array gives one record for each element, and a string gives its text.
    Without `--format`, a file that could also mean something else is refused.
    """

    def __init__(self, source: Source, options: ImportOptions, record_chars_max: int) -> None:
        self._source = source
        self._options = options
        self._record_chars_max = record_chars_max
        self._has_split = False

    def __iter__(self) -> Iterator[RecordBatch]:
        self._scanner = _JsonScanner(self._source, self._record_chars_max)
        records = self._read_all()
        if self._options.format is None:
            records = self._refuse_ambiguous(records)
        return split_into_batches(records)

    def _read_all(self) -> Iterator[SourceRecord]:
        scanner = self._scanner
        split = self._options.split
        given = self._options.format
        end_line = 0
        while start := scanner.peek():
            is_first = end_line == 0
            is_on_new_line = scanner.line > end_line
            if start == "[" and given is not FileFormat.JSONL:
                for _ in scanner.items("[", "]"):
                    yield from self._read_item(needs_object=given is None and not is_first)
            else:
                # Otherwise text such as 2026-01-01 would be read as a series of numbers.
                yield from self._read_item(needs_object=given is None or not is_on_new_line)
            end_line = scanner.line
            if split is None and scanner.peek() and scanner.line > end_line:
                yield from scanner.object_lines()
        if split is not None and end_line and not self._has_split:
            raise self._source.error(None, f"no object has an array {split!r}; check --split")

    def _read_item(self, *, needs_object: bool) -> Iterator[SourceRecord]:
        is_object = self._scanner.peek() == "{"
        if is_object and self._options.split is not None:
            yield from self._split_object()
            return
        record = self._read_record()
        if needs_object and not is_object:
            raise self._source.error(
                record.line,
                "the record is not a JSON object; --format jsonl accepts any one value on a line, "
                "and --format json any elements of arrays",
            )
        yield record

    def _read_record(self) -> SourceRecord:
        record = self._scanner.value()
        if not record.message.startswith(b'"'):
            return record
        try:
            return SourceRecord(record.line, json.loads(record.message).encode())
        except UnicodeEncodeError as error:
            raise self._source.error(record.line, "the string has a lone surrogate") from error

    def _split_object(self) -> Iterator[SourceRecord]:
        """Yield the elements of the array that `--split` names, or else the whole object."""
        scanner = self._scanner
        line = scanner.line
        fields = bytearray()
        has_array = False
        for _ in scanner.items("{", "}"):
            if scanner.peek() != '"':
                scanner.take('"')  # This reports the error.
            key = scanner.value().message
            scanner.take(":")
            if json.loads(key) == self._options.split and scanner.peek() == "[":
                self._has_split = has_array = True
                for _ in scanner.items("[", "]"):
                    yield self._read_record()
            else:
                fields += b",%b:%b" % (key, scanner.value().message)
                if len(fields) > self._record_chars_max:
                    raise self._source.error(line, "the fields outside --split are too large")
        if not has_array:
            yield SourceRecord(line, b"{%b}" % bytes(fields[1:]))

    def _refuse_ambiguous(self, records: Iterator[SourceRecord]) -> Iterator[SourceRecord]:
        """Refuse a file if a SQL client has escaped it, or all its records wrap an array."""
        starts_with_object = self._scanner.peek() == "{"
        escapes = EscapeCheck(self._source, "json")
        may_be_doubled = starts_with_object
        split_advice = None
        may_be_wrapped = self._options.split is None
        for index, record in enumerate(records):
            if may_be_doubled and b"\\" in record.message:
                may_be_doubled = _has_doubled_backslashes(record.message.decode())
                for name, value in _STRING_WITH_BACKSLASH.findall(record.message.decode()):
                    escapes.add(record.line, name, value.replace("\\\\", "\\"))
            if may_be_wrapped:
                # Several records with further fields are events, such as orders with their items.
                is_document = index == 0 and starts_with_object
                is_event = not is_document and len(decode_fields(record.message)) > 1
                split_advice = None if is_event else _advise_splitting(record.message)
                may_be_wrapped = split_advice is not None
            yield record
        if may_be_doubled:
            escapes.finish()
        if split_advice is not None:
            raise self._source.error(
                None,
                f"each record is mostly an array of objects; {split_advice}, or import this file "
                "with --format json to keep its records whole",
            )


def record_error(source: Source, record: SourceRecord, cause: str) -> InputError:
    """Return an error about `record`, with advice if it seems to wrap the real records."""
    advice = _advise_splitting(record.message)
    return source.error(record.line, cause if advice is None else f"{cause}; {advice}")


def _advise_splitting(message: bytes) -> str | None:
    """Say how to import the elements of an array of objects that makes up most of `message`."""
    path: list[str] = []
    while fields := decode_fields(message):
        name, largest = max(fields.items(), key=lambda field: len(field[1]))
        if len(largest) < _WRAPPED_SHARE_MIN * sum(map(len, fields.values())):
            return None
        path = [*path, name]
        message = bytes(largest)
    if not message.startswith(b"[{"):
        return None
    if len(path) == 1:
        return f"add --split {path[0]!r} to import the array's elements"
    return f"extract the array's elements with a tool such as `jq -c '.{'.'.join(path)}[]'`"
