"""The offsets of time zones, by their names.

PURE, except that `zoneinfo` reads Python's table of zones. The console has a copy of the
abbreviations in `zones.js`, which a test compares with this module.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from typing import Final
from zoneinfo import ZoneInfo

_ABBREVIATIONS_BY_OFFSET_H: Final = {
    -10: "HST", -9: "AKST", -8: "PST AKDT", -7: "PDT MST", -6: "MDT", -5: "EST CDT", -4: "EDT",
    0: "UTC GMT UT Z WET", 1: "CET MEZ WEST BST WAT", 2: "CEST MESZ EET SAST CAT",
    3: "EEST MSK EAT", 5: "PKT", 7: "WIB", 8: "HKT SGT AWST WITA", 9: "JST KST", 9.5: "ACST",
    10: "AEST", 10.5: "ACDT", 11: "AEDT", 12: "NZST", 13: "NZDT",
}  # fmt: skip
OFFSETS_S: Final = {
    name: int(3600 * hours)
    for hours, names in _ABBREVIATIONS_BY_OFFSET_H.items()
    for name in names.split()
}
_FIXED_ZONES: Final = {
    name: timezone(timedelta(seconds=offset_s)) if offset_s else UTC
    for name, offset_s in OFFSETS_S.items()
}
_ABBREVIATIONS_WITH_SUMMER_TIME: Final = frozenset({"CET", "EET", "WET"})
"""The table of zones gives these a summer time, which they do not have after a clock."""

AMBIGUOUS_ABBREVIATIONS: Final = frozenset(
    {"ADT", "AMT", "AST", "CST", "CT", "ECT", "ET", "GST", "IST", "MT", "PT", "SST"}
)
"""Each stands for several offsets. CST is used in Chicago and in Shanghai."""

_NAME_CHARS_MAX: Final = 64
"""The names come from messages, so this bounds the memory of their cache."""

_OFFSET: Final = re.compile(r"([-+ ])([01]\d|2[0-3])(?::?([0-5]\d))?", re.ASCII)
"""A plus sign that was not percent-encoded arrives as a space."""


def parse_zone(text: str) -> tzinfo | None:
    """Return the zone of a request, such as `Europe/Berlin` or `+08:00`, or None if invalid."""
    if (match := _OFFSET.fullmatch(text)) is None:
        return find_zone(text)
    sign, hours, minutes = match.groups("0")
    offset = timedelta(hours=int(hours), minutes=int(minutes))
    return timezone(-offset if sign == "-" else offset)


def zone_of_time(name: str) -> tzinfo | None:
    """Return the zone that `CET` or `Europe/Berlin` means after a time, if it is known."""
    return find_zone(name) if "/" in name else _FIXED_ZONES.get(name)


def zone_offset_s(zone: tzinfo, clock: datetime) -> int:
    """Return the offset at a local time. During a clock change, it is the one from before."""
    offset = zone.utcoffset(clock)
    assert offset is not None, zone
    return int(offset.total_seconds())


def find_zone(name: str) -> ZoneInfo | None:
    """Return the zone with a name such as `Europe/Berlin`, or None if it is not known."""
    if len(name) > _NAME_CHARS_MAX or name in _ABBREVIATIONS_WITH_SUMMER_TIME:
        return None
    return _load_zone(name)


@lru_cache(maxsize=1024)  # Looking for a zone that does not exist is slow.
def _load_zone(name: str) -> ZoneInfo | None:
    try:
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:
        return None
