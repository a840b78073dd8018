"""Parse ISO 8601 times and Unix times into instants, which compare exactly.

PURE. An instant is a whole number of attoseconds since 1970, because `datetime` would drop the
nanoseconds that many senders write.

The value of a condition must be only a time (`parse_period`). A stored value cannot be corrected,
so it only has to start with a date and a clock (`parse_stored_time`).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from functools import lru_cache
from typing import Final, NamedTuple

from replog.query.zones import AMBIGUOUS_ABBREVIATIONS, find_zone, zone_of_time, zone_offset_s

_FRACTION_DIGITS: Final = 18
SECOND: Final[int] = 10**_FRACTION_DIGITS
_DAY_S: Final = 86_400
DATE_CHARS_MAX: Final = len("2026-02-01")
"""A longer time has a clock."""
_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - offsets are applied separately
_LAST_S: Final = 253_402_300_799
"""The last second that `datetime` can hold."""
_parse_clock: Final = datetime.fromisoformat

_ISO_TIME: Final = re.compile(
    r"""
    (?=\d{4}-\d\d(?:-|\Z) | \d{8}T)  # Digits alone are a number.
    (\d{4}) -?(\d\d) (?:-?(\d\d)
      (?:[Tt ] (\d\d) (?::?([0-5]\d) (?::?([0-5]\d|60) (?:[.,](\d{1,18}))? )? )?
        (?:[ ]?
          # A plus sign that was not percent-encoded arrives as a space.
          ([Zz] | UTC | GMT | ([-+ ]) ([01]\d|2[0-3]) (?::?([0-5]\d) (?::([0-5]\d))? )? )
          (?:[ ][A-Z]{3,5} | \[[-+/\w]+\])?  # Go and Java add the name of the zone.
        )?
      )?
    )?
    """,
    re.ASCII | re.VERBOSE,
)
_ZONE_PART: Final = 7
"""The index of the zone among the groups of `_ISO_TIME`."""
_DATE_AND_CLOCK: Final = re.compile(
    r"""
    (?=\d{4}-\d\d- | \d{8}T) (\d{4}) -?(\d\d) -?(\d\d) (?:[-Tt_:] | ,?\s+)
    (\d\d?) ([:.] | -(?=\d\d-) | (?<=T\d\d)) ([0-5]?\d)
    (?:\5 (60|[0-5]?\d) (?:[.,:](\d{1,18})\d*)? )? (?!\d)
    (?:[ \xa0\u202f]? ([AaPp]) \.?[Mm]\b\.?)?
    (
      [ ]* (?:\(?[A-Z]{3,5}[ ]?)?
      ([-+]) (2[0-3]|[01]?\d) (?:(?::|(?<=\d\d)) ([0-5]\d) (?::([0-5]\d))? )? (?!:?\d) \)?
      | [ ]* (?:[Zz] | UTC | GMT) \b
    )?
    """,
    re.ASCII | re.VERBOSE,
)
IMPOSSIBLE_OFFSET: Final = r"-(?:1[3-9]|2[0-4]|12(?=[:.]?(?!00)\d\d))(?:[:.]?[0-5]\d){0,2}"
"""No zone is more than 12 hours behind UTC, so this is the end of a span of hours."""
_SPAN_OF_HOURS: Final = re.compile(
    r"\A(?P<start>[-\d]{8,10}[T ][\d:.,]{4,}) ?"
    rf"(?:{IMPOSSIBLE_OFFSET}(?:[.,]\d+)?"
    # Here, an end with seconds may be a log line's duration, and `+1` means the next day.
    r"|(?:- |\u2013 ?)\d\d?:[0-5]\d(?! ?\+\d(?![:.]?\d)))"
    r"(?![:.,]?\d| ?[AaPp]\.?[Mm]\b)",
    re.ASCII,
)
"""Matches a date with a span such as `14:00-15:00`, unless its end can be an offset."""
_TWELVE_HOUR_SUFFIX: Final = re.compile(r" [AaPp]\.?[Mm]\b", re.ASCII)
_CLOCK_AND_ZONE: Final = re.compile(
    r"(....-\d\d-..(?:[T ]\d\d:\d\d(?::\d\d|(?![.,]))|\Z)|\d{8}T\d{6})"
    r"(?:[.,]\d{1,18}+|)([-+ Z].{0,50}|)",
    re.ASCII,
)
"""Splits the usual forms into whole seconds, which `datetime` validates and parses, and a zone."""
_DATE_OR_TIME: Final = re.compile(
    r"\d{4}-\d\d-\d\d(?:(?P<clock>.\d\d:\d\d(?::[0-5][\d.]+)?)(?P<offset>[Zz]|[-+ ][\d:]+)?)?"
)

_CALENDAR_PERIOD: Final = re.compile(
    r"(\d{4})-(\d\d)(?:-(\d\d))?(?: ([A-Z]+|[A-Z]\w+/[-+/\w]+))?", re.ASCII
)
"""A month or a date, and the name of its zone."""
_ZONE_NAME: Final = re.compile(r"[(\[]?([A-Za-z]++(?:/[-+\w]++){0,2}+)(?!\w)[)\]]?", re.ASCII)
_ONLY_ZONE: Final = re.compile(
    r"""
    (?: [(\[]? (?:[A-Z]{1,5} | [A-Z]\w+/[-+/\w]+ | [A-Za-z ]+[ ]Time | [-+]\d{2,4} | ChST) [)\]]? )?
    [ ]? (?:m=[-+][\d.]+)?  # Go adds its monotonic clock.
    """,
    re.ASCII | re.VERBOSE,
)
"""Matches the text after a clock if it can only be about the zone, known or not."""

UNIX_DECIMALS_BY_DIGITS: Final = {9: 0, 10: 0, 12: 3, 13: 3, 15: 6, 16: 6, 18: 9, 19: 9}
"""The decimal places of a second in a Unix time from 1973 to 2286, by its number of digits."""


class StoredTime(NamedTuple):
    """The time with which a value starts.

    Attributes:
        instant: it takes the clock as UTC unless `has_offset` is true.
        has_offset: the value has a numeric offset, `Z`, `UTC` or `GMT`.
        rest: the text after the time, which `instant` ignores. It may name a zone, such as `CET`.
    """

    instant: int
    has_offset: bool
    rest: str = ""


def parse_instant(text: str) -> int | None:
    """Return the instant at which an ISO month, date or time begins, or None for other text.

    A time without an offset is in UTC.
    """
    match = _ISO_TIME.fullmatch(text)
    return None if match is None else _to_instant(match.groups(""))


class Boundary(NamedTuple):
    """An instant, and how it reads the stored times that have no zone.

    Attributes:
        offset: the offset from UTC in which the instant was given, in the same unit. It applies
            only to stored dates, because programs compare their clocks in UTC with any offset.
        zone: the zone of the request, or else the one that was named with the instant. It applies
            to stored dates and clocks.
    """

    instant: int
    offset: int = 0
    zone: tzinfo = UTC


class Period(NamedTuple):
    """The instants from `start` on and before `stop`. None leaves that side open."""

    start: Boundary | None
    stop: Boundary | None


def parse_period(text: str, zone: tzinfo | None = None) -> Period | None:
    """Return all of an ISO month or date, or the one instant of a time, or None for other text.

    The name of a known zone can follow.

    Args:
        zone: the zone of the request. It applies to `text` and to stored times, unless they have
            their own. Without it, `text` is in UTC, and `Boundary` says how stored times are read.
    """
    period = _parse_period(text, zone or UTC)
    if period is None or zone is None:
        return period
    start, stop = period
    assert start is not None, period
    assert stop is not None, period
    return Period(Boundary(start.instant, zone=zone), Boundary(stop.instant, zone=zone))


def _parse_period(text: str, default_zone: tzinfo) -> Period | None:
    if match := _CALENDAR_PERIOD.fullmatch(text):
        return _calendar_period_of(match, default_zone)
    if _SPAN_OF_HOURS.match(text):
        return None
    if match := _ISO_TIME.fullmatch(text):
        parts = match.groups("")
        instant = _to_instant(parts)
        clock = _to_instant((*parts[:_ZONE_PART], "", "", "", "", ""))
        if instant is None or clock is None:
            return None
        if not parts[_ZONE_PART]:
            return instant_period(_in_zone(clock, default_zone))
        name = text.partition("[")[2].removesuffix("]")
        zone: tzinfo | None = find_zone(name) if name else None
        if zone is None:
            return instant_period(instant, offset=clock - instant)
        return instant_period(instant, zone=zone)
    time = parse_stored_time(text)
    if time is None or not _ZONE_NAME.fullmatch(time.rest):
        return None
    if (zone := named_zone(time)) is None:
        return None
    return instant_period(_in_zone(time.instant, zone), zone=zone)


def instant_period(instant: int, *, offset: int = 0, zone: tzinfo = UTC) -> Period:
    return Period(Boundary(instant, offset, zone), Boundary(instant + 1, offset, zone))


def _calendar_period_of(match: re.Match[str], default_zone: tzinfo) -> Period | None:
    """Convert a match of `_CALENDAR_PERIOD`."""
    year, month, day, name = match.groups()
    if (zone := default_zone if name is None else zone_of_time(name)) is None:
        return None
    return calendar_period(int(year), int(month), int(day) if day else None, zone)


def calendar_period(
    year: int, month: int | None = None, day: int | None = None, zone: tzinfo = UTC
) -> Period | None:
    """Return all of a year, a month or a day, or None if it does not exist."""
    try:
        first = date(year, 1 if month is None else month, 1 if day is None else day)
    except ValueError:
        return None
    if day is not None:
        last = first
    elif month in (None, 12):
        last = date(year, 12, 31)
    else:
        last = date(year, first.month + 1, 1) - timedelta(days=1)
    boundaries = []
    for ordinal in (first.toordinal(), last.toordinal() + 1):
        midnight = (ordinal - _EPOCH.toordinal()) * _DAY_S * SECOND
        boundaries.append(Boundary(_in_zone(midnight, zone), zone=zone))
    return Period(*boundaries)


def _in_zone(instant: int, zone: tzinfo) -> int:
    """Return the instant at which a clock in `zone` shows what one in UTC shows at `instant`."""
    if zone is UTC:
        return instant
    clock = _EPOCH + timedelta(seconds=min(instant // SECOND, _LAST_S))
    return instant - zone_offset_s(zone, clock) * SECOND


def _without_end_of_span(text: str) -> str:
    """A stored span of hours counts as its start, in the zone that follows its end."""
    return _SPAN_OF_HOURS.sub(r"\g<start>", text)


def is_only_time(text: str) -> bool:
    """Return False for a time that other text follows, as in the name of a file."""
    text = _without_end_of_span(text)
    if _ISO_TIME.fullmatch(text) or (match := _DATE_AND_CLOCK.match(text)) is None:
        return True
    return _ONLY_ZONE.fullmatch(text[match.end() :].strip()) is not None


def stored_instant(text: str, zone: tzinfo = UTC) -> int | None:
    """Return the instant of a stored time, which is in `zone` unless it has its own.

    A time in an ambiguous or unknown zone has none. As UTC, it could be wrong by half a day.
    """
    if (time := parse_stored_time(_without_end_of_span(text))) is None:
        match = _CALENDAR_PERIOD.fullmatch(text)
        period = _calendar_period_of(match, zone) if match else None
        return period.start.instant if period and period.start else None
    if time.has_offset:
        return time.instant
    if (own_zone := named_zone(time)) is not None:
        return _in_zone(time.instant, own_zone)
    name = _zone_name(time.rest)
    is_unknown_zone = name is not None and _ONLY_ZONE.fullmatch(time.rest) is not None
    if is_unknown_zone or name in AMBIGUOUS_ABBREVIATIONS:
        return None
    return _in_zone(time.instant, zone)


def named_zone(time: StoredTime) -> tzinfo | None:
    """Return the zone that follows a clock without one, if that zone is known."""
    if time.has_offset or (name := _zone_name(time.rest)) is None:
        return None
    return zone_of_time(name)


def _zone_name(rest: str) -> str | None:
    """Return the first word after a clock. In a sentence, "eat" or "west" is no abbreviation."""
    if (match := _ZONE_NAME.match(rest)) is None:
        return None
    return match[1].upper() if match[0] == rest and "/" not in rest else match[1]


def parse_stored_time(text: str) -> StoredTime | None:
    """Read what `parse_instant` reads, and any text that starts with an ISO date and a clock."""
    if match := _ISO_TIME.fullmatch(text):
        parts = match.groups("")
    elif match := _DATE_AND_CLOCK.match(text):
        year, month, day, hour, _, minute, second, fraction, half, *zone = match.groups("")
        if half and int(hour) <= 12:
            hour = str(int(hour) % 12 + (12 if half in "Pp" else 0))
        parts = (year, month, day, hour, minute, second, fraction, *zone)
    else:
        return None
    if (instant := _to_instant(parts)) is None:
        return None
    return StoredTime(instant, bool(parts[_ZONE_PART]), text[match.end() :].strip())


def _to_instant(parts: tuple[str, ...]) -> int | None:
    """Convert the groups of `_ISO_TIME`. Return None if the day or the hour does not exist."""
    year, month, day, hour, minute, second, fraction, _zone, sign, *offset = parts
    try:
        days = date(int(year), int(month), int(day or 1)).toordinal() - _EPOCH.toordinal()
    except ValueError:
        return None
    if (clock_s := _to_seconds(hour, minute, second)) > _DAY_S:
        return None
    offset_s = -_to_seconds(*offset) if sign == "-" else _to_seconds(*offset)
    seconds = days * _DAY_S + clock_s - offset_s
    return seconds * SECOND + int(fraction.ljust(_FRACTION_DIGITS, "0"))


def _to_seconds(hours: str, minutes: str, seconds: str) -> int:
    return 3600 * int(hours or 0) + 60 * int(minutes or 0) + int(seconds or 0)


def parse_time_ms(text: str, zone: tzinfo | None = None) -> int | None:
    """Return `since` or `until` in Unix milliseconds, rounded up, or None if it is invalid.

    It must be a date, which is in `zone` or UTC, or a time in the style of RFC 3339. A time needs
    an offset or `zone`.
    """
    if (match := _DATE_OR_TIME.fullmatch(text)) is None or (instant := parse_instant(text)) is None:
        return None
    if not match["offset"]:
        if match["clock"] and zone is None:
            return None
        instant = _in_zone(instant, zone or UTC)
    return -(-instant * 1000 // SECOND)


def to_unix_times(instant: int) -> dict[int, Decimal]:
    """Return `instant` in the unit of each plausible Unix time, by that time's number of digits."""
    return {
        digits: Decimal(f"{instant}e{decimals - _FRACTION_DIGITS}")
        for digits, decimals in UNIX_DECIMALS_BY_DIGITS.items()
    }


def stored_time_s(text: str, zone: tzinfo = UTC) -> float | None:
    """Return `stored_instant` in seconds, rounded down. This is much faster."""
    match = _CLOCK_AND_ZONE.fullmatch(text)
    if match and (suffix := _read_suffix(match[2])):
        try:
            clock = _parse_clock(match[1])
        except ValueError:  # It may be a leap second.
            pass
        else:
            time_s = (clock - suffix.epoch).total_seconds()
            return time_s if zone is UTC or suffix.is_zone else time_s - zone_offset_s(zone, clock)
    return None if (instant := stored_instant(text, zone)) is None else instant // SECOND


@dataclass(frozen=True, slots=True)
class _ClockSuffix:
    """The meaning of the text after a clock.

    Attributes:
        epoch: what the clock showed at the instant 0. It is in UTC unless `is_zone` is true.
    """

    epoch: datetime
    is_zone: bool


@lru_cache(maxsize=256)
def _read_suffix(suffix: str) -> _ClockSuffix | None:
    """Return None if the whole time has to be parsed, as with AM, PM or a changing offset."""
    if "/" in suffix or _TWELVE_HOUR_SUFFIX.match(suffix):
        return None
    text = f"{_EPOCH}{suffix}"
    time = parse_stored_time(_without_end_of_span(text))
    start = stored_instant(text)
    if time is None or start is None:
        return None
    is_zone = time.has_offset or named_zone(time) is not None
    return _ClockSuffix(_EPOCH - timedelta(seconds=start // SECOND), is_zone)


def time_comparator(boundary: Boundary) -> Callable[[str], float | None]:
    """Return a function that compares a stored time with `boundary` exactly.

    Its result is negative, zero or positive, or None if the text is no time.
    """
    instant, offset, zone = boundary
    bound_s = float(instant // SECOND)

    @lru_cache(maxsize=64)  # Many entries can have the bound's date.
    def break_tie(text: str) -> int | None:
        return None if (other := stored_instant(text, zone)) is None else other - instant

    def compare(text: str) -> float | None:
        if (time_s := stored_time_s(text, zone)) is None:
            return None
        if offset and len(text) <= DATE_CHARS_MAX:
            return int(time_s) * SECOND - offset - instant
        return time_s - bound_s or break_tie(text)

    return compare
