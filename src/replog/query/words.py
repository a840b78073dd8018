"""Split the value of the search parameter `words`, and find a word in a message.

PURE. A word is found like the text of `contains`, except that in a JSON object or array it must lie
within one value. Most entries have the same keys, so a word that found keys would find them all.
"""

from __future__ import annotations

import json
import re
from functools import lru_cache
from itertools import chain
from typing import Final

import msgspec

from replog.query.json_matching import decode_document, has_text_in_string

WORDS_MAX: Final = 16

_STRING: Final = r'[^"\\]*+(?:\\.[^"\\]*+)*+'
_COLON: Final = r"[ \t\n\r]*+:"
_VALUE_PATTERN: Final = re.compile(
    rf'(?:[ \t\n\r,\[\]{{}}]++|"{_STRING}"{_COLON})*+(?:"({_STRING})"|([-+.\w]++)|\Z)'
)
"""In valid JSON, it skips each key, and captures the text of each string and other value."""

_REST_OF_KEY: Final = rf'[^"\\,]{{0,64}}+"{_COLON}'
"""A comma would follow a number. The bound keeps a long key from taking quadratic time."""
_REST_OF_VALUE: Final = rf'{_STRING}(?:"(?!{_COLON})|\Z)'

_MAY_CROSS_VALUES_PATTERN: Final = re.compile(
    r"""
      .* ["\\] .*
    | (?=.*[,:\[\]{}]) :? [-+.0-9,\[\]{}aefilnrstuy]*  # It could stand between two strings.
    """,
    re.VERBOSE | re.IGNORECASE,
)
_CONTAINER_START_PATTERN: Final = re.compile(r"[ \t\n\r]*+[\[{]")


class _AnyObject(msgspec.Struct, gc=False):
    """It has no fields, so msgspec only validates the members."""


_validate_container: Final = msgspec.json.Decoder(_AnyObject | list[msgspec.Raw]).decode


def parse_words(text: str) -> tuple[str, ...] | None:
    """Return the distinct words of `text`, or None unless there are 1 to `WORDS_MAX` of them.

    Only white space separates words, so quotes and punctuation are part of a word.
    """
    words = tuple(dict.fromkeys(text.split()))
    return words if 0 < len(words) <= WORDS_MAX else None


def has_word(message: str, word: str, *, ignores_case: bool) -> bool:
    """Return whether `message` has `word`, which must already be folded and has no white space.

    A JSON string counts both as it is written and as it is decoded.
    """
    if not _is_container(message):
        return has_text_in_string(message, word, ignores_case=ignores_case)
    # No word contains a space, so none can be found across two of the joined values.
    written = " ".join(chain.from_iterable(_VALUE_PATTERN.findall(message)))
    if word in (written.casefold() if ignores_case else written):
        return True
    if "\\" not in written:
        return False
    strings = [json.loads(f'"{written}"')]
    if '"' in word:  # As for `contains`, a quote may keep its backslash beside a decoded letter.
        strings.append(written)
    return any(has_text_in_string(string, word, ignores_case=ignores_case) for string in strings)


def may_cross_values(word: str) -> bool:
    """Return False if, in valid JSON, each occurrence of `word` lies within one key or value."""
    return _MAY_CROSS_VALUES_PATTERN.fullmatch(word) is not None


def quick_word_results(messages: list[str], word: str, *, ignores_case: bool) -> list[bool | None]:
    """Return the result of `has_word` for each message, or None where only `has_word` can tell.

    This does not see escapes, so False holds only if a message escapes no character of `word`.
    """
    if may_cross_values(word):
        return [None] * len(messages)
    texts = map(str.casefold, messages) if ignores_case else messages
    matches = map(_outside_keys_pattern(word).search, texts)
    return list(map(_quick_result, messages, matches, strict=True))


def _quick_result(message: str, match: re.Match[str] | None) -> bool | None:
    """In a message that is not JSON, a word counts anywhere, so only False needs a validation."""
    if match is None:
        return False if _is_standard_container(message) else None
    return True if match.lastindex else None


@lru_cache(maxsize=256)
def _outside_keys_pattern(word: str) -> re.Pattern[str]:
    """Return a pattern for `word` where it may be in a value. Its group matches if it surely is."""
    return re.compile(rf"{re.escape(word)}(?!{_REST_OF_KEY})({_REST_OF_VALUE})?")


def _is_container(message: str) -> bool:
    """Return whether `message` is a JSON object or array, which may be empty."""
    if _CONTAINER_START_PATTERN.match(message) is None:
        return False
    return _is_standard_container(message) or bool(decode_document(message))


def _is_standard_container(message: str) -> bool:
    """Like `_is_container`, but quick, and False for NaN, lone surrogates and deep nesting."""
    try:
        _validate_container(message)
    except msgspec.DecodeError, ValueError, RecursionError:
        return False
    return True
