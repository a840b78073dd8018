"""Encode and parse the three kinds of line in a segment file: entry, header and batch trailer.

PURE. docs/internals/storage-format.md specifies the format. The encoders write its canonical form,
and the patterns accept exactly that form.
"""

from __future__ import annotations

import json
import re
from binascii import hexlify
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import chain
from types import MappingProxyType
from typing import Annotated, Final, NoReturn, cast

import msgspec
from msgspec import Meta

from replog.core.errors import FormatError, ReplogError
from replog.core.membership import Members
from replog.core.topics import NO_TOPICS, Topics
from replog.core.types import NO_ENTRY, Authors, EntryId, Epoch, Head, LogId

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

TOPIC_BYTES_MAX = 255
"""Longest topic name, in bytes of UTF-8."""

BATCH_BYTES_MAX = 32 * 1024 * 1024
"""Maximum size of a batch, including its trailer and the segment header, if it has one."""

SALT_BYTES = 16

NUMBER_MAX = 2**53 - 1
"""Highest id or epoch. Every JSON parser reads it exactly (RFC 7493, section 2.2)."""

HEADER_PREFIX = b'{"segment":{'
ENTRY_PREFIX = b'{"id":'
TRAILER_PREFIX = b'{"batch":{'
TOPICS_PREFIX = b',"topics":{'
"""Start of a trailer's "topics" field. Quotes are escaped in messages, so it cannot occur there."""

ENTRY_END = b"}\n"
"""The last bytes of an entry line. Newlines are escaped in messages, so they cannot occur there."""

LINE_END = b'"}}\n'
UNHASHED_SUFFIX_BYTES = 64 + len(LINE_END)
"""Length of the part of a batch that is not hashed: the hash itself and the end of the line."""

TIME_BYTES = 24
"""Length of a timestamp written by `format_time`."""

TRAILER_BYTES_MIN = (
    len('{"batch":{"first":1,"last":1,"epoch":1,"commit":0,"time":"')
    + TIME_BYTES
    + len('","prev":"","hash":"')
    + 64
    + UNHASHED_SUFFIX_BYTES
)
"""Length of the shortest possible trailer line, including its newline."""

_NUMBER_PATTERN = rb"(0|[1-9][0-9]{0,15})"
_HASH_PATTERN = rb"([0-9a-f]{64})"

_ASCII_STRING_PATTERN = rb'"[^"\\\x00-\x1f\x7f-\xff]++"'
_ASCII_AUTHOR_PATTERN = rb"\[[1-9][0-9]{0,15},(?:null|" + _ASCII_STRING_PATTERN + rb")\]"
_ASCII_AUTHORS_PATTERN = rb"(?:%b|\[%b(?:,%b)*+\])" % (
    _ASCII_STRING_PATTERN,
    _ASCII_AUTHOR_PATTERN,
    _ASCII_AUTHOR_PATTERN,
)

PLAIN_TRAILER_PATTERN = re.compile(
    rb'\{"batch":\{"first":' + _NUMBER_PATTERN + rb',"last":' + _NUMBER_PATTERN
    + rb',"epoch":' + _NUMBER_PATTERN
    + rb',"commit":' + _NUMBER_PATTERN + rb',"time":"(.{10}' + TIME_OF_DAY_PATTERN + rb')"'
    + rb'(?:,"salt":"[0-9a-f]{32}")?(?:,"by":' + _ASCII_AUTHORS_PATTERN + rb")?"
    + rb'(?:,("(?:keys|topics)":\{.+\}))?(,"seal":true)?'
    + rb',"prev":"(.{64})","hash":"(.{64})"\}\}\n'
)  # fmt: skip
"""Fast path for the usual trailer, whose optional fields are salt, authors, keys, topics and seal.

The date and the hashes are matched with `.`, which is five times faster than an exact pattern, so
the caller must still check them. `parse_plain_keys_and_topics` parses the group with keys and
topics.
"""

_TRAILER_START_PATTERN = re.compile(
    rb'\{"batch":\{"first":' + _NUMBER_PATTERN + rb',"last":' + _NUMBER_PATTERN
    + rb',"epoch":' + _NUMBER_PATTERN
    + rb',"commit":' + _NUMBER_PATTERN + rb',"time":"([^"]{%d})"' % TIME_BYTES
)  # fmt: skip
_TRAILER_SUFFIX_PATTERN = re.compile(
    rb',"prev":"' + _HASH_PATTERN + rb'","hash":"' + _HASH_PATTERN + rb'"\}\}\n'
)
_TRAILER_SUFFIX_BYTES = len(',"prev":"') + 64 + len('","hash":"') + UNHASHED_SUFFIX_BYTES
_HEADER_LINE_PATTERN = re.compile(
    rb'\{"segment":\{"format":' + _NUMBER_PATTERN + rb',"log_id":"([0-9A-Za-z._:-]{1,64})","first":'
    + _NUMBER_PATTERN + rb'(,.*)?,"prev":"' + _HASH_PATTERN + rb'"\}\}\n'
)  # fmt: skip
_KEYS_FIELD = b',"keys":'
_TOPICS_FIELD = b',"topics":'
_TOPICS_FROM_FIELD = b',"topics_from":%d'
_SEAL_FIELD = b',"seal":true'
_MEMBERS_FIELD = b',"must":{"members":'
_MEMBERSHIP_PREFIX = _MEMBERS_FIELD + b'{"number":'
"""Start of a stored membership. It cannot occur in a message, where quotes are escaped."""

_LOG_ID_PATTERN = re.compile(r"[0-9A-Za-z._:-]{1,64}")
_TRAILER_FIXED_FIELDS = frozenset(("first", "last", "epoch", "commit", "time", "prev", "hash"))
_HEADER_FIXED_FIELDS = frozenset(("format", "log_id", "first", "prev"))

_TRAILER_KEYS_AND_TOPICS_GROUP: Final = 6

TRAILER_HASH_GROUP: Final = 9
"""Number of the group in `PLAIN_TRAILER_PATTERN` that captures the batch's own hash."""

NO_KEYS: Mapping[EntryId, str] = MappingProxyType({})
"""Shared empty mapping for batches without idempotency keys."""

_encode_json = msgspec.json.Encoder().encode
# This encoder sorts the topic names by their UTF-8 bytes.
_encode_topics = msgspec.json.Encoder(order="deterministic").encode
_decode_plain_keys = msgspec.json.Decoder(dict[EntryId, str]).decode
_validate_json_syntax = msgspec.json.Decoder(msgspec.Raw).decode
_decode_topics = msgspec.json.Decoder(dict[str, tuple[EntryId, ...]]).decode


class _FirstIdAndTime(msgspec.Struct, frozen=True, gc=False):
    first: EntryId = NO_ENTRY
    time: str = ""


class BatchOrigin(_FirstIdAndTime, frozen=True, gc=False):
    """The time, authors and salt that a trailer records for its entries.

    Attributes:
        by: the name of the only author, or `Authors` if the batch has several.
        salt: 32 hex digits, or "" in batches of older versions. It prevents anyone who sees only an
            entry's hash from confirming a guess of its content.
    """

    by: str | Authors = ()
    salt: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")] = ""

    @property
    def authors(self) -> Authors:
        return ((self.first, self.by),) if isinstance(self.by, str) else self.by


_decode_origin = msgspec.json.Decoder(dict[str, BatchOrigin]).decode
_decode_timestamp = msgspec.json.Decoder(dict[str, _FirstIdAndTime]).decode

# msgspec inspects a type on first use, and crashes if two threads do that at once. Inspect it here,
# because an import runs in one thread.
msgspec.json.Decoder(Members)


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
    """

    format: int
    log_id: LogId
    first_id: EntryId
    prev: bytes
    unknown_required_fields: tuple[str, ...] = ()
    members: Members | None = None
    topics_from: EntryId = NO_ENTRY


class Trailer(msgspec.Struct, frozen=True, gc=False):
    """The parsed last line of a batch. `prev` and `hash` are in hex, and `time` is RFC 3339."""

    first_id: EntryId
    last_id: EntryId
    epoch: Epoch
    committed_id: EntryId
    time: bytes
    prev: bytes
    hash: bytes
    seal: bool = False
    keys: Mapping[EntryId, str] = NO_KEYS
    unknown_required_fields: tuple[str, ...] = ()
    members: Members | None = None
    encoded_topics: bytes = b""

    @property
    def topics(self) -> Topics:
        """The topics of the entries. They are parsed on each access and are not cached."""
        return parse_topics(self.encoded_topics, self.first_id, self.last_id)


# --- writing ------------------------------------------------------------------------------


def encode_message(text: str) -> bytes:
    """Encode `text` as a canonical JSON string, including the quotes.

    Raises:
        ValueError: `text` contains a lone surrogate, which UTF-8 cannot encode.
    """
    return _encode_json(text)


def encode_messages(texts: Iterable[str]) -> tuple[bytes, ...]:
    """Apply `encode_message` to each text. Raises: ValueError."""
    return tuple(map(_encode_json, texts))


def entry_line(id: EntryId, message: bytes) -> bytes:
    """Return the line of one entry. `message` must come from `encode_message`."""
    return b'{"id":%d,"message":%b}\n' % (id, message)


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
    topics_from: EntryId = NO_ENTRY,
    consumers: bytes = b"",
) -> bytes:
    """Encode the first line of a segment.

    Args:
        prev: the 32-byte hash of the last batch before the segment.
        members: the latest membership before the segment.
        restored_from: the id of the log that this log was restored from.
        topics_from: the first entry with a topic, if there is one before this segment.
        consumers: the encoded JSON field with consumer state, including its leading comma.
    """
    assert _LOG_ID_PATTERN.fullmatch(log_id), log_id
    return b'{"segment":{"format":%d,"log_id":"%b","first":%d%b%b%b%b,"prev":"%b"}}\n' % (
        FORMAT_VERSION,
        log_id.encode(),
        first_id,
        b',"restored_from":"%b"' % restored_from.encode() if restored_from else b"",
        _TOPICS_FROM_FIELD % topics_from if topics_from else b"",
        consumers,
        _encode_members(members) if members else b"",
        prev.hex().encode(),
    )


def trailer_until_hash(
    *,
    after: Head,
    last_id: EntryId,
    epoch: Epoch,
    committed_id: EntryId,
    time: bytes,
    keys: Mapping[EntryId, str],
    seal: bool,
    members: Members | None = None,
    topics: Topics = NO_TOPICS,
    authors: Authors = (),
    salt: bytes = b"",
    consumers: bytes = b"",
) -> bytes:
    """Encode the hashed part of a trailer, which is everything before the digits of its hash.

    Args:
        consumers: the encoded JSON field with consumer changes, including its leading comma.

    Raises:
        SizeLimitError: an idempotency key is too long.
    """
    return (
        b'{"batch":{"first":%d,"last":%d,"epoch":%d,"commit":%d,"time":"%b"%b%b%b%b%b%b%b'
        b',"prev":"%b","hash":"'
        % (
            after.last_id + 1,
            last_id,
            epoch,
            committed_id,
            time,
            b',"salt":"%b"' % hexlify(salt) if salt else b"",
            _encode_authors(authors, EntryId(after.last_id + 1)) if authors else b"",
            _KEYS_FIELD + _encode_keys(keys) if keys else b"",
            _TOPICS_FIELD + _encode_topics(topics) if topics else b"",
            consumers,
            _encode_members(members) if members else b"",
            _SEAL_FIELD if seal else b"",
            after.hash.hex().encode(),
        )
    )


def _encode_authors(authors: Authors, first_id: EntryId) -> bytes:
    [(since, name), *others] = authors
    return b',"by":' + _encode_json(authors if others or since != first_id else name)


def _encode_members(members: Members) -> bytes:
    return b"%b%b}" % (_MEMBERS_FIELD, _encode_json(members))


def _encode_keys(keys: Mapping[EntryId, str]) -> bytes:
    for entry_id, key in keys.items():
        if 4 * len(key) > KEY_BYTES_MAX and len(key.encode()) > KEY_BYTES_MAX:
            raise SizeLimitError(
                f"the idempotency key of entry {entry_id} has {len(key.encode())} bytes of UTF-8, "
                f"but the limit is {KEY_BYTES_MAX}; use a shorter key"
            )
    return _encode_json({str(entry_id): keys[entry_id] for entry_id in sorted(keys)})


# --- reading ------------------------------------------------------------------------------


def last_entry_id(lines: bytes) -> EntryId:
    """Return the id of the last entry in `lines`, which must be complete entry lines."""
    start = lines.rfind(b"\n", 0, -1) + 1 + len(ENTRY_PREFIX)
    return EntryId(int(lines[start : lines.index(b",", start)]))


def lines_with_membership(lines: bytes) -> Iterator[Header | Trailer]:
    """Yield the headers and trailers in `lines` that contain a membership.

    Raises: MalformedLineError.
    """
    offset = lines.find(_MEMBERSHIP_PREFIX)
    while offset != -1:
        start, stop = lines.rfind(b"\n", 0, offset) + 1, lines.find(b"\n", offset) + 1
        line = lines[start:stop]
        yield parse_header(line) if line.startswith(HEADER_PREFIX) else parse_trailer(line)
        offset = lines.find(_MEMBERSHIP_PREFIX, stop)


def parse_trailer(line: bytes) -> Trailer:
    """Parse any trailer line, including its newline.

    `PLAIN_TRAILER_PATTERN` is faster for the usual ones.

    Raises:
        MalformedLineError: the line is not a valid trailer.
    """
    start = _TRAILER_START_PATTERN.match(line)
    stop = _TRAILER_SUFFIX_PATTERN.fullmatch(line, max(0, len(line) - _TRAILER_SUFFIX_BYTES))
    if start is None or stop is None or start.end() > stop.start():
        raise MalformedLineError("the batch trailer is malformed")
    first, last, epoch, commit, time = start.groups()
    prev, hash_ = stop.groups()
    rest = line[start.end() : stop.start()]
    optional_fields = _parse_optional_fields(rest, _TRAILER_FIXED_FIELDS)
    seal = optional_fields.get("seal", False)
    if "seal" in optional_fields and seal is not True:
        raise MalformedLineError('the trailer\'s "seal" field must be true if it is present')
    return Trailer(
        EntryId(int(first)),
        EntryId(int(last)),
        Epoch(int(epoch)),
        EntryId(int(commit)),
        time,
        prev,
        hash_,
        bool(seal),
        _parse_keys(optional_fields, first=int(first), last=int(last)),
        *_parse_required_fields(optional_fields, rest),
        _reencode_topics(optional_fields),
    )


def without_keys_and_topics(line: bytes) -> bytes:
    """Remove the keys and topics from a trailer line, so that parsing the rest is fast."""
    plain = PLAIN_TRAILER_PATTERN.fullmatch(line)
    start, stop = (-1, -1) if plain is None else plain.span(_TRAILER_KEYS_AND_TOPICS_GROUP)
    return line if start == -1 else line[: start - 1] + line[stop:]


def parse_plain_keys_and_topics(
    encoded: bytes | None, *, first: int, last: int
) -> tuple[Mapping[EntryId, str], bytes] | None:
    """Split a group captured by `PLAIN_TRAILER_PATTERN` into keys and encoded topics.

    Returns None if the group is invalid, not canonical or not plain ASCII. The caller must then use
    `parse_trailer`.
    """
    if encoded is None:
        return NO_KEYS, b""
    if b"\\" in encoded or not encoded.isascii():
        return None
    offset = encoded.find(_TOPICS_FIELD[1:])  # a key here has no quotes, so it cannot match
    topics = b"" if offset == -1 else encoded[offset + len(_TOPICS_FIELD) - 1 :]
    if topics and not _is_json(topics):
        return None
    if offset == 0:
        return NO_KEYS, topics
    keys = _parse_plain_keys(
        encoded[len(_KEYS_FIELD) - 1 : offset - 1 if topics else None], first=first, last=last
    )
    return (
        None
        if keys is None or (topics and encoded[offset - 1 : offset] != b",")
        else (keys, topics)
    )


def _is_json(encoded: bytes) -> bool:
    try:
        _validate_json_syntax(encoded)
        encoded.decode()
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False
    return True


def parse_topics(encoded: bytes, first: int, last: int) -> Topics:
    """Parse the "topics" field of a trailer. Each entry has at most one topic.

    An invalid value counts as no topics and is not an error. The field was added to the format
    later, and older versions accept any value in it.
    """
    if not encoded:
        return NO_TOPICS
    try:
        topics = _decode_topics(encoded)
    except msgspec.DecodeError:
        return NO_TOPICS
    ids = list(chain.from_iterable(topics.values()))
    # The decoder silently drops duplicate topic names, so detect them by counting quotes. Each name
    # has exactly two, unless some quotes are escaped.
    has_each_once = encoded.count(b'"') == 2 * len(topics) or b"\\" in encoded
    are_topics = (
        bool(ids)
        and has_each_once
        and all(topics.values())
        and all(topics)
        and (
            4 * max(map(len, topics)) <= TOPIC_BYTES_MAX
            or max(len(name.encode()) for name in topics) <= TOPIC_BYTES_MAX
        )
        and first <= min(ids) <= max(ids) <= last
        and len(set(ids)) == len(ids)
        and not [
            topic_ids
            for topic_ids in topics.values()
            if len(topic_ids) > 1 and list(topic_ids) != sorted(topic_ids)
        ]
    )
    return topics if are_topics else NO_TOPICS


def parse_origin(line: bytes) -> BatchOrigin:
    """Parse a trailer's time, author and salt. If the author or salt is invalid, omit both."""
    try:
        return _decode_origin(line)["batch"]
    except msgspec.ValidationError:
        timestamp = _decode_timestamp(line)["batch"]
        return BatchOrigin(timestamp.first, timestamp.time)


def _parse_plain_keys(encoded: bytes, *, first: int, last: int) -> Mapping[EntryId, str] | None:
    try:
        keys = _decode_plain_keys(encoded)
    except msgspec.DecodeError:
        return None
    is_plain = (
        _encode_json(keys) == encoded  # rules out spaces, leading zeros and duplicate names
        and first <= min(keys) <= max(keys) <= last
        and max(map(len, keys.values())) <= KEY_BYTES_MAX  # ASCII: one byte per character
    )
    return keys if is_plain else None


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
    optional_fields = _parse_optional_fields(rest, _HEADER_FIXED_FIELDS)
    topics_from = optional_fields.get("topics_from")
    is_valid_topics_from = type(topics_from) is int and 0 < topics_from < int(first)
    return Header(
        int(version),
        LogId(log_id.decode()),
        EntryId(int(first)),
        prev,
        *_parse_required_fields(optional_fields, rest),
        topics_from=EntryId(cast(int, topics_from)) if is_valid_topics_from else NO_ENTRY,
    )


def membership_after(line: Header | Trailer, previous: Members | None) -> Members | None:
    """Return the membership in effect after `line`. `previous` was in effect before it.

    Raises:
        MalformedLineError: the membership in the line cannot follow `previous`.
    """
    if isinstance(line, Header):
        if previous not in (None, line.members):
            raise MalformedLineError("the header line does not repeat the latest membership")
        return line.members
    if line.members is None:
        return previous
    number, before = (
        line.members.sequence_number,
        0 if previous is None else previous.sequence_number,
    )
    first_id, first_before = (
        line.members.first_id,
        NO_ENTRY if previous is None else previous.first_id,
    )
    is_trim = number == before == 0 and first_id > NO_ENTRY
    if number <= before and not is_trim:
        raise MalformedLineError(
            f"membership number {number} is not above the previous number {before}"
        )
    if first_id < first_before:
        raise MalformedLineError(
            f"the log start moves back from entry {first_before} to entry {first_id}"
        )
    return line.members


def reject_newer_format(line: Header | Trailer) -> None:
    """Reject a line that requires a newer version. Call this only after checking the batch's hash.

    Raises:
        FormatError: the line has an unknown format version or an unknown field under "must".
    """
    if isinstance(line, Header) and line.format != FORMAT_VERSION:
        raise FormatError(
            f"the segment starting at id {line.first_id} is written in format {line.format}, but "
            f"this version supports format {FORMAT_VERSION}; use a newer version"
        )
    if line.unknown_required_fields:
        raise FormatError(
            f"the batch from id {line.first_id} requires "
            f"{', '.join(line.unknown_required_fields)}, which this version does not support; "
            "use a newer version"
        )


def _parse_optional_fields(rest: bytes, fixed: frozenset[str]) -> dict[str, object]:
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


def _parse_keys(
    optional_fields: Mapping[str, object], *, first: int, last: int
) -> Mapping[EntryId, str]:
    if "keys" not in optional_fields:
        return NO_KEYS
    raw_keys = optional_fields["keys"]
    if not isinstance(raw_keys, dict):
        raise MalformedLineError('the "keys" field of the batch trailer is not a JSON object')
    keys: dict[EntryId, str] = {}
    for name, key in raw_keys.items():
        if not _is_number(name) or not first <= int(name) <= last:
            raise MalformedLineError(
                f'the trailer\'s "keys" contains {name!r}, which is not an id in the batch'
            )
        if not isinstance(key, str):
            raise MalformedLineError(f"the key of entry {name} is not a string")
        try:
            size = len(key.encode())
        except UnicodeEncodeError as error:
            raise MalformedLineError(
                f"the key of entry {name} is not valid Unicode: it contains a lone surrogate"
            ) from error
        if size > KEY_BYTES_MAX:
            raise MalformedLineError(
                f"the key of entry {name} is longer than {KEY_BYTES_MAX} bytes"
            )
        keys[EntryId(int(name))] = key
    return keys


def _reencode_topics(optional_fields: Mapping[str, object]) -> bytes:
    try:
        return _encode_json(optional_fields["topics"]) if "topics" in optional_fields else b""
    except UnicodeEncodeError:
        return b""


def _is_number(name: str) -> bool:
    return name.isascii() and name.isdecimal() and name[0] != "0" and len(name) <= 16


def _parse_required_fields(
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
        encoded = _encode_members(members)[:-1]
    except (msgspec.ValidationError, UnicodeEncodeError):
        return tuple(required_fields), None
    if encoded not in rest:
        return tuple(required_fields), None
    return tuple(name for name in required_fields if name != "members"), members
