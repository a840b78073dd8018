"""The offsets of time zones, by their names.

PURE, except that `zoneinfo` reads the system's table of zones. The console has a copy of the
abbreviations in `zones.js`, which a test compares with this module.
"""

from __future__ import annotations

from datetime import datetime, timedelta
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

AMBIGUOUS_ABBREVIATIONS: Final = frozenset(
    {"ADT", "AMT", "AST", "CST", "CT", "ECT", "ET", "GST", "IST", "MT", "PT", "SST"}
)
"""Each stands for several offsets. CST is used in Chicago and in Shanghai."""

_NAME_CHARS_MAX: Final = 64
"""The names come from messages, so this bounds the memory of their cache."""


def zone_offset_s(name: str, clock: datetime) -> int | None:
    """Return the offset of `CET` or `Europe/Berlin` at a local time, or None if it is not known."""
    if "/" not in name:
        return OFFSETS_S.get(name)
    zone = find_zone(name)
    offset = None if zone is None else zone.utcoffset(clock)
    return None if offset is None else offset // timedelta(seconds=1)


def find_zone(name: str) -> ZoneInfo | None:
    """Return the zone with a name such as `Europe/Berlin`, or None if it is not known."""
    return _load_zone(name) if len(name) <= _NAME_CHARS_MAX else None


@lru_cache(maxsize=1024)  # Looking for a zone that does not exist is slow.
def _load_zone(name: str) -> ZoneInfo | None:
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        return None
