"""Reads dates that are not ISO, such as 24/03/2026 or Mar 24, 2026, and finds their order."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

from replog.query.instants import IMPOSSIBLE_OFFSET, named_zone, parse_stored_time, stored_instant
from replog.query.zones import AMBIGUOUS_ABBREVIATIONS, zone_of_time
from replog.tools.importer.months import MONTH_NAME, is_english_month, read_month
from replog.tools.importer.weekdays import weekday_after_date, weekday_before_date, weekday_pattern

_WEEKDAY: Final = weekday_pattern(re.escape)
_WEEKDAY_AFTER_DATE: Final = weekday_after_date(_WEEKDAY)
_LEADING_WEEKDAY: Final = re.compile(f"^{weekday_before_date(_WEEKDAY)}")
_ZONE_AFTER_HOUR: Final = r"(?:[A-Z]{1,3}T|UTC|[-+]\d\d:?\d\d|[A-Z]\w+/[-\w/]+)"
AFTER_HOUR: Final = rf"(?:\s?[AaPp]\.?[Mm]\.?(?:[ ]{_ZONE_AFTER_HOUR})?)"
"""What makes a number an hour without minutes, as in `2 PM` or `2pm EST`."""
_HOUR_WITHOUT_MINUTES: Final = re.compile(rf"^[0-9][0-9]?(?={AFTER_HOUR})")
_YEAR_AFTER_CLOCK: Final = re.compile(r"^([A-Za-z]{3} \d\d?)( \d\d:.*?)( \d{4})\b")
"""`date` and git write `Mar 24 14:42:35 2024`."""
_BEFORE_CLOCK: Final = r"(?:[T:]|,?[ ](?:at[ ]|[-@][ ]|(?:um|à|kl\.?)[ ](?![\d:.]+-))?)"
_CLOCK_AFTER_DATE: Final = (
    rf"{_WEEKDAY_AFTER_DATE}?(?:{_BEFORE_CLOCK}([0-9][0-9]?(?:[:.].*|{AFTER_HOUR})))?"
)
_DATE_AND_CLOCK: Final = re.compile(
    rf"""
    ([0-9]{{1,4}} | [^\W\d]{{3,12}}) (?:st|nd|rd|th|er)? ([-/. ]) [ ]? (?i:de[ ])?
    ([0-9][0-9]? | [^\W\d]{{3,12}}) (?:st|nd|rd|th|(?<=\D)\.)? [-/., ] [ ]? (?i:de[ ])?
    ([0-9]{{1,4}}) {_CLOCK_AFTER_DATE}
    """,
    re.VERBOSE,
)
_JOINED_DATE_AND_CLOCK: Final = re.compile(
    rf"([0-9][0-9]?)()([A-Za-z]{{3}})((?:[0-9][0-9]){{1,2}}){_CLOCK_AFTER_DATE}"
)
"""SAS and Stata write `24MAR2026`, without a separator."""
_END_OF_PERIOD: Final = re.compile(r"\D+\d\d?\.\d\d?\.\d{4}\b| à \d\d?\.\d\d?\.")
"""Matches a second date after the first. With dots, it would pass for a clock such as `15.01`."""
SPAN_OF_HOURS: Final = re.compile(
    r"""
    (?P<before>[ T]) (?P<hour>\d\d?) [:.] (?P<minute>\d\d) (?P<gap>[ ]?)
    - (?P<end_hour>\d\d?) (?: [:.] (?P<end_minute>\d\d) )? (?: [ ] [A-Za-z][\w/]* )? \s* \Z
    """,
    re.VERBOSE,
)
"""Finds what is either a span of hours or a clock with an offset."""
_CLOCK_AND_IMPOSSIBLE_OFFSET: Final = re.compile(
    rf"(?:[ T]\d\d?[:.]\d\d(?:[:.]\d\d(?:[.,]\d+)?)?|T\d{{4}}[\d.,]*) ?{IMPOSSIBLE_OFFSET}(?!\d)"
)
_EAST_ASIAN_DATE: Final = re.compile(
    r"^([0-9]{4})[年년] ?([0-9][0-9]?)[月월] ?([0-9][0-9]?)[日일] ?"
)
_NARROW_BRACKETS: Final = str.maketrans("\uff08\uff09", "()")
_CLOCK: Final = re.compile(
    r"([01]?\d|2[0-4])[:.]([0-5]\d)(?:[:.]([0-5]\d|60)(?:[.,:](\d+))?)?(?![\d:])"
    r"(?: ?([AaPp])\.? ?[Mm]\b\.?)?(.*)",
    re.ASCII,
)
_WITHOUT_YEAR: Final = re.compile(r"[A-Za-z]{3,9} +\d\d? \d\d:[\d:.]+")
_AMERICAN_ZONES: Final = {"Eastern", "Central", "Mountain", "Pacific"}
_DATE_AND_ZONE: Final = re.compile(
    rf"""
    (?P<date> .{{5,40}} \d) {_WEEKDAY_AFTER_DATE}?
    (?: Z | (?:[ ]?\+|[ ]-) \d\d:?\d\d | [ ] [(\[]? (?P<name> [A-Z][-\w/ ]{{1,40}}) [)\]]? )
    """,
    re.ASCII | re.VERBOSE,
)
_USUAL_ZONE_NAME: Final = re.compile(r"[A-Z]{2}T|[A-Za-z ]+ (?:Standard|Daylight|Summer) Time")
"""More words follow a date than a clock, so `DRAFT` or `Lunch Time` is no zone there."""
ISO_DATE: Final = re.compile(r"\s*\d{4}-\d\d-\d\d")
_IRREGULAR_ISO_DATE: Final = re.compile(
    rf"""
    \s+ \d{{4}}-\d\d-\d\d
    | \d{{4}}-\d\d-\d\d (?: \s+\Z | {_WEEKDAY_AFTER_DATE} | {_BEFORE_CLOCK} \d\d? {AFTER_HOUR} )
    """,
    re.VERBOSE,
)
ANY_DATE: Final = re.compile(
    rf"""
    (?<![\d.]) (?: \d{{4}} [-/.] \d\d? [-/.] \d\d? | \d\d? [-/.] \d\d? [-/.] (?:\d\d){{1,2}} )
      (?![.]?\d)
    | \b\d\d? [-/. ]+ (?:de[ ])? {MONTH_NAME} [-/., ]+ (?:de[ ])? \d\d
    | \b\d\d? {MONTH_NAME} (?:19|20)\d\d | \d{{4}} [年년] [ ]? \d\d? [月월] [ ]? \d
    | \b{MONTH_NAME} [ ]+ \d\d? \w{{0,2}},? [ ] \d\d
    """,
    re.ASCII | re.VERBOSE,
)
"""Finds what looks like a date, including an ISO date, anywhere in a text."""


class DateOrder(StrEnum):
    """The values are the codes of `strptime`, in that order."""

    DAY_FIRST = "dmy"
    MONTH_FIRST = "mdy"
    YEAR_FIRST = "ymd"


class WrittenDate(NamedTuple):
    first: str
    separator: str
    second: str
    third: str

    def __str__(self) -> str:
        return self.separator.join((self.first, self.second, self.third))

    @property
    def has_short_year(self) -> bool:
        return len(self.third) < 4 and not (len(self.first) == 4 and self.first.isdigit())

    @property
    def month_name(self) -> str | None:
        return next(filter(read_month, (self.first, self.second)), None)

    @property
    def may_be_code(self) -> bool:
        """Whether this can be an article number such as `10-SET-01`.

        Such a number is one word with three letters, and has two of these signs: a short year,
        capitals, and a month that is not English.
        """
        name = self.month_name
        if name is None or len(name) > 3 or self.separator in {" ", "."}:
            return False
        signs = (self.has_short_year, name.isupper(), not is_english_month(name))
        return sum(signs) >= 2

    def format(self, order: DateOrder) -> str:
        """Return the `--time-format` that reads this date in `order`."""
        codes = order if self.has_short_year else order.replace("y", "Y")
        return self.separator.join(f"%{code}" for code in codes)


def split_date(text: str) -> tuple[WrittenDate, str] | None:
    """Return what may be a date, and the clock after it or "". No other text may surround them."""
    text = " ".join(text.split())
    if text[:1].isdigit() or (weekday := _LEADING_WEEKDAY.match(text)) is None:
        return _split_without_weekday(text)
    is_also_month = read_month(weekday[0].rstrip(". ")) is not None  # `mar` is Tuesday or March.
    if is_also_month and (parts := _split_without_weekday(text)):
        return parts
    return _split_without_weekday(text[weekday.end() :])


def _split_without_weekday(text: str) -> tuple[WrittenDate, str] | None:
    if not text[:1].isdigit():
        text = _YEAR_AFTER_CLOCK.sub(r"\1\3\2", text)
    elif not text.isascii():
        text = _EAST_ASIAN_DATE.sub(r"\1/\2/\3 ", text.translate(_NARROW_BRACKETS)).rstrip()
    match = _DATE_AND_CLOCK.fullmatch(text) or _JOINED_DATE_AND_CLOCK.fullmatch(text)
    if match is None or _END_OF_PERIOD.match(text, match.end(4)):
        return None
    clock = _HOUR_WITHOUT_MINUTES.sub(r"\g<0>:00", match[5] or "")
    return WrittenDate(*match.group(1, 2, 3, 4)), clock


def is_span_of_hours(text: str, *, expects_offset: bool = False) -> bool:
    """Return whether a time may end in a span such as `09:00-10:00`, and not in an offset.

    A span runs forwards, or ends like `-1:00`. Only an impossible offset counts after a `T`, in
    another spelling, or with `expects_offset`.
    """
    if _CLOCK_AND_IMPOSSIBLE_OFFSET.search(text):
        return True
    if (match := SPAN_OF_HOURS.search(text)) is None:
        return False
    if expects_offset or match["before"] == "T" or match["gap"] or not match["end_minute"]:
        return False
    if len(match["end_hour"]) == 1:
        return True
    return (int(match["end_hour"]), match["end_minute"]) > (int(match["hour"]), match["minute"])


@lru_cache(maxsize=16_384)
def read_date(date: WrittenDate) -> Mapping[DateOrder, str]:
    """Return the ISO date for each order in which `date` is valid."""
    text = f"{date.first}/{date.second}/{date.third}"
    # The name of the month, or a year of four digits at the start, shows the order.
    if month := read_month(date.first):
        iso = _to_iso(f"{month}/{date.second}/{date.third}", "%m/%d/%Y")
    elif month := read_month(date.second):
        pattern = "%d/%m/%y" if date.has_short_year else "%d/%m/%Y"
        iso = _to_iso(f"{date.first}/{month}/{date.third}", pattern)
    else:
        iso = _to_iso(text, "%Y/%m/%d")
    if iso:
        return dict.fromkeys(DateOrder, iso)
    with_slashes = WrittenDate(date.first, "/", date.second, date.third)
    readings = {order: _to_iso(text, with_slashes.format(order)) for order in DateOrder}
    return {order: iso for order, iso in readings.items() if iso}


def _to_iso(text: str, format: str) -> str | None:
    with suppress(ValueError):
        return datetime.strptime(text, format).date().isoformat()  # noqa: DTZ007
    return None


def order_of_format(format: str | None) -> DateOrder | None:
    """Return the order of a `--time-format` that starts with a date of three numbers."""
    match = re.match(r"%([dmyY])[-/. ]+%([dm])[-/. ]+%([dyY])", format or "")
    codes = "".join(match.groups()).lower() if match else ""
    return next((order for order in DateOrder if order == codes), None)


def iso_clock(clock: str) -> str | None:
    """Return a clock such as `2:42 PM PST` as `14:42 PST`, or None if it is not valid."""
    if (match := _CLOCK.fullmatch(clock)) is None:
        return None
    hour_text, minute, second, fraction, half, zone = match.groups("")
    hour = int(hour_text)
    if half and hour <= 12:
        hour = hour % 12 + (12 if half in "Pp" else 0)
    return f"{hour:02}:{minute}{second and ':'}{second}{fraction and '.'}{fraction}{zone}"


def is_date(text: str) -> bool:
    """Return whether `text` is a date without a clock, in any order of day and month."""
    parts = split_date(text)
    return parts is not None and not parts[1] and bool(read_date(parts[0]))


def is_irregular_iso_date(text: str) -> bool:
    """Return whether `text` starts with an ISO date, but must be respelled for a range.

    The cause is a space around the date, a weekday after it, or an hour without minutes.
    """
    return _IRREGULAR_ISO_DATE.match(text) is not None and split_date(text) is not None


def is_regular_iso_date(text: str) -> bool:
    """Return whether `text` starts with an ISO date, and is not to be respelled."""
    return ISO_DATE.match(text) is not None and not is_irregular_iso_date(text)


def lacks_year(text: str) -> bool:
    """Return whether `text` is a time as syslog writes it."""
    return any(map(_WITHOUT_YEAR.fullmatch, (text, _LEADING_WEEKDAY.sub("", text))))


def date_before_zone(text: str) -> str | None:
    """Return what may be a date, if only a zone follows it, as in `2026-01-27 CST`."""
    if (match := _DATE_AND_ZONE.fullmatch(text.strip())) is None:
        return None
    if (parts := split_date(match["date"])) is None or split_date(text):  # `SAT` is a weekday.
        return None
    date, clock = parts
    may_be_size = date.has_short_year and date.separator != "/" and not date.month_name
    if clock or may_be_size or (match["name"] and not _is_zone_name(match["name"])):
        return None
    return match["date"]


def _is_zone_name(name: str) -> bool:
    if name in AMBIGUOUS_ABBREVIATIONS or name in _AMERICAN_ZONES:
        return True
    return _USUAL_ZONE_NAME.fullmatch(name) is not None or zone_of_time(name) is not None


def has_unclear_zone(text: str) -> bool:
    """Return whether a time or a date ends in a zone such as `CST`, which a range cannot apply."""
    if date := date_before_zone(text):
        return is_date(date) and stored_instant(text.strip()) is None
    if not is_regular_iso_date(text.strip()) and (parts := split_date(text)):
        text = f"2000-01-01 {parts[1]}"
    time = parse_stored_time(text.strip())
    if time is None or time.has_offset or named_zone(time) is not None:
        return False
    return time.rest in _AMERICAN_ZONES or stored_instant(text.strip()) is None


class DateReader:
    """Reads the dates of one field, which all have the same order. Call `observe` first.

    Args:
        given: the order of `--time-format`.

    Attributes:
        orders: the orders that fit the dates so far.
    """

    def __init__(self, given: DateOrder | None = None) -> None:
        self._given = given
        self._evidence: WrittenDate | None = None
        self._usual_date_max = (datetime.now(UTC) + timedelta(days=366)).date().isoformat()
        self.orders = set(DateOrder)

    def observe(self, date: WrittenDate) -> None:
        """Rule out the orders that do not fit `date`. `to_iso` reports a contradiction."""
        fitting = self.orders & read_date(date).keys()
        if fitting and fitting != self.orders:
            self.orders = fitting
            self._evidence = date

    def prefer(self, order: DateOrder) -> None:
        """Choose `order`, unless the dates have ruled it out."""
        if order in self.orders:
            self.orders = {order}

    def confirms(self, guess: DateReader, dates: Iterable[WrittenDate]) -> bool:
        """Return whether `guess`, which has observed only some of `dates`, reads them alike."""
        if self.orders == guess.orders:
            return True
        try:
            return all(self.to_iso(date) == guess.to_iso(date) for date in dates)
        except ValueError:
            return False

    def to_iso(self, date: WrittenDate) -> str | None:
        """Return None if `date` is no date. Raises: ValueError, if its meaning is unclear."""
        readings = read_date(date)
        orders = [order for order in readings if order in self.orders]
        if self._given in orders:
            return readings[self._given]
        if not readings:
            return None
        if not orders:
            raise ValueError(
                f"the file has both '{self._evidence}' and '{date}', with the day and the month in "
                "the other order; correct one of them"
            )
        if date.separator == "." and DateOrder.DAY_FIRST in orders:
            orders = [order for order in orders if order is not DateOrder.MONTH_FIRST]
        iso = readings[orders[0]]
        if any(readings[order] != iso for order in orders):
            formats = " or ".join(f"--time-format '{date.format(order)}'" for order in orders)
            raise ValueError(f"no date shows which part of '{date}' comes first; add {formats}")
        if date.has_short_year and iso > self._usual_date_max and self._given is None:
            raise ValueError(
                f"the century of '{date}' is unclear; write the year in full, or add "
                f"--time-format '{date.format(orders[0])}' if it is {iso[:4]}"
            )
        return iso
