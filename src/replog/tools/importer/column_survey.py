"""Finds out what a column of a table holds: JSON, amounts, dates or other text.

Cells arrive in batches, and are judged by their shape, in which the digits are nines. A column has
few shapes, so most cells cost no Python call.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import compress, islice
from typing import Final, NamedTuple

from replog.query.instants import stored_instant
from replog.tools.importer.amounts import (
    ACCOUNTING_ZERO,
    AMOUNT_NAME,
    AmountSurvey,
    CellKind,
    classify_amount,
)
from replog.tools.importer.dates import (
    SPAN_OF_HOURS,
    WrittenDate,
    date_before_zone,
    has_unclear_zone,
    is_regular_iso_date,
    is_span_of_hours,
    lacks_year,
    read_date,
    split_date,
)
from replog.tools.importer.json_records import compact_json

_NULL_SPELLINGS: Final = {
    b"null", b"(null)", b"<null>", b"[null]", b"\\n", b"none", b"nil", b"undefined", b"nan", b"na",
    b"<na>", b"n/a", b"#n/a", b"-",
}  # fmt: skip
"""They are in lower case, including PostgreSQL's `\\N`."""
_SHOWN_LINES: Final = 5
_TO_SHAPE: Final = bytes.maketrans(b"012345678\xff", b"9999999990")
_MAY_BE_VALUE: Final = re.compile(
    rb"""
    (?! (?=[09]{0,7}[a-f]) (?![09]9?(?:feb|dec)9999\b) [09a-f]{8} )  # a hash or a UUID
    (?= .{1,80} \Z ) (?! .* [A-Za-z][09]+ [A-Za-z]+[09] )  # a sentence or a random id
    [^09]{0,24} (?: [09] | \xef\xbc[\x90-\x99] )  # a digit, which may have full width
    """,
    re.VERBOSE,
)
"""Rules out the texts that have too many shapes to classify one by one."""
_MAY_BE_ZERO: Final = re.compile(rb"[^09]{1,24}")
_MAY_BE_NULL: Final = re.compile(rb"\s*+[-<>()\[\]\\/#A-Za-z]{0,9}\s*")
_MAY_BE_JSON: Final = re.compile(rb"\s*[{\[]")
_CLOCK: Final = re.compile(r" [0-9][0-9]?:[0-9:.]+")
_CODE_NAME: Final = re.compile(
    r"(?:version|release|build|code|sku|zip|phone|fax|(?<![a-z])(?:id|no|nr|tel))\W*$",
    re.IGNORECASE,
)
"""Such a column's `1.2.2000` is no date, and its `555 123` is no amount."""
TEXT_NAME: Final = re.compile(
    r"(?:name|title|subject|description|message|msg|body|comment|note|memo)s?\W*$", re.IGNORECASE
)
"""Such a field's `$5 off` is no amount, and its `14:00 START` has no zone."""
_DATE_NAME: Final = re.compile(r"(?:(?<![a-z])date|datum|fecha)\W*$", re.IGNORECASE)
"""Such a column's `1.2.26` is no version."""
_TIME_NAME: Final = re.compile(
    r"(?<!to.)(?<![a-z])date(?![a-z])|(?-i:(?<!To)Date)$|datum|fecha|timestamp|^created$|_at$",
    re.IGNORECASE,
)
"""Such a column's `46105` is no quantity, unlike that of `Sales to date`."""
_POSSIBLE_TIME_NAME: Final = re.compile(
    r"date|dato|datum|fecha|time|day|^data\b|created|updated|posted|posting|booked|settled"
    r"|completed|^due\b|buchung|valuta|wertstellung|[ _](?:at|on|dt)\W*$|(?-i:[a-z](?:At|On|Dt))$",
    re.IGNORECASE,
)
"""Such a column's `10-SET-01` is no article number."""
_DAY_NAME: Final = re.compile(r"(?:dat[ao]|d[ií]a|da[gy]|jour|päivä|дата)\b", re.IGNORECASE)
"""Such a column's `wt., 27.01.2026` is no label."""
_UNKNOWN_WEEKDAY_SHARE_MIN: Final = 0.1
"""A weekday recurs in a seventh of the cells. Rarer words are remarks, such as `(estimated)`."""
_MONTHS_OF_CODES_MAX: Final = 5
"""Codes do not spell more months than this by chance."""
_DAY_NUMBER_SHAPE: Final = re.compile(rb"9{5}(?:[.,]9+)?")
_WITH_MONTH_NAME: Final = re.compile(r"\s*\d\d?[-/. ]+[^\W\d]{3,}[-/., ]+\d\d")
_DAY_WORD_AND_YEAR: Final = re.compile(
    r"\s*(?:[0-2]?\d|3[01])[-/. ]+[^\W\d]{3,}[-/., ]+(?:19|20)\d\d(?:,? \d\d?:.*| \w\.)?\s*"
)
_DATE_BESIDE_WORD: Final = re.compile(
    r"\s*(?:(?P<before>[^\W\d]+)[.,]{0,2} )?(?P<date>\d.{4,40}\d)(?P<after>,? \(?[^\W\d]+[.)]?)?\s*"
)
"""The word may be a weekday in another language, as in `wtorek, 27 stycznia 2026`."""
_NUMBER_AND_CURRENCY: Final = re.compile(r"\s*[-+]?(?:\d[\d.,]* ?[A-Z]{3}|[A-Z]{3} -?\d[\d.,]*)\s*")


@dataclass(slots=True)
class _CellTally:
    count: int = 0
    first_lines: list[int] = field(default_factory=list)

    def add(self, lines: Sequence[int], is_selected: Sequence[bool]) -> None:
        self.count += sum(is_selected)
        missing = _SHOWN_LINES - len(self.first_lines)
        self.first_lines += islice(compress(lines, is_selected), missing)

    def describe_lines(self) -> str:
        others = self.count - len(self.first_lines)
        lines = ", ".join(map(str, self.first_lines)) + (f" and {others} more" if others else "")
        return f"line {lines}" if self.count == 1 else f"lines {lines}"


class _Shape(NamedTuple):
    kind: CellKind
    currency: str
    is_iso_date: bool
    may_be_other_date: bool
    is_incomplete_time: bool
    may_be_date_beside_word: bool
    has_unknown_currency: bool


@lru_cache(maxsize=4096)
def _classify(shape: bytes) -> _Shape:
    text = shape.decode()
    is_iso_date = is_regular_iso_date(text)
    may_be_other_date = not is_iso_date and bool(split_date(text) or _WITH_MONTH_NAME.match(text))
    is_incomplete_time = lacks_year(text) or date_before_zone(text) is not None
    is_known_time = is_incomplete_time or split_date(text) is not None
    may_be_date_beside_word = not is_known_time and _find_date_beside_word(text) is not None
    kind, currency = classify_amount(text)
    is_unread = kind is CellKind.TEXT_WITH_DIGITS
    has_unknown_currency = is_unread and _NUMBER_AND_CURRENCY.fullmatch(text) is not None
    return _Shape(
        kind,
        currency,
        is_iso_date,
        may_be_other_date,
        is_incomplete_time,
        may_be_date_beside_word,
        has_unknown_currency,
    )


def _to_shapes(cells: Sequence[str]) -> list[bytes]:
    """A leading zero stays, because 0.125 has no thousands. No cell may contain a NUL."""
    joined = ("\0" + "\0".join(cells)).encode(errors="replace")
    marked = joined.replace(b"\x000", b"\0\xff").replace(b"\0-0", b"\0-\xff")
    return marked.translate(_TO_SHAPE).split(b"\0")[1:]


def _select_values(shapes: set[bytes]) -> set[bytes]:
    """Return the shapes that may be an amount or a date."""
    values = set(filter(_MAY_BE_VALUE.match, shapes))
    dashes = filter(_MAY_BE_ZERO.fullmatch, shapes - values)
    return values | {shape for shape in dashes if ACCOUNTING_ZERO.fullmatch(shape.decode())}


def amount_kinds(cells: Sequence[str]) -> list[CellKind]:
    shapes = _to_shapes(cells)
    kinds = {shape: _classify(shape).kind for shape in _select_values(set(shapes))}
    return [kinds.get(shape, CellKind.TEXT) for shape in shapes]


class ColumnSurvey:
    """The content of one column.

    Attributes:
        dates: the number of cells with each valid date that is not ISO.
        unknown_month: a date whose month has a name that cannot be read, and its line.
    """

    def __init__(self, name: str) -> None:
        self._is_named_time = _TIME_NAME.search(name) is not None
        self._day_number_count = 0
        self._day_number: str | None = None
        self._unknown_month_count = 0
        self._has_clocks = False
        self._time_count = 0
        self._unclear_zone: str | None = None
        self._without_year: str | None = None
        self._span_of_hours: str | None = None
        self._date_beside_word: str | None = None
        self._date_beside_word_count = 0
        self._json = _CellTally()
        self._null = _CellTally()
        self._text = _CellTally()
        self._number_count = 0
        self._unknown_currency_count = 0
        self._iso_date_count = 0
        self._variety = 0
        """The number of cells that are neither empty nor null. A placeholder such as `pending`
        counts once in a batch, so that it does not outweigh the values beside it."""
        self.amounts = AmountSurvey()
        self.dates: Counter[WrittenDate] = Counter()
        self.unknown_month: str | None = None

    def add(self, lines: Sequence[int], cells: Sequence[str]) -> None:
        shapes = _to_shapes(cells)
        counts = Counter(shapes)
        texts = self._tally(lines, cells, shapes, set(counts))
        self._variety += len(texts)
        values = _select_values(texts)
        if len(values) < len(texts):
            self.amounts.examples.setdefault(CellKind.TEXT, "")
        date_shapes = set()
        time_shapes = set()
        worded_counts = {}
        for shape in filter(values.__contains__, counts):
            found = _classify(shape)
            self._variety += counts[shape] - 1
            if found.kind is not CellKind.TEXT_WITH_DIGITS:
                self._number_count += counts[shape]
            if found.has_unknown_currency:
                self._unknown_currency_count += counts[shape]
            if found.kind not in self.amounts.examples:
                index = shapes.index(shape)
                self.amounts.examples[found.kind] = f"{cells[index]!r} on line {lines[index]}"
            if found.currency:
                self.amounts.currencies.add(found.currency)
            if shape.startswith(b"+") and found.kind is not CellKind.TEXT_WITH_DIGITS:
                self.amounts.plus_shapes.add(shape.decode())
            if found.is_iso_date:
                self._iso_date_count += counts[shape]
            if found.may_be_other_date:
                date_shapes.add(shape)
            if found.is_iso_date or found.may_be_other_date or found.is_incomplete_time:
                self._time_count += counts[shape]
                time_shapes.add(shape)
            if found.may_be_date_beside_word:
                worded_counts[shape] = counts[shape]
        if worded_counts:
            self._add_dates_beside_words(lines, cells, shapes, worded_counts)
        if time_shapes:
            self._check_times(lines, cells, shapes, time_shapes)
        may_have_spans = any(SPAN_OF_HOURS.search(shape.decode()) for shape in time_shapes)
        if may_have_spans and self._span_of_hours is None:
            span = next(filter(is_span_of_hours, cells), None)
            self._span_of_hours = span and _locate(span, lines, cells)
        if date_shapes:
            date_cells = compress(cells, map(date_shapes.__contains__, shapes))
            self._add_dates(lines, cells, list(date_cells))
        if self._is_named_time and (numbers := set(filter(_DAY_NUMBER_SHAPE.fullmatch, values))):
            number_cells = compress(cells, map(numbers.__contains__, shapes))
            self._add_day_numbers(lines, cells, number_cells)

    def _tally(
        self, lines: Sequence[int], cells: Sequence[str], shapes: list[bytes], distinct: set[bytes]
    ) -> set[bytes]:
        """Count JSON, nulls and text. Return the shapes that are neither empty nor null."""
        short = list(filter(_MAY_BE_NULL.fullmatch, distinct))
        nulls = {shape for shape in short if shape.strip().lower() in _NULL_SPELLINGS}
        texts = distinct - nulls - {shape for shape in short if not shape.strip()}
        if nulls:
            self._null.add(lines, list(map(nulls.__contains__, shapes)))
        is_text = list(map(texts.__contains__, shapes))
        if bracketed := set(filter(_MAY_BE_JSON.match, distinct)):
            is_json = [False] * len(cells)
            for index in compress(range(len(cells)), map(bracketed.__contains__, shapes)):
                if is_text[index] and nest(cells[index]):
                    is_json[index] = True
                    is_text[index] = False
            self._json.add(lines, is_json)
        self._text.add(lines, is_text)
        return texts

    def _check_times(
        self, lines: Sequence[int], cells: Sequence[str], shapes: list[bytes], times: set[bytes]
    ) -> None:
        """One cell stands for all with its shape, because letters are part of a shape."""
        cells_by_shape = dict(zip(shapes, cells, strict=True))
        for cell in (cell for shape, cell in cells_by_shape.items() if shape in times):
            if lacks_year(cell):
                self._without_year = self._without_year or _locate(cell, lines, cells)
            elif has_unclear_zone(cell):
                self._unclear_zone = self._unclear_zone or _locate(cell, lines, cells)

    def _add_dates(self, lines: Sequence[int], cells: Sequence[str], dates: list[str]) -> None:
        # With the same clock in all cells, each day is read once.
        days = _CLOCK.sub(" 00:00", "\0".join(dates)).split("\0")
        for cell, count in Counter(days).items():
            if (parts := split_date(cell)) and read_date(parts[0]):
                self.dates[parts[0]] += count
                self._has_clocks |= bool(parts[1])
            elif _WITH_MONTH_NAME.match(cell):
                if _DAY_WORD_AND_YEAR.fullmatch(cell):
                    self._unknown_month_count += count
                if self.unknown_month is None:
                    self.unknown_month = _locate(dates[days.index(cell)], lines, cells)

    def _add_dates_beside_words(
        self,
        lines: Sequence[int],
        cells: Sequence[str],
        shapes: list[bytes],
        counts: dict[bytes, int],
    ) -> None:
        """One cell stands for all with its shape."""
        cells_by_shape = dict(zip(shapes, cells, strict=True))
        for shape, count in counts.items():
            if _is_date_beside_word(cell := cells_by_shape[shape]):
                self._date_beside_word_count += count
                self._date_beside_word = self._date_beside_word or _locate(cell, lines, cells)

    def _add_day_numbers(
        self, lines: Sequence[int], cells: Sequence[str], numbers: Iterable[str]
    ) -> None:
        """A spreadsheet counts the days from 1982 to 2064 as 30000 to 59999."""
        if days := [number for number in numbers if number[0] in "345"]:
            self._day_number_count += len(days)
            self._day_number = self._day_number or _locate(days[0], lines, cells)

    @property
    def day_number(self) -> str | None:
        """A cell and its line, if the column's numbers seem to be the dates of a spreadsheet."""
        return self._day_number if 2 * self._day_number_count > self._number_count else None

    @property
    def unclear_zone(self) -> str | None:
        """A cell that ends in a zone such as `CST`, and its line, in a column of times."""
        return self._unclear_zone if 2 * self._time_count >= self._variety else None

    @property
    def without_year(self) -> str | None:
        """A cell such as `Mar 24 14:42:00` and its line, in a column of times."""
        return self._without_year if 2 * self._time_count >= self._variety else None

    @property
    def span_of_hours(self) -> str | None:
        """A cell such as `2026-01-13 14:00-15:00` and its line, in a column of times."""
        return self._span_of_hours if 2 * self._time_count >= self._variety else None

    @property
    def is_empty(self) -> bool:
        return not (self._json.count or self._null.count or self._text.count)

    @property
    def is_nested(self) -> bool:
        return self._json.count >= max(self._text.count, 1)

    def has_numbers(self, name: str) -> bool:
        if _CODE_NAME.search(name) and not self.amounts.currencies:
            return False
        count = self._number_count
        if AMOUNT_NAME.search(name):
            count += self._unknown_currency_count
        return 2 * count >= max(self._variety, 1)

    def has_dates(self, name: str) -> bool:
        """Return whether the column `name` holds dates, of which some are not ISO."""
        is_code = _CODE_NAME.search(name) is not None
        is_usual = is_recent_date if _DATE_NAME.search(name) else _is_usual_date
        count = sum(
            count
            for date, count in self.dates.items()
            if is_usual(date) and not (is_code and (date.separator in ".-" or date.may_be_code))
        )
        if not is_code:
            count += self._unknown_month_count
        return count > 0 and 2 * (count + self._iso_date_count) >= self._variety

    def find_unknown_weekday(self, name: str) -> str | None:
        """Return a cell such as `wt., 27.01.2026` and its line, if the column has such dates."""
        count = self._date_beside_word_count
        if count < _UNKNOWN_WEEKDAY_SHARE_MIN * self._variety:
            return None
        is_named_date = self._is_named_time or _DAY_NAME.match(name) is not None
        is_mostly_dates = 2 * (count + self._time_count) >= self._variety
        if self.has_dates(name) or (is_named_date and is_mostly_dates):
            return self._date_beside_word
        return None

    def find_possible_code(self, name: str) -> WrittenDate | None:
        """Return a date such as `10-SET-01`, if nothing shows that the column holds no codes."""
        if self._has_clocks or self._iso_date_count or _POSSIBLE_TIME_NAME.search(name):
            return None
        if not all(date.may_be_code for date in self.dates):
            return None
        months = {date.month_name for date in self.dates}
        return next(iter(self.dates), None) if len(months) <= _MONTHS_OF_CODES_MAX else None

    def describe_text_cells(self) -> str | None:
        """Say which cells stay text, if the column has any JSON."""
        if self.is_nested:
            kinds = {"malformed JSON or other values": self._text, "spellings of null": self._null}
            kept = [
                f"{kind} ({cells.describe_lines()})" for kind, cells in kinds.items() if cells.count
            ]
            return f"is nested, but its {' and '.join(kept)} stay text" if kept else None
        if self._json.count:
            return f"is mostly text, so its JSON stays text too ({self._json.describe_lines()})"
        return None


def _locate(cell: str, lines: Sequence[int], cells: Sequence[str]) -> str:
    return f"{cell!r} on line {lines[cells.index(cell)]}"


def _find_date_beside_word(text: str) -> str | None:
    """Return what may be a date, if a single word stands before or after it."""
    match = _DATE_BESIDE_WORD.fullmatch(text)
    return match["date"] if match and (match["before"] or match["after"]) else None


def _is_date_beside_word(cell: str) -> bool:
    """Return whether a word keeps a range from reading the date in `cell`."""
    date = _find_date_beside_word(cell)
    if date is None or stored_instant(cell.strip()) is not None:
        return False
    if (parts := split_date(date)) and is_recent_date(parts[0]):
        return True
    return _DAY_WORD_AND_YEAR.fullmatch(date) is not None


def is_recent_date(date: WrittenDate) -> bool:
    """The year 9999 counts too, because it stands for "never"."""
    return any(iso.startswith(("19", "20", "9999")) for iso in read_date(date).values())


def _is_usual_date(date: WrittenDate) -> bool:
    """Tell a date from a version or a code that is valid as one, such as 1.2.3000 or 2026.1.2."""
    if not is_recent_date(date):
        return False
    if not date.separator:
        return not date.has_short_year
    if date.separator == "/" or not (date.first + date.second).isdigit() or len(date.third) == 4:
        return True
    if date.separator == "-" and not date.has_short_year:
        return True
    is_padded = min(map(len, (date.first, date.second, date.third))) == 2
    return is_padded and date.separator != " "


def nest(cell: str) -> bytes | None:
    """Return the JSON object or array in `cell`. One with NaN would make the entry invalid JSON."""
    return compact_json(cell, allows_nan=False) if cell.lstrip().startswith(("{", "[")) else None
