"""Fold the case of stored lines as far as a search for one text needs it.

`str.casefold` takes about twenty times as long as replacing each byte by a table. A table suffices
for most letters, and the few others that can be part of the text are replaced one by one.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from replog.storage.reading.substring import has_substring
from replog.storage.search.line_patterns import characters_folding_into

_ROUGH_BYTES: Final = (
    bytes(range(0x80)).lower()
    + bytes(byte & 0x8F for byte in range(0x80, 0xC0))
    + b"\xc2" * 0x20
    + bytes(range(0xE0, 0x100))
)
"""Keeps four bits of each continuation byte of UTF-8, and none of the first of two bytes.

Those bits are the same in both cases of most Latin-1, Greek, Cyrillic and Armenian letters.
"""


def rough_form(data: bytes) -> bytes:
    """Return the bytes that `fold_roughly` gives for `data`, which must already be folded."""
    return data.translate(_ROUGH_BYTES)


def fold_roughly(lines: bytes, text: str) -> bytes:
    """Return `lines` with each occurrence of the folded `text`, in any case, in its `rough_form`.

    For an ASCII text, the result is exact and still UTF-8. Otherwise, other texts can have the same
    rough form.
    """
    for character, folded in irregular_characters(text):
        if has_substring(lines, character):
            lines = lines.replace(character, folded)
    return lines.lower() if text.isascii() else rough_form(lines)


@lru_cache(maxsize=256)
def irregular_characters(text: str) -> list[tuple[bytes, bytes]]:
    """Return the characters of a match that the table cannot fold, such as ß, and their folding."""
    characters = characters_folding_into(text)
    pairs = [(character.encode(), character.casefold().encode()) for character in characters]
    return [pair for pair in pairs if rough_form(pair[0]) != rough_form(pair[1])]
