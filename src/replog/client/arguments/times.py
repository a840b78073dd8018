"""Convert the times, ages such as "7d" and time zones that callers pass into what nodes accept."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from replog.client.arguments.values import bad_parameter, to_plain_str
from replog.client.errors import InvalidParameterError
from replog.common.durations import parse_period
from replog.query.zones import parse_zone

type TimeArgument = str | date | timedelta
"""A time as a caller gives it: an aware datetime, an RFC 3339 time, a date, or an age such as a
timedelta, "15m" or "7d". With a zone, it may also be a naive datetime or lack an offset."""

type ZoneArgument = str | tzinfo
"""A name such as "Europe/Berlin", an offset such as "+08:00", a `ZoneInfo` or a `timezone`."""

_ZONE_FORMS = "the name of a time zone, such as Europe/Berlin, or an offset, such as +08:00"

_DATE_PATTERN = re.compile(r"\d{4}-\d\d-\d\d")


def format_zone(zone: object) -> str | None:
    """Return a `ZoneArgument` as text for a node, and None for None.

    The node looks a name up, because a client without extras may lack the rules of that zone.
    """
    if zone is None or isinstance(zone, str):
        return to_plain_str(zone)
    if isinstance(zone, timezone):
        return "UTC" if zone == UTC else time(tzinfo=zone).strftime("%:z")
    if isinstance(zone, ZoneInfo) and zone.key is not None:
        return zone.key
    raise TypeError(f"zone must be a str, a named ZoneInfo or a datetime.timezone, got {zone!r}")


def load_zone(text: str | None) -> tzinfo | None:
    """Return the rules of a result of `format_zone`. Raises: InvalidParameterError."""
    if text is None:
        return None
    if (zone := parse_zone(text)) is None:
        detail = f"zone must be {_ZONE_FORMS}, got {text!r}"
        if parse_zone("Europe/Berlin") is None:
            detail = f"this machine has no rules for the zone {text!r}: install the package tzdata"
        raise InvalidParameterError(bad_parameter("zone", detail))
    return zone


def add_offset(text: str, zone: str | None) -> str:
    """Return the instant that a date or a clock means in `zone`, and other text unchanged."""
    if zone is None or not _DATE_PATTERN.match(text):
        return text
    try:
        moment = datetime.fromisoformat(text.upper())
    except ValueError:
        return text
    return text if moment.tzinfo else moment.replace(tzinfo=load_zone(zone)).isoformat()


def format_time(value: object, name: str = "a time", zone: str | None = None) -> str:
    """Return a `TimeArgument` as text for a node, which validates it. An age counts back from now.

    Args:
        name: the argument that errors refer to.
        zone: the time zone of a naive datetime. Dates and texts stay as they are.
    """
    if isinstance(value, timedelta):
        if value < timedelta():
            raise ValueError(f"{name} counts back from now, so it cannot be negative: {value!r}")
        value = datetime.now(UTC) - value
    if isinstance(value, datetime):
        if value.utcoffset() is not None:
            return value.astimezone(UTC).isoformat()
        if zone is None:
            raise ValueError(
                f"{name} is a naive datetime: give it a time zone, as in datetime.now(UTC), or "
                "pass zone"
            )
        return value.replace(tzinfo=load_zone(zone)).isoformat()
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
