"""The one syntax of durations, for settings, options, ages and the lifetimes of tokens.

A duration is a number and a unit in either case: `500ms`, `1.5s`, `2m`, `1h`, `30d`, `52w` or `7y`.
There is no unit for months. The client uses this module, so it imports nothing of the project.

PURE.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

MINUTE_S: Final = 60
HOUR_S: Final = 3600
DAY_S: Final = 86_400

_SECONDS_PER_UNIT: Final = {
    "": 1,
    "ms": 0.001,
    "s": 1,
    "m": MINUTE_S,
    "h": HOUR_S,
    "d": DAY_S,
    "w": 7 * DAY_S,
}
_YEARS: Final = "y"
_LETTERS: Final = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"


class Duration(NamedTuple):
    """A duration as it was written. `unit` is in lower case, and is empty for a bare number."""

    number: float
    unit: str

    @property
    def seconds(self) -> float:
        """The length. A bare number is seconds, and years are never shorter than calendar years."""
        if self.unit == _YEARS:
            return float(longest_days(months=12 * self.number) * DAY_S)
        return self.number * _SECONDS_PER_UNIT[self.unit]


def parse_duration(text: str) -> Duration:
    """Parse a duration of zero or more. `M` means minutes here. Raises: ValueError."""
    digits = text.rstrip(_LETTERS)
    number = float(digits)
    unit = text[len(digits) :].lower()
    is_unit_known = unit in _SECONDS_PER_UNIT or unit == _YEARS
    if not (is_unit_known and number >= 0 and math.isfinite(number * 366 * DAY_S)):
        raise ValueError(f"{text!r} is not a duration")
    return Duration(number, unit)


def parse_period(text: str) -> float:
    """Return the seconds of an age or a lifetime. Raises: ValueError.

    The unit is required, because a bare number could be an id or a year. `M` is refused, because a
    user who writes `3M` for such a period means months.
    """
    duration = parse_duration(text)
    if not duration.unit or text.endswith("M"):
        raise ValueError(f"{text!r} needs one of the units s, m (minutes), h, d, w or y")
    return duration.seconds


def longest_days(*, months: float) -> int:
    """Return a number of days that covers this many calendar months, whenever they begin."""
    years, other_months = divmod(math.ceil(months), 12)
    leap_days = math.ceil(years / 4)
    return 365 * years + leap_days + 31 * other_months


def describe_duration(seconds: float) -> str:
    """Say a duration in the largest unit that is exact: `30 days`, `18 minutes`, `730 seconds`."""
    units = ("day", DAY_S), ("hour", HOUR_S), ("minute", MINUTE_S)
    name, size = next((unit for unit in units if seconds % unit[1] == 0), ("second", 1))
    return f"{seconds / size:,.12g} {name}{'' if seconds == size else 's'}"


def spell_duration(seconds: float) -> str:
    """Return a duration as a setting takes it: `30d`, `12h` or `720s`.

    It avoids `m`, which `keep_age` refuses for a short age.
    """
    unit = next((unit for unit in "dh" if seconds and seconds % _SECONDS_PER_UNIT[unit] == 0), "s")
    return f"{seconds / _SECONDS_PER_UNIT[unit]:.15g}{unit}"
