"""Cuts the clock out of a time in the usual spellings, so that the rest is read once for a day."""

from __future__ import annotations

import re
from typing import Final

from replog.tools.importer.dates import is_span_of_hours

MINUTES_IN_DAY: Final = 24 * 60
CLOCKS: Final = tuple(f"{hour:02}:{minute:02}" for hour in range(24) for minute in range(60))
"""The text of each minute of a day."""

_MINUTES: Final = {
    spelling: minute
    for minute, clock in enumerate(CLOCKS)
    for spelling in (clock, clock.removeprefix("0"))
}
_NOON: Final = _MINUTES["12:00"]
_USUAL_TIME: Final = re.compile(
    r"""
    ([^:]{6,40} [T ]) (\d\d?:\d\d) (?: (:[0-5]\d) (\.\d{1,9})? )? (?:[ ]([AP])M\b)?
    (Z | [ ]?[-+]\d\d:?\d{0,2} | [ ](?![AP]M)[A-Z]{3,5})?
    """,
    re.ASCII | re.VERBOSE,
)

ClockSplit = tuple[str, int, str, str, str]
"""The text before the clock, the minute of the day, the seconds with their colon, the decimals with
their point, and the zone. A named tuple would take longer to build than the split itself."""


def split_clock(text: str) -> ClockSplit | None:
    """Split a time such as `3/24/2026 2:42:07.5 PM PDT`. Return None for other spellings."""
    if (match := _USUAL_TIME.fullmatch(text)) is None:
        return None
    day, clock, seconds, decimals, half, zone = match.groups("")
    if (minute := _MINUTES.get(clock)) is None:
        return None
    if "-" in zone and not seconds and (is_span_of_hours(text) or not day[-2].isdigit()):
        return None  # It may be a span of hours, as in `14:00-15:00` or `kl. 09:00-10:00`.
    if half and minute < _NOON + 60:
        minute = minute % _NOON + (_NOON if half == "P" else 0)
    return day, minute, seconds, decimals, zone
