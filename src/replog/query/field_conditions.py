"""The conditions of `where`, and which JSON values meet them.

PURE. `json_matching` finds the values at a condition's path.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, tzinfo
from decimal import Decimal
from functools import cached_property
from operator import ge, gt, le, lt
from typing import Final

from replog.query.instants import (
    DATE_CHARS_MAX,
    SECOND,
    UNIX_DECIMALS_BY_DIGITS,
    Boundary,
    Period,
    calendar_period,
    instant_period,
    is_only_time,
    parse_period,
    stored_time_s,
    time_comparator,
    to_unix_times,
)
from replog.query.numbers import parse_number, plain_form, plain_form_of_string
from replog.query.operators import Operator

type JsonValue = tuple[tuple[str, JsonValue], ...] | list[JsonValue] | str | bool | None
"""A decoded value. An object is a tuple of pairs, because a key can occur twice, and a number is
a `JsonNumber`."""

_KEYWORDS: Final[Mapping[JsonValue, str]] = {True: "true", False: "false", None: "null"}

_BOOLEANS: Final = (("true", "True", "TRUE"), ("false", "False", "FALSE"))
_INFINITIES: Final = ("Infinity", "-Infinity")

_YEAR_OR_DATE: Final = re.compile(r"([1-9][0-9]{3})(?:([0-9]{2})([0-9]{2}))?")

_TIME_KEY: Final = "@timestamp"
"""Only under this key is a large number known to be a Unix time, and not a size or an amount."""

ORIGINAL_KEY: Final = "@original"
"""Under this key, an import keeps the text of each cell that it has respelled."""

HEADERS_KEY: Final = "_headers"
"""Under this key, `/ingest` stores a request's headers. The request's body must not forge them."""

_EQUALITY_OPERATORS: Final = frozenset({Operator.EQUAL, Operator.NOT_EQUAL})
PREFIX_OPERATORS: Final = frozenset({Operator.PREFIX, Operator.NOT_PREFIX})
RANGE_OPERATORS: Final = {
    Operator.LESS: lt,
    Operator.AT_MOST: le,
    Operator.GREATER: gt,
    Operator.AT_LEAST: ge,
}


class JsonNumber(str):
    """A number, as the sender wrote it. It has no text that a text bound could order."""

    __slots__ = ()


@dataclass(frozen=True)
class FieldCondition:
    """A message must have a value at `path` that passes `test` or, if negated, have none.

    Attributes:
        path: keys joined by dots. A key can itself contain dots, and any element of an array on
            the path can match. A number also selects the element with that index.
        value: the text of a string, or a number, `true`, `false` or `null` as it is written.
        alternatives: other values that pass too. A range has none.
        exact: those values that stand for their text. They match no string with another spelling,
            and no `null` or `NaN`. They do match the JSON number or boolean that they equal as a
            stored string, so "100" matches 100, but the hash "1e2" does not.
        zone: the zone of the request, for the dates and clocks that have none of their own.
    """

    path: str
    value: str
    alternatives: tuple[str, ...] = ()
    operator: Operator = Operator.EQUAL
    exact: frozenset[str] = frozenset()
    zone: tzinfo | None = None

    @property
    def values(self) -> tuple[str, ...]:
        return (self.value, *self.alternatives)

    @property
    def has_unix_times(self) -> bool:
        """Whether a range compares large numbers at `path` as times, whatever their units are."""
        return self.path.rpartition(".")[2] == _TIME_KEY

    @cached_property
    def is_negated(self) -> bool:
        return self.operator.value.startswith("!")

    @cached_property
    def original(self) -> FieldCondition | None:
        """For an equality, the condition that finds its values as an imported file spelled them.

        It is never negated, and its match counts like a value that passes `test`. It asks for exact
        text, because the cell "1.200" may have meant 1200, which `amount=1.2` must not find.
        """
        first_key = self.path.partition(".")[0]
        if self.operator not in _EQUALITY_OPERATORS or first_key in {ORIGINAL_KEY, HEADERS_KEY}:
            return None
        path = f"{ORIGINAL_KEY}.{self.path}"
        return FieldCondition(path, self.value, self.alternatives, exact=frozenset(self.values))

    @cached_property
    def numbers(self) -> frozenset[str]:
        """The plain forms of the numbers that an equality names."""
        if self.operator not in _EQUALITY_OPERATORS:
            return frozenset()
        forms = [*map(plain_form, self._inexact), *map(plain_form_of_string, self.exact)]
        return frozenset(filter(None, forms))

    @cached_property
    def texts(self) -> frozenset[str]:
        """The values and, for an equality, all spellings of those that are booleans."""
        texts = set(self.values)
        if self.operator in _EQUALITY_OPERATORS:
            for spellings in _BOOLEANS:
                if not self._inexact.isdisjoint(spellings):
                    texts.update(spellings)
        return frozenset(texts)

    @cached_property
    def other_texts(self) -> frozenset[str]:
        """Those `texts` that a search for `numbers` may not find, such as the string "1e2"."""
        return frozenset(
            text for text in self.texts if plain_form_of_string(text) not in self.numbers
        )

    @cached_property
    def periods(self) -> tuple[Period, ...]:
        """For each value that is a time, the period in which a stored time passes."""
        if self.operator in PREFIX_OPERATORS:
            return ()
        named = filter(None, (parse_period(text, self.zone) for text in self._inexact))
        return tuple(_passing_period(self.operator, period) for period in named)

    @cached_property
    def requires_time(self) -> bool:
        """Whether every match has a time in one of `periods`."""
        return not self.is_negated and len(self.periods) == len(set(self.values))

    @cached_property
    def test(self) -> Callable[[JsonValue], bool]:
        """The test for one value, which is not an array."""
        match self.operator:
            case Operator.EQUAL | Operator.NOT_EQUAL:
                return self._equality_test()
            case Operator.PREFIX | Operator.NOT_PREFIX:
                return self._prefix_test()
            case Operator.LESS | Operator.AT_MOST | Operator.GREATER | Operator.AT_LEAST:
                return self._range_test()

    @cached_property
    def _inexact(self) -> frozenset[str]:
        return frozenset(self.values) - self.exact

    def _equality_test(self) -> Callable[[JsonValue], bool]:
        texts = self.texts
        numbers = self.numbers
        numbers_in_strings = set(filter(None, map(plain_form_of_string, self._inexact)))
        has_null = "null" in self._inexact
        # A number without a plain form, such as Infinity, can only be compared as it is written.
        written_numbers = {text for text in texts if plain_form(text) is None} | numbers
        if "NaN" not in self._inexact:
            written_numbers.discard("NaN")
        period_tests = _period_tests(self.periods)

        def is_equal(found: JsonValue) -> bool:
            if not isinstance(found, str):
                if found is None:
                    return has_null
                return isinstance(found, bool) and _KEYWORDS[found] in texts
            is_number = isinstance(found, JsonNumber)
            if found in (written_numbers if is_number else texts):
                return True
            if is_number:
                if numbers and plain_form(found) in numbers:
                    return True
            elif numbers_in_strings and plain_form_of_string(found) in numbers_in_strings:
                return True
            for is_in_period in period_tests:
                if is_in_period(found):
                    return is_only_time(found)
            return False

        return is_equal

    def _prefix_test(self) -> Callable[[JsonValue], bool]:
        prefixes = self.values

        def has_prefix(found: JsonValue) -> bool:
            if isinstance(found, tuple):
                return bool(found) and "" in prefixes
            return not _is_missing(found) and _as_text(found).startswith(prefixes)

        return has_prefix

    def _range_test(self) -> Callable[[JsonValue], bool]:
        if self.periods:
            return _period_test(self.periods[0])
        compare = RANGE_OPERATORS[self.operator]
        bound = self.value
        limit = None if self.exact else parse_number(bound)
        if limit is None:
            return lambda found: type(found) is str and compare(found, bound)
        period = _period_in_number(bound, limit, self.zone or UTC)
        is_in_period = period and _period_test(_passing_period(self.operator, period))
        has_unix_times = self.has_unix_times

        def is_in_range(found: JsonValue) -> bool:
            if not isinstance(found, str):
                return False
            number = Decimal(found) if found in _INFINITIES else parse_number(found)
            if number is None:
                return is_in_period is not None and is_in_period(found)
            if has_unix_times and is_in_period and _unix_decimals(number) is not None:
                return is_in_period(found)
            return bool(compare(number, limit))

        return is_in_range


def _as_text(scalar: JsonValue) -> str:
    return scalar if isinstance(scalar, str) else _KEYWORDS[scalar]


def _is_missing(scalar: JsonValue) -> bool:
    """pandas writes NaN for a missing text too, and `name^=N` must not select that entry."""
    return scalar is None or (scalar == "NaN" and isinstance(scalar, JsonNumber))


def _passing_period(operator: Operator, named: Period) -> Period:
    """Return the times that pass. `<`, `=` and `>` divide time without a gap or an overlap."""
    ranges = {
        Operator.LESS: Period(None, named.start),
        Operator.AT_MOST: Period(None, named.stop),
        Operator.GREATER: Period(named.stop, None),
        Operator.AT_LEAST: Period(named.start, None),
    }
    return ranges.get(operator, named)


def _period_in_number(text: str, number: Decimal, zone: tzinfo) -> Period | None:
    """Return what a bound such as 2026, 20260201 or a Unix time means for a stored time."""
    if match := _YEAR_OR_DATE.fullmatch(text):
        year, month, day = match.groups()
        if month is None:
            return calendar_period(int(year), zone=zone)
        return calendar_period(int(year), int(month), int(day), zone)
    if (decimals := _unix_decimals(number)) is None:
        return None
    numerator, denominator = number.as_integer_ratio()
    return instant_period(numerator * SECOND // (denominator * 10**decimals), zone=zone)


def _unix_decimals(number: Decimal) -> int | None:
    """Return the decimal places of a second in a Unix time, or None if `number` is none."""
    return UNIX_DECIMALS_BY_DIGITS.get(number.adjusted() + 1) if number > 0 else None


def _period_tests(periods: Iterable[Period]) -> list[Callable[[JsonValue], bool]]:
    """Return one test for all those closed `periods` that read stored times in the same way."""
    groups: defaultdict[tuple[int, tzinfo], list[tuple[Boundary, Boundary]]] = defaultdict(list)
    for start, stop in periods:
        assert start is not None, stop
        assert stop is not None, start
        groups[start.offset, start.zone].append((start, stop))
    return list(map(_any_period_test, groups.values()))


def _any_period_test(periods: list[tuple[Boundary, Boundary]]) -> Callable[[JsonValue], bool]:
    """A condition can have thousands of dates, so a bisection finds the one that can match."""
    outermost: list[tuple[Boundary, Boundary]] = []
    for start, stop in sorted(periods, key=lambda period: period[0].instant):
        if not outermost or stop.instant > outermost[-1][1].instant:
            outermost.append((start, stop))
    tests = [_period_test(Period(start, stop)) for start, stop in outermost]
    if len(tests) == 1:
        return tests[0]
    later_starts = [_time_test(lt, start) for start, _ in outermost[1:]]

    def is_in_any_period(found: JsonValue) -> bool:
        position = bisect_left(later_starts, x=True, key=lambda is_before: is_before(found))
        return tests[position](found)

    return is_in_any_period


def _period_test(period: Period) -> Callable[[JsonValue], bool]:
    if period.start is None:
        assert period.stop is not None, period
        return _time_test(lt, period.stop)
    has_started = _time_test(ge, period.start)
    if period.stop is None:
        return has_started
    has_not_ended = _time_test(lt, period.stop)
    first_s = period.start.instant // SECOND
    last_s = (period.stop.instant - 1) // SECOND
    zone = period.start.zone

    def is_in_period(found: JsonValue) -> bool:
        # Most times with a clock are not near either end, and are then parsed only once.
        if isinstance(found, str) and len(found) > DATE_CHARS_MAX:
            time_s = time_in_seconds(found, zone)
            if time_s not in (first_s, last_s):
                return time_s is not None and first_s < time_s < last_s
        return has_started(found) and has_not_ended(found)

    return is_in_period


def _time_test(
    compare: Callable[[float | Decimal, float | Decimal], bool], boundary: Boundary
) -> Callable[[JsonValue], bool]:
    compare_time = time_comparator(boundary)
    unix_bounds = to_unix_times(boundary.instant)

    def test(found: JsonValue) -> bool:
        if not isinstance(found, str):
            return False
        may_be_date = "-" in found or "T" in found
        if may_be_date and (order := compare_time(found)) is not None:
            return bool(compare(order, 0))
        if (number := parse_number(found)) is None or number <= 0:
            return False
        limit = unix_bounds.get(number.adjusted() + 1)
        return limit is not None and compare(number, limit)

    return test


def time_in_seconds(text: str, zone: tzinfo = UTC) -> float | None:
    """Return the time that a range reads in `text`, in seconds and rounded down, or None.

    A date or a clock without a zone is in `zone`.
    """
    may_be_date = "-" in text or "T" in text
    if may_be_date and (time_s := stored_time_s(text, zone)) is not None:
        return time_s
    if (number := parse_number(text)) is None or (decimals := _unix_decimals(number)) is None:
        return None
    unit: int = 10**decimals
    return int(number) // unit
