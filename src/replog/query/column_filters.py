"""Test the values of many entries for a condition, with the results of `has_fields`.

PURE. Most fields have few different values, and each of those is tested once. Times and amounts are
mostly different, so they are converted once to magnitudes, which any later range can compare.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import tzinfo

from replog.query.field_conditions import RANGE_OPERATORS, FieldCondition, JsonNumber, JsonValue
from replog.query.field_values import FieldValue, to_json_value
from replog.query.groups import time_of
from replog.query.instants import SECOND
from replog.query.numbers import parse_number


def can_test_field_values(condition: FieldCondition) -> bool:
    """Return False if `condition` tells -0 from 0, as `n^=-` does. A `FieldValue` may not."""
    return condition.test(JsonNumber("0")) == condition.test(JsonNumber("-0"))


def find_passing(condition: FieldCondition, values: Sequence[FieldValue]) -> list[bool]:
    """Return whether each value, or one of its elements, passes `condition.test`."""
    test = condition.test
    passing = {
        value
        for value in set(values)
        if (test(value) if isinstance(value, str) else _has_passing(test, value))
    }
    return list(map(passing.__contains__, values)) if passing else [False] * len(values)


def _has_passing(test: Callable[[JsonValue], bool], value: FieldValue) -> bool:
    if isinstance(value, tuple):
        return any(map(test, map(to_json_value, value)))
    return test(to_json_value(value))


@dataclass(frozen=True, slots=True)
class Scale:
    """Converts values to floats, in a way that keeps their order but may round them.

    Attributes:
        zone: the zone of times that have none of their own, or None for a scale of numbers.
    """

    zone: tzinfo | None = None

    def magnitudes_of(self, values: Sequence[FieldValue]) -> list[float | None]:
        return list(map(self.magnitude_of, values))

    def magnitude_of(self, value: FieldValue) -> float | None:
        if self.zone is not None:
            return time_of(value, self.zone)
        if isinstance(value, tuple):
            return None
        text = value if isinstance(value, str) else value.decode()
        return None if parse_number(text) is None else float(text)


@dataclass(frozen=True, slots=True)
class Window:
    """Only a value from `low` to `high` on `scale`, or one without a magnitude, needs a test."""

    scale: Scale
    low: float
    high: float
    passes_below: bool
    passes_above: bool

    def results(self, magnitudes: Sequence[float | None]) -> list[bool | None]:
        """Return whether each value passes, or None if it must be tested."""
        low = self.low
        high = self.high
        below = self.passes_below
        above = self.passes_above
        return [
            None if size is None else below if size < low else above if size > high else None
            for size in magnitudes
        ]


def window_of(condition: FieldCondition) -> Window | None:
    """Return the window of a condition on times, or of a range of numbers."""
    if condition.requires_time:
        return _window_of_times(condition)
    compare = RANGE_OPERATORS.get(condition.operator)
    if compare is None or condition.exact or condition.has_unix_times:
        return None
    if (bound := Scale().magnitude_of(condition.value)) is None:
        return None
    return Window(Scale(), bound, bound, compare(0, 1), compare(1, 0))


def _window_of_times(condition: FieldCondition) -> Window | None:
    boundaries = [boundary for period in condition.periods for boundary in period if boundary]
    zone, *other_zones = {boundary.zone for boundary in boundaries}
    if other_zones:
        return None
    # A stored date is read with the offset of the bound, and its magnitude without it.
    slack_s = max(abs(boundary.offset) for boundary in boundaries) // SECOND + 1
    times_s = [boundary.instant // SECOND for boundary in boundaries]
    return Window(
        Scale(zone),
        min(times_s) - slack_s,
        max(times_s) + slack_s,
        passes_below=condition.periods[0].start is None,
        passes_above=condition.periods[0].stop is None,
    )
