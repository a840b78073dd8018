"""Finds and joins a date and a clock in separate fields, for `--time Date+Time`."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Final

from replog.query.field_conditions import ORIGINAL_KEY
from replog.tools.importer.dates import is_date
from replog.tools.importer.fields import walk_fields
from replog.tools.importer.records import RecordBatch, RecordError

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


def time_texts(batch: RecordBatch, paths: str) -> Sequence[str]:
    """Return each record's text in the fields that `--time` names. Raises: RecordError.

    `+` joins fields with a space, unless it is part of a field's name.
    """
    if "+" not in paths or batch.has(paths):
        return batch.texts(paths, "--time")
    columns = [list(map(str.strip, batch.texts(path, "--time"))) for path in paths.split("+")]
    dates, clocks, *_ = columns
    if ":" in "".join(dates):
        for index, clock in enumerate(clocks):
            if clock[:1].isdigit():
                dates[index] = date = _MIDNIGHT.sub("", dates[index])
                if ":" in date:  # The second clock would be read as an offset.
                    cause = f"--time needs the date first and without a clock, but got {date!r}"
                    raise RecordError(index, cause)
    return list(map(" ".join, zip(*columns, strict=True)))


def find_split_times(message: bytes) -> dict[str, str]:
    """Return the path of each field that has only a clock, by the path of its likely date."""
    dates = []
    clocks = []
    for keys, raw in walk_fields(message):
        if len(raw) > _VALUE_BYTES_MAX or keys[0].startswith(ORIGINAL_KEY):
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
