"""The groups of a count: values of a field, topics, authors or calendar intervals.

PURE. Two values are in one group if a search for one of them finds the other: `100`, `1e2` and
`"100.00"` are the group `100`. A group's key is therefore just text, which is a number or a keyword
in its plain form, or else stands for exactly that string. An interval's key is its Unix time.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, tzinfo
from functools import lru_cache
from itertools import filterfalse
from operator import itemgetter
from typing import Final, cast

from replog.query.field_conditions import JsonNumber, time_in_seconds
from replog.query.numbers import plain_form, plain_form_of_string

GROUPS_MAX: Final = 100_000
VALUE_CHARS_MAX: Final = 8 * 1024 * 1024
"""The limits of one tally, and so of a count's memory and of its response."""

METADATA_NAMES: Final = ("topic", "by")
_SHORT_INTERVALS_S: Final = {"second": 1, "minute": 60, "hour": 3600}
INTERVALS: Final = (*_SHORT_INTERVALS_S, "day", "week", "month", "year")

_KEYWORDS: Final[Mapping[object, str]] = {
    **dict.fromkeys((True, "true", "True", "TRUE"), "true"),
    **dict.fromkeys((False, "false", "False", "FALSE"), "false"),
    **dict.fromkeys((None, "null"), "null"),
}

type GroupKey = str | int


class TooManyGroupsError(Exception):
    """The groups exceed `GROUPS_MAX` or `VALUE_CHARS_MAX`."""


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

    def count_scalars(self, values: Sequence[object]) -> Counter[GroupKey | None]:
        """Count values at `path` by group, or under None if they have none.

        They must have one type, because Python takes 1 and True for one key.
        """
        if self.per is None and type(values[0]) is int:  # An integer is in its plain form.
            return Counter(map(str, values))
        keys = Counter[GroupKey | None]()
        if self.per is None:
            for value, count in Counter(values).items():
                key = _value_key(value)
                keys[key] = keys.get(key, 0) + count
        else:
            times = sorted(time_s for time_s in map(self._time_of, values) if time_s is not None)
            keys[None] = len(values) - len(times)
            self._count_times(times, keys)
        return keys

    def key_of(self, value: object) -> GroupKey | None:
        """Return the group of a value at `path`, which is not an array, or None if it has none."""
        if self.per is None:
            return _value_key(value)
        return None if (time_s := self._time_of(value)) is None else self._interval_key(time_s)

    def _time_of(self, value: object) -> float | None:
        if not isinstance(value, str):
            return time_in_seconds(str(value)) if isinstance(value, int) else None
        return time_in_seconds(value, self.zone)

    def _count_times(self, times: Sequence[float], keys: Counter[GroupKey | None]) -> None:
        """Add the sorted `times` to `keys`. A run within one interval needs only two lookups."""
        if not times:
            return
        key = self._interval_key(times[0])
        if len(times) == 1 or (key is not None and key == self._interval_key(times[-1])):
            keys[key] += len(times)
            return
        middle = len(times) // 2
        self._count_times(times[:middle], keys)
        self._count_times(times[middle:], keys)

    def _interval_key(self, time_s: float) -> int | None:
        try:
            return self.interval_start(int(time_s))
        except ValueError, OverflowError:  # In this zone, the year is 0 or 10000.
            return None

    def interval_start(self, time_s: int) -> int:
        """Return the Unix time at which the interval of `time_s` starts."""
        assert self.per in INTERVALS, self.per
        clock = datetime.fromtimestamp(time_s, self.zone)
        if (length_s := _SHORT_INTERVALS_S.get(self.per)) is None:
            return _start_of_days(clock.date(), self.per, self.zone)

        def has_same_offset(earlier_s: int) -> bool:
            return datetime.fromtimestamp(earlier_s, self.zone).utcoffset() == clock.utcoffset()

        # Short intervals count elapsed time, so an hour that the clocks repeat occurs twice.
        start_s = time_s - (60 * clock.minute + clock.second) % length_s
        if has_same_offset(start_s):
            return start_s
        # The clocks moved by a part of the interval, which then starts at that change.
        return start_s + bisect_left(range(start_s, time_s), x=True, key=has_same_offset)

    def to_json(self, key: GroupKey) -> str:
        """Return the value of a group as JSON."""
        if isinstance(key, int):
            return f'"{datetime.fromtimestamp(key, self.zone).isoformat()}"'
        is_literal = key in _KEYWORDS or plain_form_of_string(key) == key
        return key if is_literal and self.path is not None else json.dumps(key)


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


def _value_key(value: object) -> str | None:
    """An object has no group. Nor has NaN, which stands for a missing value."""
    if isinstance(value, JsonNumber):
        return None if value == "NaN" else str(plain_form(value) or value)
    if isinstance(value, str):
        return _KEYWORDS.get(value) or plain_form_of_string(value) or value
    if value is None or isinstance(value, bool):
        return _KEYWORDS[value]
    return str(value) if isinstance(value, int) else None


@dataclass(slots=True)
class Tally:
    """The counts of some entries. Those of other entries can be added.

    Attributes:
        missing: the entries that are in no group.
        value_chars: the length of all keys that `add` has added.
    """

    total: int = 0
    missing: int = 0
    groups: dict[GroupKey, int] = field(default_factory=dict)
    value_chars: int = 0

    def add(self, other: Tally) -> None:
        """Raises: TooManyGroupsError, and then changes nothing."""
        groups = self.groups
        new_keys = list(filterfalse(groups.__contains__, other.groups))
        value_chars = self.value_chars + sum(map(len, map(str, new_keys)))
        if len(groups) + len(new_keys) > GROUPS_MAX or value_chars > VALUE_CHARS_MAX:
            raise TooManyGroupsError
        for key, count in other.groups.items():
            groups[key] = groups.get(key, 0) + count
        self.total += other.total
        self.missing += other.missing
        self.value_chars = value_chars

    def ordered_groups(self, grouping: Grouping) -> list[tuple[GroupKey, int]]:
        """Return the earliest intervals first, or the largest groups, with ties by their text."""
        groups = sorted(self.groups.items(), key=itemgetter(0))
        if grouping.per not in INTERVALS:
            groups.sort(key=itemgetter(1), reverse=True)
        return groups


def tally_values(values: Sequence[object], grouping: Grouping) -> Tally:
    """Count entries by one value each. An array counts once in each group of its elements."""
    keys = Counter[GroupKey | None]()
    kinds = set(map(type, values))
    for kind in kinds:
        same = values if len(kinds) == 1 else [value for value in values if type(value) is kind]
        if kind is list:
            for array in same:
                found = set(map(grouping.key_of, _elements(array))) - {None}
                keys.update(found or [None])
        elif kind in {dict, tuple}:
            keys[None] += len(same)
        else:
            keys.update(grouping.count_scalars(same))
    missing = keys.pop(None, 0)
    return Tally(len(values), missing, cast("Counter[GroupKey]", keys))


def _elements(array: object) -> Iterator[object]:
    """Yield the elements of arrays of any depth, in any order."""
    pending = [array]
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending += value
        else:
            yield value
