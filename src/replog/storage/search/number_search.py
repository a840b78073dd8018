"""Find the stored lines that may have a number, however it is written.

A pass of a pattern over a buffer costs twenty times as much as a search for a rare text. So each
number has a few anchors, which are texts of which every way to write it contains one, and a pattern
makes a pass only if it matches at its anchor. It may select too many lines, but never too few.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from decimal import Decimal
from functools import lru_cache
from typing import Final

from replog.storage.reading.substring import AnchoredPattern, has_substring, possible_patterns

_ANCHOR_DIGITS: Final = 4
"""This many digits are rare enough in a buffer to test each occurrence."""
_ANCHOR_DIGITS_MIN: Final = 3

_END_OF_NUMBER: Final = r"(?:[,\]} ]|\\[nrt])"
_END_OF_VALUE: Final = rf'(?:\\"|{_END_OF_NUMBER})'
_EXPONENT: Final = rf'(?:[-+][0-9]{{1,3}}+\\"|[-+]?[0-9]{{1,3}}+{_END_OF_NUMBER})'
"""In a string, an exponent has a sign. This rules out most hexadecimal ids."""
_DIGIT_AND_LETTER: Final = re.compile(rb"[0-9]([eE])")

_ESCAPE_START: Final = r"\\u00"
"""The stored start of the escape of any character of a number."""
_LETTER_AND_EXPONENT: Final = rf"(?:[eE]{_EXPONENT}|{re.escape(_ESCAPE_START)}[46]5)"

_ESCAPES: Final = (("u003", r"(?<=\\u003)[0-9]"), ("u002", r"(?<=\\u002)[BDEbde]"))
"""The anchors and the rest of escaped digits, and of an escaped `+`, `-` or `.`."""


def number_patterns(lines: bytes, number: str) -> Iterator[re.Pattern[bytes]]:
    """Yield patterns that together find each value in `lines` whose `plain_form` is `number`."""
    has_escapes = has_substring(lines, _ESCAPE_START.encode())
    return possible_patterns(lines, _anchored_patterns(number, has_escapes=has_escapes))


@lru_cache(maxsize=256)
def _anchored_patterns(number: str, *, has_escapes: bool) -> tuple[AnchoredPattern, ...]:
    anchors = dict.fromkeys(_anchors(number, has_escapes=has_escapes))
    return tuple(_to_pattern(anchor, rest) for anchor, rest in anchors)


def _to_pattern(anchor: str, rest: str) -> AnchoredPattern:
    source = re.escape(anchor) + rest
    # Most logs lack a digit before an "e" in at least one case, and many have no "E" at all.
    match = _DIGIT_AND_LETTER.search(anchor.encode())
    shared_parts = (match[1], match[0]) if match else ()
    return AnchoredPattern(anchor.encode(), source.encode(), shared_parts)


def _anchors(number: str, *, has_escapes: bool) -> Iterator[tuple[str, str]]:
    """Yield each anchor, and a pattern for the text that follows it."""
    if has_escapes:
        yield from _ESCAPES
    if number == "0":
        yield "0", f"(?:{_LETTER_AND_EXPONENT}|{_plain_end('0', '')}|{_plain_end('-0', '')})"
        return
    head = number.rstrip("0")
    digits = head.replace(".", "").lstrip("-0")
    if len(digits) < _ANCHOR_DIGITS_MIN and digits != number:
        yield number, _plain_end(number, "")
        for letter in "eE":
            yield from _exponent_anchors(number, digits, letter)
        if has_escapes:
            yield from ((f"u{ord(letter):04x}", "") for letter in "eE")
        return
    end = f"(?:[0.]*+{_LETTER_AND_EXPONENT}|{_plain_end(head, number.removeprefix(head))})"
    # The digits can have a dot anywhere. It breaks both of these anchors only where they overlap.
    digits = digits[1 - 2 * _ANCHOR_DIGITS :]
    yield digits[-_ANCHOR_DIGITS:], end
    later_digits = "".join(rf"\.?{digit}" for digit in digits[_ANCHOR_DIGITS:])
    yield digits[:_ANCHOR_DIGITS], later_digits + end
    for dot in range(1, min(len(digits), _ANCHOR_DIGITS)):
        if len(digits) - dot < _ANCHOR_DIGITS:
            yield f"{digits[:dot]}.{digits[dot:]}", end


def _exponent_anchors(number: str, digits: str, letter: str) -> Iterator[tuple[str, str]]:
    """Yield the anchors around the exponent's `letter`, for a number of one or two `digits`.

    The 5 of 50000 is everywhere, and so is 5e in hexadecimal ids. Each anchor therefore has a third
    character, which makes it rare enough to test each occurrence.
    """
    last = digits[-1]
    digit_before = digits[:-1] or "0"
    for ending in (f"{last}0", "00", ".0", f".{last}", digit_before + last):
        yield ending + letter, _EXPONENT
    if len(digits) > 1:
        return
    # Only the digit alone has nothing before it, and then the exponent is known.
    exponent = Decimal(number).adjusted()
    size = str(abs(exponent))
    if exponent >= 0:
        yield f"{last}{letter}+", f"0*{size}{_END_OF_VALUE}"
        yield f"{last}{letter}{size}", _END_OF_NUMBER
        yield f"{last}{letter}0", f"0?{size}{_END_OF_NUMBER}"
    if exponent <= 0:
        yield f"{last}{letter}-{size}", _END_OF_VALUE
        yield f"{last}{letter}-0", f"0?{size}{_END_OF_VALUE}"


def _plain_end(head: str, zeros: str) -> str:
    """Return a pattern for the rest of a number without an exponent, which starts with `head`."""
    fraction = "0*+" if "." in head else r"(?:\.0++)?"
    # "nrt" are the ends of escaped white space.
    return rf'(?<=["\[:,+ nrt]{re.escape(head)}){zeros}{fraction}[\\,\]}} ]'
