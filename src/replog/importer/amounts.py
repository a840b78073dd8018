"""Recognises amounts such as 12,400.00 or 36,99 €, which a range does not read as numbers.

PURE. The result only decides a warning. Nothing is converted, because 1,050 is ambiguous.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from typing import Final

from replog.storage.search.numbers import parse_number

_AMOUNT: Final = re.compile(
    r"""
    (?= .{1,35}+ \Z )  # This quickly rules out UUIDs and sentences.
    (?P<before> [^\d,]{0,12}+ )
    (?P<number>
      (?P<grouped>
          (?!0) \d{1,3}+ (?P<separator> [\s.,'\u2019_\u066c\uff0c] )
          \d{3} (?: (?P=separator) \d{3} )*+
        | (?!0) \d\d?+ (?: ,\d\d )+ ,\d{3}  # India
        | (?!0) \d{1,4}+ (?: ,\d{4} ){2,}+  # China
        )? (?(grouped) | \d++ )
      (?P<fraction> (?! (?P=separator) ) [.,\u066b\uff0e] (?: \d++ | [-\u2013]++ ) )?
    )
    (?P<after> \D{0,12}+ )
    """,
    re.VERBOSE,
)
_SIGNS_AND_SPACES: Final = re.compile(r"[-+()\s\u200e\u200f\u2013\u2212]")
_SHORT_WORD: Final = re.compile(r"[^\W\d_]{1,3}\.?")
_CURRENCY_WORD: Final = re.compile(
    r"USD|EUR|GBP|JPY|CNY|CHF|CAD|AUD|NZD|INR|BRL|MXN|SEK|NOK|DKK|PLN|CZK|HUF|CR|DR"
    r"|(?:[Kk]r|Fr|Rs|Rp|Ft|zł|Kč|lei|руб)\.?|[円元원]"
)
"""Without this list, `500 EUR` would look like `22.04 LTS`. CR and DR are credit and debit."""
_PHONE_DIGITS_MIN: Final = 9

_TO_SHAPE: Final = bytes.maketrans(b"012345678", b"999999999")


def is_formatted_amount(text: str) -> bool:
    """Return whether a person would read `text` as one number, but a range would not."""
    match = _AMOUNT.fullmatch(text)
    if match is None or parse_number(text) is not None:
        return False
    unit = _SIGNS_AND_SPACES.sub("", match["before"] + match["after"])
    if _is_currency(unit):
        return True
    if _may_be_phone_or_address(match):
        return False
    is_formatted = match["grouped"] is not None and parse_number(match["number"]) is None
    has_cents = re.fullmatch(r",\d\d", match["fraction"] or "") is not None
    return not unit or (bool(_SHORT_WORD.fullmatch(unit)) and (is_formatted or has_cents))


def may_have_formatted_amount(rows: Iterable[str]) -> bool:
    """Test many rows at once, which is much faster than a test of each. NULs separate cells."""
    encoded = "\0\0".join(rows).encode() + b"\0"
    if _has_only_plain_numbers(encoded):
        return False
    # The rows of a table have few shapes, and its cells have even fewer, such as 999.99.
    row_shapes = set(encoded.translate(_TO_SHAPE).split(b"\0\0"))
    shapes = set(b"\0".join(row_shapes).decode().split("\0"))
    return any(map(is_formatted_amount, filter(_AMOUNT.fullmatch, shapes)))


def _has_only_plain_numbers(cells: bytes) -> bool:
    """Recognise cells that have nothing but plain numbers and ISO dates. Each ends with a NUL."""
    punctuation = cells.translate(None, b"0123456789")
    if punctuation.translate(None, b".-e\0"):
        return False
    has_grouping = b".." in punctuation
    has_trailing_sign = b"-\0" in punctuation and b"-\0" in cells
    return not (has_grouping or has_trailing_sign)


def _is_currency(unit: str) -> bool:
    """A currency sign may have the letters of a country (US$), or a point after it ($.50)."""
    sign = re.sub(r"^[A-Z]{1,3}|[A-Z]{1,3}$|\.$", "", unit)
    is_sign = len(sign) == 1 and unicodedata.category(sign) == "Sc"
    return is_sign or _CURRENCY_WORD.fullmatch(unit) is not None


def _may_be_phone_or_address(amount: re.Match[str]) -> bool:
    """Return whether the digits are grouped as in 612 345 678, +45 123 456 or 10.100.100.100."""
    separator = amount["separator"] or ""
    if amount["fraction"] or not (separator == "." or separator.isspace()):
        return False
    digits = amount["number"].replace(separator, "")
    return len(digits) >= _PHONE_DIGITS_MIN or "+" in amount["before"]
