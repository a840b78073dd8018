"""Find the stored lines that may have a number, however it is written.

A pass of a pattern over a buffer costs twenty times as much as a search for a rare text. So each
number has a few anchors, which are texts of which every way to write it contains one, and a pattern
makes a pass only if it matches at its anchor. It may select too many lines, but never too few.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import product
from typing import Final

from replog.storage.search.substring import has_substring, possible_patterns

_ANCHOR_DIGITS: Final = 4
"""This many digits are rare enough in a buffer to test each occurrence."""
_ANCHOR_DIGITS_MIN: Final = 3

_EXPONENT: Final = r'(?:[-+][0-9]{1,3}+\\"|[-+]?[0-9]{1,3}+(?:[,\]} ]|\\[nrt]))'
"""In a string, an exponent has a sign. This rules out most hexadecimal ids."""

_ESCAPES: Final = (
    (b"u003", re.compile(rb"u003(?<=\\u003)[0-9]")),
    (b"u002", re.compile(rb"u002(?<=\\u002)[BDEbde]")),
    (b"u0065", re.compile(rb"u0065(?<=\\u0065)")),
    (b"u0045", re.compile(rb"u0045(?<=\\u0045)")),
)
"""The anchors and the patterns of escaped digits, of `+`, `-` and `.`, of `e`, and of `E`."""


def number_patterns(lines: bytes, number: str) -> Iterator[re.Pattern[bytes]]:
    """Yield patterns that together find each value in `lines` whose `plain_form` is `number`."""
    anchored = _anchored_patterns(number)
    if has_substring(lines, b"\\\\u00"):
        anchored += _ESCAPES
    return possible_patterns(lines, anchored)


@lru_cache(maxsize=256)
def _anchored_patterns(number: str) -> tuple[tuple[bytes, re.Pattern[bytes]], ...]:
    return tuple(
        (anchor.encode(), re.compile((re.escape(anchor) + rest).encode()))
        for anchor, rest in dict.fromkeys(_anchors(number))
    )


def _anchors(number: str) -> Iterator[tuple[str, str]]:
    """Yield each anchor, and a pattern for the text that follows it."""
    if number == "0":
        yield "0", f"(?:[eE]{_EXPONENT}|{_plain_end('0', '')}|{_plain_end('-0', '')})"
        return
    head = number.rstrip("0")
    digits = head.replace(".", "").lstrip("-0")
    if len(digits) < _ANCHOR_DIGITS_MIN and digits != number:
        # The 5 of 50000 is everywhere, but the ends of 5e4 and 5.0E4 are not.
        yield number, _plain_end(number, "")
        for digit, letter in product((digits[-1], "0"), "eE"):
            yield digit + letter, _EXPONENT
        return
    end = f"(?:[0.]*+[eE]{_EXPONENT}|{_plain_end(head, number.removeprefix(head))})"
    # The digits can have a dot anywhere. It breaks both of these anchors only where they overlap.
    digits = digits[1 - 2 * _ANCHOR_DIGITS :]
    yield digits[-_ANCHOR_DIGITS:], end
    later_digits = "".join(rf"\.?{digit}" for digit in digits[_ANCHOR_DIGITS:])
    yield digits[:_ANCHOR_DIGITS], later_digits + end
    for dot in range(1, min(len(digits), _ANCHOR_DIGITS)):
        if len(digits) - dot < _ANCHOR_DIGITS:
            yield f"{digits[:dot]}.{digits[dot:]}", end


def _plain_end(head: str, zeros: str) -> str:
    """Return a pattern for the rest of a number without an exponent, which starts with `head`."""
    fraction = "0*+" if "." in head else r"(?:\.0++)?"
    # "nrt" are the ends of escaped white space.
    return rf'(?<=["\[:, nrt]{re.escape(head)}){zeros}{fraction}[\\,\]}} ]'
