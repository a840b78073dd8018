"""Turn the body of an append into an `AppendRequest`: one message as JSON or text, or a batch.

PURE. `readers.py` parses the JSON. This module checks messages, keys and topics against the
limits and the options of the request.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from replog.http.api_schema import Schema, nullable_schema, schema_reference
from replog.http.json_body import (
    LONE_SURROGATE_MESSAGE,
    BodyKind,
    powershell_hint,
    quote_for_error,
    refuse_utf_16,
)
from replog.http.limits import Limits
from replog.http.problems import HttpError, http_error
from replog.http.routes.append.options import (
    KEY_PARAMETER,
    OPTION_PARAMETERS,
    TOPIC_PARAMETER,
    WRITE_CONCERN_SPELLINGS,
    AppendRequestOptions,
    are_valid_ascii_topics,
    parse_header_options,
    parse_options,
    why_key_is_invalid,
    why_topic_is_invalid,
)
from replog.http.routes.append.readers import (
    APPEND_FIELDS,
    EXAMPLE_BODY,
    JSON_WHITESPACE,
    BatchBody,
    read_append_fast,
    read_append_strict,
    read_batch_fast,
    read_batch_strict,
)
from replog.node.pending_requests import AppendCommand
from replog.node.status import field_doc
from replog.storage.format import encode_message, encode_messages

_NO_OPTIONS = AppendRequestOptions()

SIMPLE_BODY_PATTERN = re.compile(
    rb'[ \t\r\n]*+\{[ \t\r\n]*+"message"[ \t\r\n]*+:[ \t\r\n]*+'
    rb'("[^"\\\x00-\x1f\x80-\xff]*+")[ \t\r\n]*+\}[ \t\r\n]*+'
)
"""Matches the most common body: one ASCII message without escapes, which needs no re-encoding."""


class AppendRequest(AppendCommand, frozen=True, gc=False):
    """A validated append, with the options that decide how the client is answered.

    Attributes:
        timeout_s: 0 responds as soon as the master has stored the append. None waits forever.
        is_batch: The request was a batch, even of one entry, and gets a batch response.
    """

    timeout_s: float | None = None
    is_batch: bool = False


_MESSAGE_FIELD_DOC = field_doc(
    "A string, or any other JSON, which is stored as its compact text. At most 1 MiB of UTF-8 by "
    "default.",
    type=["string", "object", "array", "number", "boolean", "null"],
    items={},
    additionalProperties=True,
)


class BatchEntry(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """One entry of a batch. Options for the whole batch go in the query or the headers."""

    message: Annotated[object, _MESSAGE_FIELD_DOC]
    key: Annotated[
        str | UnsetType,
        field_doc(KEY_PARAMETER.description, **nullable_schema(KEY_PARAMETER.schema)),
    ] = UNSET
    topic: Annotated[
        str | UnsetType,
        field_doc(TOPIC_PARAMETER.description, **nullable_schema(TOPIC_PARAMETER.schema)),
    ] = UNSET


APPEND_SCHEMA: Schema = {
    "type": "object",
    "description": "One message and its append options.",
    "required": ["message"],
    "additionalProperties": False,
    "properties": {
        "message": {
            "description": _MESSAGE_FIELD_DOC.description,
            **(_MESSAGE_FIELD_DOC.extra_json_schema or {}),
        },
        **{
            parameter.name: {
                "description": parameter.description,
                **nullable_schema(parameter.schema),
            }
            for parameter in OPTION_PARAMETERS
        },
    },
    "not": {
        "anyOf": [
            {"required": [a.name, b.name]} for a, b in combinations(WRITE_CONCERN_SPELLINGS, 2)
        ],
    },
    "example": {"message": "This is a test log entry."},
}

BATCH_SCHEMA: Schema = {
    "type": "array",
    "description": (
        "Entries to append atomically, with consecutive ids. By default the limits are 10,000 "
        "entries and 16 MiB. Keys must be unique within the batch."
    ),
    "items": schema_reference(BatchEntry),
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
        HttpError: malformed-json, malformed-text, bad-field, bad-parameter, bad-header,
            bad-write-concern or too-large. If one entry of a batch is invalid, `line` identifies
            it.
    """
    if kind is BodyKind.LINES or (
        kind is BodyKind.JSON and body.lstrip(JSON_WHITESPACE).startswith(b"[")
    ):
        return _parse_batch(BatchBody(body, kind is BodyKind.LINES), query, headers, limits)
    fields: Mapping[str, object] = {}
    if kind is BodyKind.TEXT:
        text = _read_text(body)
    else:
        fields = read_append_fast(body) or read_append_strict(body, limits)
        text = _extract_message(fields)
    message = encode_text(text, limits)
    if len(fields) <= 1 and not query:  # The common case: no options in the body or query.
        options = parse_header_options(headers) if headers else _NO_OPTIONS
    else:
        options = parse_options(fields, query, headers)
    return single_append_request(message, options)


def single_append_request(message: bytes, options: AppendRequestOptions) -> AppendRequest:
    """Return the request that appends a single encoded message."""
    keys = () if options.key is None else (options.key,)
    topics = () if options.topic is None else (options.topic,)
    return AppendRequest(
        (message,), options.concern, keys, options.expect, topics, timeout_s=options.timeout_s
    )


# --- one message ---------------------------------------------------------------------------


def _read_text(body: bytes) -> str:
    if not body:
        raise http_error(
            "malformed-text",
            'The body is empty. To append an empty message, send {"message": ""} as JSON.',
        )
    refuse_utf_16("malformed-text", body)
    try:
        return body.decode()
    except UnicodeDecodeError as error:
        raise http_error(
            "malformed-text",
            f"The body is not UTF-8: byte 0x{body[error.start]:02x} at offset {error.start}. "
            f"{powershell_hint('text/plain')}.",
        ) from error


def _extract_message(fields: Mapping[str, object]) -> str:
    """Return the message of a parsed body. Raise HttpError if a field is unknown or missing."""
    text = fields.get("message")
    if isinstance(text, str) and len(fields) == 1:
        return text
    for name in fields:
        if name not in APPEND_FIELDS:
            raise http_error(
                "bad-field",
                f"The field {quote_for_error(name)} is unknown: "
                f"an append accepts {', '.join(APPEND_FIELDS[:6])}.",
                field=quote_for_error(name)[1:-1],
            )
    if not isinstance(text, str):
        # The parser stops at the first invalid option, possibly before it reaches "message". Report
        # that option instead of a missing message.
        parse_options(fields, b"")
        detail = f"is missing. Send it as in {EXAMPLE_BODY}"
        raise http_error("bad-field", f'The field "message" {detail}.', field="message")
    return text


def encode_text(text: str, limits: Limits) -> bytes:
    """Encode `text` as the JSON string that is stored in the log.

    Raises:
        HttpError: malformed-json for a lone surrogate, too-large.
    """
    try:
        message = encode_message(text)
        size = len(message) - 2  # an upper bound on the UTF-8 size of the text
        if size > limits.message_bytes_max:
            size = len(text.encode())
    except UnicodeEncodeError as error:
        detail = f"{LONE_SURROGATE_MESSAGE}. Send the character itself, or both halves."
        raise http_error("malformed-json", detail) from error
    if size > limits.message_bytes_max:
        raise http_error(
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
        detail = (
            f"The body is larger than {size_max} bytes, which is the limit of a batch. Split it."
        )
        raise http_error("too-large", detail, limit=size_max)
    options = parse_options({}, query, headers)
    fields = read_batch_fast(batch, limits.batch_entries_max) or read_batch_strict(batch, limits)
    messages = _encode_batch_messages(batch, fields.messages, limits)
    keys = _validate_keys(batch, fields.keys, options.key)
    topics = _validate_topics(batch, fields.topics, options.topic)
    if isinstance(options.expect, int) and len(set(topics)) > 1:
        raise http_error(
            "bad-parameter",
            "With expect=ID, all entries of a batch must have the same topic, or all must have "
            "no topic. For several topics, give expect=TOPIC:ID for each.",
            parameter="expect",
        )
    return AppendRequest(
        messages,
        options.concern,
        keys,
        options.expect,
        topics,
        timeout_s=options.timeout_s,
        is_batch=True,
    )


def _encode_batch_messages(batch: BatchBody, texts: list[str], limits: Limits) -> tuple[bytes, ...]:
    """Encode the messages for the log. Raise HttpError for the first invalid one."""
    try:
        messages = encode_messages(texts)
    except UnicodeEncodeError:
        messages = ()
    if messages and max(map(len, messages)) - 2 <= limits.message_bytes_max:
        return messages
    return tuple(
        _encode_batch_message(batch, line, text, limits) for line, text in enumerate(texts, 1)
    )


def _encode_batch_message(batch: BatchBody, line: int, text: str, limits: Limits) -> bytes:
    try:
        return encode_text(text, limits)
    except HttpError as error:
        problem = error.problem
        raise batch.entry_error(
            problem.kind.name, line, problem.detail, **problem.extensions
        ) from error


def _validate_topics(
    batch: BatchBody, entry_topics: list[str | None], batch_topic: str | None
) -> tuple[str | None, ...]:
    """Validate the topics, and return them in the format of `AppendRequested.topics`."""
    if entry_topics.count(None) == len(entry_topics):
        return () if batch_topic is None else (batch_topic,) * len(entry_topics)
    names = [topic for topic in entry_topics if topic is not None]
    if batch_topic is None and are_valid_ascii_topics(names):  # the common case
        return tuple(entry_topics)
    for line, topic in enumerate(entry_topics, start=1):
        if topic is None:
            continue
        complaint = why_topic_is_invalid(topic)
        if complaint is None and batch_topic not in (None, topic):
            complaint = (
                f"is {quote_for_error(topic)}, and the query says {quote_for_error(batch_topic)}; "
                "give it once"
            )
        if complaint is not None:
            raise batch.entry_error(
                "bad-field", line, f'the field "topic" {complaint}.', field="topic"
            )
    return tuple([batch_topic if topic is None else topic for topic in entry_topics])


def expand_batch_key(key: str, count: int) -> tuple[str | None, ...]:
    """Return the `AppendRequested.keys` for one key that covers a batch of `count` messages."""
    return (key,) if count == 1 else (key, *[None] * (count - 2), key)


def _validate_keys(
    batch: BatchBody, entry_keys: list[str | None], batch_key: str | None
) -> tuple[str | None, ...]:
    """Validate the keys, and return them in the format of `AppendRequested.keys`.

    Either every entry has a key or none does. On a retry, an entry without a key could not be
    distinguished from another client's entry with the same message.
    """
    if entry_keys.count(None) == len(entry_keys):
        if batch_key is None:
            return ()
        return expand_batch_key(batch_key, len(entry_keys))
    lines: dict[str, int] = {}
    for line, key in enumerate(entry_keys, start=1):
        if key is None:
            continue
        complaint = why_key_is_invalid(key)
        if complaint is None and batch_key is not None:
            complaint = (
                "is given, but the whole batch also has an idempotency key; give one or the other"
            )
        if complaint is None and key in lines:
            complaint = (
                f"is {quote_for_error(key)}, "
                f"but {batch.item_name} {lines[key]} already has that key; keys must be unique"
            )
        if complaint is not None:
            raise batch.entry_error("bad-field", line, f'the field "key" {complaint}.', field="key")
        lines[key] = line
    if None in entry_keys:
        detail = (
            f"is missing, but {batch.item_name} {min(lines.values())} has one: "
            "give a key to every entry"
        )
        line = entry_keys.index(None) + 1
        raise batch.entry_error(
            "bad-field", line, f'the field "key" {detail} or to none.', field="key"
        )
    return tuple(entry_keys)
