"""Split JSON text into values without building a Python object for each nested value.

msgspec validates and compacts each value. It cannot stop after one value of several, or after a
number of elements, so `_split_by_brackets` finds the boundaries in those cases. Invalid JSON raises
`msgspec.DecodeError`, or `RecursionError` if it is nested too deeply.

msgspec holds the GIL for a whole call, which blocks the event loop. `compact` is the slowest kind
of call, so it reads a large value in pieces.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from contextlib import suppress

import msgspec

_DECODED_ELEMENTS_MAX = 400_000
"""Arrays with more elements than this are split lazily instead of being decoded at once.

msgspec needs about 50 bytes for each element, and `[0,0,…]` can have millions of them.
"""

_WHOLE_VALUE_BYTES_MAX = 2 * 1024 * 1024
"""`compact` reads up to this much at once. That takes 4 ms for typical JSON, and 20 ms at worst."""

_PIECE_BYTES = 256 * 1024

_STRUCTURAL_BYTES_MAX = 2 * _PIECE_BYTES
"""A piece with more brackets and quotes is invalid: valid JSON has few between two commas."""

_NON_STRUCTURAL_BYTES = bytes(byte for byte in range(256) if byte not in b'"[]{}')
_CLOSING_BRACKETS = bytes.maketrans(b"[{", b"]}")
_ERROR_OFFSET = re.compile(r"(?<=\(byte )[0-9]+")

_VALUE_START = re.compile(rb"[^ \t\r\n]")
_ELEMENT_START = re.compile(rb"[^ \t\r\n,]")
_SCALAR_PATTERN = re.compile(rb'"[^"]*"|[^ \t\r\n,"\[\]{}]+|.')
_BRACKET_OR_OTHER_TEXT = re.compile(rb'(?:[^"\[\]{}]{1,100}|"[^"]*"){1,1000}|.')
"""Matches one bracket, or a stretch of strings and other text between brackets.

The repetition is bounded, because the thread holds the GIL for as long as one match takes.
"""
_DEPTH_CHANGE_BY_BRACKET = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}

_CHUNK_BYTES = 64 * 1024
_TEXT_ESCAPES = {0xDC00 + byte: rf"\x{byte:x}" for byte in range(128, 256)}
_JSON_ESCAPES = {code: "\\" + escape for code, escape in _TEXT_ESCAPES.items()}

_HEX_DIGIT = "[0-9a-fA-F]"
_SURROGATE_ESCAPE_PATTERN = re.compile(
    rf"\\(?:\\|u[dD][89abAB]{_HEX_DIGIT}{{2}}\\u[dD][c-fC-F]|(u[dD][89a-fA-F]{_HEX_DIGIT}{{2}}))".encode()
)
"""An escaped backslash, a surrogate pair, or (in the group) a surrogate that is not in a pair."""

_decode_array = msgspec.json.Decoder(list[msgspec.Raw]).decode


def compact(text: bytes) -> bytes:
    """Validate one JSON value, and remove the white space between its tokens."""
    if len(text) <= _WHOLE_VALUE_BYTES_MAX:
        return msgspec.json.format(text, indent=-1)
    return b"".join(_compact_pieces(text))


def _compact_pieces(text: bytes) -> Iterator[bytes]:
    """Cut `text` after commas, and compact each piece within brackets that make it a JSON value.

    For example, `{"a":[1,2]}` is read as `{"a":[1,0]}` and `{"":[0,2]}`.
    """
    masked, start, prefix, brackets = _mask_escapes(text), 0, b"", bytearray()
    while end := _end_of_piece(masked, start):
        _track_open_brackets(brackets, masked[start:end])
        suffix = b'"":0' if brackets.endswith(b"{") else b"0"
        suffix += brackets[::-1].translate(_CLOSING_BRACKETS)
        yield _compact_piece(prefix, text[start:end] + suffix, start).removesuffix(suffix)
        start, prefix = end, bytes(brackets).replace(b"{", b'{"":') + b"0,"
    yield _compact_piece(prefix, text[start:], start)


def _end_of_piece(masked: bytearray, start: int) -> int:
    """Return the offset after the comma that ends the piece at `start`, or 0 for the last piece."""
    offset = start + _PIECE_BYTES
    while end := masked.find(b",", offset) + 1:
        if masked.count(b'"', start, end) % 2 == 0:
            break
        start = offset = masked.find(b'"', end) + 1 or len(masked)  # The comma is in a string.
    return end


def _track_open_brackets(brackets: bytearray, masked: bytearray) -> None:
    """Update the stack of open `brackets` with a piece that starts and ends outside strings."""
    structure = masked.translate(None, _NON_STRUCTURAL_BYTES)[:_STRUCTURAL_BYTES_MAX]
    outside_strings = b"".join(bytes(structure).replace(b'""', b"").split(b'"')[::2])
    for bracket in outside_strings.replace(b"[]", b"").replace(b"{}", b""):
        if bracket in b"[{":
            brackets.append(bracket)
        else:
            del brackets[-1:]


def _compact_piece(prefix: bytes, piece: bytes, offset: int) -> bytes:
    """Compact a piece that starts at `offset` of a value. Errors give offsets in the value."""
    try:
        return msgspec.json.format(prefix + piece, indent=-1).removeprefix(prefix)
    except msgspec.DecodeError as error:
        raise _shift_offset(error, offset - len(prefix)) from error


def _shift_offset(error: msgspec.DecodeError, shift: int) -> msgspec.DecodeError:
    """Return `error` with `shift` added to the byte offset in its message."""
    return msgspec.DecodeError(
        _ERROR_OFFSET.sub(lambda number: str(int(number[0]) + shift), str(error))
    )


def _mask_escapes(text: bytes) -> bytearray:
    """Return a copy of `text` with escaped quotes and backslashes blanked out."""
    masked = bytearray()
    for offset in range(0, len(text), _CHUNK_BYTES):  # Other threads can take the GIL in between.
        chunk = masked[-1:] + text[offset : offset + _CHUNK_BYTES]  # An escape can span two chunks.
        masked[-1:] = chunk.replace(b"\\\\", b"__").replace(b'\\"', b"__")
    return masked


def escape_invalid_utf8(data: bytes, *, is_json: bool) -> bytes:
    r"""Replace each byte that is not UTF-8 with `\xNN`, whose backslash is escaped in JSON."""
    with suppress(UnicodeDecodeError):
        if data.isascii() or data.decode():
            return data
    escapes = _JSON_ESCAPES if is_json else _TEXT_ESCAPES
    # Escaping is slow. Other threads can take the GIL between the chunks.
    chunks = (data[offset : offset + _CHUNK_BYTES] for offset in range(0, len(data), _CHUNK_BYTES))
    texts = codecs.iterdecode(chunks, "utf-8", "surrogateescape")
    return b"".join(text.translate(escapes).encode() for text in texts)


def escape_lone_surrogates(text: bytes) -> bytes:
    r"""Escape the backslash of each `\uD800` to `\uDFFF` that is not in a pair."""
    result, start = bytearray(), 0
    for escape in _SURROGATE_ESCAPE_PATTERN.finditer(text):
        if escape[1]:
            result += text[start : escape.start()] + b"\\"
            start = escape.start()
    return bytes(result) + text[start:]


def split_values(text: bytes, *, is_inline: bool = False) -> Iterator[bytes]:
    """Yield each value of concatenated JSON in compact form, whether or not it is one per line.

    Args:
        is_inline: raise `DecodeError` instead of counting brackets, which is too slow for the
            event loop.
    """
    start = 0
    with suppress(msgspec.DecodeError):
        while start < len(text):
            end = text.find(b"\n", start + _CHUNK_BYTES) + 1 or len(text)
            lines = filter(bytes.strip, text[start:end].split(b"\n"))
            yield from [*map(compact, lines)]
            start = end
        return
    rest = text[start:]
    try:
        yield compact(rest)
    except msgspec.DecodeError:
        if is_inline:
            raise
        for span in _split_by_brackets(rest, _VALUE_START):
            try:
                yield compact(rest[span])
            except msgspec.DecodeError as error:
                raise _shift_offset(error, start + span.start) from error


def array_elements(array: bytes) -> Iterator[bytes]:
    """Return the elements of an array that is known to be valid."""
    if len(array) <= 2 * _DECODED_ELEMENTS_MAX or array.count(b",") < _DECODED_ELEMENTS_MAX:
        return map(bytes, _decode_array(array))
    elements = array[1:-1]
    return (elements[span] for span in _split_by_brackets(elements, _ELEMENT_START))


def _split_by_brackets(
    text: bytes, value_start: re.Pattern[bytes]
) -> Iterator[slice[int, int, None]]:
    """Find the values in `text` by counting brackets. The values are not validated."""
    masked, end = _mask_escapes(text), 0
    while match := value_start.search(masked, end):
        start, end, depth = match.start(), len(text), 0
        tokens = _BRACKET_OR_OTHER_TEXT if match[0] in b"[{" else _SCALAR_PATTERN
        for token in tokens.finditer(masked, start):
            depth += _DEPTH_CHANGE_BY_BRACKET.get(masked[token.start()], 0)
            if depth <= 0:
                end = token.end()
                break
        yield slice(start, end)
