"""Parse ISO 8601 times and Unix times into instants, which compare exactly.

PURE. An instant is a whole number of attoseconds since 1970, because `datetime` would drop the
nanoseconds that many senders write.

The bound of a range must be an ISO time (`parse_instant`). A stored value cannot be corrected, so
it only has to start with a date and a clock (`parse_stored_time`).
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Final, NamedTuple

_FRACTION_DIGITS: Final = 18
SECOND: Final[int] = 10**_FRACTION_DIGITS
_DAY_S: Final = 86_400
_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - offsets are applied separately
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
_TWELVE_HOUR_SUFFIX: Final = re.compile(r" [AaPp]\.?[Mm]\b", re.ASCII)
_CLOCK_AND_ZONE: Final = re.compile(
    r"(....-\d\d-..(?:[T ]\d\d:\d\d(?::\d\d|(?![.,]))|\Z)|\d{8}T\d{6})"
    r"(?:[.,]\d{1,18}+|)([-+ Z].{0,50}|)",
    re.ASCII,
)
"""Splits the usual forms into whole seconds, which `datetime` validates and parses, and a zone."""
_DATE_OR_ZONED_TIME: Final = re.compile(
    r"\d{4}-\d\d-\d\d(?:.\d\d:\d\d(?::[0-5][\d.]+)?(?:[Zz]|[-+ ][\d:]+))?"
)

UNIX_DECIMALS_BY_DIGITS: Final = {9: 0, 10: 0, 12: 3, 13: 3, 15: 6, 16: 6, 18: 9, 19: 9}
"""The decimal places of a second in a Unix time from 1973 to 2286, by its number of digits."""


class StoredTime(NamedTuple):
    """The time with which a value starts.

    Attributes:
        instant: it takes the clock as UTC unless `has_offset` is true.
        has_offset: the value has a numeric offset, `Z`, `UTC` or `GMT`.
        rest: the text after the time, which was ignored. It may name a zone, such as `CET`.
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


def parse_time_ms(text: str) -> int | None:
    """Return `since` or `until` in Unix milliseconds, rounded up, or None if it is invalid.

    It must be a date, or a time in the style of RFC 3339, which has an offset.
    """
    instant = parse_instant(text) if _DATE_OR_ZONED_TIME.fullmatch(text) else None
    return None if instant is None else -(-instant * 1000 // SECOND)


def to_unix_times(instant: int) -> dict[int, Decimal]:
    """Return `instant` in the unit of each plausible Unix time, by that time's number of digits."""
    return {
        digits: Decimal(f"{instant}e{decimals - _FRACTION_DIGITS}")
        for digits, decimals in UNIX_DECIMALS_BY_DIGITS.items()
    }


def stored_time_s(text: str) -> float | None:
    """Return the instant of `parse_stored_time` in seconds, rounded down. This is much faster."""
    match = _CLOCK_AND_ZONE.fullmatch(text)
    if match and (epoch := _epoch_in(match[2])):
        try:
            return (_parse_clock(match[1]) - epoch).total_seconds()
        except ValueError:  # It may be a leap second.
            pass
    return None if (time := parse_stored_time(text)) is None else time.instant // SECOND


@lru_cache(maxsize=256)
def _epoch_in(zone: str) -> datetime | None:
    """Return what a clock in `zone` showed at the instant 0, or None if `zone` has AM or PM."""
    start = None if _TWELVE_HOUR_SUFFIX.match(zone) else parse_stored_time(f"{_EPOCH}{zone}")
    return None if start is None else _EPOCH - timedelta(seconds=start.instant // SECOND)


def time_comparator(instant: int) -> Callable[[str], float | None]:
    """Return a function that compares a stored time with `instant` exactly.

    Its result is negative, zero or positive, or None if the text is no time.
    """
    bound_s = float(instant // SECOND)

    @lru_cache(maxsize=64)  # Many entries can have the bound's date.
    def break_tie(text: str) -> int | None:
        return None if (other := parse_stored_time(text)) is None else other.instant - instant

    def compare(text: str) -> float | None:
        if (time_s := stored_time_s(text)) is None:
            return None
        return time_s - bound_s or break_tie(text)

    return compare
