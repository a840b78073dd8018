"""The two readers of JSON appends, which accept the same bodies and return the same values.

PURE. The fast reader uses msgspec, and returns None for any body that it cannot prove valid. The
strict reader then decides. It reads field by field, so it can name the line and the cause of an
error. Neither interprets a message that is not a string: it becomes its compact JSON text.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import msgspec
from msgspec import Raw

from replog.http.json_body import (
    NotStrictError,
    TooLongError,
    after_spaces,
    compact_text,
    from_powershell,
    kind_of,
    quoted,
    reading_object,
    refuse_utf_16,
    scan_fields,
    scan_scalar,
    without_nulls,
)
from replog.http.limits import Limits
from replog.http.problems import ProblemError, refusal
from replog.http.routes.append_options import OPTION_PARAMETERS

EXAMPLE = '{"message": "hello"}'
SPACE = b" \t\r\n"

_OPTIONAL = tuple(term.name for term in OPTION_PARAMETERS)
FIELDS = ("message", *_OPTIONAL)
"""The fields of a single append."""

_ENTRY_FIELDS = ("message", "key", "topic")
"""The fields of an entry in a batch."""


@dataclass(frozen=True, slots=True)
class BatchBody:
    """The body of a batch: one object per line if `is_lines`, otherwise an array of objects."""

    body: bytes
    is_lines: bool

    @property
    def noun(self) -> str:
        return "line" if self.is_lines else "entry"

    @property
    def how(self) -> str:
        """A description of a correct body, for error messages."""
        if self.is_lines:
            return f"Send one JSON object per line, such as {EXAMPLE}."
        return f"Send an array of JSON objects, such as [{EXAMPLE}]."

    def refuse(self, name: str, line: int, what: str, **members: object) -> ProblemError:
        """Return the problem `name` for the entry at position `line`, counted from 1."""
        return refusal(name, f"In {self.noun} {line}: {what}", line=line, **members)


@dataclass(frozen=True, slots=True)
class BatchFields:
    """The fields of the entries of a batch, as lists of equal length."""

    messages: list[str]
    keys: list[str | None]
    topics: list[str | None]


# --- the fast reader ----------------------------------------------------------------------------
# msgspec silently keeps the last value of a repeated field. Counting quotes detects that: outside
# the values that were kept, a valid body has exactly two quotes for each field name.

_QUOTE = ord('"')

_ABSENT = Raw(b" null")
"""The value of a missing field. It decodes as null, but no field that was sent equals it."""

_RawAppend = msgspec.defstruct(
    "_RawAppend",
    [("message", Raw), *((name, Raw, _ABSENT) for name in _OPTIONAL)],
    forbid_unknown_fields=True,
    gc=False,
)


class _RawEntry(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    message: Raw
    key: Raw = _ABSENT
    topic: Raw = _ABSENT


_decode_append = msgspec.json.Decoder(_RawAppend).decode
_decode_entry = msgspec.json.Decoder(_RawEntry).decode
_decode_array = msgspec.json.Decoder(list[_RawEntry]).decode
_decode_string = msgspec.json.Decoder(str).decode
_decode_strings = msgspec.json.Decoder(list[str]).decode
_decode_optional_strings = msgspec.json.Decoder(list[str | None]).decode
_decode_scalar = msgspec.json.Decoder(str | int | float | bool | None).decode

_NOT_PROVED = (msgspec.DecodeError, UnicodeDecodeError, RecursionError, NotStrictError)

_ENTRIES_AT_ONCE = 4
"""An array that may have more than this many times the limit of entries is left to the strict
reader, which stops at the limit. Otherwise a client could make the node build a million entries."""


def read_append_fast(body: bytes) -> Mapping[str, object] | None:
    """Return the fields of a single append that are not null."""
    try:
        values = msgspec.structs.astuple(_decode_append(body))
        message = bytes(values[0])
        fields: dict[str, object] = {"message": _text_of(message)}
        is_plain = message[0] == _QUOTE and b"\\" not in message
        unexplained = body.count(b'"') - 2 - (2 if is_plain else message.count(b'"'))
        for name, value in zip(_OPTIONAL, values[1:], strict=False):
            if not unexplained:
                break
            if value is not _ABSENT:
                unexplained -= 2 + bytes(value).count(b'"')
                if (option := _decode_scalar(value)) is not None:
                    fields[name] = option
    except _NOT_PROVED:
        return None
    return None if unexplained else fields


def read_batch_fast(batch: BatchBody, entries_max: int) -> BatchFields | None:
    body = batch.body
    try:
        if batch.is_lines:
            entries = [*map(_decode_entry, body.rstrip(SPACE).split(b"\n", entries_max))]
        elif _may_have_more(body, _ENTRIES_AT_ONCE * entries_max):
            return None
        else:
            entries = _decode_array(body)
        return _fields_of(entries, body) if 1 <= len(entries) <= entries_max else None
    except _NOT_PROVED:
        return None


def _may_have_more(array: bytes, entries: int) -> bool:
    """Count the name that every entry must have, which may also be spelled with escapes."""
    if len(array) <= entries * len('{"message":0},'):
        return False
    return array.count(b'"message"') + array.count(b"\\u006") + array.count(b"\\u007") > entries


def _fields_of(entries: list[_RawEntry], body: bytes) -> BatchFields | None:
    messages = [entry.message for entry in entries]
    array = _as_array(messages)
    try:
        texts = _decode_strings(array)
        quote_count = array.count(b'"') if b"\\" in array else 2 * len(entries)
    except msgspec.ValidationError:
        texts = [_text_of(bytes(message)) for message in messages]
        quote_count = array.count(b'"')
    quote_count += 2 * len(entries)
    unexplained = body.count(b'"') - quote_count
    if not unexplained:  # The common case: there are no other fields.
        return BatchFields(texts, [None] * len(entries), [None] * len(entries))
    columns: list[list[str | None]] = []
    for values in ([entry.key for entry in entries], [entry.topic for entry in entries]):
        given_count = len(values) - values.count(_ABSENT)
        array = _as_array(values) if given_count else b""
        unexplained -= 2 * given_count + array.count(b'"')
        columns.append(_decode_optional_strings(array) if given_count else [None] * len(entries))
    return None if unexplained else BatchFields(texts, *columns)


def _as_array(values: Sequence[Raw]) -> bytes:
    return b"[%b]" % b",".join(values)


def _text_of(message: bytes) -> str:
    return _decode_string(message) if message[0] == _QUOTE else compact_text(message)


# --- the strict reader --------------------------------------------------------------------------


def read_append_strict(body: bytes, limits: Limits) -> Mapping[str, object]:
    """Return the fields of a single append that are not null, as far as `scan_fields` reads.

    Raises:
        ProblemError: malformed-json, too-large.
    """
    with reading_object(body, EXAMPLE):
        text = body.decode()
        start = after_spaces(text, 0)
        if not text.startswith("{", start):
            value, _ = scan_scalar(text, start)
            raise NotStrictError(f"The body is {kind_of(value)}, not an object")
        try:
            fields, end = scan_fields(text, start, FIELDS, limits.message_bytes_max)
        except TooLongError as error:
            raise refusal("too-large", str(error), limit=limits.message_bytes_max) from error
        if (end := after_spaces(text, end)) != len(text):
            raise json.JSONDecodeError("Extra data", text, end)
    return without_nulls(fields, of=_OPTIONAL)


def read_batch_strict(batch: BatchBody, limits: Limits) -> BatchFields:
    """Return the fields of a batch, which has at least one entry.

    Raises:
        ProblemError: malformed-json, bad-field, too-large.
    """
    refuse_utf_16("malformed-json", batch.body)
    reader = _StrictBatchReader(batch, limits, BatchFields([], [], []))
    if batch.is_lines:
        reader.read_lines()
    else:
        reader.read_array()
    return reader.fields


@dataclass(frozen=True, slots=True)
class _StrictBatchReader:
    """Adds one entry after another to `fields`, and raises at the first error."""

    batch: BatchBody
    limits: Limits
    fields: BatchFields

    def read_lines(self) -> None:
        batch, body = self.batch, self.batch.body.rstrip(SPACE)
        if not body:
            raise refusal("malformed-json", f"The body contains no entries. {batch.how}")
        lines = body.split(b"\n", self.limits.batch_entries_max)
        for raw, line in zip(lines, self._positions(), strict=False):
            try:
                text = raw.decode()
            except UnicodeDecodeError as error:
                raise self._not_utf8(line, raw, error) from error
            start = after_spaces(text, 0)
            if start == len(text):
                raise batch.refuse("malformed-json", line, f"it is empty. {batch.how}")
            end = self._read_entry(line, text, start)
            if after_spaces(text, end) != len(text):
                what = f"there is more data after column {end}"
                hint = "curl keeps line ends with --data-binary, not with -d"
                raise batch.refuse("malformed-json", line, f"{what} ({hint}). {batch.how}")

    def read_array(self) -> None:
        batch, body = self.batch, self.batch.body
        not_utf8: UnicodeDecodeError | None = None
        try:
            text = body.decode()
        except UnicodeDecodeError as error:
            not_utf8 = error
            text = body.decode(errors="replace")
        bad_at = len(text) if not_utf8 is None else len(body[: not_utf8.start].decode())
        at = after_spaces(text, after_spaces(text, 0) + len("["))
        if text.startswith("]", at):
            raise refusal("malformed-json", f"The body is an array without entries. {batch.how}")
        for line in self._positions():
            at = self._read_entry(line, text, at)
            if at > bad_at and not_utf8 is not None:
                raise self._not_utf8(line, body, not_utf8) from not_utf8
            at = after_spaces(text, at)
            if not text.startswith(",", at):
                break
            at = after_spaces(text, at + 1)
        if not text.startswith("]", at) or after_spaces(text, at + 1) != len(text):
            what = "it is not followed by a comma, or by a `]` that ends the body"
            raise batch.refuse("malformed-json", line, f"{what}. {batch.how}")

    def _positions(self) -> Iterator[int]:
        """Count from 1, and raise when asked for one entry more than the limit allows."""
        limit = self.limits.batch_entries_max
        yield from range(1, limit + 1)
        what = f"The batch has more than {limit} entries, which is the limit. Send several batches."
        raise refusal("too-large", what, limit=limit)

    def _read_entry(self, line: int, text: str, start: int) -> int:
        """Add the entry at `start`, and return where it ends."""
        batch, size_max = self.batch, self.limits.message_bytes_max
        try:
            if not text.startswith("{", start):
                what = f"it is {kind_of(scan_scalar(text, start)[0])}, not an object. {batch.how}"
                raise batch.refuse("malformed-json", line, what)
            given, end = scan_fields(text, start, _ENTRY_FIELDS, size_max)
        except json.JSONDecodeError as error:
            where = f"line {error.lineno}, column {error.colno} of the body"
            if batch.is_lines:
                where = f"column {error.colno}"
            what = f"it is not JSON: {error.msg.removesuffix(' at')} at {where}. {batch.how}"
            raise batch.refuse("malformed-json", line, what) from error
        except NotStrictError as error:
            raise batch.refuse("malformed-json", line, f"{error}. {batch.how}") from error
        except TooLongError as error:
            raise batch.refuse("too-large", line, str(error), limit=size_max) from error
        self._add(line, without_nulls(given, of=("key", "topic")))
        return end

    def _add(self, line: int, given: Mapping[str, object]) -> None:
        strings: dict[str, str] = {}
        for name, value in given.items():
            if name not in _ENTRY_FIELDS:
                what = (
                    f"the field {quoted(name)} is unknown: an entry of a batch accepts message, "
                    "key and topic. Put options for the whole batch (w, timeout, expect) in the "
                    "query."
                )
                raise self.batch.refuse("bad-field", line, what, field=quoted(name)[1:-1])
            if not isinstance(value, str):
                what = f'the field "{name}" is {kind_of(value)}, and must be a string.'
                raise self.batch.refuse("bad-field", line, what, field=name)
            strings[name] = value
        if "message" not in strings:
            what = 'the field "message" is missing.'
            raise self.batch.refuse("bad-field", line, what, field="message")
        self.fields.messages.append(strings["message"])
        self.fields.keys.append(strings.get("key"))
        self.fields.topics.append(strings.get("topic"))

    def _not_utf8(self, line: int, body: bytes, error: UnicodeDecodeError) -> ProblemError:
        is_lines = self.batch.is_lines
        what = f"it is not UTF-8: byte 0x{body[error.start]:02x} at offset {error.start}"
        media_type = "application/x-ndjson" if is_lines else "application/json"
        what += f" of the {'line' if is_lines else 'body'}. {from_powershell(media_type)}."
        return self.batch.refuse("malformed-json", line, what)
