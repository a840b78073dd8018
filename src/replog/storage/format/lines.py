"""Encode and parse the entry lines and the header of a segment file. `trailers` has the third kind.

PURE. docs/internals/storage-format.md specifies the format. The encoders write its canonical form,
and the patterns accept exactly that form.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import NoReturn, cast

import msgspec

from replog.core.errors import ReplogError
from replog.core.membership import Members
from replog.core.types import NO_ENTRY, EntryId, LogId

# --- times ------------------------------------------------------------------------------


TIME_OF_DAY_PATTERN = rb"T(?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9]\.[0-9]{3}Z"
"""Pattern for the part of a timestamp that follows the date."""

_TIMESTAMP_PATTERN = re.compile(rb"[0-9]{4}-[0-9]{2}-[0-9]{2}" + TIME_OF_DAY_PATTERN)
_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@lru_cache(maxsize=8)
def _format_second(second: int) -> bytes:
    return (_UNIX_EPOCH + timedelta(seconds=second)).strftime("%Y-%m-%dT%H:%M:%S.").encode()


def format_time(time_ms: int) -> bytes:
    """Format milliseconds since 1970 as a 24-byte RFC 3339 timestamp in UTC."""
    second, milliseconds = divmod(time_ms, 1000)
    return b"%b%03dZ" % (_format_second(second), milliseconds)


@lru_cache(maxsize=8)
def parse_time(time: bytes) -> int:
    """Convert a timestamp written by `format_time` to milliseconds since 1970.

    Raises:
        ValueError: the timestamp has another format, or the date does not exist.
    """
    if not _TIMESTAMP_PATTERN.fullmatch(time):
        raise ValueError(f"expected a timestamp such as 2026-11-22T22:10:00.123Z, got {time!r}")
    since = datetime.fromisoformat(time[:-1].decode()).replace(tzinfo=UTC) - _UNIX_EPOCH
    return since // timedelta(milliseconds=1)


@lru_cache(maxsize=64)
def is_valid_date(date: bytes) -> bool:
    """Return whether `date`, such as 2026-11-22, exists in the calendar."""
    try:
        parse_time(date + b"T00:00:00.000Z")
    except ValueError:
        return False
    return True


def is_valid_timestamp(time: bytes) -> bool:
    """Return whether `time` is a canonical timestamp. Such timestamps sort correctly as bytes."""
    return _TIMESTAMP_PATTERN.fullmatch(time) is not None and is_valid_date(time[:10])


# --- lines ------------------------------------------------------------------------------


FORMAT_VERSION = 1

KEY_BYTES_MAX = 255
"""Longest idempotency key, in bytes of UTF-8."""

INGEST_KEY_PREFIX = "ingest-"
"""Starts an idempotency key that is a hash of an ingestion request."""

TOPIC_BYTES_MAX = 255
"""Longest topic name, in bytes of UTF-8."""

BATCH_BYTES_MAX = 32 * 1024 * 1024
"""Maximum size of a batch, including its trailer and the segment header, if it has one."""


NUMBER_MAX = 2**53 - 1
"""Highest id or epoch. Every JSON parser reads it exactly (RFC 7493, section 2.2)."""

HEADER_PREFIX = b'{"segment":{'
ENTRY_PREFIX = b'{"id":'

ENTRY_END = b"}\n"
"""The last bytes of an entry line. Newlines are escaped in messages, so they cannot occur there."""


TIME_BYTES = 24
"""Length of a timestamp written by `format_time`."""


NUMBER_PATTERN = rb"(0|[1-9][0-9]{0,15})"
HASH_PATTERN = rb"([0-9a-f]{64})"


_HEADER_LINE_PATTERN = re.compile(
    rb'\{"segment":\{"format":' + NUMBER_PATTERN + rb',"log_id":"([0-9A-Za-z._:-]{1,64})","first":'
    + NUMBER_PATTERN + rb'(,.*)?,"prev":"' + HASH_PATTERN + rb'"\}\}\n'
)  # fmt: skip
_TOPICS_FROM_FIELD = b',"topics_from":%d'
_MEMBERS_FIELD = b',"must":{"members":'
MEMBERSHIP_PREFIX = _MEMBERS_FIELD + b'{"number":'
"""Start of a stored membership. It cannot occur in a message, where quotes are escaped."""

_LOG_ID_PATTERN = re.compile(r"[0-9A-Za-z._:-]{1,64}")
_HEADER_FIXED_FIELDS = frozenset(("format", "log_id", "first", "prev"))


_encode_json = msgspec.json.Encoder().encode


class SizeLimitError(ReplogError):
    """An idempotency key or a batch exceeds the size limit of the format. Nothing was stored."""


class MalformedLineError(ReplogError):
    """A line violates the storage format. The message gives the reason."""


class Header(msgspec.Struct, frozen=True, gc=False):
    """The parsed first line of a segment.

    Attributes:
        prev: the hash of the last batch before the segment, in hex.
        unknown_required_fields: fields under "must" that this version does not understand.
        members: the latest membership before the segment.
        topics_from: the id of the log's first entry with a topic, or 0 if none is known.
        has_erasures: `replog erase` wrote this log, or one that it was restored from. Every header
            says so, because an earlier release checks only the last segment when it starts.
    """

    format: int
    log_id: LogId
    first_id: EntryId
    prev: bytes
    unknown_required_fields: tuple[str, ...] = ()
    members: Members | None = None
    topics_from: EntryId = NO_ENTRY
    has_erasures: bool = False


# --- writing ------------------------------------------------------------------------------


def encode_message(text: str) -> bytes:
    """Encode `text` as a canonical JSON string, including the quotes.

    Raises:
        ValueError: `text` contains a lone surrogate, which UTF-8 cannot encode.
    """
    return _encode_json(text)


def encode_messages(texts: Iterable[str | msgspec.Raw]) -> tuple[bytes, ...]:
    """Apply `encode_message` to each text. A `Raw` must be canonical. Raises: ValueError."""
    return tuple(map(_encode_json, texts))


def mask_unusual_escapes(text: bytes) -> bytes:
    r"""Make the escapes `\/` and `\uXXXX` invalid, so that a JSON parser refuses them.

    Without these two, a string has only one spelling. So if the result is valid JSON, the strings
    in `text` are canonical. This is faster than a search, and a parser also knows that `\\u` is no
    such escape. `json.dumps` puts that sequence into a message for each non-ASCII character.

    Raises:
        UnicodeDecodeError: `text` is not UTF-8, which msgspec does not check in a `Raw`.
    """
    if not text.isascii():
        text.decode()
    return text.replace(b"u", b"x").replace(b"/", b"x")


def are_strings(values: Iterable[msgspec.Raw]) -> bool:
    """Return whether all these JSON values are strings."""
    # Every other JSON value starts with a higher byte than a string does.
    return max(map(bytes, values), default=b'"').startswith(b'"')


def entry_line(id: EntryId, message: bytes) -> bytes:
    """Return the line of one entry. `message` must come from `encode_message`."""
    return b'{"id":%d,"message":%b}\n' % (id, message)


_TEMPLATE_ENTRIES_MIN = 8
"""Below this many entries, building one template costs more than formatting each line."""


def entry_lines(first_id: int, messages: Sequence[bytes]) -> bytes:
    """Return the `entry_line` of each message, numbered from `first_id`."""
    if len(messages) < _TEMPLATE_ENTRIES_MIN:
        return b"".join(
            [b'{"id":%d,"message":%b}\n' % entry for entry in enumerate(messages, first_id)]
        )
    # msgspec formats the ids, so that no Python code runs per entry.
    ids = _encode_json(list(range(first_id, first_id + len(messages))))[1:-1]
    template = b'{"id":%b,"message":%%b}\n' % ids.replace(b",", b',"message":%b}\n{"id":')
    return template % tuple(messages)


def entry_prefix(id: int) -> bytes:
    """Return the bytes that start the line of one entry. They occur nowhere else in a segment."""
    return b'{"id":%d,"message":' % id


def header_line(
    log_id: LogId,
    first_id: EntryId,
    prev: bytes,
    members: Members | None = None,
    *,
    restored_from: LogId | None = None,
    origins: bytes = b"",
    topics_from: EntryId = NO_ENTRY,
    consumers: bytes = b"",
    has_erasures: bool = False,
) -> bytes:
    """Encode the first line of a segment.

    Args:
        prev: the 32-byte hash of the last batch before the segment.
        members: the latest membership before the segment.
        restored_from: the id of the log that this log was restored from.
        origins: the result of `origins.encode_origins`.
        topics_from: the first entry with a topic, if there is one before this segment.
        consumers: the encoded JSON field with consumer state, including its leading comma.
    """
    assert _LOG_ID_PATTERN.fullmatch(log_id), log_id
    required_fields = encode_members(members) if members else b""
    if has_erasures:
        start = required_fields[:-1] + b"," if members else b',"must":{'
        required_fields = start + b'"erased":true}'
    return b'{"segment":{"format":%d,"log_id":"%b","first":%d%b%b%b%b%b,"prev":"%b"}}\n' % (
        FORMAT_VERSION,
        log_id.encode(),
        first_id,
        b',"restored_from":"%b"' % restored_from.encode() if restored_from else b"",
        origins,
        _TOPICS_FROM_FIELD % topics_from if topics_from else b"",
        consumers,
        required_fields,
        prev.hex().encode(),
    )


def encode_members(members: Members) -> bytes:
    return b"%b%b}" % (_MEMBERS_FIELD, _encode_json(members))


# --- reading ------------------------------------------------------------------------------


def last_entry_id(lines: bytes) -> EntryId:
    """Return the id of the last entry in `lines`, which must be complete entry lines."""
    start = lines.rfind(b"\n", 0, -1) + 1 + len(ENTRY_PREFIX)
    return EntryId(int(lines[start : lines.index(b",", start)]))


def parse_header(line: bytes) -> Header:
    """Parse the first line of a segment, including its newline.

    An unknown format version is not an error here, because it may be the result of corruption. The
    caller checks the batch's hash first, and then calls `reject_newer_format`.

    Raises:
        MalformedLineError: the line is not a valid header.
    """
    match = _HEADER_LINE_PATTERN.fullmatch(line)
    if match is None:
        raise MalformedLineError("the segment's header line is malformed")
    version, log_id, first, rest, prev = match.groups(b"")
    optional_fields = parse_optional_fields(rest, _HEADER_FIXED_FIELDS)
    topics_from = optional_fields.get("topics_from")
    is_valid_topics_from = type(topics_from) is int and 0 < topics_from < int(first)
    required_fields = optional_fields.get("must")
    has_erasures = isinstance(required_fields, dict) and required_fields.get("erased") is True
    unknown_fields, members = parse_required_fields(optional_fields, rest)
    if has_erasures:
        unknown_fields = tuple(name for name in unknown_fields if name != "erased")
    return Header(
        int(version),
        LogId(log_id.decode()),
        EntryId(int(first)),
        prev,
        unknown_fields,
        members,
        topics_from=EntryId(cast(int, topics_from)) if is_valid_topics_from else NO_ENTRY,
        has_erasures=has_erasures,
    )


def parse_optional_fields(rest: bytes, fixed: frozenset[str]) -> dict[str, object]:
    """Parse the optional JSON fields between the fixed fields of a line, rejecting duplicates."""
    if not rest:
        return {}
    if not rest.startswith(b","):
        raise MalformedLineError("the line is malformed")
    try:
        fields = json.loads(
            (b"{" + rest[1:] + b"}").decode(),
            object_pairs_hook=_without_duplicates,
            parse_constant=_reject_json_constant,
            parse_int=_parse_integer,
        )
    except (ValueError, RecursionError) as error:
        raise MalformedLineError(f"a field of the line is not valid JSON: {error}") from error
    assert isinstance(fields, dict), fields
    if not fields:
        raise MalformedLineError("the line has a comma with no field after it")
    if not fixed.isdisjoint(fields):
        raise MalformedLineError(
            f"the fields {sorted(fixed & fields.keys())} appear twice in the line"
        )
    return cast(dict[str, object], fields)


def _without_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("a field name appears twice in one object")
    return fields


def _parse_integer(digits: str) -> float:
    """Parse a JSON integer. Very long ones become floats, because `int` limits the digits."""
    return int(digits) if len(digits) <= len(str(NUMBER_MAX)) else float(digits)


def _reject_json_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not valid JSON")


def parse_required_fields(
    optional_fields: Mapping[str, object], rest: bytes
) -> tuple[tuple[str, ...], Members | None]:
    """Parse a line's "must" object, which holds the fields that a reader must understand.

    Return the names of the unknown fields, and the membership if there is one.

    A membership that is not in canonical form counts as an unknown field.
    """
    if "must" not in optional_fields:
        return (), None
    required_fields = optional_fields["must"]
    if not isinstance(required_fields, dict):
        raise MalformedLineError('the "must" field of the header or trailer is not a JSON object')
    try:
        members = msgspec.convert(required_fields.get("members"), Members)
        encoded = encode_members(members)[:-1]
    except msgspec.ValidationError, UnicodeEncodeError:
        return tuple(required_fields), None
    if encoded not in rest:
        return tuple(required_fields), None
    return tuple(name for name in required_fields if name != "members"), members
