"""Split JSON text into values without building a Python object for each nested value.

msgspec validates and compacts each value. It cannot stop after one value of several, or after a
number of elements, so `_split_by_brackets` finds the boundaries in those cases. Invalid JSON raises
`msgspec.DecodeError`, or `RecursionError` if it is nested too deeply.

msgspec holds the GIL while it reads one value: about 40 ms for 16 MiB of typical records, and
150 ms for 16 MiB of one-digit numbers.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import msgspec

_DECODED_ELEMENTS_MAX = 400_000
"""Arrays with more elements than this are split lazily instead of being decoded at once.

msgspec needs about 50 bytes for each element, and `[0,0,…]` can have millions of them.
"""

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

compact: partial[bytes] = partial(msgspec.json.format, indent=-1)
"""Validate one JSON value, and remove the white space between its tokens."""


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
        yield from map(compact, _split_by_brackets(rest, _VALUE_START))


def array_elements(array: bytes) -> Iterator[bytes]:
    """Return the elements of an array that is known to be valid."""
    if len(array) <= 2 * _DECODED_ELEMENTS_MAX or array.count(b",") < _DECODED_ELEMENTS_MAX:
        return map(bytes, _decode_array(array))
    return _split_by_brackets(array[1:-1], _ELEMENT_START)


def _split_by_brackets(text: bytes, value_start: re.Pattern[bytes]) -> Iterator[bytes]:
    """Cut `text` into values by counting brackets. The values are not validated."""
    # `masked` is a copy of `text` with escaped quotes and backslashes blanked out. It is built in
    # chunks so that other threads can take the GIL.
    masked = bytearray()
    for offset in range(0, len(text), _CHUNK_BYTES):
        chunk = masked[-1:] + text[offset : offset + _CHUNK_BYTES]  # An escape can span two chunks.
        masked[-1:] = chunk.replace(b"\\\\", b"__").replace(b'\\"', b"__")
    end = 0
    while match := value_start.search(masked, end):
        start, end, depth = match.start(), len(text), 0
        tokens = _BRACKET_OR_OTHER_TEXT if match[0] in b"[{" else _SCALAR_PATTERN
        for token in tokens.finditer(masked, start):
            depth += _DEPTH_CHANGE_BY_BRACKET.get(masked[token.start()], 0)
            if depth <= 0:
                end = token.end()
                break
        yield text[start:end]
