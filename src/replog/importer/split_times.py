"""Finds and joins a date and a clock in separate fields, for `--time Date+Time`."""

from __future__ import annotations

import json
import re
from difflib import get_close_matches
from typing import Final

from replog.importer.columns import ORIGINAL
from replog.importer.dates import is_date
from replog.importer.fields import RecordFields, walk_fields

SPLIT_CHECK_RECORDS: Final = 10
"""Only this many records of a file are checked, because a check decodes every field."""

_VALUE_BYTES_MAX: Final = 50
_PAIRED_FIELDS_MAX: Final = 20
"""Each clock is compared with each date."""
_CLOCK: Final = re.compile(r"(?:[01]?\d|2[0-4]):[0-5]?\d(?::[\d.,:]+)?(?:\s?[-+A-Za-z].{0,12})?")
_CLOCK_WITHOUT_COLONS: Final = re.compile(r"\d\d?(?:[-.h]?[0-5]\d){0,2}(?:\s?[AaPp][Mm])?")
_MIDNIGHT: Final = re.compile(r"[T ](?:0?0:00[:.0]*|12:00[:.0]* AM)$")
"""Spreadsheets and databases add this to a date."""
_DURATION_NAME: Final = re.compile(r"duration|elapsed|length|taken|spent|offset", re.IGNORECASE)


def time_text(fields: RecordFields, paths: str) -> str:
    """Return the text of the fields that `--time` names, or raise `ValueError`.

    `+` joins fields with a space, unless it is part of a field's name.
    """
    if "+" not in paths or fields.has(paths):
        return fields.text(paths, "--time")
    first, *others = (fields.text(path, "--time").strip() for path in paths.split("+"))
    if others[0][:1].isdigit():
        first = _MIDNIGHT.sub("", first)
        if ":" in first:  # The second clock would be read as an offset.
            raise ValueError(f"--time needs the date first and without a clock, but got {first!r}")
    return " ".join([first, *others])


def find_split_times(message: bytes) -> dict[str, str]:
    """Return the path of each field that has only a clock, by the path of its likely date."""
    dates = []
    clocks = []
    for keys, raw in walk_fields(message):
        if len(raw) > _VALUE_BYTES_MAX or keys[0].startswith(ORIGINAL):
            continue
        path = ".".join(keys)
        text = (json.loads(raw) if raw.startswith(b'"') else raw.decode()).strip()
        if _holds_date(keys[-1], text):
            dates.append(path)
        elif _holds_clock(keys[-1], text):
            clocks.append(path)
    pairs = {}
    for clock in clocks[:_PAIRED_FIELDS_MAX]:
        likely_name = clock.replace("time", "date").replace("Time", "Date")
        for date in get_close_matches(likely_name, dates[:_PAIRED_FIELDS_MAX], n=1, cutoff=0):
            if date == likely_name or date not in pairs:
                pairs[date] = clock
    return pairs


def _holds_date(name: str, text: str) -> bool:
    if text.isdigit():
        return len(text) in {6, 8} and name.lower().endswith("date")
    return is_date(_MIDNIGHT.sub("", text))


def _holds_clock(name: str, text: str) -> bool:
    if _CLOCK.fullmatch(text):
        return not _DURATION_NAME.search(name)
    return name.lower() in {"time", "hour"} and bool(_CLOCK_WITHOUT_COLONS.fullmatch(text))
