"""The body of an append: one message as JSON or as plain text, or a batch of them.

PURE. A batch is read by msgspec, at a third of the cost of the strict reader. That one has the last
word wherever msgspec refuses, or a count of quotes cannot prove that no member is given twice, and
says what is wrong in which line. It reads single messages alone: there msgspec would save 2 % of a
request.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, count
from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from replog.core.types import EntryId
from replog.core.write_concern import WriteConcern
from replog.http.api_schema import Schema, or_null, reference
from replog.http.json_body import (
    BodyKind,
    NotStrictError,
    after_spaces,
    decode_object,
    from_powershell,
    kind_of,
    quoted,
    refuse_utf_16,
    scan_members,
    scan_scalar,
    without_nulls,
)
from replog.http.limits import Limits
from replog.http.problems import ProblemError, refusal
from replog.http.routes.append_options import (
    KEY,
    SPELLINGS,
    TERMS,
    TOPIC,
    AppendOptions,
    agreed_terms,
    are_plain_topics,
    key_fault,
    terms_of_headers,
    topic_fault,
)
from replog.node.status import says
from replog.storage.format import encode_message, encode_messages

EXAMPLE = '{"message": "hello"}'

_OPTIONAL = tuple(term.name for term in TERMS)
FIELDS = ("message", *_OPTIONAL)

_NO_TERMS = AppendOptions()

_SPACE = b" \t\r\n"

PLAIN_BODY = re.compile(
    rb'[ \t\r\n]*+\{[ \t\r\n]*+"message"[ \t\r\n]*+:[ \t\r\n]*+'
    rb'("[^"\\\x00-\x1f\x80-\xff]*+")[ \t\r\n]*+\}[ \t\r\n]*+'
)
"""Nearly every append: one message of ASCII, which stands there as the log holds it."""

_MAYBE_ENTRIES = 4
"""As many times its limit of entries may a batch seem to have and still be read at once: more
are counted while they are read, so that nobody makes the node hold a million of them."""


class AppendRequest(msgspec.Struct, frozen=True, gc=False):
    """Messages as JSON strings (encoded, quotes included), and on which terms to store them.

    Attributes:
        concern: None is the default of the node's configuration.
        timeout_s: 0 answers as soon as it is stored; None waits without limit.
        keys, expect, topics: as in `replog.core.events.AppendRequested`.
        is_batch: it was sent as several messages, be it one, and is answered so.
        author: the name of the token that was shown with it.
    """

    messages: tuple[bytes, ...]
    concern: WriteConcern | None
    timeout_s: float | None
    keys: tuple[str | None, ...] = ()
    expect: EntryId | None = None
    is_batch: bool = False
    topics: tuple[str | None, ...] = ()
    author: str | None = None


_MESSAGE = says(
    "A string, or any other JSON, which is stored as its compact text. At most 1 MiB of UTF-8 by "
    "default.",
    type=["string", "object", "array", "number", "boolean", "null"],
)


class BatchEntry(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One entry of a batch. What is said of the whole batch stands in the query or in headers."""

    message: Annotated[str, _MESSAGE]
    key: Annotated[str | UnsetType, says(KEY.meaning, **or_null(KEY.schema))] = UNSET
    topic: Annotated[str | UnsetType, says(TOPIC.meaning, **or_null(TOPIC.schema))] = UNSET


APPEND_SCHEMA: Schema = {
    "type": "object",
    "description": "One message, and how it is to be stored.",
    "required": ["message"],
    "additionalProperties": False,
    "properties": {
        "message": {"description": _MESSAGE.description, **(_MESSAGE.extra_json_schema or {})},
        **{term.name: {"description": term.meaning, **or_null(term.schema)} for term in TERMS},
    },
    "not": {
        "anyOf": [{"required": [a.name, b.name]} for a, b in combinations(SPELLINGS, 2)],
    },
    "example": {"message": "This is a test log entry."},
}

BATCH_SCHEMA: Schema = {
    "type": "array",
    "description": "Entries to append together: all or none, with consecutive ids. At most "
    "10,000 entries and 16 MiB by default. No key stands in it twice.",
    "items": reference(BatchEntry),
    "minItems": 1,
    "example": [{"message": "order 17 paid"}, {"message": "order 17 shipped"}],
}


def parse_append(
    body: bytes,
    kind: BodyKind,
    query: bytes,
    headers: Iterable[tuple[bytes, bytes]],
    limits: Limits,
) -> AppendRequest:
    """Return what body, query and headers ask for together.

    Args:
        headers: only needed where a term of the append stands in one.

    Raises:
        ProblemError: malformed-json, malformed-text, bad-field, bad-parameter, bad-header,
            bad-write-concern, too-large; with the member `line` where one entry of a batch is
            the reason.
    """
    if kind is BodyKind.LINES or (kind is BodyKind.JSON and body.lstrip(_SPACE).startswith(b"[")):
        return _parse_batch(_Batch(body, kind is BodyKind.LINES), query, headers, limits)
    fields: Mapping[str, object] = {}
    if kind is BodyKind.TEXT:
        text = _read_text(body)
    else:
        fields = decode_object(body, known=FIELDS, example=EXAMPLE)
        if not isinstance(fields.get("message", ""), str):
            fields = decode_object(_with_text(body), known=FIELDS, example=EXAMPLE)
        fields = without_nulls(fields, of=_OPTIONAL)
        text = _message_in(fields)
    message = encode_text(text, limits)
    if len(fields) <= 1 and not query:  # nearly every append
        terms = terms_of_headers(headers) if headers else _NO_TERMS
    else:
        terms = agreed_terms(fields, query, headers)
    return one_append(message, terms)


def one_append(message: bytes, terms: AppendOptions) -> AppendRequest:
    """Return the append of one message on these terms."""
    keys = () if terms.key is None else (terms.key,)
    topics = () if terms.topic is None else (terms.topic,)
    given = terms.concern, terms.timeout_s, keys, terms.expect
    return AppendRequest((message,), *given, topics=topics)


# --- one message ---------------------------------------------------------------------------


def _read_text(body: bytes) -> str:
    if not body:
        raise refusal(
            "malformed-text",
            'The body is empty. To append an empty message, send {"message": ""} as JSON.',
        )
    refuse_utf_16("malformed-text", body)
    try:
        return body.decode()
    except UnicodeDecodeError as error:
        raise refusal(
            "malformed-text",
            f"The body is not UTF-8: byte 0x{body[error.start]:02x} at offset {error.start}. "
            f"{from_powershell('text/plain')}.",
        ) from error


def _message_in(fields: Mapping[str, object]) -> str:
    """Return the message, a string, of an object that has no other fields than an append takes."""
    text = fields.get("message")
    if isinstance(text, str) and len(fields) == 1:
        return text
    for name in fields:
        if name not in FIELDS:
            raise refusal(
                "bad-field",
                f"The field {quoted(name)} is unknown: an append takes {', '.join(FIELDS[:6])}.",
                field=quoted(name)[1:-1],
            )
    if not isinstance(text, str):
        agreed_terms(fields, b"")  # another field may be why no more was read
        what = f"is missing. Send it as in {EXAMPLE}"
        raise refusal("bad-field", f'The field "message" {what}.', field="message")
    return text


class _GivenEntry(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """An entry of a batch, nothing in it read."""

    message: msgspec.Raw
    key: msgspec.Raw | UnsetType = UNSET
    topic: msgspec.Raw | UnsetType = UNSET


_TERM_NAMES = [(name, msgspec.Raw | UnsetType, UNSET) for name in FIELDS[1:]]
_GivenAppend = msgspec.defstruct(
    "_GivenAppend", [("message", msgspec.Raw), *_TERM_NAMES], forbid_unknown_fields=True, gc=False
)


def _with_text(body: bytes) -> bytes:
    """Return the object of an append whose message is any JSON as one whose message is its text.

    Raises: ProblemError: bad-field.
    """
    try:
        return _texts_in(body, [msgspec.json.decode(body, type=_GivenAppend)])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        what = f"is JSON that cannot be kept, or what stands beside it is unknown: {error}"
        raise refusal("bad-field", f'The field "message" {what}.', field="message") from error


def _texts_in(body: bytes, given: Iterable[msgspec.Struct]) -> bytes:
    """Return the objects in `body`, a line each, with compact JSON as text where that is no string.

    Raises: msgspec.DecodeError.
    """
    lines, size = [], 0
    for one in given:
        members = []
        for name, value in msgspec.structs.asdict(one).items():
            if value is UNSET:
                continue
            compact = msgspec.json.format(bytes(value), indent=-1)
            size += len(name) + len(compact) + len('"":,')
            if name != "message" and compact == b"null":
                continue
            if name == "message" and not compact.startswith(b'"'):
                compact = msgspec.json.encode(compact.decode())
            members.append(b'"%b":%b' % (name.encode(), compact))
        lines.append(b"{%b}" % b",".join(members))
    brackets = len("[]") if body.lstrip(_SPACE).startswith(b"[") else 0
    separators = len(lines) - 1 if brackets else 0
    if len(msgspec.json.format(body, indent=-1)) != size + len(lines) + separators + brackets:
        raise msgspec.DecodeError("a member is given twice")
    return b"\n".join(lines)


def encode_text(text: str, limits: Limits) -> bytes:
    """Return `text` as the log holds it.

    Raises:
        ProblemError: malformed-json for a lone surrogate, too-large.
    """
    try:
        message = encode_message(text)
        size = len(message) - 2  # never less than the message's own UTF-8
        if size > limits.message_bytes_max:
            size = len(text.encode())
    except UnicodeEncodeError as error:
        raise refusal(
            "malformed-json",
            "The message holds a lone surrogate (\\ud800 to \\udfff without its other half), "
            "which is no character. Send the character itself, or both halves.",
        ) from error
    if size > limits.message_bytes_max:
        raise refusal(
            "too-large",
            f"The message is {size} bytes of UTF-8, and the limit is "
            f"{limits.message_bytes_max}. Split it.",
            limit=limits.message_bytes_max,
        )
    return message


# --- several messages ----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Batch:
    """The body of a batch, and how it is written.

    Attributes:
        is_lines: an object a line; else one array.
    """

    body: bytes
    is_lines: bool

    @property
    def noun(self) -> str:
        return "line" if self.is_lines else "entry"

    @property
    def how(self) -> str:
        """What a correct body is, for a problem's detail."""
        if self.is_lines:
            return f"Send one JSON object a line, such as {EXAMPLE}."
        return f"Send an array of JSON objects, such as [{EXAMPLE}]."

    def refuse(self, name: str, line: int, what: str, **members: object) -> ProblemError:
        """Return the problem `name` of the entry that is the `line`-th, counted from 1."""
        return refusal(name, f"In {self.noun} {line}: {what}", line=line, **members)


_array_of = msgspec.json.Decoder(list[BatchEntry]).decode
_line_of = msgspec.json.Decoder(BatchEntry).decode
_given_array_of = msgspec.json.Decoder(list[_GivenEntry]).decode
_given_line_of = msgspec.json.Decoder(_GivenEntry).decode


def _parse_batch(
    batch: _Batch, query: bytes, headers: Iterable[tuple[bytes, bytes]], limits: Limits
) -> AppendRequest:
    size_max = limits.batch_body_bytes_max
    if len(batch.body) > size_max:
        what = f"The body is larger than {size_max} bytes, which is the limit of a batch. Split it."
        raise refusal("too-large", what, limit=size_max)
    terms = agreed_terms({}, query, headers)
    entries = _read_quickly(batch, limits.batch_entries_max)
    if entries is None:
        entries = _read_with_json(batch, limits.batch_entries_max)
    if entries is None:
        entries = _read_strictly(batch, limits.batch_entries_max)
    messages = _encoded(batch, entries, limits)
    keys = _keys(batch, entries, terms.key)
    topics = _topics(batch, entries, terms.topic)
    if terms.expect is not None and len(set(topics)) > 1:
        raise refusal(
            "bad-parameter",
            "A batch with expect is of one topic, or of none: the id is that of its last entry. "
            "Send one batch for each topic.",
            parameter="expect",
        )
    return AppendRequest(
        messages,
        terms.concern,
        terms.timeout_s,
        keys,
        terms.expect,
        is_batch=True,
        topics=topics,
    )


# --- the quick reader ----------------------------------------------------------------------


def _read_quickly(batch: _Batch, entries_max: int) -> list[BatchEntry] | None:
    """Return the entries; None where the strict reader is to decide."""
    body = batch.body
    try:
        if batch.is_lines:
            lines = body.rstrip(_SPACE).split(b"\n", entries_max)
            entries = [*map(_line_of, lines)]
        elif _may_be_many(body, _MAYBE_ENTRIES * entries_max):
            return None
        else:
            entries = _array_of(body)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
    is_proper = 1 <= len(entries) <= entries_max and _has_each_member_once(body, entries)
    return entries if is_proper else None


def _read_with_json(batch: _Batch, entries_max: int) -> list[BatchEntry] | None:
    """Return the entries where messages are any JSON; None where the strict reader is to decide."""
    body = batch.body
    try:
        if batch.is_lines:
            given = body.rstrip(_SPACE).split(b"\n", entries_max)
            lines = [_texts_in(line, [_given_line_of(line)]) for line in given]
            return _read_quickly(_Batch(b"\n".join(lines), is_lines=True), entries_max)
        if _may_be_many(body, _MAYBE_ENTRIES * entries_max):
            return None
        lines_of_array = _texts_in(body, _given_array_of(body))
        return _read_quickly(_Batch(lines_of_array, is_lines=True), entries_max)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def _may_be_many(body: bytes, count: int) -> bool:
    """Whether the reader might make more than `count` entries."""
    return len(body) > count * len('{"message":""},') and body.count(b"}") > count


def _has_each_member_once(body: bytes, entries: Sequence[BatchEntry]) -> bool:
    r"""Whether it is sure that no entry gives a member twice, which msgspec does not say.

    Names and values of all members are strings, so each member has four quotes. Those inside
    of strings are written `\"`, a quote too, or `\u0022`, counted here as one; text that only
    looks like the latter makes the count too high, and leaves it to the strict reader.
    """
    terms = [entry.key for entry in entries] + [entry.topic for entry in entries]
    members = 3 * len(entries) - terms.count(UNSET)
    quotes = body.count(b'"')
    if b"\\" in body:
        quotes += body.count(b"\\u0022")
        quotes -= sum([entry.message.count('"') for entry in entries])
        quotes -= sum([term.count('"') for term in terms if isinstance(term, str)])
    return quotes == 4 * members


# --- the strict reader ---------------------------------------------------------------------


def _read_strictly(batch: _Batch, entries_max: int) -> list[BatchEntry]:
    """Return the entries of `batch`, at least one.

    Raises:
        ProblemError: malformed-json, bad-field, too-large.
    """
    refuse_utf_16("malformed-json", batch.body)
    entries: list[BatchEntry] = []
    for line, entry in _lines(batch, entries_max) if batch.is_lines else _elements(batch):
        if entry is None or line > entries_max:
            raise refusal(
                "too-large",
                f"The batch has more than {entries_max} entries, which is the limit. Send "
                "several batches.",
                limit=entries_max,
            )
        entries.append(entry)
    return entries


def _lines(batch: _Batch, entries_max: int) -> Iterator[tuple[int, BatchEntry | None]]:
    """Yield the entry of each line with its number, and None for one more than allowed."""
    body = batch.body.rstrip(_SPACE)
    if not body:
        raise refusal("malformed-json", f"The body holds no entry. {batch.how}")
    for line, raw in enumerate(body.split(b"\n", entries_max), start=1):
        if line > entries_max:
            yield line, None
            return
        try:
            text = raw.decode()
        except UnicodeDecodeError as error:
            raise _not_utf8(batch, line, raw, error) from error
        start = after_spaces(text, 0)
        if start == len(text):
            raise batch.refuse("malformed-json", line, f"it is empty. {batch.how}")
        entry, end = _scan(batch, line, text, start)
        if after_spaces(text, end) != len(text):
            raise batch.refuse(
                "malformed-json",
                line,
                f"more stands behind column {end} (curl keeps line ends with --data-binary, not "
                f"with -d). {batch.how}",
            )
        yield line, entry


def _elements(batch: _Batch) -> Iterator[tuple[int, BatchEntry]]:
    """Yield each element of the array with its place."""
    body = batch.body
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
    for line in count(1):
        entry, at = _scan(batch, line, text, at)
        if at > bad_at and not_utf8 is not None:
            raise _not_utf8(batch, line, body, not_utf8) from not_utf8
        yield line, entry
        at = after_spaces(text, at)
        if not text.startswith(",", at):
            break
        at = after_spaces(text, at + 1)
    if not text.startswith("]", at) or after_spaces(text, at + 1) != len(text):
        what = "neither another entry nor the end of the array and the body stands behind it"
        raise batch.refuse("malformed-json", line, f"{what}. {batch.how}")


def _scan(batch: _Batch, line: int, text: str, start: int) -> tuple[BatchEntry, int]:
    """Return the entry at `start`, and where it ends.

    Raises:
        ProblemError: at the first that is wrong, so that no more of it is read or made.
    """
    try:
        if not text.startswith("{", start):
            value, _ = scan_scalar(text, start)
            what = f"{kind_of(value)} stands there, not an object. {batch.how}"
            raise batch.refuse("malformed-json", line, what)
        members, end = scan_members(text, start, BatchEntry.__struct_fields__)
        return _entry_of(batch, line, members), end
    except json.JSONDecodeError as error:
        where = f"line {error.lineno}, column {error.colno} of the body"
        if batch.is_lines:
            where = f"column {error.colno}"
        what = f"it is not JSON: {error.msg} at {where}. {batch.how}"
        raise batch.refuse("malformed-json", line, what) from error
    except NotStrictError as error:
        raise batch.refuse("malformed-json", line, f"{error}. {batch.how}") from error


def _not_utf8(batch: _Batch, line: int, body: bytes, error: UnicodeDecodeError) -> ProblemError:
    what = f"it is not UTF-8: byte 0x{body[error.start]:02x} at offset {error.start}"
    media_type = "application/x-ndjson" if batch.is_lines else "application/json"
    what += f" of the {'line' if batch.is_lines else 'body'}. {from_powershell(media_type)}."
    return batch.refuse("malformed-json", line, what)


def _entry_of(batch: _Batch, line: int, given: Mapping[str, object]) -> BatchEntry:
    members = without_nulls(given, of=("key", "topic"))
    for name, value in members.items():
        if name not in BatchEntry.__struct_fields__:
            raise batch.refuse(
                "bad-field",
                line,
                f"the field {quoted(name)} is unknown: an entry of a batch takes message, key and "
                "topic. What is said of the whole batch (w, timeout, expect) stands in the query.",
                field=quoted(name)[1:-1],
            )
        if not isinstance(value, str):
            must = "JSON without a key that is given twice" if name == "message" else "a string"
            what = f'the field "{name}" is {kind_of(value)}, and must be {must}.'
            raise batch.refuse("bad-field", line, what, field=name)
    text, key, topic = (members.get(name, UNSET) for name in BatchEntry.__struct_fields__)
    if not isinstance(text, str):
        raise batch.refuse("bad-field", line, 'the field "message" is missing.', field="message")
    assert isinstance(key, str | UnsetType), key
    assert isinstance(topic, str | UnsetType), topic
    return BatchEntry(text, key, topic)


# --- what was read -------------------------------------------------------------------------


def _encoded(batch: _Batch, entries: Sequence[BatchEntry], limits: Limits) -> tuple[bytes, ...]:
    """Return the messages as the log holds them, each within its limit."""
    try:
        messages = encode_messages([entry.message for entry in entries])
    except UnicodeEncodeError:
        messages = ()
    if messages and max(map(len, messages)) - 2 <= limits.message_bytes_max:
        return messages
    return tuple(_encode_with_line(batch, line, e, limits) for line, e in enumerate(entries, 1))


def _encode_with_line(batch: _Batch, line: int, entry: BatchEntry, limits: Limits) -> bytes:
    try:
        return encode_text(entry.message, limits)
    except ProblemError as error:
        problem = error.problem
        raise batch.refuse(problem.kind.name, line, problem.detail, **problem.members) from error


def _topics(
    batch: _Batch, entries: Sequence[BatchEntry], of_batch: str | None
) -> tuple[str | None, ...]:
    """Return the topics as `AppendRequested.topics` holds them."""
    own = [entry.topic for entry in entries]
    names = [topic for topic in own if topic is not UNSET]
    if not names:
        return () if of_batch is None else (of_batch,) * len(own)
    if of_batch is None and are_plain_topics(names):  # nearly each batch
        return tuple([None if topic is UNSET else topic for topic in own])
    for line, topic in enumerate(own, start=1):
        if topic is UNSET:
            continue
        fault = topic_fault(topic)
        if fault is None and of_batch not in (None, topic):
            fault = f"is {quoted(topic)}, and the query says {quoted(of_batch)}; give it once"
        if fault is not None:
            raise batch.refuse("bad-field", line, f'the field "topic" {fault}.', field="topic")
    return tuple([of_batch if topic is UNSET else topic for topic in own])


def keys_of_batch(key: str, count: int) -> tuple[str | None, ...]:
    """Return one key of `count` messages together as `AppendRequested.keys` holds it (P6)."""
    return (key,) if count == 1 else (key, *[None] * (count - 2), key)


def _keys(
    batch: _Batch, entries: Sequence[BatchEntry], of_batch: str | None
) -> tuple[str | None, ...]:
    """Return the keys as `AppendRequested.keys` holds them (P6).

    Each entry has one, or none has: of an entry without a key nobody could tell later whether
    it came with its neighbours, or is another client's with the same message.
    """
    own = [None if entry.key is UNSET else entry.key for entry in entries]
    if own.count(None) == len(own):
        if of_batch is None:
            return ()
        return keys_of_batch(of_batch, len(own))
    lines: dict[str, int] = {}
    for line, key in enumerate(own, start=1):
        if key is None:
            continue
        fault = key_fault(key)
        if fault is None and of_batch is not None:
            fault = "is given, and one for the whole batch too; give one or the other"
        if fault is None and key in lines:
            fault = f"is {quoted(key)}, which {batch.noun} {lines[key]} has already"
        if fault is not None:
            raise batch.refuse("bad-field", line, f'the field "key" {fault}.', field="key")
        lines[key] = line
    if None in own:
        what = (
            f"is missing, and {batch.noun} {min(lines.values())} has one: give each entry its own"
        )
        line = own.index(None) + 1
        raise batch.refuse("bad-field", line, f'the field "key" {what}, or none.', field="key")
    return tuple(own)
