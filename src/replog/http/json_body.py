"""The media type of a request body, and the building blocks for reading strict JSON.

PURE. Strict JSON has no repeated field, no NaN and no lone surrogate. The standard library's
scanner reads it, because msgspec does not report a repeated field. Building Python objects from
`{},{},…` takes 25 times the memory of the text, so large bodies are read one field at a time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from itertools import accumulate

import msgspec

from replog.core.text import detect_wide_encoding
from replog.http.problems import HttpError, http_error

_QUOTED_CHARS_MAX = 60

DEPTH_MAX = 900
"""How deeply arrays and objects may nest in a message. The parsers recurse, and Python 3.11 stops
them a little below 1,000 levels; a fixed limit gives the same result wherever they are called."""

_TOO_DEEP_MESSAGE = f"The JSON is nested too deeply: the limit is {DEPTH_MAX} levels"

LONE_SURROGATE_MESSAGE = (
    "The message contains a lone surrogate (\\ud800 to \\udfff without its other half), which is "
    "not a character"
)

_WHITESPACE = re.compile(r"[ \t\r\n]*")
_UNQUOTED_KEY = re.compile(r"[ \t\r\n]*\{[ \t\r\n]*\w")

_INITIAL_SCAN_WINDOW_CHARS = 4096
_JSON_TOKEN_CHARS_MAX = len(r"\ud83d\ude00") + 1

_JSON_STRING = re.compile(rb'"[^"]*"')
_BRACKET_TO_DEPTH_CHANGE = bytes.maketrans(
    b"[{]}", b"\x01\x01\xff\xff"
)  # +1 and -1 as signed bytes
_NON_STRUCTURAL_BYTES = bytes(byte for byte in range(256) if byte not in b'[]{}"')


# --- media type ----------------------------------------------------------------------------

_FORM_MEDIA_TYPE = b"application/x-www-form-urlencoded"
_JSON_MEDIA_TYPE = b"application/json"
_TEXT_MEDIA_TYPE = b"text/plain"


class BodyKind(Enum):
    """The format of a request body."""

    JSON = auto()
    LINES = auto()
    TEXT = auto()


_KIND_BY_MEDIA_TYPE = {
    _JSON_MEDIA_TYPE: BodyKind.JSON,
    _FORM_MEDIA_TYPE: BodyKind.JSON,
    b"application/x-ndjson": BodyKind.LINES,
    b"application/ndjson": BodyKind.LINES,
    b"application/jsonl": BodyKind.LINES,
    _TEXT_MEDIA_TYPE: BodyKind.TEXT,
}

_ONLY_JSON = frozenset({BodyKind.JSON})
APPEND_FORMATS = frozenset(BodyKind)
"""The body formats that an append accepts."""

_CONTENT_TYPE_ADVICE = {
    _ONLY_JSON: "Send JSON in UTF-8 with the header Content-Type: application/json.",
    APPEND_FORMATS: "Send JSON in UTF-8 with the header Content-Type: application/json, a batch of "
    "lines with application/x-ndjson, or one message of plain text with text/plain.",
}


def require_json(headers: Iterable[tuple[bytes, bytes]]) -> Mapping[bytes, bytes]:
    """Check that the body may be parsed as JSON, and return the headers by name.

    Raises:
        HttpError: unsupported-media-type.
    """
    fields = dict(headers)
    parse_body_kind(fields, _ONLY_JSON)
    return fields


def parse_body_kind(fields: Mapping[bytes, bytes], accepted: frozenset[BodyKind]) -> BodyKind:
    """Return the body format that the headers `fields` declare, which must be one of `accepted`.

    `curl -d` sends the form content type by default, and some clients send none. Both are treated
    as JSON, unless the request comes from a browser page. A cross-site page can send those two and
    plain text without a CORS preflight, so accepting them would allow request forgery.

    Raises:
        HttpError: unsupported-media-type.
    """
    kind = BodyKind.JSON
    content_type = fields.get(b"content-type")
    if content_type is not None and content_type != _JSON_MEDIA_TYPE:
        media_type, _, parameters = content_type.partition(b";")
        media_type = media_type.strip().lower()
        declared = _KIND_BY_MEDIA_TYPE.get(media_type)
        if declared is None or declared not in accepted:
            raise _unsupported_media_error(
                f"The content type is {_printable_value(media_type)}.", accepted
            )
        for parameter in parameters.split(b";"):
            name, _, value = parameter.partition(b"=")
            charset = value.strip(b' \t"').lower()
            if name.strip().lower() == b"charset" and charset not in (b"utf-8", b"utf8"):
                raise _unsupported_media_error(
                    f"The charset is {_printable_value(charset)}, but only UTF-8 is accepted.",
                    accepted,
                )
        kind = declared
        if media_type in (_FORM_MEDIA_TYPE, _TEXT_MEDIA_TYPE):
            content_type = None
    if content_type is None and (b"origin" in fields or b"sec-fetch-site" in fields):
        raise _unsupported_media_error(
            "Requests from a browser page must have a JSON content type.", accepted
        )
    if fields.get(b"content-encoding", b"identity").lower() != b"identity":
        raise _unsupported_media_error(
            "The body is compressed, which this route does not support.", accepted
        )
    return kind


def _unsupported_media_error(cause: str, accepted: frozenset[BodyKind]) -> HttpError:
    return http_error("unsupported-media-type", f"{cause} {_CONTENT_TYPE_ADVICE[accepted]}")


def _printable_value(value: bytes) -> str:
    return value[:60].decode("ascii", "replace") or "empty"


# --- strict JSON ---------------------------------------------------------------------------


powershell_hint = "Windows PowerShell sends UTF-8 with -ContentType '{}; charset=utf-8'".format
"""Formats the error hint that tells PowerShell users how to send a given media type."""


class StrictJsonError(ValueError):
    """The JSON breaks a rule of this API, for example with a duplicate key, NaN or deep nesting."""


class MessageTooLongError(ValueError):
    """A message exceeds its size limit, so parsing stopped before the end of the message."""


def decode_object(body: bytes, *, example: str) -> dict[str, object]:
    """Return the object in a small body. Its strings may still contain lone surrogates.

    Raises:
        HttpError: malformed-json, with `example` as a correct body.
    """
    with translate_json_errors(body, example):
        value = _DECODER.decode(body.decode())
    if not isinstance(value, dict):
        raise _malformed_json_error(f"The body is {json_type_name(value)}, not an object", example)
    return value


@contextmanager
def translate_json_errors(body: bytes, example: str) -> Iterator[None]:
    """Turn any error from parsing `body` as a JSON object into a `malformed-json` HttpError."""
    if not body:
        raise _malformed_json_error("The body is empty", example)
    try:
        yield
    except UnicodeDecodeError as error:
        refuse_utf_16("malformed-json", body)
        raise _malformed_json_error(
            f"The body is not UTF-8: byte 0x{body[error.start]:02x} at offset {error.start}. "
            f"{powershell_hint('application/json')}",
            example,
        ) from error
    except json.JSONDecodeError as error:
        refuse_utf_16("malformed-json", body)
        raise _malformed_json_error(_describe_syntax_error(body, error), example) from error
    except StrictJsonError as error:
        raise _malformed_json_error(str(error), example) from error
    except RecursionError as error:
        raise _malformed_json_error(_TOO_DEEP_MESSAGE, example) from error


def without_nulls(
    fields: Mapping[str, object], *, optional: Collection[str]
) -> Mapping[str, object]:
    """Return `fields` without the optional fields that are `null`.

    Args:
        optional: The names of the optional fields. Unknown fields are kept, so the caller can
            reject them.
    """
    if None not in fields.values():
        return fields
    return {
        name: value for name, value in fields.items() if value is not None or name not in optional
    }


def refuse_utf_16(name: str, body: bytes) -> None:
    """Raise the error type `name` if `body` is UTF-16, even if it also decodes as UTF-8."""
    utf_16 = detect_wide_encoding(body)
    if utf_16 is not None:
        advice = f"Convert it: iconv -f {utf_16} -t UTF-8 FILE"
        raise http_error(name, f"The body is {utf_16}, not UTF-8. {advice}")


def scan_fields(
    text: str, start: int, known_names: Collection[str], message_bytes_max: int
) -> tuple[dict[str, object], int]:
    """Return the fields of the object at `start`, and the position after it.

    The field "message" may be any JSON, and is returned as text. Reading stops at a field that is
    not `known_names`, and at any other array or object. The position is then the end of `text`, and
    the caller must refuse the last field.

    Raises:
        json.JSONDecodeError, StrictJsonError, MessageTooLongError.
    """
    fields: dict[str, object] = {}
    position = skip_whitespace(text, start + len("{"))
    if text.startswith("}", position):
        return fields, position + 1
    while True:
        if not text.startswith('"', position):
            raise json.JSONDecodeError(
                "Expecting property name enclosed in double quotes", text, position
            )
        name, position = _DECODER.raw_decode(text, position)
        if name in fields:
            raise _duplicate_key_error(name)
        position = skip_whitespace(text, position)
        if not text.startswith(":", position):
            raise json.JSONDecodeError("Expecting ':' delimiter", text, position)
        value: object
        position = skip_whitespace(text, position + 1)
        if name == "message" and not text.startswith('"', position):
            value, position = _scan_message(text, position, message_bytes_max)
        else:
            value, position = scan_scalar(text, position)
        fields[name] = value
        if name not in known_names or isinstance(value, list | dict):
            return fields, len(text)
        position = skip_whitespace(text, position)
        if text.startswith("}", position):
            return fields, position + 1
        if not text.startswith(",", position):
            raise json.JSONDecodeError("Expecting ',' delimiter", text, position)
        position = skip_whitespace(text, position + 1)


def _scan_message(text: str, start: int, bytes_max: int) -> tuple[str, int]:
    """Return the JSON value at `start` as compact text, and the position after it.

    The scanner sees a window that doubles until the value fits or is known to be too long. This
    bounds the objects that it builds by the size of a message rather than that of the body.
    """
    size = _INITIAL_SCAN_WINDOW_CHARS
    while True:
        window = text[start : start + size]
        # An error near the end of the window may only mean that the window cut a token in two.
        trusted_end = len(window) if start + size >= len(text) else size - _JSON_TOKEN_CHARS_MAX
        try:
            end = _JSON_SYNTAX_VALIDATOR.raw_decode(window)[1]
        except RecursionError as error:
            raise StrictJsonError(_TOO_DEEP_MESSAGE) from error
        except json.JSONDecodeError as error:
            end = len(window) if error.msg.startswith("Unterminated string") else error.pos
            if end <= trusted_end:
                raise json.JSONDecodeError(error.msg, text, start + error.pos) from error
        if end <= trusted_end:
            break
        if end - sum(window.count(space, 0, end) for space in " \t\r\n") > bytes_max:
            raise MessageTooLongError(
                f"The message exceeds the limit of {bytes_max} bytes. Split it."
            )
        size *= 2
    try:
        return compact_text(window[:end].encode()), start + end
    except RecursionError as error:
        raise StrictJsonError(_TOO_DEEP_MESSAGE) from error
    except msgspec.DecodeError as error:  # Only the standard library accepts lone surrogates.
        raise StrictJsonError(LONE_SURROGATE_MESSAGE) from error


def compact_text(value: bytes) -> str:
    """Return a JSON value without the white space between its tokens.

    Raises:
        StrictJsonError: it is nested too deeply.
        msgspec.DecodeError, UnicodeDecodeError, RecursionError: it is not valid.
    """
    compact = msgspec.json.format(value, indent=-1)
    if len(compact) > 2 * DEPTH_MAX and _is_too_deep(compact):
        raise StrictJsonError(_TOO_DEEP_MESSAGE)
    return compact.decode()


def _is_too_deep(value: bytes) -> bool:
    """Return whether valid JSON nests deeper than `DEPTH_MAX`, using fast byte operations."""
    if b"\\" in value:
        value = value.replace(b"\\\\", b"").replace(b'\\"', b"")
    steps = value.translate(_BRACKET_TO_DEPTH_CHANGE, _NON_STRUCTURAL_BYTES)
    if steps.count(b"\x01") <= DEPTH_MAX:
        return False
    steps = _JSON_STRING.sub(b"", steps.replace(b'""', b""))
    # Removing the innermost bracket pairs first leaves far fewer brackets to count.
    inner = steps.replace(b"\x01\xff", b"")
    return 1 + max(accumulate(memoryview(inner).cast("b"), initial=0)) > DEPTH_MAX


def scan_scalar(text: str, start: int) -> tuple[object, int]:
    """Return the JSON value at `start`, and the position after it.

    An array or object is not read: the result is an empty one, and the end of `text`.
    """
    if text.startswith("[", start):
        return [], len(text)
    if text.startswith("{", start):
        return {}, len(text)
    return _DECODER.raw_decode(text, start)


def skip_whitespace(text: str, start: int) -> int:
    spaces = _WHITESPACE.match(text, start)
    assert spaces is not None, "the pattern also matches the empty string"
    return spaces.end()


def json_type_name(value: object) -> str:
    """Return the JSON type of `value` for an error message, such as "an array"."""
    match value:
        case None:
            return "null"
        case bool():
            return "a boolean"
        case int() | float():
            return "a number"
        case str():
            return "a string"
        case list():
            return "an array"
        case _:
            return "an object"


def describe_value(value: object) -> str:
    """Describe an invalid value for an error: literally if it is short, or else by its type."""
    if isinstance(value, str):
        return quote_for_error(value)
    text = repr(value)
    is_short_number = isinstance(value, int | float) and not isinstance(value, bool)
    return text if is_short_number and len(text) <= _QUOTED_CHARS_MAX else json_type_name(value)


def quote_for_error(text: str) -> str:
    """Quote `text` for an error message, truncating it and replacing lone surrogates."""
    short = text if len(text) <= _QUOTED_CHARS_MAX else text[:_QUOTED_CHARS_MAX] + "…"
    return '"' + short.encode("utf-8", "replace").decode() + '"'


def _malformed_json_error(cause: str, example: str) -> HttpError:
    return http_error("malformed-json", f"{cause}. Send one JSON object, such as {example}.")


def _describe_syntax_error(body: bytes, error: json.JSONDecodeError) -> str:
    if body.lstrip().startswith(b"'"):
        return "The body begins with a single quote, which the shell should have removed"
    if _UNQUOTED_KEY.match(error.doc):
        return (
            "The body is not JSON: its quotes are missing, probably because the shell removed "
            "them. In Bash, put the JSON in single quotes. In PowerShell, send plain text "
            "instead: `curl.exe -H Content-Type:text/plain -d hello http://127.0.0.1:8000/logs`"
        )
    cause = error.msg.removesuffix(" at")
    cause = f"The body is not JSON: {cause} at line {error.lineno}, column {error.colno}"
    if error.msg == "Extra data" and error.doc.startswith("{", error.pos):
        cause += (
            ", where another object begins. To send one entry per line as a batch, set "
            "Content-Type: application/x-ndjson (with curl, use --data-binary to keep the "
            "newlines)"
        )
    return cause


def _object_with_unique_keys(pairs: list[tuple[str, object]]) -> dict[str, object]:
    value = dict(pairs)
    if len(value) != len(pairs):
        seen: set[str] = set()
        for key, _ in pairs:
            if key in seen:
                raise _duplicate_key_error(key)
            seen.add(key)
    return value


def _duplicate_key_error(key: str) -> StrictJsonError:
    return StrictJsonError(f"The key {quote_for_error(key)} is given twice in one JSON object")


def _refuse_constant(name: str) -> object:
    raise StrictJsonError(f"The value {name} is not allowed in JSON")


def _parse_integer(digits: str) -> int:
    try:
        return int(digits)
    except ValueError as error:  # Python limits the number of digits.
        raise StrictJsonError(f"A number of {len(digits)} digits is too large") from error


_DECODER = json.JSONDecoder(
    object_pairs_hook=_object_with_unique_keys,
    parse_constant=_refuse_constant,
    parse_int=_parse_integer,
)

_JSON_SYNTAX_VALIDATOR = json.JSONDecoder(
    object_pairs_hook=len, parse_constant=_refuse_constant, parse_int=len, parse_float=len
)
"""A JSON decoder that only checks syntax. Its hooks use `len` to discard values at C speed."""
