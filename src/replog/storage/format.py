"""The lines of format 1: entry, segment header, batch trailer.

PURE. docs/internals/storage-format.md is the reference; what is called canonical there is what the
functions here write, and byte for byte what the patterns here accept.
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


TIME_OF_DAY = rb"T(?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9]\.[0-9]{3}Z"
"""The pattern of what stands behind the day."""

_TIME = re.compile(rb"[0-9]{4}-[0-9]{2}-[0-9]{2}" + TIME_OF_DAY)
_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


@lru_cache(maxsize=8)
def _second(second: int) -> bytes:
    return (_UNIX_EPOCH + timedelta(seconds=second)).strftime("%Y-%m-%dT%H:%M:%S.").encode()


def format_time(time_ms: int) -> bytes:
    """Return milliseconds since 1970 as RFC 3339 in UTC, 24 bytes ending in `.123Z`."""
    second, milliseconds = divmod(time_ms, 1000)
    return b"%b%03dZ" % (_second(second), milliseconds)


@lru_cache(maxsize=8)
def parse_time(time: bytes) -> int:
    """Return the milliseconds since 1970 of a time as `format_time` writes it.

    Raises:
        ValueError: there is no such day or time of day, or the form is another.
    """
    if not _TIME.fullmatch(time):
        raise ValueError(f"not of the form 2026-11-22T22:10:00.123Z: {time!r}")
    since = datetime.fromisoformat(time[:-1].decode()).replace(tzinfo=UTC) - _UNIX_EPOCH
    return since // timedelta(milliseconds=1)


@lru_cache(maxsize=64)
def is_day(date: bytes) -> bool:
    """Say whether `date` (2026-11-22) is a day of the calendar."""
    try:
        parse_time(date + b"T00:00:00.000Z")
    except ValueError:
        return False
    return True


def is_time(time: bytes) -> bool:
    """Say whether `time` has the one form that format 1 knows. Such times sort as bytes."""
    return _TIME.fullmatch(time) is not None and is_day(time[:10])


# --- lines ------------------------------------------------------------------------------


FORMAT = 1

KEY_BYTES_MAX = 255
"""Longest idempotency key, in bytes of UTF-8."""

TOPIC_BYTES_MAX = 255
"""Longest name of a topic, in bytes of UTF-8."""

BATCH_BYTES_MAX = 32 * 1024 * 1024
"""Longest batch, from the end of the trailer before it to the end of its own."""

SALT_BYTES = 16

NUMBER_MAX = 2**53 - 1
"""Highest id and epoch: what every JSON reader reads exactly (RFC 7493, section 2.2)."""

HEADER_BEGINNING = b'{"segment":{'
ENTRY_BEGINNING = b'{"id":'
TRAILER_BEGINNING = b'{"batch":{'
TOPICS_BEGINNING = b',"topics":{'
"""Occurs only in trailers, because a quotation mark in a message or a key is escaped."""

ENTRY_END = b"}\n"
"""Occurs only at the end of a line, because a newline in a message is escaped."""

LINE_END = b'"}}\n'
HASH_AND_END_BYTES = 64 + len(LINE_END)
"""What stands after the hashed bytes of a batch: the hash's digits and the line's end."""

TIME_BYTES = 24
"""A time as `timestamps.format_time` writes it."""

TRAILER_BYTES_MIN = (
    len('{"batch":{"first":1,"last":1,"epoch":1,"commit":0,"time":"')
    + TIME_BYTES
    + len('","prev":"","hash":"')
    + 64
    + HASH_AND_END_BYTES
)
"""No trailer line is shorter, its newline counted."""

_NUMBER = rb"(0|[1-9][0-9]{0,15})"
_HASH = rb"([0-9a-f]{64})"

_PLAIN_TEXT = rb'"[^"\\\x00-\x1f\x7f-\xff]++"'
_PLAIN_AUTHOR = rb"\[[1-9][0-9]{0,15},(?:null|" + _PLAIN_TEXT + rb")\]"
_PLAIN_AUTHORS = rb"(?:%b|\[%b(?:,%b)*+\])" % (_PLAIN_TEXT, _PLAIN_AUTHOR, _PLAIN_AUTHOR)

PLAIN_TRAILER = re.compile(
    rb'\{"batch":\{"first":' + _NUMBER + rb',"last":' + _NUMBER + rb',"epoch":' + _NUMBER
    + rb',"commit":' + _NUMBER + rb',"time":"(.{10}' + TIME_OF_DAY + rb')"'
    + rb'(?:,"salt":"[0-9a-f]{32}")?(?:,"by":' + _PLAIN_AUTHORS + rb")?"
    + rb'(?:,("(?:keys|topics)":\{.+\}))?(,"seal":true)?'
    + rb',"prev":"(.{64})","hash":"(.{64})"\}\}\n'
)  # fmt: skip
"""A trailer that carries nothing special but salt, authors, keys and topics: nearly all.

The day and both hashes are still to be compared: with dots for them it costs a fifth of the
exact pattern. Keys and topics are `plain_terms`'s to read.
"""

_TRAILER_START = re.compile(
    rb'\{"batch":\{"first":' + _NUMBER + rb',"last":' + _NUMBER + rb',"epoch":' + _NUMBER
    + rb',"commit":' + _NUMBER + rb',"time":"([^"]{%d})"' % TIME_BYTES
)  # fmt: skip
_TRAILER_STOP = re.compile(rb',"prev":"' + _HASH + rb'","hash":"' + _HASH + rb'"\}\}\n')
_TRAILER_STOP_BYTES = len(',"prev":"') + 64 + len('","hash":"') + HASH_AND_END_BYTES
_ANY_HEADER = re.compile(
    rb'\{"segment":\{"format":' + _NUMBER + rb',"log_id":"([0-9A-Za-z._:-]{1,64})","first":'
    + _NUMBER + rb'(,.*)?,"prev":"' + _HASH + rb'"\}\}\n'
)  # fmt: skip
_KEYS = b',"keys":'
_TOPICS = b',"topics":'
_TOPICS_FROM = b',"topics_from":%d'
_SEAL = b',"seal":true'
_MEMBERS = b',"must":{"members":'
_LIST = _MEMBERS + b'{"number":'
"""Begins each list of nodes, and stands nowhere else: a quotation mark in a text is escaped."""

_LOG_ID = re.compile(r"[0-9A-Za-z._:-]{1,64}")
_TRAILER_FIXED = frozenset(("first", "last", "epoch", "commit", "time", "prev", "hash"))
_HEADER_FIXED = frozenset(("format", "log_id", "first", "prev"))

TRAILER_GROUPS_HASH: Final = 9
"""The group of `PLAIN_TRAILER` that is the batch's own hash."""

NO_KEYS: Mapping[EntryId, str] = MappingProxyType({})
"""What nearly all batches have, shared."""

_encode_json = msgspec.json.Encoder().encode
_encode_topics = msgspec.json.Encoder(order="deterministic").encode  # as their UTF-8 sorts
_decode_plain_keys = msgspec.json.Decoder(dict[EntryId, str]).decode
_skip_json = msgspec.json.Decoder(msgspec.Raw).decode
_decode_topics = msgspec.json.Decoder(dict[str, tuple[EntryId, ...]]).decode


class _When(msgspec.Struct, frozen=True, gc=False):
    first: EntryId = NO_ENTRY
    time: str = ""


class Origin(_When, frozen=True, gc=False):
    """What a trailer says of where its entries, from `first` on, come from.

    Attributes:
        by: who appended all of them; else as `Authors`.
        salt: 32 hex digits, "" in logs of before. Whoever lacks them cannot guess an entry and
            prove the guess by a hash of it.
    """

    by: str | Authors = ()
    salt: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")] = ""

    @property
    def authors(self) -> Authors:
        return ((self.first, self.by),) if isinstance(self.by, str) else self.by


_decode_origin = msgspec.json.Decoder(dict[str, Origin]).decode
_decode_when = msgspec.json.Decoder(dict[str, _When]).decode

# msgspec looks at a type when it meets it first, and crashes where two threads do so at once. An
# import runs in one thread.
msgspec.json.Decoder(Members)


class LimitError(ReplogError):
    """A key or a batch is longer than format 1 allows; nothing was stored."""


class LineError(ReplogError):
    """A line that is not what format 1 says; its text is the reason."""


class Header(msgspec.Struct, frozen=True, gc=False):
    """What a segment's first line says. `prev` is the hash of the log before it, in hex.

    `members` is the newest list of nodes before it, `topics_from` the first entry with a topic; 0
    where none is known.
    """

    format: int
    log_id: LogId
    first_id: EntryId
    prev: bytes
    unknown_musts: tuple[str, ...] = ()
    members: Members | None = None
    topics_from: EntryId = NO_ENTRY


class Trailer(msgspec.Struct, frozen=True, gc=False):
    """What a batch's last line says. `prev` and `hash` are hex digits, `time` is RFC 3339."""

    first_id: EntryId
    last_id: EntryId
    epoch: Epoch
    committed_id: EntryId
    time: bytes
    prev: bytes
    hash: bytes
    seal: bool = False
    keys: Mapping[EntryId, str] = NO_KEYS
    unknown_musts: tuple[str, ...] = ()
    members: Members | None = None
    topics_written: bytes = b""

    @property
    def topics(self) -> Topics:
        """The topics of its entries, read anew each time: who only verifies does not need them."""
        return topics_in(self.topics_written, self.first_id, self.last_id)


# --- writing ------------------------------------------------------------------------------


def encode_message(text: str) -> bytes:
    """Return `text` as a compact JSON string in canonical form, quotes included.

    Raises:
        ValueError: `text` holds a lone surrogate, which UTF-8 cannot write.
    """
    return _encode_json(text)


def encode_messages(texts: Iterable[str]) -> tuple[bytes, ...]:
    """Return each of `texts` as `encode_message` does. Raises: ValueError."""
    return tuple(map(_encode_json, texts))


def entry_line(id: EntryId, message: bytes) -> bytes:
    """Return the line of one entry; `message` is a JSON string as `encode_message` makes."""
    return b'{"id":%d,"message":%b}\n' % (id, message)


def entry_beginning(id: int) -> bytes:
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
    """Return a segment's first line.

    Args:
        prev: the hash of the batch before it, 32 bytes.
        members: the newest list of nodes before it.
        restored_from: the log whose entries this one begins with.
        topics_from: the first entry with a topic, all of them being before this segment.
        consumers: the member that tells of them, with the comma before it.
    """
    assert _LOG_ID.fullmatch(log_id), log_id
    return b'{"segment":{"format":%d,"log_id":"%b","first":%d%b%b%b%b,"prev":"%b"}}\n' % (
        FORMAT,
        log_id.encode(),
        first_id,
        b',"restored_from":"%b"' % restored_from.encode() if restored_from else b"",
        _TOPICS_FROM % topics_from if topics_from else b"",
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
    """Return a trailer up to where the digits of its hash begin.

    Args:
        consumers: the member that tells of them, with the comma before it.

    Raises:
        LimitError: a key is too long.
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
            _KEYS + _encode_keys(keys) if keys else b"",
            _TOPICS + _encode_topics(topics) if topics else b"",
            consumers,
            _encode_members(members) if members else b"",
            _SEAL if seal else b"",
            after.hash.hex().encode(),
        )
    )


def _encode_authors(authors: Authors, first_id: EntryId) -> bytes:
    [(since, name), *others] = authors
    return b',"by":' + _encode_json(authors if others or since != first_id else name)


def _encode_members(members: Members) -> bytes:
    return b"%b%b}" % (_MEMBERS, _encode_json(members))


def _encode_keys(keys: Mapping[EntryId, str]) -> bytes:
    for entry_id, key in keys.items():
        if 4 * len(key) > KEY_BYTES_MAX and len(key.encode()) > KEY_BYTES_MAX:
            raise LimitError(
                f"the idempotency key of entry {entry_id} has {len(key.encode())} bytes of UTF-8, "
                f"{KEY_BYTES_MAX} is the most; use a shorter one"
            )
    return _encode_json({str(entry_id): keys[entry_id] for entry_id in sorted(keys)})


# --- reading ------------------------------------------------------------------------------


def id_of_last(lines: bytes) -> EntryId:
    """Return the id of the last of at least one whole entry line."""
    start = lines.rfind(b"\n", 0, -1) + 1 + len(ENTRY_BEGINNING)
    return EntryId(int(lines[start : lines.index(b",", start)]))


def lines_with_lists(lines: bytes) -> Iterator[Header | Trailer]:
    """Yield each of some whole lines that carries a list of nodes. Raises: LineError."""
    at = lines.find(_LIST)
    while at != -1:
        start, stop = lines.rfind(b"\n", 0, at) + 1, lines.find(b"\n", at) + 1
        line = lines[start:stop]
        yield parse_header(line) if line.startswith(HEADER_BEGINNING) else parse_trailer(line)
        at = lines.find(_LIST, stop)


def parse_trailer(line: bytes) -> Trailer:
    """Return what a trailer line says, whatever it carries; `line` ends in its newline.

    See `PLAIN_TRAILER` for the quick way.

    Raises:
        LineError: it is no trailer of format 1.
    """
    start = _TRAILER_START.match(line)
    stop = _TRAILER_STOP.fullmatch(line, max(0, len(line) - _TRAILER_STOP_BYTES))
    if start is None or stop is None or start.end() > stop.start():
        raise LineError("the trailer has not the form of format 1")
    first, last, epoch, commit, time = start.groups()
    prev, hash_ = stop.groups()
    rest = line[start.end() : stop.start()]
    extra = _members(rest, _TRAILER_FIXED)
    seal = extra.get("seal", False)
    if "seal" in extra and seal is not True:
        raise LineError('the trailer\'s "seal" is not true')
    return Trailer(
        EntryId(int(first)),
        EntryId(int(last)),
        Epoch(int(epoch)),
        EntryId(int(commit)),
        time,
        prev,
        hash_,
        bool(seal),
        _keys(extra, first=int(first), last=int(last)),
        *_musts(extra, rest),
        _topics(extra),
    )


def plain_terms(
    written: bytes | None, *, first: int, last: int
) -> tuple[Mapping[EntryId, str], bytes] | None:
    """Return the keys that the group of `PLAIN_TRAILER` for both holds, and the topics as they are.

    None leaves it to `parse_trailer`: they are not plain ASCII, written in another way than a
    writer writes them, or wrong.
    """
    if written is None:
        return NO_KEYS, b""
    if b"\\" in written or not written.isascii():
        return None
    at = written.find(_TOPICS[1:])  # no key holds a quotation mark: it would be escaped
    topics = b"" if at == -1 else written[at + len(_TOPICS) - 1 :]
    if topics and not _is_json(topics):
        return None
    if at == 0:
        return NO_KEYS, topics
    keys = _plain_keys(written[len(_KEYS) - 1 : at - 1 if topics else None], first=first, last=last)
    return None if keys is None or (topics and written[at - 1 : at] != b",") else (keys, topics)


def _is_json(written: bytes) -> bool:
    try:
        _skip_json(written)
        written.decode()
    except (msgspec.DecodeError, UnicodeDecodeError):
        return False
    return True


def topics_in(written: bytes, first: int, last: int) -> Topics:
    """Return the topics of a trailer, of which each entry has one at the most.

    None at all where they are something else: they came to the format later, and a reader that
    does not know them keeps and ignores anything.
    """
    if not written:
        return NO_TOPICS
    try:
        topics = _decode_topics(written)
    except msgspec.DecodeError:
        return NO_TOPICS
    ids = list(chain.from_iterable(topics.values()))
    # The decoder hides a repeated name. Quotes only delimit names, unless some are escaped.
    has_each_once = written.count(b'"') == 2 * len(topics) or b"\\" in written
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
        and not [its for its in topics.values() if len(its) > 1 and list(its) != sorted(its)]
    )
    return topics if are_topics else NO_TOPICS


def origin_in(line: bytes) -> Origin:
    """Return what a trailer line says of it; no author and no salt where one has another form."""
    try:
        return _decode_origin(line)["batch"]
    except msgspec.ValidationError:
        when = _decode_when(line)["batch"]
        return Origin(when.first, when.time)


def _plain_keys(written: bytes, *, first: int, last: int) -> Mapping[EntryId, str] | None:
    try:
        keys = _decode_plain_keys(written)
    except msgspec.DecodeError:
        return None
    is_plain = (
        _encode_json(keys) == written  # no space, no 0 before a number, no name twice
        and first <= min(keys) <= max(keys) <= last
        and max(map(len, keys.values())) <= KEY_BYTES_MAX  # a character is a byte
    )
    return keys if is_plain else None


def parse_header(line: bytes) -> Header:
    """Return what a segment's first line says; `line` ends in its newline.

    A format other than 1 is no error here: whether the line is to be believed is known
    only when the hash of its batch has been compared.

    Raises:
        LineError: it is no header line.
    """
    match = _ANY_HEADER.fullmatch(line)
    if match is None:
        raise LineError("the segment's header line has not the form of format 1")
    version, log_id, first, rest, prev = match.groups(b"")
    extra = _members(rest, _HEADER_FIXED)
    since = extra.get("topics_from")
    is_given = type(since) is int and 0 < since < int(first)
    return Header(
        int(version),
        LogId(log_id.decode()),
        EntryId(int(first)),
        prev,
        *_musts(extra, rest),
        topics_from=EntryId(cast(int, since)) if is_given else NO_ENTRY,
    )


def list_behind(line: Header | Trailer, known: Members | None) -> Members | None:
    """Return the newest list of nodes behind a line; `known` is the newest known one before it.

    Raises:
        LineError: it is not the one that may stand there.
    """
    if isinstance(line, Header):
        if known not in (None, line.members):
            raise LineError("the header line does not repeat the newest list of nodes")
        return line.members
    if line.members is None:
        return known
    number, before = line.members.number, 0 if known is None else known.number
    first_id, first_before = line.members.first_id, NO_ENTRY if known is None else known.first_id
    is_trim = number == before == 0 and first_id > NO_ENTRY
    if number <= before and not is_trim:
        raise LineError(f"its list of nodes has the number {number}, {before} stands before it")
    if first_id < first_before:
        raise LineError(f"its log begins with entry {first_id}, and began with {first_before}")
    return line.members


def refuse_unknown(line: Header | Trailer) -> None:
    """Stop a reader that does not understand what it must (only after the hash agreed).

    Raises:
        FormatError: the line asks for something that this version does not know.
    """
    if isinstance(line, Header) and line.format != FORMAT:
        raise FormatError(
            f"the segment from id {line.first_id} on is written in format {line.format}, this "
            f"version knows format {FORMAT}; use a newer version"
        )
    if line.unknown_musts:
        raise FormatError(
            f"the batch from id {line.first_id} on needs {', '.join(line.unknown_musts)} to be "
            "understood, which this version does not; use a newer version"
        )


def _members(rest: bytes, fixed: frozenset[str]) -> dict[str, object]:
    """Return the members between a line's fixed ones; any JSON, no name twice."""
    if not rest:
        return {}
    if not rest.startswith(b","):
        raise LineError("the line has not the form of format 1")
    try:
        members = json.loads(
            (b"{" + rest[1:] + b"}").decode(),
            object_pairs_hook=_without_duplicates,
            parse_constant=_refuse_constant,
            parse_int=_number,
        )
    except (ValueError, RecursionError) as error:
        raise LineError(f"a member of the line is no JSON: {error}") from error
    assert isinstance(members, dict), members
    if not members:
        raise LineError("a comma of the line has no member behind it")
    if not fixed.isdisjoint(members):
        raise LineError(f"the line says {sorted(fixed & members.keys())} twice")
    return cast(dict[str, object], members)


def _without_duplicates(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError("a name stands twice in one object")
    return members


def _number(digits: str) -> float:
    """Return a number: `int` refuses some of thousands of digits, JSON does not."""
    return int(digits) if len(digits) <= len(str(NUMBER_MAX)) else float(digits)


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is no JSON")


def _keys(extra: Mapping[str, object], *, first: int, last: int) -> Mapping[EntryId, str]:
    if "keys" not in extra:
        return NO_KEYS
    members = extra["keys"]
    if not isinstance(members, dict):
        raise LineError('the trailer\'s "keys" is no object')
    keys: dict[EntryId, str] = {}
    for name, key in members.items():
        if not _is_number(name) or not first <= int(name) <= last:
            raise LineError(f'the trailer\'s "keys" names {name!r}, no id of its batch')
        if not isinstance(key, str):
            raise LineError(f"the key of entry {name} is no string")
        try:
            size = len(key.encode())
        except UnicodeEncodeError as error:
            raise LineError(f"the key of entry {name} holds a lone surrogate") from error
        if size > KEY_BYTES_MAX:
            raise LineError(f"the key of entry {name} is longer than {KEY_BYTES_MAX} bytes")
        keys[EntryId(int(name))] = key
    return keys


def _topics(extra: Mapping[str, object]) -> bytes:
    try:
        return _encode_json(extra["topics"]) if "topics" in extra else b""
    except UnicodeEncodeError:
        return b""


def _is_number(name: str) -> bool:
    return name.isascii() and name.isdecimal() and name[0] != "0" and len(name) <= 16


def _musts(extra: Mapping[str, object], rest: bytes) -> tuple[tuple[str, ...], Members | None]:
    """Return the names under "must" that this version does not know, and the list of nodes.

    One that a writer of this version would write in another way is unknown, too.
    """
    if "must" not in extra:
        return (), None
    musts = extra["must"]
    if not isinstance(musts, dict):
        raise LineError('the line\'s "must" is no object')
    try:
        members = msgspec.convert(musts.get("members"), Members)
        written = _encode_members(members)[:-1]
    except (msgspec.ValidationError, UnicodeEncodeError):
        return tuple(musts), None
    if written not in rest:
        return tuple(musts), None
    return tuple(name for name in musts if name != "members"), members
