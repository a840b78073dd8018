"""Convert the times that callers pass, including ages such as "7d", into what a node accepts."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, date, datetime, timedelta

from replog.client.arguments.values import to_plain_str
from replog.common.durations import parse_period

type TimeArgument = str | date | timedelta
"""A time as a caller gives it: an aware datetime, an RFC 3339 time, a date, or an age such as a
timedelta, "15m" or "7d"."""


def format_time(value: object, name: str = "a time") -> str:
    """Return a `TimeArgument` as text for a node, which validates it. An age counts back from now.

    Args:
        name: the argument that errors refer to.
    """
    if isinstance(value, timedelta):
        if value < timedelta():
            raise ValueError(f"{name} counts back from now, so it cannot be negative: {value!r}")
        value = datetime.now(UTC) - value
    if isinstance(value, datetime):
        if value.utcoffset() is None:
            raise ValueError(
                f"{name} is a naive datetime: give it a time zone, as in datetime.now(UTC)"
            )
        return value.astimezone(UTC).isoformat()
    if isinstance(value, date):
        return value.isoformat()
    if not isinstance(value, str):
        raise TypeError(f'{name} must be a datetime or a str such as "7d", got {value!r}')
    try:
        return (datetime.now(UTC) - timedelta(seconds=parse_period(value))).isoformat()
    except ValueError, OverflowError:  # The text is not an age, or reaches back before year 1.
        return to_plain_str(value)


def to_datetime(text: str) -> datetime | None:
    """Return None unless `text` is a date or a time. A time without a UTC offset is ambiguous."""
    with suppress(ValueError):
        moment = datetime.fromisoformat(text.upper())
        if len(text) == len("2026-11-22"):
            return moment.replace(tzinfo=UTC)
        if moment.tzinfo is not None:
            return moment
    return None
