"""Reads the times of `--time` as instants, or as dates if they have no clock.

A common date is rewritten in ISO form, and the parser of ranges then reads the clock and the
offset. Unlike a range, this module never ignores the name of a zone.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from replog.query.instants import (
    SECOND,
    UNIX_DECIMALS_BY_DIGITS,
    StoredTime,
    parse_stored_time,
)
from replog.query.zones import OFFSETS_S
from replog.tools.importer.dates import (
    DateReader,
    date_before_zone,
    is_span_of_hours,
    lacks_year,
    order_of_format,
    read_date,
    split_date,
)

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_DATE_ORDER: Final = re.compile(r"%[dmyY][-/.]%[dm][-/.]%[dyY]")
"""Such a `--time-format` describes only the date, which any clock may follow."""
_ISO_DATE: Final = re.compile(r"\d{4}-\d\d(?:-\d\d)?")
_COMPACT_TIME: Final = re.compile(r"((?:19|20)\d\d)(\d\d)(\d\d)(\d{6}(?:\.\d+)?)?")
"""No Unix time has 8 or 14 digits, and no date with the year last has the month 19 or 20."""
_CLOCK_IN_FORMAT: Final = re.compile(r"%[HIMSXcz]|\d:\d")
_DECORATED_CODE: Final = re.compile(r"%[-_0^#]*\d*[OE]?(:?.)")
"""`strptime` ignores the flags, the width and the modifier before a code."""
_PLAIN_CODES: Final = {
    "D": "%m/%d/%y",
    "F": "%Y-%m-%d",
    "P": "%p",
    "R": "%H:%M",
    "T": "%H:%M:%S",
    "e": "%d",
    "h": "%b",
    "k": "%H",
    "l": "%I",
    "r": "%I:%M:%S %p",
    ":z": "%z",
}
_DIGIT_FORMATS_BY_LENGTH: Final = {
    6: ["%y%m%d", "%d%m%y", "%m%d%y"],
    8: ["%d%m%Y", "%m%d%Y"],
    12: ["%Y%m%d%H%M"],
}
_TICKS_DIGITS: Final = 18
"""Windows and .NET count in units of 100 ns. As Unix nanoseconds, these would lie before 2001."""
_NUMBER: Final = re.compile(r"\+?\d+(?:\.\d+)?(?:[eE][-+]?\d{1,3})?", re.ASCII)
_USUAL_UNIX_TIME_MIN: Final = 10**9 * SECOND
"""Windows file times, .NET ticks and 202403241442 all look like Unix times before this, in 2001."""
_DOTNET_TIME: Final = re.compile(r"/Date\((\d{12,13})(?:[-+]\d{4})?\)/")
_ABBREVIATION: Final = re.compile(r"\b(?![AP]M\b)[A-Z]{2,5}\b")
_AFTER_OFFSET: Final = re.compile(
    r"(?:(?![AP]M\b)[A-Z][A-Za-z]{1,4}|[-+][01]\d(?:[0-5]\d)?|\(.*\)|\[.*\]|\w+/[\w/-]+)?"
    r" ?(?:m=[-+][\d.]+)?"
)
"""The name of the zone, and Go's monotonic clock, add nothing to an offset."""
_UNSIGNED_OFFSET: Final = re.compile(r"(?:[-/.]\d\d?|\d{4})[T ]\d\d(?::[\d:.,]+)? \d\d(?::?\d\d)?$")
_FORMAT_CODE: Final = re.compile(r"\d\d%y|%.")
_FIXED_CLOCK_DIGITS: Final = re.compile(r"^(?:[T ](?=\d\d:))?[\d:.,]*")
_HYPHEN_BEFORE_FIELD: Final = re.compile(r"%[dmbByYj]-\d|(?:%[HI]|[^:]%M|-%S)-\d\d(?![\d:])")
"""Fixed digits that could continue the date or the clock, as in `%H-%M-00`, may be no offset."""
_EXPLAINED_ABBREVIATION: Final = re.compile(r"([A-Za-z]+) \([A-Za-z. ]+\)")
_LONG_NAME: Final = re.compile(r"(?:[A-Z][A-Za-z.]+ ){1,4}Time")
_POSSIBLE_NAME: Final = re.compile(r"[A-Za-z][A-Za-z. ]*[A-Za-z]|\w+/.+|[A-Z]+\d[A-Z]+")
"""Other text after a clock, such as `p. m.` or `+530`, changes the time and must not be skipped."""
_GERMAN_ABBREVIATIONS: Final = {"MEZ": "CET", "MESZ": "CEST"}
_SIGN_OF_ZONE: Final = re.compile(
    r"(?:[-+]|[^\w\s\x00-\x7f]) ?\d|"  # Any symbol outside ASCII may be a plus or minus sign.
    r"[A-Z][a-z]+/\w|(?<![A-Za-z])(?:[A-Z]{2,5}|[Zz]|utc|gmt)(?![A-Za-z])|" + _LONG_NAME.pattern
)
_UTC_NAMES: Final = {"UTC", "GMT", "Z"}
_CITIES_BY_FIXED_ZONE: Final = {
    "EST": "America/New_York",
    "MST": "America/Denver",
    "GMT": "Europe/London",
}
"""People use these names for the time of a city, but the zones have no summer time."""
_ROUNDED_NUMBER: Final = re.compile(r"\d(?:[.,]\d{1,7})?[eE]\+?\d+")
_SPREADSHEET_PRECISION: Final = 10_000 * SECOND
"""A spreadsheet shows six digits of a long number, and saves what it shows."""
ROUNDING_WARNING: Final = (
    "a spreadsheet may have rounded the times by an hour or more, so export them again with all "
    "their digits"
)
SPAN_ADVICE: Final = (
    "its end may be a clock or an offset from UTC; give a clock a field of its own, or read an "
    "offset with --time and a --time-format such as '%Y-%m-%d %H:%M%z'"
)
YEAR_ADVICE: Final = "add the year to the times in the file, as in 'Mar 24 2026 14:42:00'"


class EventTime(NamedTuple):
    """A date without a clock has the instant of its midnight in UTC, whatever the zone is."""

    instant: int
    has_clock: bool

    def format(self) -> str:
        """Return ISO 8601 in UTC, with any decimals in groups of three. Raises: OverflowError."""
        seconds, fraction = divmod(self.instant, SECOND)
        time = _EPOCH + timedelta(seconds=seconds)
        if not self.has_clock:
            return time.date().isoformat()
        clock = time.isoformat().removesuffix("+00:00")
        return f"{clock}{format_decimals(str(SECOND + fraction)[1:])}Z"


def format_decimals(digits: str) -> str:
    """Return the decimals of a second with their point, in groups of three, or "" if all are 0."""
    digits = digits.rstrip("0")
    return digits and f".{digits}{'0' * (-len(digits) % 3)}"


class TimeParser:
    """Reads the times of one file. The constructor raises `ValueError` for a bad option.

    Args:
        is_named_utc: the name of the field says that its times are in UTC.

    Attributes:
        dates: the order of day and month. Without a format, show it the file's dates first.
        has_shifted: a time without an offset was read in a zone that differs from UTC.
    """

    def __init__(self, format: str | None, zone: str | None, *, is_named_utc: bool = False) -> None:
        self._is_named_utc = is_named_utc
        self._zone = None if zone is None else _load_zone(zone)
        self._typed_format = format
        codes = _to_plain_codes(format or "")
        self._format = None if format is None else codes
        self._given_order = order_of_format(codes) if _DATE_ORDER.fullmatch(codes) else None
        self.dates = DateReader()
        self._literal_zone = _find_literal_zone(codes)
        self._literal_offset = _parse_literal_offset(self._literal_zone, codes)
        self._assumptions: dict[str, str] = {}
        self._usual_instant_max = (
            int((datetime.now(UTC) + timedelta(days=366)).timestamp()) * SECOND
        )
        self._numbers: list[str] = []
        """The first two Unix times. A single round number is no sign of rounding."""
        self._has_precise_number = False
        self.has_shifted = False
        if format is not None:
            _check_format(format)

    def parse(self, text: str, zone_cell: str = "") -> EventTime:
        """Return the time, or raise `ValueError` with the cause and the remedy.

        Args:
            zone_cell: the zone that the record names in another field.
        """
        text = " ".join(text.split())  # Browsers write a narrow no-break space before AM and PM.
        if is_span_of_hours(text, expects_offset="%z" in (self._format or "")):
            raise ValueError(SPAN_ADVICE)
        has_clock = True
        if self._format is not None and self._given_order is None:
            time = _parse_with_format(text, self._format)
            if time is not None and self._literal_zone and not (time.has_offset or time.rest):
                time = self._apply_literal_zone(time, text)
            has_clock = _CLOCK_IN_FORMAT.search(self._format) is not None
        elif time := parse_range_time(text):
            has_clock = _ISO_DATE.fullmatch(text) is None
        elif iso := self._to_iso(text):
            time = parse_range_time(iso)
            has_clock = _ISO_DATE.fullmatch(iso) is None
        if time is None or (time.has_offset and not _AFTER_OFFSET.fullmatch(time.rest)):
            if lacks_year(text):
                raise ValueError(f"it is not a valid time, because it has no year; {YEAR_ADVICE}")
            if is_rounded(text):
                raise ValueError(ROUNDING_WARNING)
            if self._format is not None:
                raise ValueError(f"it does not match --time-format {self._typed_format!r}")
            advice = _advise_format(text)
            if _NUMBER.fullmatch(text):
                raise ValueError(
                    f"the number is not a Unix time; {advice}, or if a spreadsheet wrote the "
                    "number, format the column as a date there"
                )
            raise ValueError(
                f"it is not a valid time in a known spelling; correct the value, or {advice}"
            )
        if self._format is not None:
            self._check_formatted(time.instant, text, self._format)
        elif time.has_offset and _NUMBER.fullmatch(text):
            self._check_number(time.instant, text)
        elif time.has_offset and _UNSIGNED_OFFSET.search(text):
            self._assume("a number after the clock is taken as an offset east of UTC", text)
        if time.has_offset or not has_clock:
            return EventTime(time.instant, has_clock)
        if zone_cell and not time.rest:
            time = self._apply_zone_cell(time, zone_cell)
        offset = 0 if time.has_offset else self._find_offset(time, text)
        return EventTime(time.instant - offset, has_clock=True)

    def parse_certain(self, text: str, zone_cell: str) -> int | None:
        """Return the instant of a time that needs no assumption, without recording or raising.

        A `--time-format` for the clock gives None, because it may read `14:42` in any way.
        """
        if self._format is not None and self._given_order is None:
            return None
        recorded = self._assumptions
        self._assumptions = {}
        try:
            instant = self.parse(text, zone_cell).instant
        except ValueError, OverflowError:
            return None
        else:
            return None if self._assumptions else instant
        finally:
            self._assumptions = recorded

    def assumptions(self) -> dict[str, str]:
        """Return what the parser had to assume so far, with the first value that needed it."""
        if len(self._numbers) > 1 and not self._has_precise_number:
            return self._assumptions | {ROUNDING_WARNING: self._numbers[0]}
        return self._assumptions

    def _assume(self, assumption: str, text: str) -> None:
        self._assumptions.setdefault(assumption, text)

    def _check_number(self, instant: int, text: str) -> None:
        if text.isdigit() and len(text) == _TICKS_DIGITS:
            raise ValueError(
                "the number seems to be a time of Windows or .NET; export it in ISO 8601 instead"
            )
        if text.startswith(("19", "20")) and _fitting_formats(text):
            raise ValueError(f"the number seems to be a date and a clock; {_advise_format(text)}")
        if not _USUAL_UNIX_TIME_MIN <= instant <= self._usual_instant_max:
            era = "2001 or earlier" if instant < _USUAL_UNIX_TIME_MIN else "a future year"
            self._assume(
                "numbers are taken as Unix times unless you add --time-format, although they then "
                f"lie in {era}",
                text,
            )
        if is_rounded(text):
            self._assume(ROUNDING_WARNING, text)
        if instant % _SPREADSHEET_PRECISION:
            self._has_precise_number = True
        if len(self._numbers) < 2:
            self._numbers.append(text)

    def _check_formatted(self, instant: int, text: str, format: str) -> None:
        if "%y" in format and instant > self._usual_instant_max:
            self._assume("years of two digits up to 68 are taken as 20xx, even in the future", text)

    def _apply_literal_zone(self, time: StoredTime, text: str) -> StoredTime:
        """Apply a zone that the format spells out, which `strptime` skips like any other text.

        The zone counts only if all of its text is understood. A part can mean another zone, as
        `GMT` does in `GMT Daylight Time`.
        """
        name = self._literal_zone
        if self._literal_offset is not None:
            return StoredTime(time.instant - self._literal_offset, has_offset=True)
        readings = _read_in_zone(time, self._zone) if self._zone else []
        if _is_full_zone_name(name) or any(_has_name(local, name) for local in readings):
            return StoredTime(time.instant, has_offset=False, rest=name)
        self._assume(
            f"{name!r} in --time-format is not understood as a zone, so it is skipped, and "
            "--time-zone applies",
            text,
        )
        return time

    def _apply_zone_cell(self, time: StoredTime, cell: str) -> StoredTime:
        """An offset or an abbreviation describes this time, as it would after the clock.

        A place may only be where a user lives, so `--time-zone` overrides it.
        """
        if (offset := _parse_literal_offset(cell, "")) is not None:
            return StoredTime(time.instant - offset, has_offset=True)
        if self._zone is None or _ABBREVIATION.fullmatch(cell):
            return StoredTime(time.instant, has_offset=False, rest=cell)
        return time

    def _to_iso(self, text: str) -> str | None:
        """Rewrite a common spelling, so that `parse_range_time` reads it."""
        if match := _DOTNET_TIME.fullmatch(text):
            return match[1]
        if match := _COMPACT_TIME.fullmatch(text):
            day = "-".join(match.group(1, 2, 3))
            return f"{day}T{match[4]}" if match[4] else day
        if (parts := split_date(date_before_zone(text) or text)) is None:
            return None
        date, clock = parts
        order = self._given_order
        iso = self.dates.to_iso(date) if order is None else read_date(date).get(order)
        return iso and f"{iso} {clock}".rstrip()

    def _find_offset(self, time: StoredTime, text: str) -> int:
        name = time.rest.strip("()[]")
        if explained := _EXPLAINED_ABBREVIATION.fullmatch(time.rest):
            # The abbreviation in "CST (China Standard Time)" also fits America/Chicago.
            name = explained[1]
            self._assume("the name in parentheses is skipped, and does not affect the times", text)
        if name.upper() in _UTC_NAMES:
            return 0
        if name and not _POSSIBLE_NAME.fullmatch(name):
            raise ValueError(
                f"{time.rest!r} after the clock is not understood; correct the file, so that only "
                "AM or PM and an offset such as -05:00 follow the clock"
            )
        zone = self._zone
        if "/" in name:  # Unlike an abbreviation, a full name is unambiguous.
            with suppress(ValueError):
                zone = _load_zone(name)
        if zone is None:
            return self._find_offset_without_zone(name)
        readings = _read_in_zone(time, zone)
        actual = readings[0].tzname()
        if not name:
            self._check_fixed_zone(time, zone, text)
        elif name == zone.key:
            if _ABBREVIATION.fullmatch(name) and readings[0].dst():
                self._assume(
                    f"times in summer are taken as {actual}, although they say {name}", text
                )
        else:
            readings = [local for local in readings if _has_name(local, name)]
            if not readings:
                raise ValueError(
                    f"at that time, {zone.key} has {actual} and not {name!r}; check --time-zone. "
                    f"If the zone is right, give a --time-format that has {name!r} as plain text, "
                    f"or remove {name!r} from the file"
                )
        offset = readings[0].utcoffset()
        assert offset is not None, readings
        if offset != readings[-1].utcoffset():
            self._assume(
                "times that a clock change repeats or skips get the offset from before the change",
                text,
            )
        if offset:
            self.has_shifted = True
        return int(offset.total_seconds()) * SECOND

    def _find_offset_without_zone(self, name: str) -> int:
        if not name:
            if self._is_named_utc:
                return 0
            raise ValueError(
                "it has no offset; add --time-zone with the zone of the times, such as "
                "Europe/Berlin or UTC"
            )
        if (offset_s := OFFSETS_S.get(name)) is None:
            raise ValueError(
                f"{name!r} is not an offset; if it names a zone, add --time-zone with that zone's "
                "full name, such as America/Los_Angeles"
            )
        return offset_s * SECOND

    def _check_fixed_zone(self, time: StoredTime, zone: ZoneInfo, text: str) -> None:
        city = _CITIES_BY_FIXED_ZONE.get(zone.key)
        if city and _read_in_zone(time, _load_zone(city))[0].dst():
            self._assume(
                f"{zone.key} has no summer time, so times in summer are one hour off if you meant "
                f"--time-zone {city}",
                text,
            )
        elif match := re.fullmatch(r"Etc/GMT([-+][1-9]\d?)", zone.key):
            self._assume(f"{zone.key} means UTC{-int(match[1]):+}, with the opposite sign", text)


def _advise_format(text: str) -> str:
    """Return the advice to give `--time-format`, with examples only if they can read `text`."""
    examples = list(map(repr, _fitting_formats(text)))
    if not examples:
        return "describe its format with --time-format and the codes of strptime"
    return f"describe its format with --time-format, such as {' or '.join(examples)}"


def _fitting_formats(text: str) -> list[str]:
    # strptime also takes a field of one digit, and would read 45375 as the year 4537.
    formats = _DIGIT_FORMATS_BY_LENGTH.get(len(text), []) if text.isdigit() else []
    return [pattern for pattern in formats if _parse_with_format(text, pattern)]


def is_rounded(text: str) -> bool:
    """Return whether a Unix time has an exponent, and too few digits to give the minute."""
    return _ROUNDED_NUMBER.fullmatch(text) is not None


def parse_range_time(text: str) -> StoredTime | None:
    """Read an ISO time or a Unix time as a range does."""
    if not _NUMBER.fullmatch(text):
        return parse_stored_time(text)
    number = Decimal(text)
    if not number or (decimals := UNIX_DECIMALS_BY_DIGITS.get(number.adjusted() + 1)) is None:
        return None
    return StoredTime(Fraction(number) * SECOND // 10**decimals, has_offset=True)


def _read_in_zone(time: StoredTime, zone: ZoneInfo) -> list[datetime]:
    """Return the earlier and the later meaning of a clock, which differ only at a clock change."""
    clock = _EPOCH + timedelta(seconds=time.instant // SECOND)
    return [clock.replace(tzinfo=zone, fold=fold) for fold in (0, 1)]


def _has_name(local: datetime, name: str) -> bool:
    """Return whether `name`, such as PDT or Pacific Daylight Time, is in force at that time."""
    if _LONG_NAME.fullmatch(name):
        name = "".join(word[0] for word in name.split())
    return str(local.tzname()).upper() == _GERMAN_ABBREVIATIONS.get(name, name.upper())


def _find_literal_zone(format: str) -> str:
    """Return every run of plain text in a format that may name a zone, or an empty string."""
    runs = (_FIXED_CLOCK_DIGITS.sub("", run) for run in _FORMAT_CODE.split(format))
    return " ".join(run.strip(" ()[],;|_") for run in runs if _SIGN_OF_ZONE.search(run))


def _parse_literal_offset(zone: str, format: str) -> int | None:
    """Return the offset from UTC, if that is all that the plain text `zone` of `format` says."""
    zone = zone.upper()
    if not zone.startswith(("+", "-", *_UTC_NAMES)):
        return None  # `MSK+2` is relative to Moscow, and `EST+5` has the opposite sign.
    if zone.startswith("-") and _HYPHEN_BEFORE_FIELD.search(format):
        return None
    epoch = parse_stored_time(f"1970-01-01 00:00 {zone}")
    return -epoch.instant if epoch and epoch.has_offset and not epoch.rest else None


@lru_cache(maxsize=1)
def _is_full_zone_name(name: str) -> bool:
    with suppress(ValueError):
        return "/" in _load_zone(name).key
    return False


def _parse_with_format(text: str, format: str) -> StoredTime | None:
    # The %Z of `strptime` knows only this machine's zone, and then ignores it.
    name = ["", *_ABBREVIATION.findall(text)][-1]
    if "%Z" in format:
        zones_by_format = {format.replace("%Z", name).strip(): name}
    else:
        zones_by_format = {format: "", f"{format} {name}": name}
    for pattern, zone in zones_by_format.items():
        with suppress(ValueError):
            clock = datetime.strptime(text, pattern)  # noqa: DTZ007
            if clock.tzinfo is None and "%z" in pattern:  # This code also matches no text.
                continue
            return parse_stored_time(f"{clock.isoformat()} {zone}".strip())
    return None


def _to_plain_codes(format: str) -> str:
    """Expand the shorthands and synonyms, so that each part of a time has few codes to look for."""
    return _DECORATED_CODE.sub(lambda code: _PLAIN_CODES.get(code[1], f"%{code[1]}"), format)


def _check_format(format: str) -> None:
    """Refuse a format that loses a part of the time, for which `strptime` has defaults."""
    codes = _to_plain_codes(format)
    loses_minute = "%S" in codes and "%M" not in codes
    loses_hour = "%M" in codes and "%H" not in codes and "%I" not in codes
    sample = datetime(2024, 11, 23, 15, tzinfo=UTC)
    with suppress(ValueError, re.error):
        if re.search("%[YyGcx]", codes) and not (loses_minute or loses_hour):
            parsed = datetime.strptime(sample.strftime(codes), codes)  # noqa: DTZ007
            loses_afternoon = "%p" in codes and "%I" not in codes
            if parsed.date() == sample.date() and parsed.hour in {0, 15} and not loses_afternoon:
                return
    raise ValueError(
        f'--time-format: got "{format}", expected the codes of strptime for a whole time, '
        "such as '%d/%m/%Y %H:%M' or, with AM and PM, '%m/%d/%Y %I:%M %p'"
    )


def _load_zone(name: str) -> ZoneInfo:
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError) as error:
        raise ValueError(
            f'--time-zone: got "{name}", expected a name such as Europe/Berlin or '
            "America/Los_Angeles"
        ) from error
