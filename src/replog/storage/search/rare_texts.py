"""Find the few stored lines that may contain a rare text, without splitting the others.

Like `line_patterns`, this may select too many lines, but never too few.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from replog.storage.format.lines import encode_message
from replog.storage.reading.substring import has_substring, index_of
from replog.storage.search.case_folding import irregular_characters
from replog.storage.search.escape_search import possible_escapes
from replog.storage.search.line_patterns import line_around, lines_with_pattern

_ANCHOR_BYTES_MAX: Final = 32
"""Only the start of a long text is searched for, because the worst case is quadratic."""

_FOLDED_BYTES_MIN: Final = 64 * 1024
"""Case is folded in pieces of about this size, because the caller gives up on a frequent text."""

_PLAIN_WORD_PATTERN: Final = re.compile(r"[-\w .,:]+", re.ASCII)


def plain_words(text: str) -> list[str]:
    """Return the parts of `text` that JSON libraries do not escape by default, longest first."""
    return sorted(_PLAIN_WORD_PATTERN.findall(text), key=len, reverse=True)


def anchors(text: str, *, ignores_case: bool) -> list[str]:
    """Return the parts of `text` that are worth passing to `lines_with_text`, best first."""
    if ignores_case:
        text = text.casefold()
    if text.isascii():
        return [text]
    # Every line of a log may have an escaped "ü", but few also have the "ller" of "Müller".
    longest_word = plain_words(text)[:1]
    return longest_word if ignores_case else [text, *longest_word]


def lines_with_text(lines: bytes, anchor: str, *, ignores_case: bool) -> Iterator[bytes]:
    """Yield the lines that may contain a result of `anchors`, in any order and with repetitions."""
    encoded = encode_message(anchor)[1:-1][:_ANCHOR_BYTES_MAX]
    if ignores_case:
        for character, _ in irregular_characters(anchor):
            yield from _lines_with_bytes(lines, character)
        yield from _lines_in_any_case(lines, encoded)
    else:
        yield from _lines_with_bytes(lines, encoded)
    for pattern in possible_escapes(lines, anchor, is_nested=True, ignores_case=ignores_case):
        yield from lines_with_pattern(lines, pattern)


def _lines_in_any_case(lines: bytes, part: bytes) -> Iterator[bytes]:
    start = 0
    while start < len(lines):
        stop = lines.find(b"\n", start + _FOLDED_BYTES_MIN) + 1 or len(lines)
        for offset in _offsets(lines[start:stop].lower(), part):
            yield line_around(lines, start + offset)
        start = stop


def _lines_with_bytes(lines: bytes, part: bytes) -> Iterator[bytes]:
    return (line_around(lines, offset) for offset in _offsets(lines, part))


def _offsets(lines: bytes, part: bytes) -> Iterator[int]:
    """Yield the offset of the first `part` in each line that has one."""
    if not has_substring(lines, part):
        return
    terminated = lines + part  # `index_of` is fast only if it finds the part.
    start = 0
    while (offset := index_of(terminated, part, start)) < len(lines):
        yield offset
        start = lines.index(b"\n", offset) + 1
