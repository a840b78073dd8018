"""The parsers of settings and options, which take text and return a value or raise ValueError."""

from __future__ import annotations

from collections.abc import Callable
from string import ascii_letters

from replog.common.durations import (
    DAY_S,
    parse_duration,
)
from replog.common.text import CONSUMER_NAME_PATTERN
from replog.core.write_concern import WriteConcern

MIB = 1024 * 1024
AGE_S_MIN = 600
AGE_S_MAX = 100 * 366 * DAY_S


_BYTES_PER_UNIT = {"": 1, "b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9}
_BYTES_PER_UNIT |= {"kib": 1 << 10, "mib": 1 << 20, "gib": 1 << 30}
_BOOLEANS = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}


def choice_parser[T](*values: T) -> Callable[[str], T]:
    by_text = {str(value).lower(): value for value in values}

    def parse(text: str) -> T:
        if text.lower() not in by_text:
            raise ValueError(text)
        return by_text[text.lower()]

    return parse


def integer_parser(minimum: int, maximum: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        value = int(text) if text.isascii() and text.isdigit() else -1
        if not minimum <= value <= maximum:
            raise ValueError(text)
        return value

    return parse


def size_parser(minimum: int, maximum: int) -> Callable[[str], int]:
    """Return a parser of `1000000`, `1MB` (decimal) and `1MiB` (binary)."""

    def parse(text: str) -> int:
        number = text.rstrip(ascii_letters)
        factor = _BYTES_PER_UNIT.get(text[len(number) :].lower())
        if factor is None:
            raise ValueError(text)
        value = integer_parser(0, maximum)(number.rstrip()) * factor
        if not minimum <= value <= maximum:
            raise ValueError(text)
        return value

    return parse


def duration_parser(minimum: float, maximum: float) -> Callable[[str], float]:
    """Return a parser of durations such as `1.5`, `500ms` and `2m`, which returns seconds."""

    def parse(text: str) -> float:
        value = parse_duration(text).seconds
        if not minimum <= value <= maximum:
            raise ValueError(text)
        return value

    return parse


def parse_keep_age(text: str) -> float:
    """Return seconds. `18m` and `730` are refused, because they may mean months and days."""
    seconds = duration_parser(AGE_S_MIN, AGE_S_MAX)(text)
    if seconds < DAY_S and parse_duration(text).unit in {"", "m"}:
        raise ValueError(text)
    return seconds


def parse_keep_bytes(text: str) -> int:
    """Return bytes. `500` is refused, because it may mean megabytes or gigabytes."""
    if text.isdigit() and int(text) < 16 * MIB:
        raise ValueError(text)
    return size_parser(1, 2**53)(text)


def parse_nonempty_text(text: str) -> str:
    if not text.strip() or "\0" in text:
        raise ValueError(text)
    return text


def parse_write_concern(text: str) -> WriteConcern:
    text = text.lower()
    if text == "all":
        return "all"
    if text == "majority":
        return "majority"
    return integer_parser(1, 1000)(text)


def parse_consumer_names(text: str) -> tuple[str, ...]:
    """Return the names in sorted order, so that nodes with the same names agree."""
    names = set() if text.lower() == "none" else {name.strip() for name in text.split(",")}
    if not all(map(CONSUMER_NAME_PATTERN.fullmatch, names)):
        raise ValueError(text)
    return tuple(sorted(names))


def optional_parser[T](parse: Callable[[str], T]) -> Callable[[str], T | None]:
    return lambda text: None if text.lower() == "none" else parse(text)


def parse_token_file(text: str) -> str | None:
    """Only `none` in lower case opens a node, because templates write a missing value as `None`."""
    return None if text == "none" else parse_nonempty_text(text)


def parse_boolean(text: str) -> bool:
    value = _BOOLEANS.get(text.lower())
    if value is None:
        raise ValueError(text)
    return value


def format_setting(value: object) -> str:
    """Format a setting's value for display: `none`, `true`, `http://b:1,http://c:1`."""
    if value is None or value == ():
        return "none"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, tuple):
        return ",".join(map(format_setting, value))
    return str(value).removesuffix(".0") if isinstance(value, float) else str(value)
