"""Split the value of the search parameter `words`, for the nodes and for searches of a backup.

PURE.
"""

from __future__ import annotations

from typing import Final

WORDS_MAX: Final = 16


def parse_words(text: str) -> tuple[str, ...] | None:
    """Return the distinct words of `text`, or None unless there are 1 to `WORDS_MAX` of them.

    Only white space separates words, so quotes and punctuation are part of a word.
    """
    words = tuple(dict.fromkeys(text.split()))
    return words if 0 < len(words) <= WORDS_MAX else None
