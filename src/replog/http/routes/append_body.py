"""Turn the body of an append into an `AppendRequest`: one message as JSON or text, or a batch.

PURE. `append_readers.py` parses the JSON. This module checks messages, keys and topics against the
limits and the options of the request.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from replog.core.topics import Condition
from replog.core.write_concern import WriteConcern
from replog.http.api_schema import Schema, or_null, reference
from replog.http.json_body import LONE_SURROGATE, BodyKind, from_powershell, quoted, refuse_utf_16
from replog.http.limits import Limits
from replog.http.problems import ProblemError, refusal
from replog.http.routes.append_options import (
    KEY,
    OPTION_PARAMETERS,
    SPELLINGS,
    TOPIC,
    AppendOptions,
    are_plain_topics,
    key_fault,
    parse_header_options,
    parse_options,
    topic_fault,
)
from replog.http.routes.append_readers import (
    EXAMPLE,
    FIELDS,
    SPACE,
    BatchBody,
    read_append_fast,
    read_append_strict,
    read_batch_fast,
    read_batch_strict,
)
from replog.node.status import says
from replog.storage.format import encode_message, encode_messages

_NO_OPTIONS = AppendOptions()

PLAIN_BODY = re.compile(
    rb'[ \t\r\n]*+\{[ \t\r\n]*+"message"[ \t\r\n]*+:[ \t\r\n]*+'
    rb'("[^"\\\x00-\x1f\x80-\xff]*+")[ \t\r\n]*+\}[ \t\r\n]*+'
)
"""Matches the most common body: one ASCII message without escapes, which needs no re-encoding."""


class AppendRequest(msgspec.Struct, frozen=True, gc=False):
    """A validated append.

    Attributes:
        messages: The messages as encoded JSON strings, including the quotes.
        concern: The write concern, or None for the node's default.
        timeout_s: 0 responds as soon as the master has stored the append. None waits forever.
        keys, expect, topics: See `replog.core.events.AppendRequested`.
        is_batch: The request was a batch, even of one entry, and gets a batch response.
        author: The name of the token that authenticated the request.
    """

    messages: tuple[bytes, ...]
    concern: WriteConcern | None
    timeout_s: float | None
    keys: tuple[str | None, ...] = ()
    expect: Condition | None = None
    is_batch: bool = False
    topics: tuple[str | None, ...] = ()
    author: str | None = None


_MESSAGE = says(
    "A string, or any other JSON, which is stored as its compact text. At most 1 MiB of UTF-8 by "
    "default.",
    type=["string", "object", "array", "number", "boolean", "null"],
    items={},
    additionalProperties=True,
)


class BatchEntry(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One entry of a batch. Options for the whole batch go in the query or the headers."""

    message: Annotated[object, _MESSAGE]
    key: Annotated[str | UnsetType, says(KEY.meaning, **or_null(KEY.schema))] = UNSET
    topic: Annotated[str | UnsetType, says(TOPIC.meaning, **or_null(TOPIC.schema))] = UNSET


APPEND_SCHEMA: Schema = {
    "type": "object",
    "description": "One message and its append options.",
    "required": ["message"],
    "additionalProperties": False,
    "properties": {
        "message": {"description": _MESSAGE.description, **(_MESSAGE.extra_json_schema or {})},
        **{
            term.name: {"description": term.meaning, **or_null(term.schema)}
            for term in OPTION_PARAMETERS
        },
    },
    "not": {
        "anyOf": [{"required": [a.name, b.name]} for a, b in combinations(SPELLINGS, 2)],
    },
    "example": {"message": "This is a test log entry."},
}

BATCH_SCHEMA: Schema = {
    "type": "array",
    "description": (
        "Entries to append atomically, with consecutive ids. By default the limits are 10,000 "
        "entries and 16 MiB. Keys must be unique within the batch."
    ),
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
    """Parse and validate an append from its body, query and headers.

    Args:
        headers: May be empty if no header contains an append option.

    Raises:
        ProblemError: malformed-json, malformed-text, bad-field, bad-parameter, bad-header,
            bad-write-concern or too-large. If one entry of a batch is invalid, `line` identifies
            it.
    """
    if kind is BodyKind.LINES or (kind is BodyKind.JSON and body.lstrip(SPACE).startswith(b"[")):
        return _parse_batch(BatchBody(body, kind is BodyKind.LINES), query, headers, limits)
    fields: Mapping[str, object] = {}
    if kind is BodyKind.TEXT:
        text = _read_text(body)
    else:
        fields = read_append_fast(body) or read_append_strict(body, limits)
        text = _message_in(fields)
    message = encode_text(text, limits)
    if len(fields) <= 1 and not query:  # nearly every append
        options = parse_header_options(headers) if headers else _NO_OPTIONS
    else:
        options = parse_options(fields, query, headers)
    return one_append(message, options)


def one_append(message: bytes, options: AppendOptions) -> AppendRequest:
    """Return the request that appends a single encoded message."""
    keys = () if options.key is None else (options.key,)
    topics = () if options.topic is None else (options.topic,)
    given = options.concern, options.timeout_s, keys, options.expect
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
    """Return the message from a parsed body.

    Raise ProblemError if a field is unknown or missing.
    """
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
        # Parsing may have stopped at another invalid field, so report that one first.
        parse_options(fields, b"")
        what = f"is missing. Send it as in {EXAMPLE}"
        raise refusal("bad-field", f'The field "message" {what}.', field="message")
    return text


def encode_text(text: str, limits: Limits) -> bytes:
    """Encode `text` as the JSON string that is stored in the log.

    Raises:
        ProblemError: malformed-json for a lone surrogate, too-large.
    """
    try:
        message = encode_message(text)
        size = len(message) - 2  # an upper bound on the UTF-8 size of the text
        if size > limits.message_bytes_max:
            size = len(text.encode())
    except UnicodeEncodeError as error:
        what = f"{LONE_SURROGATE}. Send the character itself, or both halves."
        raise refusal("malformed-json", what) from error
    if size > limits.message_bytes_max:
        raise refusal(
            "too-large",
            f"The message is {size} bytes of UTF-8, and the limit is "
            f"{limits.message_bytes_max}. Split it.",
            limit=limits.message_bytes_max,
        )
    return message


# --- several messages ----------------------------------------------------------------------


def _parse_batch(
    batch: BatchBody, query: bytes, headers: Iterable[tuple[bytes, bytes]], limits: Limits
) -> AppendRequest:
    size_max = limits.batch_body_bytes_max
    if len(batch.body) > size_max:
        what = f"The body is larger than {size_max} bytes, which is the limit of a batch. Split it."
        raise refusal("too-large", what, limit=size_max)
    options = parse_options({}, query, headers)
    fields = read_batch_fast(batch, limits.batch_entries_max) or read_batch_strict(batch, limits)
    messages = _encoded(batch, fields.messages, limits)
    keys = _keys(batch, fields.keys, options.key)
    topics = _topics(batch, fields.topics, options.topic)
    if isinstance(options.expect, int) and len(set(topics)) > 1:
        raise refusal(
            "bad-parameter",
            "With expect=ID, all entries of a batch must have the same topic, or all must have "
            "no topic. For several topics, give expect=TOPIC:ID for each.",
            parameter="expect",
        )
    return AppendRequest(
        messages,
        options.concern,
        options.timeout_s,
        keys,
        options.expect,
        is_batch=True,
        topics=topics,
    )


def _encoded(batch: BatchBody, texts: list[str], limits: Limits) -> tuple[bytes, ...]:
    """Encode the messages for the log. Raise ProblemError for the first invalid one."""
    try:
        messages = encode_messages(texts)
    except UnicodeEncodeError:
        messages = ()
    if messages and max(map(len, messages)) - 2 <= limits.message_bytes_max:
        return messages
    return tuple(_encode_with_line(batch, line, one, limits) for line, one in enumerate(texts, 1))


def _encode_with_line(batch: BatchBody, line: int, text: str, limits: Limits) -> bytes:
    try:
        return encode_text(text, limits)
    except ProblemError as error:
        problem = error.problem
        raise batch.refuse(problem.kind.name, line, problem.detail, **problem.members) from error


def _topics(
    batch: BatchBody, own: list[str | None], of_batch: str | None
) -> tuple[str | None, ...]:
    """Validate the topics, and return them in the format of `AppendRequested.topics`."""
    if own.count(None) == len(own):
        return () if of_batch is None else (of_batch,) * len(own)
    names = [topic for topic in own if topic is not None]
    if of_batch is None and are_plain_topics(names):  # the common case
        return tuple(own)
    for line, topic in enumerate(own, start=1):
        if topic is None:
            continue
        fault = topic_fault(topic)
        if fault is None and of_batch not in (None, topic):
            fault = f"is {quoted(topic)}, and the query says {quoted(of_batch)}; give it once"
        if fault is not None:
            raise batch.refuse("bad-field", line, f'the field "topic" {fault}.', field="topic")
    return tuple([of_batch if topic is None else topic for topic in own])


def keys_of_batch(key: str, count: int) -> tuple[str | None, ...]:
    """Return the `AppendRequested.keys` for one key that covers a batch of `count` messages."""
    return (key,) if count == 1 else (key, *[None] * (count - 2), key)


def _keys(batch: BatchBody, own: list[str | None], of_batch: str | None) -> tuple[str | None, ...]:
    """Validate the keys, and return them in the format of `AppendRequested.keys`.

    Either every entry has a key or none does. On a retry, an entry without a key could not be told
    apart from another client's entry with the same message.
    """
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
            fault = (
                "is given, but the whole batch also has an idempotency key; give one or the other"
            )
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
