"""Read the fields of a JSON object one at a time, with the message as compact JSON text.

Building Python objects from `{},{},…` takes 25 times the memory of the text, so a body is
never decoded as a whole.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection

import msgspec

from replog.common.json_depth import DEPTH_MAX
from replog.http.bodies.json_body import (
    LONE_SURROGATE_MESSAGE,
    STRICT_DECODER,
    TOO_DEEP_MESSAGE,
    StrictJsonError,
    duplicate_key_error,
    refuse_constant,
)
from replog.http.bodies.json_pieces import PIECE_BYTES, compact, is_nested_deeper, split_into_pieces
from replog.http.bodies.parser_thread import checkpoint

_WHITESPACE = re.compile(r"[ \t\r\n]*")

_INITIAL_SCAN_WINDOW_CHARS = 4096
_JSON_TOKEN_CHARS_MAX = len(r"\ud83d\ude00") + 1

_JSON_SYNTAX_VALIDATOR = json.JSONDecoder(
    object_pairs_hook=len, parse_constant=refuse_constant, parse_int=len, parse_float=len
)
"""A JSON decoder that only checks syntax. Its hooks use `len` to discard values at C speed."""


class MessageTooLongError(ValueError):
    """A message exceeds its size limit, so parsing stopped before the end of the message."""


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
        checkpoint()
        if not text.startswith('"', position):
            raise json.JSONDecodeError(
                "Expecting property name enclosed in double quotes", text, position
            )
        name, position = STRICT_DECODER.raw_decode(text, position)
        if name in fields:
            raise duplicate_key_error(name)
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
        checkpoint()
        window = text[start : start + size]
        # An error near the end of the window may only mean that the window cut a token in two.
        trusted_end = len(window) if start + size >= len(text) else size - _JSON_TOKEN_CHARS_MAX
        try:
            end = _end_of_value(window)
        except RecursionError as error:
            raise StrictJsonError(TOO_DEEP_MESSAGE) from error
        except json.JSONDecodeError as error:
            end = len(window) if error.msg.startswith("Unterminated string") else error.pos
            if end <= trusted_end:
                raise json.JSONDecodeError(error.msg, text, start + error.pos) from error
        if end <= trusted_end:
            break
        if end - sum(window.count(space, 0, end) for space in " \t\r\n") > bytes_max:
            raise MessageTooLongError(
                f"The message exceeds the limit of {bytes_max} bytes. Split the message."
            )
        size *= 2
    try:
        return compact_text(window[:end].encode()), start + end
    except RecursionError as error:
        raise StrictJsonError(TOO_DEEP_MESSAGE) from error
    except msgspec.DecodeError as error:  # Only the standard library accepts lone surrogates.
        raise StrictJsonError(LONE_SURROGATE_MESSAGE) from error


def _end_of_value(text: str) -> int:
    """Check the syntax of the JSON value that `text` starts with, and return where it ends.

    Raises:
        json.JSONDecodeError, StrictJsonError, RecursionError.
    """
    if len(text) <= PIECE_BYTES:
        return _JSON_SYNTAX_VALIDATOR.raw_decode(text)[1]
    for piece in split_into_pieces(text.encode("ascii", "replace")):  # one byte per character
        value = piece.prefix.decode() + text[piece.start : piece.end] + piece.suffix.decode()
        shift = piece.start - len(piece.prefix)
        try:
            end = shift + _JSON_SYNTAX_VALIDATOR.raw_decode(value)[1]
        except json.JSONDecodeError as error:
            raise json.JSONDecodeError(error.msg, text, shift + error.pos) from error
        if end <= piece.end:
            return end
    raise AssertionError("the last piece has no suffix, so the value cannot end after it")


def compact_text(value: bytes) -> str:
    """Return a JSON value without the white space between its tokens.

    Raises:
        StrictJsonError: it is nested too deeply.
        msgspec.DecodeError, UnicodeDecodeError, RecursionError: it is not valid.
    """
    if len(value) <= 2 * DEPTH_MAX:  # The common case: too short to be slow or too deep.
        return msgspec.json.format(value, indent=-1).decode()
    text = compact(value)
    if is_nested_deeper(text, DEPTH_MAX):
        raise StrictJsonError(TOO_DEEP_MESSAGE)
    return text.decode()


def scan_scalar(text: str, start: int) -> tuple[object, int]:
    """Return the JSON value at `start`, and the position after it.

    An array or object is not read: the result is an empty one, and the end of `text`.
    """
    if text.startswith("[", start):
        return [], len(text)
    if text.startswith("{", start):
        return {}, len(text)
    return STRICT_DECODER.raw_decode(text, start)


def skip_whitespace(text: str, start: int) -> int:
    spaces = _WHITESPACE.match(text, start)
    assert spaces is not None, "the pattern also matches the empty string"
    if (end := spaces.end()) - start > PIECE_BYTES:
        checkpoint()
    return end
