"""Reads the many times of one field, and asks the parser only once for each day."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import date
from functools import lru_cache
from typing import Final

from replog.query.instants import SECOND
from replog.tools.importer.clocks import CLOCKS, MINUTES_IN_DAY, split_clock
from replog.tools.importer.records import RecordError
from replog.tools.importer.times import TimeParser, format_decimals

_CACHED_DAYS_MAX: Final = 16_384
_EPOCH_ORDINAL: Final = date(1970, 1, 1).toordinal()


class TimeColumnReader:
    """Gives the same results as `parser`, which also collects the assumptions."""

    def __init__(self, parser: TimeParser) -> None:
        self._parser = parser
        self._find_start = lru_cache(_CACHED_DAYS_MAX)(self._find_start_of_day)
        self._dates: dict[str, str] = {}
        """The results for texts without a clock."""

    def read(self, texts: Iterable[str], zone_cells: Iterable[str]) -> list[str]:
        """Return the value of `@timestamp` for each text. Raises: RecordError."""
        timestamps: list[str] = []
        try:
            timestamps.extend(map(self._read_one, texts, zone_cells, strict=True))
        except (ValueError, OverflowError) as error:
            raise RecordError(len(timestamps), str(error)) from error
        return timestamps

    def _read_one(self, text: str, zone_cell: str) -> str:
        if parts := split_clock(text):
            day, minute, seconds, decimals, zone = parts
            if (start := self._find_start(day, zone, zone_cell)) is not None:
                utc_day, utc_minute = divmod(start + minute, MINUTES_IN_DAY)
                decimals = decimals and format_decimals(decimals[1:])
                return f"{_format_day(utc_day)}T{CLOCKS[utc_minute]}{seconds or ':00'}{decimals}Z"
        if text in self._dates:
            return self._dates[text]
        time = self._parser.parse(text, zone_cell)
        timestamp = time.format()
        if not time.has_clock and len(self._dates) < _CACHED_DAYS_MAX:
            self._dates[text] = timestamp
        return timestamp

    def _find_start_of_day(self, day: str, zone: str, zone_cell: str) -> int | None:
        """Return the day's start in minutes since 1970, or None if each time has to be parsed.

        That is so on the day of a clock change, and if the times cause an error or an assumption.
        """
        first = self._parser.parse_certain(f"{day}00:00:00{zone}", zone_cell)
        last = self._parser.parse_certain(f"{day}23:59:59{zone}", zone_cell)
        if first is None or last is None or last - first != (60 * MINUTES_IN_DAY - 1) * SECOND:
            return None
        minutes, rest = divmod(first, 60 * SECOND)
        return None if rest else minutes


@lru_cache(maxsize=_CACHED_DAYS_MAX)
def _format_day(days_since_1970: int) -> str:
    return date.fromordinal(_EPOCH_ORDINAL + days_since_1970).isoformat()
