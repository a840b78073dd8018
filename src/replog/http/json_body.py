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

from replog.core.text import wide_encoding_of
from replog.http.problems import ProblemError, refusal

_NAMED_MAX = 60

DEPTH_MAX = 900
"""How deeply arrays and objects may nest in a message. The parsers recurse, and Python 3.11 stops
them a little below 1,000 levels; a fixed limit gives the same result wherever they are called."""

_TOO_DEEP = f"The JSON is nested too deeply: the limit is {DEPTH_MAX} levels"

LONE_SURROGATE = (
    "The message contains a lone surrogate (\\ud800 to \\udfff without its other half), which is "
    "not a character"
)

_SPACES = re.compile(r"[ \t\r\n]*")
_WITHOUT_QUOTES = re.compile(r"[ \t\r\n]*\{[ \t\r\n]*\w")

_FIRST_WINDOW = 4096
_TOKEN_CHARS_MAX = len(r"\ud83d\ude00") + 1

_STRING = re.compile(rb'"[^"]*"')
_BRACKET_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # +1 and -1 as signed bytes
_NOT_STRUCTURE = bytes(byte for byte in range(256) if byte not in b'[]{}"')


# --- media type ----------------------------------------------------------------------------

_FORM = b"application/x-www-form-urlencoded"
_JSON = b"application/json"
_TEXT = b"text/plain"


class BodyKind(Enum):
    """The format of a request body."""

    JSON = auto()
    LINES = auto()
    TEXT = auto()


_KINDS = {
    _JSON: BodyKind.JSON,
    _FORM: BodyKind.JSON,
    b"application/x-ndjson": BodyKind.LINES,
    b"application/ndjson": BodyKind.LINES,
    b"application/jsonl": BodyKind.LINES,
    _TEXT: BodyKind.TEXT,
}

_ONLY_JSON = frozenset({BodyKind.JSON})
APPEND_KINDS = frozenset(BodyKind)
"""The body formats that an append accepts."""

_HOW_TO_SEND = {
    _ONLY_JSON: "Send JSON in UTF-8 with the header Content-Type: application/json.",
    APPEND_KINDS: "Send JSON in UTF-8 with the header Content-Type: application/json, a batch of "
    "lines with application/x-ndjson, or one message of plain text with text/plain.",
}


def require_json(headers: Iterable[tuple[bytes, bytes]]) -> Mapping[bytes, bytes]:
    """Check that the body may be parsed as JSON, and return the headers by name.

    Raises:
        ProblemError: unsupported-media-type.
    """
    fields = dict(headers)
    kind_of_body(fields, _ONLY_JSON)
    return fields


def kind_of_body(fields: Mapping[bytes, bytes], taken: frozenset[BodyKind]) -> BodyKind:
    """Return the body format that the headers `fields` declare, which must be one of `taken`.

    `curl -d` sends the form content type by default, and some clients send none. Both are treated
    as JSON, unless the request comes from a browser page. A cross-site page can send those two and
    plain text without a CORS preflight, so accepting them would allow request forgery.

    Raises:
        ProblemError: unsupported-media-type.
    """
    kind = BodyKind.JSON
    content_type = fields.get(b"content-type")
    if content_type is not None and content_type != _JSON:
        media_type, _, parameters = content_type.partition(b";")
        media_type = media_type.strip().lower()
        known = _KINDS.get(media_type)
        if known is None or known not in taken:
            raise _unsupported(f"The content type is {_printable_value(media_type)}.", taken)
        for parameter in parameters.split(b";"):
            name, _, value = parameter.partition(b"=")
            charset = value.strip(b' \t"').lower()
            if name.strip().lower() == b"charset" and charset not in (b"utf-8", b"utf8"):
                raise _unsupported(
                    f"The charset is {_printable_value(charset)}, but only UTF-8 is accepted.",
                    taken,
                )
        kind = known
        if media_type in (_FORM, _TEXT):
            content_type = None
    if content_type is None and (b"origin" in fields or b"sec-fetch-site" in fields):
        raise _unsupported("Requests from a browser page must have a JSON content type.", taken)
    if fields.get(b"content-encoding", b"identity").lower() != b"identity":
        raise _unsupported("The body is compressed, which this route does not support.", taken)
    return kind


def _unsupported(what: str, taken: frozenset[BodyKind]) -> ProblemError:
    return refusal("unsupported-media-type", f"{what} {_HOW_TO_SEND[taken]}")


def _printable_value(value: bytes) -> str:
    return value[:60].decode("ascii", "replace") or "empty"


# --- strict JSON ---------------------------------------------------------------------------


from_powershell = "Windows PowerShell sends UTF-8 with -ContentType '{}; charset=utf-8'".format
"""Formats the hint for PowerShell users, given a media type."""


class NotStrictError(ValueError):
    """The JSON is not strict. The text of the error says why."""


class TooLongError(ValueError):
    """A message exceeds its size limit, and was not read to its end."""


def decode_object(body: bytes, *, example: str) -> dict[str, object]:
    """Return the object in a small body. Its strings may still contain lone surrogates.

    Raises:
        ProblemError: malformed-json, with `example` as a correct body.
    """
    with reading_object(body, example):
        value = _DECODER.decode(body.decode())
    if not isinstance(value, dict):
        raise _malformed(f"The body is {kind_of(value)}, not an object", example)
    return value


@contextmanager
def reading_object(body: bytes, example: str) -> Iterator[None]:
    """Translate the errors of reading `body` as one object into the problem malformed-json."""
    if not body:
        raise _malformed("The body is empty", example)
    try:
        yield
    except UnicodeDecodeError as error:
        refuse_utf_16("malformed-json", body)
        raise _malformed(
            f"The body is not UTF-8: byte 0x{body[error.start]:02x} at offset {error.start}. "
            f"{from_powershell('application/json')}",
            example,
        ) from error
    except json.JSONDecodeError as error:
        refuse_utf_16("malformed-json", body)
        raise _malformed(_describe_syntax_error(body, error), example) from error
    except NotStrictError as error:
        raise _malformed(str(error), example) from error
    except RecursionError as error:
        raise _malformed(_TOO_DEEP, example) from error


def without_nulls(given: Mapping[str, object], *, of: Collection[str]) -> Mapping[str, object]:
    """Return `given` without the optional fields that are `null`.

    Args:
        of: The names of the optional fields. Unknown fields are kept, so the caller can reject
            them.
    """
    if None not in given.values():
        return given
    return {name: value for name, value in given.items() if value is not None or name not in of}


def refuse_utf_16(name: str, body: bytes) -> None:
    """Raise the problem `name` if `body` is UTF-16, which can also happen to be valid UTF-8."""
    utf_16 = wide_encoding_of(body)
    if utf_16 is not None:
        how = f"Convert it: iconv -f {utf_16} -t UTF-8 FILE"
        raise refusal(name, f"The body is {utf_16}, not UTF-8. {how}")


def scan_fields(
    text: str, start: int, known: Collection[str], message_bytes_max: int
) -> tuple[dict[str, object], int]:
    """Return the fields of the object at `start`, and the position after it.

    The field "message" may be any JSON, and is returned as text. Reading stops at a field that is
    not `known`, and at any other array or object. The position is then the end of `text`, and the
    caller must refuse the last field.

    Raises:
        json.JSONDecodeError, NotStrictError, TooLongError.
    """
    members: dict[str, object] = {}
    at = after_spaces(text, start + len("{"))
    if text.startswith("}", at):
        return members, at + 1
    while True:
        if not text.startswith('"', at):
            raise json.JSONDecodeError(
                "Expecting property name enclosed in double quotes", text, at
            )
        name, at = _DECODER.raw_decode(text, at)
        if name in members:
            raise _given_twice(name)
        at = after_spaces(text, at)
        if not text.startswith(":", at):
            raise json.JSONDecodeError("Expecting ':' delimiter", text, at)
        value: object
        at = after_spaces(text, at + 1)
        if name == "message" and not text.startswith('"', at):
            value, at = _scan_message(text, at, message_bytes_max)
        else:
            value, at = scan_scalar(text, at)
        members[name] = value
        if name not in known or isinstance(value, list | dict):
            return members, len(text)
        at = after_spaces(text, at)
        if text.startswith("}", at):
            return members, at + 1
        if not text.startswith(",", at):
            raise json.JSONDecodeError("Expecting ',' delimiter", text, at)
        at = after_spaces(text, at + 1)


def _scan_message(text: str, start: int, bytes_max: int) -> tuple[str, int]:
    """Return the JSON value at `start` as compact text, and the position after it.

    The scanner sees a window that doubles until the value fits or is known to be too long. This
    bounds the objects that it builds by the size of a message rather than that of the body.
    """
    size = _FIRST_WINDOW
    while True:
        window = text[start : start + size]
        # A token that the window cuts off is reported at its start, which is close to the end.
        trusted_end = len(window) if start + size >= len(text) else size - _TOKEN_CHARS_MAX
        try:
            end = _VALIDATOR.raw_decode(window)[1]
        except RecursionError as error:
            raise NotStrictError(_TOO_DEEP) from error
        except json.JSONDecodeError as error:
            end = len(window) if error.msg.startswith("Unterminated string") else error.pos
            if end <= trusted_end:
                raise json.JSONDecodeError(error.msg, text, start + error.pos) from error
        if end <= trusted_end:
            break
        if end - sum(window.count(space, 0, end) for space in " \t\r\n") > bytes_max:
            raise TooLongError(f"The message exceeds the limit of {bytes_max} bytes. Split it.")
        size *= 2
    try:
        return compact_text(window[:end].encode()), start + end
    except RecursionError as error:
        raise NotStrictError(_TOO_DEEP) from error
    except msgspec.DecodeError as error:  # Only the standard library accepts lone surrogates.
        raise NotStrictError(LONE_SURROGATE) from error


def compact_text(value: bytes) -> str:
    """Return a JSON value without the white space between its tokens.

    Raises:
        NotStrictError: it is nested too deeply.
        msgspec.DecodeError, UnicodeDecodeError, RecursionError: it is not valid.
    """
    compact = msgspec.json.format(value, indent=-1)
    if len(compact) > 2 * DEPTH_MAX and _is_too_deep(compact):
        raise NotStrictError(_TOO_DEEP)
    return compact.decode()


def _is_too_deep(value: bytes) -> bool:
    """Measure the depth of valid JSON without a loop in Python."""
    if b"\\" in value:
        value = value.replace(b"\\\\", b"").replace(b'\\"', b"")
    steps = value.translate(_BRACKET_STEPS, _NOT_STRUCTURE)
    if steps.count(b"\x01") <= DEPTH_MAX:
        return False
    steps = _STRING.sub(b"", steps.replace(b'""', b""))
    inner = steps.replace(b"\x01\xff", b"")  # removes the innermost level, and most of the work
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


def after_spaces(text: str, start: int) -> int:
    spaces = _SPACES.match(text, start)
    assert spaces is not None, "the pattern also matches the empty string"
    return spaces.end()


def kind_of(value: object) -> str:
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


def named(value: object) -> str:
    """Describe an invalid value for an error: literally if it is short, or else by its type."""
    if isinstance(value, str):
        return quoted(value)
    text = repr(value)
    is_short_number = isinstance(value, int | float) and not isinstance(value, bool)
    return text if is_short_number and len(text) <= _NAMED_MAX else kind_of(value)


def quoted(text: str) -> str:
    """Quote `text` for an error message, truncating it and replacing lone surrogates."""
    short = text if len(text) <= _NAMED_MAX else text[:_NAMED_MAX] + "…"
    return '"' + short.encode("utf-8", "replace").decode() + '"'


def _malformed(what: str, example: str) -> ProblemError:
    return refusal("malformed-json", f"{what}. Send one JSON object, such as {example}.")


def _describe_syntax_error(body: bytes, error: json.JSONDecodeError) -> str:
    if body.lstrip().startswith(b"'"):
        return "The body begins with a single quote, which the shell should have removed"
    if _WITHOUT_QUOTES.match(error.doc):
        return (
            "The body is not JSON: its quotes are missing, probably because the shell removed "
            "them. In Bash, put the JSON in single quotes. In PowerShell, send plain text "
            "instead: `curl.exe -H Content-Type:text/plain -d hello http://127.0.0.1:8000/logs`"
        )
    what = error.msg.removesuffix(" at")
    what = f"The body is not JSON: {what} at line {error.lineno}, column {error.colno}"
    if error.msg == "Extra data" and error.doc.startswith("{", error.pos):
        what += (
            ", where another object begins. To send one entry per line as a batch, set "
            "Content-Type: application/x-ndjson (with curl, use --data-binary to keep the "
            "newlines)"
        )
    return what


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    value = dict(pairs)
    if len(value) != len(pairs):
        seen: set[str] = set()
        for key, _ in pairs:
            if key in seen:
                raise _given_twice(key)
            seen.add(key)
    return value


def _given_twice(key: str) -> NotStrictError:
    return NotStrictError(f"The key {quoted(key)} is given twice")


def _refuse_constant(name: str) -> object:
    raise NotStrictError(f"{name} is not JSON")


def _whole_number(digits: str) -> int:
    try:
        return int(digits)
    except ValueError as error:  # Python limits the number of digits.
        raise NotStrictError(f"A number of {len(digits)} digits is too large") from error


_DECODER = json.JSONDecoder(
    object_pairs_hook=_object, parse_constant=_refuse_constant, parse_int=_whole_number
)

_VALIDATOR = json.JSONDecoder(
    object_pairs_hook=len, parse_constant=_refuse_constant, parse_int=len, parse_float=len
)
"""Checks the syntax of a message. `len` discards each value without running Python code."""
