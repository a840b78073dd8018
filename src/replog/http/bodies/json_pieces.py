"""Read a large JSON value in pieces, because a JSON parser holds the GIL for a whole call."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple

import msgspec

from replog.common.json_depth import (
    BRACKET_TO_DEPTH_CHANGE,
    NON_STRUCTURAL_BYTES,
    blank_escapes,
    exceeds_depth,
)
from replog.http.bodies.parser_thread import checkpoint

_WHOLE_VALUE_BYTES_MAX = 2 * 1024 * 1024
"""`compact` reads up to this much at once. That takes 4 ms for typical JSON, and 20 ms at worst."""

PIECE_BYTES = 256 * 1024

_SKIP_STEP_BYTES = 512

_STRUCTURAL_BYTES_MAX = 2 * PIECE_BYTES
"""A piece with more brackets and quotes is invalid: valid JSON has few between two commas."""

_ALL_BUT_OPENING_BRACKETS = bytes(byte for byte in range(256) if byte not in b"[{")
_CLOSING_BRACKETS = bytes.maketrans(b"[{", b"]}")
_ERROR_OFFSET = re.compile(r"(?<=\(byte )[0-9]+")

_CHARACTER_BYTES_MAX = len(r"\ud83d\ude00")
_decode_string = msgspec.json.Decoder(str).decode


class Piece(NamedTuple):
    """A part of a JSON text, with the `prefix` and `suffix` that make it a complete value."""

    start: int
    end: int
    prefix: bytes
    suffix: bytes


def split_into_pieces(text: bytes) -> Iterator[Piece]:
    """Cut `text` after commas. Stop reading at the first piece that is not valid.

    For example, `{"a":[1,2]}` is read as `{"a":[1,0]}` and `{"":[0,2]}`.
    """
    masked = mask_escapes(text)
    start = 0
    prefix = b""
    brackets = bytearray()
    while end := _end_of_piece(masked, start):
        _track_open_brackets(brackets, masked[start:end])
        suffix = b'"":0' if brackets.endswith(b"{") else b"0"
        checkpoint()
        yield Piece(start, end, prefix, suffix + brackets[::-1].translate(_CLOSING_BRACKETS))
        start = end
        prefix = bytes(brackets).replace(b"{", b'{"":') + b"0,"
    checkpoint()
    yield Piece(start, len(text), prefix, b"")


def compact(text: bytes) -> bytes:
    """Validate one JSON value, and remove the white space between its tokens.

    Raises:
        msgspec.DecodeError, RecursionError.
    """
    if len(text) <= _WHOLE_VALUE_BYTES_MAX:
        return msgspec.json.format(text, indent=-1)
    return b"".join([_compact_piece(text, piece) for piece in split_into_pieces(text)])


def decode_string(text: bytes | msgspec.Raw) -> str:
    """Return the value of a JSON string. Raises: msgspec.DecodeError, UnicodeDecodeError."""
    if len(text) <= _WHOLE_VALUE_BYTES_MAX or (view := memoryview(text))[0] != ord('"'):
        return _decode_string(text)
    content = view[1:-1]
    parts = []
    while content:
        checkpoint()
        part, size = _decode_start_of_string(content)
        parts.append(part)
        content = content[size:]
    return "".join(parts)


def _decode_start_of_string(content: memoryview) -> tuple[str, int]:
    """Decode one piece of a string without its quotes. Return the text and the bytes consumed."""
    for size in range(PIECE_BYTES, PIECE_BYTES + _CHARACTER_BYTES_MAX):
        with suppress(msgspec.DecodeError, UnicodeDecodeError):  # The cut is inside a character.
            return _decode_string(b'"%b"' % bytes(content[:size])), size
    return _decode_string(b'"%b"' % bytes(content)), len(content)  # This reports the error.


def is_nested_deeper(value: bytes, depth_max: int) -> bool:
    """Return whether valid JSON has more than `depth_max` levels, using fast byte operations."""
    checkpoint()
    if len(value.translate(None, _ALL_BUT_OPENING_BRACKETS)) <= depth_max:
        return False
    masked = mask_escapes(value) if b"\\" in value else value
    return exceeds_depth(_cut_evenly(masked), depth_max)


def _cut_evenly(text: bytes | bytearray) -> Iterator[bytes | bytearray]:
    for start in range(0, len(text), PIECE_BYTES):
        checkpoint()
        yield text[start : start + PIECE_BYTES]


def skip_nested(masked: bytearray, offset: int, depth: int) -> tuple[int, int]:
    """Advance through a container with fast byte operations, and stop shortly before it ends.

    `offset` is outside strings and inside `depth` brackets. Return the new offset and depth.
    """
    while True:
        checkpoint()
        end = offset + _SKIP_STEP_BYTES
        if masked.count(b'"', offset, end) % 2:
            end = masked.find(b'"', end) + 1
        if not offset < end < len(masked):
            return offset, depth
        steps = masked[offset:end].translate(BRACKET_TO_DEPTH_CHANGE, NON_STRUCTURAL_BYTES)
        outside_strings = b"".join(steps.split(b'"')[::2])
        depths = list(accumulate(memoryview(outside_strings).cast("b"), initial=depth))
        if min(depths) <= 0:
            return offset, depth
        offset = end
        depth = depths[-1]


def _end_of_piece(masked: bytearray, start: int) -> int:
    """Return the offset after the comma that ends the piece at `start`, or 0 for the last piece."""
    offset = start + PIECE_BYTES
    while end := masked.find(b",", offset) + 1:
        if masked.count(b'"', start, end) % 2 == 0:
            break
        checkpoint()
        start = offset = masked.find(b'"', end) + 1 or len(masked)  # The comma is in a string.
    return end


def _track_open_brackets(brackets: bytearray, masked: bytearray) -> None:
    """Update the stack of open `brackets` with a piece that starts and ends outside strings."""
    structure = masked.translate(None, NON_STRUCTURAL_BYTES)[:_STRUCTURAL_BYTES_MAX]
    outside_strings = b"".join(bytes(structure).replace(b'""', b"").split(b'"')[::2])
    for bracket in outside_strings.replace(b"[]", b"").replace(b"{}", b""):
        if bracket in b"[{":
            brackets.append(bracket)
        else:
            del brackets[-1:]


def _compact_piece(text: bytes, piece: Piece) -> bytes:
    """Compact a piece of `text`. Errors give offsets in `text`."""
    value = b"".join((piece.prefix, memoryview(text)[piece.start : piece.end], piece.suffix))
    checkpoint()
    try:
        result = msgspec.json.format(value, indent=-1)
    except msgspec.DecodeError as error:
        raise shift_offset(error, piece.start - len(piece.prefix)) from error
    checkpoint()
    return result[len(piece.prefix) : len(result) - len(piece.suffix)]


def shift_offset(error: msgspec.DecodeError, shift: int) -> msgspec.DecodeError:
    """Return `error` with `shift` added to the byte offset in its message."""
    return msgspec.DecodeError(
        _ERROR_OFFSET.sub(lambda number: str(int(number[0]) + shift), str(error))
    )


def mask_escapes(text: bytes) -> bytearray:
    """Return a copy of `text` with escaped quotes and backslashes blanked out."""
    masked = bytearray()
    for offset in range(0, len(text), PIECE_BYTES):
        checkpoint()
        chunk = masked[-1:] + text[offset : offset + PIECE_BYTES]  # An escape can span two chunks.
        masked[-1:] = blank_escapes(chunk)
    return masked
