"""Reads a column of amounts, such as 12,400.00 or -36,99 €, as plain decimals.

PURE. Every cell of a column has the same decimal mark, so one clear cell explains the others.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import Enum, auto
from typing import Final, NamedTuple

_SYMBOL: Final = r"[$¢£¥\u20a0-\u20c0円元원]"
_CURRENCY: Final = (
    rf"%|[A-Z]{{0,2}}{_SYMBOL}|USD|EUR|GBP|JPY|CNY|CHF|CAD|AUD|NZD|INR|BRL|MXN|SEK|NOK|DKK|PLN|CZK"
    r"|HUF|ZAR|SGD|HKD|TWD|KRW|THB|IDR|MYR|VND|PKR|ILS|AED|SAR|EGP|NGN|KES|TRY|RUB|UAH|RON|BGN|ISK"
    r"|CLP|COP|ARS|[Kk]r\.?|Fr\.?|zł|Kč|Rs\.?|Rp|Ft|TL|lei|руб\.?"
)
_AMOUNT: Final = r"""
    (\( | [-+\u2212])? \s* (?:(%(currency)s) \s*)? (\( | [-+\u2212])?
    ( 0 | [0-9]* (?=[%(mark)s][0-9]) | [1-9][0-9]*
    | [1-9][0-9]{0,2} (?:%(group)s[0-9]{2})* (?:[%(group)s\s'\u2019][0-9]{3})+ )
    (?: [%(mark)s] ([0-9]+) )? ([eE][-+][0-9]{2,3})?
    (?: \s* (%(currency)s))? \s* ([-)])?
"""
_AMOUNTS_BY_MARK: Final = {
    mark: re.compile(_AMOUNT % {"currency": _CURRENCY, "group": group, "mark": mark}, re.VERBOSE)
    for mark, group in {".": ",", ",": r"\."}.items()
}
_DASH: Final = r"[-\u2013\u2014]"
ACCOUNTING_ZERO: Final = re.compile(
    rf"(?!.*%)\s*(?:({_CURRENCY})\s*{_DASH}|{_DASH}\s*({_CURRENCY}))\s*| -   "
)
"""Excel shows zero as a dash with a currency or with this padding. Any other dash may be null."""
_FROM_FULL_WIDTH: Final = {code + 0xFEE0: code for code in b"0123456789.,+-"} | {0xFFE5: ord("¥")}
AMOUNT_NAME: Final = re.compile(
    r"(?:amount|price|balance|debit|credit|betrag|montant|importe|bedrag)\W*$", re.IGNORECASE
)
_PLAIN: Final = re.compile(r"[-+]?(?:[0-9]+|[0-9]*\.([0-9]+))(?:[eE][-+][0-9]+)?")
_PLUS_AND_CENTS: Final = re.compile(r"\+[0-9]+\.[0-9]{2}")
_USUAL_BY_MARK: Final = {
    ".": re.compile(r"-?(?:0|[1-9][0-9]{0,2}(?:,[0-9]{3})*|[1-9][0-9]*)(?:\.[0-9]+)?"),
    ",": re.compile(r"-?(?:0|[1-9][0-9]{0,2}(?:\.[0-9]{3})*|[1-9][0-9]*)(?:,[0-9]+)?"),
}
"""Most amounts need only their marks replaced."""
_CODE: Final = re.compile(
    r"\+?[0-9]{1,3}(?: [0-9]{3}){2,}|\+[0-9 ]+|[0-9]{1,3}(?:\.[0-9]{2,3}){3,}|[A-Za-z]{2,3}[0-9]+"
    r"|TL [0-9]+|[0-9]{1,3}\.[0-9]{2}\.[0-9]{3}"
)
_DIGITS_IN_GROUPS: Final = re.compile(r"[0-9]{1,3}\.[0-9]{3}\.[0-9]{3}")
_ODD_SIGN: Final = re.compile(r"\([0-9]+\)|[0-9]+-")
_LIST: Final = re.compile(r"[0-9]{3}(?:,[0-9]+){2,}|[0-9]+,[0-9]{2}(?:,[0-9]+)+")
_PAIR: Final = re.compile(r"[0-9]+,([0-9]+)")
_NUMBER_AND_UNIT: Final = re.compile(r"[^\d,]{0,4}\d[\d.,'\u2019\s]*\D{0,4}")
_SIGN_OF_MONEY: Final = re.compile(
    rf"{_SYMBOL}|\d[.,][-\u2013]+$|[.,]\d\d ?[CD][Rr]$|\d[,'\u2019]\d{{3}}\.\d|\d[.\s]\d{{3}},\d"
    r"|\d(?:,\d\d|[,\s]\d{3}) ?[^\W\d]+\.?$|^[\u2013\u2014]\d"
)


class CellKind(Enum):
    """What a cell shows about the notation of its column."""

    TEXT = auto()
    WHOLE = auto()  # 1200
    PLAIN = auto()  # 12.50
    PLAIN_OR_GROUPED = auto()  # 12.400
    POINT = auto()  # 12,400.00
    COMMA = auto()  # -36,99
    EITHER_MARK = auto()  # $500, which is the same with both marks
    UNCLEAR = auto()  # 12,400 or 101,102,103
    CENTS_OR_PAIR = auto()  # 36,99
    COMMA_OR_PAIR = auto()  # 1,2
    CODE = auto()  # 612 345 678 or CAD100, which is an amount only among other amounts
    DIGITS_IN_GROUPS = auto()  # 12.345.678, which can be the number of an identity card
    ODD_SIGN = auto()  # (415) or 1-, which can be an area code or a grade
    TEXT_WITH_DIGITS = auto()  # 12k or 22.04 LTS
    UNREADABLE = auto()  # 500.00 CR


_UNFORMATTED: Final = {
    CellKind.TEXT, CellKind.TEXT_WITH_DIGITS, CellKind.WHOLE, CellKind.PLAIN, CellKind.CODE,
}  # fmt: skip
_WITHOUT_MARK: Final = {
    CellKind.TEXT, CellKind.WHOLE, CellKind.EITHER_MARK, CellKind.CODE, CellKind.ODD_SIGN,
}  # fmt: skip
_PAIRS: Final = {CellKind.CENTS_OR_PAIR, CellKind.COMMA_OR_PAIR}


class Amount(NamedTuple):
    number: str
    currency: str


def read_amount(cell: str, mark: str) -> Amount | None:
    """Return the number in `cell` with all its decimals, if `mark` can be its decimal mark."""
    if not cell.isascii():
        cell = cell.translate(_FROM_FULL_WIDTH)
    if (match := _AMOUNTS_BY_MARK[mark].fullmatch(cell.strip())) is None:
        zero = ACCOUNTING_ZERO.fullmatch(cell)
        return None if zero is None else Amount("0", zero[1] or zero[2] or "")
    first_sign, before, second_sign, whole, fraction, exponent, after, last_sign = match.groups("")
    signs = first_sign + second_sign + last_sign
    if signs not in {"", "+", "-", "\u2212", "()"} or (before and after):
        return None
    sign = "" if signs in {"", "+"} else "-"
    digits = (whole if whole.isdigit() else "".join(filter(str.isdigit, whole))).lstrip("0")
    decimals = fraction and f".{fraction}"
    return Amount(f"{sign}{digits or 0}{decimals}{exponent}", before or after)


def respell_amount(mark: str, cell: str) -> str:
    """Return a formatted amount as a plain decimal, and any other cell as it is."""
    if _USUAL_BY_MARK[mark].fullmatch(cell):
        return cell.replace(",", "") if mark == "." else cell.replace(".", "").replace(",", ".")
    if _PLAIN.fullmatch(cell) and (mark == "." or "." not in cell):
        return cell.removeprefix("+")  # For `=`, a string such as "+50" is only text.
    amount = read_amount(cell, mark)
    return cell if amount is None else amount.number


def classify_amount(cell: str) -> tuple[CellKind, str]:
    """Return the kind and the currency of a cell that has a digit or is a zero."""
    point = read_amount(cell, ".")
    comma = read_amount(cell, ",")
    if plain := _PLAIN.fullmatch(cell):
        if not plain[1]:
            return CellKind.WHOLE, ""
        return CellKind.PLAIN_OR_GROUPED if comma else CellKind.PLAIN, ""
    cell = cell.strip()
    if (amount := point or comma) is None:
        if _NUMBER_AND_UNIT.fullmatch(cell) and _SIGN_OF_MONEY.search(cell):
            return CellKind.UNREADABLE, ""
        return CellKind.TEXT_WITH_DIGITS, ""
    for kind, pattern in (
        (CellKind.CODE, _CODE),
        (CellKind.ODD_SIGN, _ODD_SIGN),
        (CellKind.DIGITS_IN_GROUPS, _DIGITS_IN_GROUPS),
        (CellKind.UNCLEAR, _LIST),
    ):
        if pattern.fullmatch(cell):
            return kind, ""
    if point and comma:
        if point == comma:
            return CellKind.EITHER_MARK, amount.currency
        is_english = "," in cell and cell.lstrip("-+( ")[0] in "$£"
        return CellKind.POINT if is_english else CellKind.UNCLEAR, amount.currency
    if pair := _PAIR.fullmatch(cell):
        return CellKind.CENTS_OR_PAIR if len(pair[1]) == 2 else CellKind.COMMA_OR_PAIR, ""
    return CellKind.POINT if point else CellKind.COMMA, amount.currency


class AmountSurvey:
    """The notations of one column.

    Attributes:
        examples: a cell and its line for each kind that the column has.
        plus_shapes: the shapes of the cells that start with a plus sign.
    """

    def __init__(self) -> None:
        self.examples: dict[CellKind, str] = {}
        self.currencies: set[str] = set()
        self.plus_shapes: set[str] = set()

    def shown_marks(self, delimiter: str) -> set[str]:
        """Return the decimal marks that single cells prove."""
        kinds = self.examples.keys()
        marks = set()
        if kinds & {CellKind.POINT, CellKind.PLAIN}:
            marks.add(".")
        may_be_lists = delimiter != ";" and kinds & {CellKind.COMMA_OR_PAIR, CellKind.UNCLEAR}
        if CellKind.COMMA in kinds or (kinds & _PAIRS and not may_be_lists):
            marks.add(",")
        return marks

    def decimal_mark(
        self, name: str, delimiter: str, file_marks: Collection[str], given: str | None
    ) -> str | None:
        """Return the mark of a column of mostly numbers, or None if no cell needs respelling.

        Args:
            file_marks: the `shown_marks` of all columns.
            given: the value of `--decimal`.

        Raises:
            ValueError: the column is ambiguous.
        """
        kinds = set(self.examples)
        formatted = kinds - _UNFORMATTED
        is_european = "," in file_marks or (delimiter == ";" and "." not in file_marks)
        if CellKind.PLAIN in kinds or not (given == "," or is_european):
            formatted.discard(CellKind.PLAIN_OR_GROUPED)
        if AMOUNT_NAME.search(name):  # Under another name, these can be versions or codes.
            formatted |= kinds & {CellKind.TEXT_WITH_DIGITS, CellKind.CODE}
        elif self._holds_codes(formatted):
            return None
        if not formatted:
            return "." if self._has_amounts_with_plus(name) else None
        for kind in (CellKind.UNREADABLE, CellKind.TEXT_WITH_DIGITS):
            if kind in kinds:
                raise ValueError(
                    f"it has {self.examples[kind]}, which cannot be read as an amount; write it in "
                    "the form -1234.56"
                )
        marks = self.shown_marks(delimiter)
        if CellKind.UNCLEAR in kinds and len(self.currencies) > 1:
            marks = set()  # Each currency can have a notation of its own.
        if not marks and CellKind.DIGITS_IN_GROUPS in kinds:
            marks = {","}
        if not marks and given:
            marks = {given}
        if not marks and formatted <= _WITHOUT_MARK:
            marks = {"."}
        if marks == {","} or (marks == {"."} and not kinds & _PAIRS):
            return marks.pop()
        doubtful = [text for kind, text in self.examples.items() if kind not in _WITHOUT_MARK]
        if marks:
            raise ValueError(
                f"it has two decimal marks, as in {' and '.join(doubtful)}; correct the file"
            )
        raise ValueError(
            f"it has {' and '.join(doubtful)}, whose decimal mark is unclear; if these are "
            "amounts, add --decimal '.' or --decimal ','"
        )

    def _has_amounts_with_plus(self, name: str) -> bool:
        """Without cents or the name of an amount, they can be phone numbers or UTC offsets."""
        if AMOUNT_NAME.search(name):
            return bool(self.plus_shapes)
        return any(map(_PLUS_AND_CENTS.fullmatch, self.plus_shapes))

    def _holds_codes(self, formatted: set[CellKind]) -> bool:
        kinds = self.examples.keys()
        has_text = bool(kinds & {CellKind.TEXT, CellKind.TEXT_WITH_DIGITS})
        has_numbers = bool(kinds & {CellKind.WHOLE, CellKind.PLAIN, CellKind.PLAIN_OR_GROUPED})
        if formatted == {CellKind.ODD_SIGN}:
            return has_text or not has_numbers
        return formatted == {CellKind.DIGITS_IN_GROUPS} and not has_numbers
