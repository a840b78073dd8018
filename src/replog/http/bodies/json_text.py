"""Split JSON text into values without building a Python object for each nested value.

msgspec validates and compacts each value. It cannot stop after one value of several, or after a
number of elements, so `_split_by_brackets` finds the boundaries in those cases. Invalid JSON raises
`msgspec.DecodeError`, or `RecursionError` if it is nested too deeply.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

import msgspec
from msgspec.json import encode

from replog.http.bodies.json_pieces import (
    compact,
    decode_string,
    mask_escapes,
    shift_offset,
    skip_nested,
)
from replog.http.bodies.parser_thread import checkpoint, with_checkpoints

_DECODED_ELEMENTS_MAX = 400_000
"""Arrays with more elements than this are split lazily instead of being decoded at once.

msgspec needs about 50 bytes for each element, and `[0,0,…]` can have millions of them.
"""

_DECODED_KEYS_MAX = 100_000
"""An object with more keys, at all its levels together, is split lazily too."""

_VALUE_START = re.compile(rb"[^ \t\r\n]")
_ELEMENT_START = re.compile(rb"[^ \t\r\n,]")
_KEY_OR_VALUE_START = re.compile(rb"[^,:]")
_SCALAR_PATTERN = re.compile(rb'"[^"]*"|[^ \t\r\n,:"\[\]{}]+|.')
_BRACKET_OR_OTHER_TEXT = re.compile(rb'(?:[^"\[\]{}]{1,100}|"[^"]*"){1,1000}|.')
"""Matches one bracket, or a stretch of strings and other text between brackets.

The repetition is bounded, because the thread holds the GIL for as long as one match takes.
"""
_TOKENS_BETWEEN_SKIPS = 32
"""A short value ends within this many tokens, sooner than `skip_nested` would pay off."""
_DEPTH_CHANGE_BY_BRACKET = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}
_MIRRORED_BRACKETS = bytes.maketrans(b"[]{}", b"][}{")

TEXT_CHUNK_CHARS = 256 * 1024
_CHUNK_BYTES = 64 * 1024
_TEXT_ESCAPES = {0xDC00 + byte: rf"\x{byte:x}" for byte in range(128, 256)}
_JSON_ESCAPES = {code: "\\" + escape for code, escape in _TEXT_ESCAPES.items()}

_HEX_DIGIT = "[0-9a-fA-F]"
_SURROGATE_ESCAPE_PATTERN = re.compile(
    rf"\\(?:\\|u[dD][89abAB]{_HEX_DIGIT}{{2}}\\u[dD][c-fC-F]|(u[dD][89a-fA-F]{_HEX_DIGIT}{{2}}))".encode()
)
"""An escaped backslash, a surrogate pair, or (in the group) a surrogate that is not in a pair."""

_decode_array = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_object = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class ObjectMember(NamedTuple):
    """A member of an object. `key` and `value` are JSON text, and `name` is the decoded key."""

    name: str
    key: bytes
    value: bytes

    def text(self) -> bytes:
        return b"%b:%b" % (self.key, self.value)


def escape_invalid_utf8(data: bytes, *, is_json: bool) -> bytes:
    r"""Replace each byte that is not UTF-8 with `\xNN`, whose backslash is escaped in JSON."""
    with suppress(UnicodeDecodeError):
        if data.isascii() or data.decode():
            return data
    escapes = _JSON_ESCAPES if is_json else _TEXT_ESCAPES
    chunks = (data[offset : offset + _CHUNK_BYTES] for offset in range(0, len(data), _CHUNK_BYTES))
    escaped = []
    for text in codecs.iterdecode(chunks, "utf-8", "surrogateescape"):
        escaped.append(text.translate(escapes).encode())
        checkpoint()
    return b"".join(escaped)


def escape_lone_surrogates(text: bytes) -> bytes:
    r"""Escape the backslash of each `\uD800` to `\uDFFF` that is not in a pair."""
    result = bytearray()
    start = 0
    for escape in _SURROGATE_ESCAPE_PATTERN.finditer(text):
        checkpoint()
        if escape[1]:
            result += text[start : escape.start()] + b"\\"
            start = escape.start()
    return bytes(result) + text[start:]


def chunks_of_lines(text: bytes) -> Iterator[bytes]:
    """Yield `text` in chunks of whole lines."""
    start = 0
    while start < len(text):
        checkpoint()
        end = text.find(b"\n", start + _CHUNK_BYTES) + 1 or len(text)
        yield text[start:end]
        start = end


def split_values(text: bytes, *, is_inline: bool = False) -> Iterator[bytes]:
    """Yield each value of concatenated JSON in compact form, whether or not it is one per line.

    Args:
        is_inline: raise `DecodeError` instead of counting brackets, which is too slow for the
            event loop.
    """
    start = 0
    with suppress(msgspec.DecodeError):
        for chunk in chunks_of_lines(text):
            yield from list(map(compact, filter(bytes.strip, chunk.split(b"\n"))))
            start += len(chunk)
        return
    rest = text[start:]
    try:
        yield compact(rest)
    except msgspec.DecodeError:
        if is_inline:
            raise
        for span in _split_by_brackets(mask_escapes(rest), _VALUE_START):
            try:
                yield compact(rest[span])
            except msgspec.DecodeError as error:
                raise shift_offset(error, start + span.start) from error


def array_elements(array: bytes) -> Iterator[bytes]:
    """Return the elements of an array that is known to be valid."""
    checkpoint()
    if len(array) <= 2 * _DECODED_ELEMENTS_MAX or array.count(b",") < _DECODED_ELEMENTS_MAX:
        checkpoint()
        return map(bytes, with_checkpoints(_decode_array(array)))
    elements = array[1:-1]
    return (elements[span] for span in _split_by_brackets(mask_escapes(elements), _ELEMENT_START))


def object_members(text: bytes) -> Iterator[ObjectMember]:
    """Yield the members of a valid, compact object as they are written, with repeated keys."""
    checkpoint()
    if text.count(b'":') <= _DECODED_KEYS_MAX:
        values = _decode_object(text)
        # The length differs if a key is repeated, or has an escape that is not needed.
        if len(encode(values)) == len(text):
            for name, value in values.items():
                checkpoint()
                yield ObjectMember(name, encode(name), bytes(value))
            return
    members = text[1:-1]
    spans = _split_by_brackets(mask_escapes(members), _KEY_OR_VALUE_START)
    for key_span, value_span in zip(spans, spans, strict=True):
        key = members[key_span]
        yield ObjectMember(decode_string(key), key, members[value_span])


def members_at_ends(text: bytes, count: int) -> list[ObjectMember]:
    """Return the first and last `count` of `object_members`, without examining those between."""
    first = []
    offset = len(b"{")
    for member in islice(object_members(text), count):
        first.append(member)
        offset += len(member.text()) + len(b",")
    if not (rest := text[offset:-1]):
        return first
    mirrored = mask_escapes(rest)[::-1].translate(_MIRRORED_BRACKETS)
    *_, earliest_key = islice(_split_by_brackets(mirrored, _KEY_OR_VALUE_START), 2 * count)
    return [*first, *object_members(b"{%b}" % rest[-earliest_key.stop :])]


def as_container(text: bytes) -> bytes | None:
    """Return `text` in compact form if it is one JSON object or array, and otherwise None.

    An unpaired surrogate does not count as an error, and is escaped in the result.
    """
    checkpoint()
    if not text.lstrip().startswith((b"{", b"[")):
        return None
    with suppress(msgspec.DecodeError, RecursionError):
        return compact(text)
    with suppress(msgspec.DecodeError, RecursionError):
        return compact(escape_lone_surrogates(text))
    return None


def _split_by_brackets(
    masked: bytearray, value_start: re.Pattern[bytes]
) -> Iterator[slice[int, int, None]]:
    """Find the values in a result of `mask_escapes` by counting brackets, without validation."""
    end = 0
    while match := value_start.search(masked, end):
        checkpoint()
        scalar = None if match[0] in b"[{" else _SCALAR_PATTERN.match(masked, match.start())
        end = scalar.end() if scalar else _end_of_container(masked, match.start())
        yield slice(match.start(), end)


def _end_of_container(masked: bytearray, offset: int) -> int:
    depth = 0
    while offset < len(masked):
        for token in islice(_BRACKET_OR_OTHER_TEXT.finditer(masked, offset), _TOKENS_BETWEEN_SKIPS):
            checkpoint()
            depth += _DEPTH_CHANGE_BY_BRACKET.get(masked[token.start()], 0)
            offset = token.end()
            if depth <= 0:
                return offset
        offset, depth = skip_nested(masked, offset, depth)
    return offset


def encode_text(text: str) -> bytes:
    """Encode a JSON string, in chunks if it is long."""
    if len(text) <= TEXT_CHUNK_CHARS:
        return encode(text)
    chunks = []
    for start in range(0, len(text), TEXT_CHUNK_CHARS):
        chunks.append(encode(text[start : start + TEXT_CHUNK_CHARS])[1:-1])
        checkpoint()
    return b"".join([b'"', *chunks, b'"'])
