"""Add up the numbers in a field exactly.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterable
from decimal import Context, Decimal, Inexact, Rounded, localcontext
from typing import Final

from replog.query.field_values import ABSENT, FieldValue
from replog.query.numbers import parse_number

DIGITS_MAX: Final = 100
"""An addend has at most this many digits before the point, and as many after it."""

_CARRIED_DIGITS_MAX: Final = 20
"""A log has fewer than 10**20 entries."""

_EXACT: Final = Context(prec=2 * DIGITS_MAX + _CARRIED_DIGITS_MAX, traps=[Inexact, Rounded])

ZERO: Final = Decimal(0)
"""A sum starts with this, and so is never -0."""


class UnsummableError(Exception):
    """A value of the entry `entry_id` cannot be added."""

    def __init__(self, entry_id: int) -> None:
        super().__init__(entry_id)
        self.entry_id = entry_id


def addends_of(values: Iterable[FieldValue]) -> list[str | None]:
    """Return the text of the `Decimal` that each value adds, or None if it cannot be added."""
    return list(map(_addend_of, values))


def _addend_of(value: FieldValue) -> str | None:
    if isinstance(value, tuple):
        return "0" if value == ABSENT else None
    text = value if isinstance(value, str) else value.decode()
    if (number := parse_number(text)) is None:
        return "0" if isinstance(value, bytes) and text == "null" else None
    if len(text) <= DIGITS_MAX and "e" not in text and "E" not in text:
        return text
    decimals = -int(number.as_tuple().exponent)
    return str(number) if number.adjusted() < DIGITS_MAX and decimals <= DIGITS_MAX else None


def sum_exactly(addends: Iterable[Decimal]) -> Decimal:
    """The sum has as many decimals as the addend that has the most."""
    with localcontext(_EXACT):
        return sum(addends, ZERO)


def add_by_key[Key](sums: dict[Key, Decimal], addends: Iterable[tuple[Key, Decimal]]) -> None:
    """Add each addend to the sum of its key, like `sum_exactly`."""
    with localcontext(_EXACT):
        for key, addend in addends:
            sums[key] = sums.get(key, ZERO) + addend


def format_sum(total: Decimal) -> str:
    return f"{total:f}"
