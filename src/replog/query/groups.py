"""The groups of a count: values of a field, topics, authors or calendar intervals.

PURE. As in PostgreSQL's jsonb, a string is grouped by its exact text and a number by its value.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Final, cast

from replog.query.field_conditions import JsonNumber, time_in_seconds
from replog.query.field_values import ABSENT, FieldValue, to_json_value
from replog.query.numbers import plain_form

GROUPS_MAX: Final = 100_000
VALUE_CHARS_MAX: Final = 8 * 1024 * 1024
"""The limits of one tally, and so of a count's memory and of its response."""

METADATA_NAMES: Final = ("topic", "by")
_SHORT_INTERVALS_S: Final = {"second": 1, "minute": 60, "hour": 3600}
INTERVALS: Final = (*_SHORT_INTERVALS_S, "day", "week", "month", "year")

type GroupKey = str | bytes | int
"""A string, the JSON text of a keyword or of a number in plain form, or an interval's Unix time."""

type EntryGroups = GroupKey | tuple[GroupKey, ...]
"""The one group of an entry, or a tuple if it has none or several different ones."""


@dataclass(frozen=True, slots=True)
class Grouping:
    """What to count by. Without `path` and `per`, there are no groups.

    Attributes:
        path: a JSON field, or None for the entry's metadata.
        per: one of `METADATA_NAMES` or `INTERVALS`, or None for the values at `path`.
        zone: the time zone of the intervals, and of the times at `path` that have none.
    """

    path: str | None = None
    per: str | None = None
    zone: tzinfo = UTC

    @property
    def has_groups(self) -> bool:
        return self.path is not None or self.per is not None

    def intervals_of_values(self, values: Sequence[FieldValue]) -> list[EntryGroups]:
        """Return the intervals of the times in each of `values`."""
        zone = self.zone
        times_s = [time_of(value, zone) for value in values]
        ordered = sorted(time_s for time_s in times_s if time_s is not None)
        intervals: dict[float | None, EntryGroups] = {None: ABSENT}
        intervals.update(zip(ordered, self.intervals_of_times(ordered), strict=True))
        return [
            _union(self.intervals_of_values(value)) if type(value) is tuple else intervals[time_s]
            for value, time_s in zip(values, times_s, strict=True)
        ]

    def intervals_of_times(self, times_s: Sequence[float]) -> list[EntryGroups]:
        """Return the interval of each of the ascending times. A run needs only a few lookups."""
        assert self.per in INTERVALS, self.per
        intervals: list[EntryGroups] = []
        length_s = _SHORT_INTERVALS_S.get(self.per)
        while (first := len(intervals)) < len(times_s):
            interval = self._interval_of(times_s[first])
            stop = len(times_s)
            if not isinstance(interval, int):
                stop = first + 1
            elif length_s is not None:
                stop = bisect_left(times_s, interval + length_s, first + 1)
            if stop > first + 1 and self._interval_of(times_s[stop - 1]) != interval:
                stop = self._end_of_run(times_s, interval, first + 1, stop - 1)
            intervals += [interval] * (stop - first)
        return intervals

    def _end_of_run(
        self, times_s: Sequence[float], interval: EntryGroups, low: int, high: int
    ) -> int:
        def is_beyond(time_s: float) -> bool:
            return self._interval_of(time_s) != interval

        return bisect_left(times_s, x=True, lo=low, hi=high, key=is_beyond)

    def _interval_of(self, time_s: float) -> EntryGroups:
        try:
            return self.interval_start(int(time_s))
        except ValueError, OverflowError:  # In this zone, the year is 0 or 10000.
            return ABSENT

    def interval_start(self, time_s: int) -> int:
        """Return the Unix time at which the interval of `time_s` starts."""
        assert self.per in INTERVALS, self.per
        clock = datetime.fromtimestamp(time_s, self.zone)
        if (length_s := _SHORT_INTERVALS_S.get(self.per)) is None:
            return _start_of_days(clock.date(), self.per, self.zone)

        # Short intervals count elapsed time, so an hour that the clocks repeat occurs twice.
        start_s = time_s - (60 * clock.minute + clock.second) % length_s
        if start_s == time_s or self.zone is UTC:
            return start_s

        def has_same_offset(earlier_s: int) -> bool:
            return datetime.fromtimestamp(earlier_s, self.zone).utcoffset() == clock.utcoffset()

        if has_same_offset(start_s):
            return start_s
        # The clocks moved by a part of the interval, which then starts at that change.
        return start_s + bisect_left(range(start_s, time_s), x=True, key=has_same_offset)

    def to_json(self, key: GroupKey) -> str | bytes:
        """Return the value of a group as JSON."""
        if isinstance(key, int):
            return f'"{datetime.fromtimestamp(key, self.zone).isoformat()}"'
        return json.dumps(key) if isinstance(key, str) else key


@lru_cache(maxsize=4096)
def _start_of_days(day: date, per: str, zone: tzinfo) -> int:
    """Return the Unix time at which the day, week, month or year of `day` starts."""
    if per == "week":
        day -= timedelta(days=day.weekday())
    elif per == "month":
        day = day.replace(day=1)
    elif per == "year":
        day = day.replace(month=1, day=1)
    start_s = int(datetime(day.year, day.month, day.day, tzinfo=zone).timestamp())
    datetime.fromtimestamp(start_s, zone)  # This raises if `to_json` could not name the start.
    return start_s


def time_of(value: FieldValue, zone: tzinfo) -> float | None:
    """Return the time in `value` in whole seconds, or None if it is not one time."""
    if isinstance(value, str):
        return time_in_seconds(value, zone)
    return None if isinstance(value, tuple) else time_in_seconds(value.decode(), zone)


def groups_of_values(values: Sequence[FieldValue]) -> Sequence[EntryGroups]:
    """Return the groups of each of `values`. Most values are their own keys."""
    kinds = set(map(type, values))
    if kinds == {str} or (kinds == {bytes} and b"".join(cast("list[bytes]", values)).isdigit()):
        return values
    groups = {value: _groups_of(value) for value in set(values) if type(value) is not str}
    return list(map(groups.get, values, values, strict=True))


def _groups_of(value: FieldValue) -> EntryGroups:
    """An object has no group. Nor has NaN, which stands for a missing value."""
    if isinstance(value, str):
        return value
    if isinstance(value, tuple):
        return _union(map(_groups_of, value))
    if value.isdigit():
        return value
    decoded = to_json_value(value)
    if isinstance(decoded, tuple) or decoded == "NaN":
        return ABSENT
    if not isinstance(decoded, JsonNumber):
        return value
    plain = plain_form(decoded)
    # A client could not read Infinity or 1e9999999999 as a number, so they are given as strings.
    return value.decode() if plain is None else plain.encode()


def _union(groups_of_elements: Iterable[EntryGroups]) -> EntryGroups:
    keys = tuple({key for key in groups_of_elements if not isinstance(key, tuple)})
    return keys[0] if len(keys) == 1 else keys
