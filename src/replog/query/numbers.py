"""Parse numbers exactly, and give equal numbers the same text.

PURE.
"""

from __future__ import annotations

import re
from decimal import Decimal, InvalidOperation
from typing import Final

_NUMBER_PATTERN: Final = re.compile(
    r"([-+]?(?:[0-9]++(?:\.[0-9]++)?|\.[0-9]++))(?:[eE]([-+]?)[0-9]++)?"
)
_JSON_NUMBER_PATTERN: Final = re.compile(
    r"-?(?:0|[1-9][0-9]*+)(?:\.[0-9]++)?(?:[eE][-+]?[0-9]{1,3})?"
)
"""Three digits suffice for the exponent of any float, and bound the length of the plain form."""
_AMOUNT_WITH_PLUS_PATTERN: Final = re.compile(r"\+(?:0|[1-9][0-9]*+)\.[0-9]{1,4}")
"""Phone numbers have no decimals, as in +4930123, or more of them, as in +1.4155550100."""
_DECIMAL_TEXT_PATTERN: Final = re.compile(r"[-+]?[0-9.]++(?:[eE][-+][0-9]++)?")
_FORMATTED_AMOUNT_PATTERN: Final = re.compile(
    r"""
    (?![0-9.]+\Z)  # 10.100.200.100 is more likely an address or a version.
    [-(\u2212]? (?: (?:[A-Z]{0,3}\$ | [€£¥₹] | [A-Z]{3}\s) \s? -? )?
    (?P<whole> [1-9][0-9]{0,2} (?P<separator>[,.'_\u2019\s]) (?:[0-9]{2,3}(?P=separator))* [0-9]{3}
             | [0-9]+ )
    (?: (?!(?P=separator)) [.,] (?P<fraction>[0-9]+) )?
    (?: \s? (?:[$€£¥₹%] | [A-Z]{3}) )? [-)]?
    """,
    re.VERBOSE,
)
_HUGE_EXPONENT: Final = 10**17
"""This replaces an exponent that is beyond the range of `Decimal`."""


def parse_number(text: str) -> Decimal | None:
    """Return the exact value of a number as a range reads it, or None for other text."""
    if text.isdigit() and text.isascii():  # The common case needs no pattern.
        return Decimal(text)
    if (match := _NUMBER_PATTERN.fullmatch(text)) is None:
        return None
    try:
        return Decimal(text)
    except InvalidOperation:
        return Decimal(f"{match[1]}e{match[2]}{_HUGE_EXPONENT}")


def plain_form(text: str) -> str | None:
    """Return the shortest way to write a JSON number without an exponent.

    An amount such as +50.00 has a plain form too, and other text has none.
    """
    if _JSON_NUMBER_PATTERN.fullmatch(text) is None:
        return plain_form(text[1:]) if _AMOUNT_WITH_PLUS_PATTERN.fullmatch(text) else None
    plain = f"{Decimal(text):f}" if "e" in text or "E" in text else text
    if "." in plain:
        plain = plain.rstrip("0").removesuffix(".")
    return "0" if plain == "-0" else plain


def plain_form_of_string(text: str) -> str | None:
    """Like `plain_form`, but an exponent needs a sign, because "12e5" is more likely a hash."""
    return plain_form(text) if _DECIMAL_TEXT_PATTERN.fullmatch(text) else None


def unformatted_amount(text: str) -> str | None:
    """Return the number that an amount such as $12,400.00 or 1.200,50 most likely means.

    This is only for advice, because 1,200 has another meaning in German.
    """
    if (match := _FORMATTED_AMOUNT_PATTERN.fullmatch(text)) is None:
        return None
    sign = "-" if re.search("[-(\u2212]", text) else ""
    whole = re.sub(r"\D", "", match["whole"])
    return f"{sign}{whole}.{match['fraction']}" if match["fraction"] else f"{sign}{whole}"
