"""`--time`, which adds `@timestamp` to each record."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from itertools import count, islice
from typing import Final

import msgspec

from replog.query.instants import parse_instant
from replog.tools.importer.csv_records import CsvRecords
from replog.tools.importer.dates import ISO_DATE, DateReader, split_date
from replog.tools.importer.fields import RecordFields, rename_field
from replog.tools.importer.json_records import record_error
from replog.tools.importer.options import ImportOptions
from replog.tools.importer.records import RecordBatch, RecordError, SourceRecord
from replog.tools.importer.source import InputError, Source
from replog.tools.importer.split_times import SPLIT_CHECK_RECORDS, find_split_times, time_texts
from replog.tools.importer.time_columns import TimeColumnReader
from replog.tools.importer.times import TimeParser, parse_range_time

TIMESTAMP: Final = "@timestamp"

_UTC_NAME: Final = re.compile(r"(?:UTC|Utc|GMT|Gmt|(?<![A-Za-z])(?:utc|gmt))(?! ?[-+]\d)")
_ZONE_NAME: Final = re.compile(
    r"time[-_ ]?zone|tz|zeitzone|tijdzone|fuseau horaire|zona horaria|fuso orario", re.IGNORECASE
)


class Timestamper:
    """Adds the time that `--time` names. The constructor and `stamp` raise `InputError`.

    Args:
        records: the whole file, which decides the order of day and month.
    """

    def __init__(
        self, source: Source, options: ImportOptions, records: Iterable[RecordBatch]
    ) -> None:
        assert options.time is not None, options
        self._source = source
        self._path = options.time
        self._text_fields = options.text
        self._is_named_utc = _UTC_NAME.search(self._path) is not None
        self._parser = TimeParser(
            options.time_format, options.time_zone, is_named_utc=self._is_named_utc
        )
        self._column = TimeColumnReader(self._parser)
        self._count = 0
        self._has_found_field = False
        self._zone_field: str | None = None
        if options.time_format is None:
            self._parser.dates = self._find_date_order(records)

    def _find_date_order(self, records: Iterable[RecordBatch]) -> DateReader:
        surveyed = records.encoder.date_readers if isinstance(records, CsvRecords) else {}
        if reader := surveyed.get(self._path) or surveyed.get(self._path.partition("+")[0]):
            return reader
        reader = DateReader()
        for batch in records:
            for text in self._read_times(batch):
                if not ISO_DATE.match(text) and (parts := split_date(text)):
                    reader.observe(parts[0])
                    if len(reader.orders) == 1:
                        return reader
        return reader

    def stamp(self, batch: RecordBatch) -> list[bytes]:
        """Return the messages with `@timestamp`. One that has the same time there is unchanged."""
        texts = self._read_times(batch)
        checked_count = min(max(SPLIT_CHECK_RECORDS - self._count, 0), len(batch))
        self._count += len(batch)
        zones = self._read_zones(batch, checked_count)
        try:
            timestamps = self._column.read(texts, zones)
        except RecordError as error:
            raise self._unreadable_error(batch[error.index], texts[error.index], error) from error
        for record in islice(batch, checked_count):
            self._warn_of_separate_clock(record)
        if batch.has(TIMESTAMP):
            return list(map(self._replace_timestamp, batch, batch.fields, timestamps, strict=True))
        return list(map(_add_timestamp, batch.messages, timestamps, strict=True))

    def _replace_timestamp(
        self, record: SourceRecord, fields: RecordFields, timestamp: str
    ) -> bytes:
        if TIMESTAMP not in fields.names:
            return _add_timestamp(record.message, timestamp)
        existing = bytes(fields.decoded[TIMESTAMP]).decode()
        text = msgspec.json.decode(existing) if existing[0] == '"' else existing
        if text == timestamp:
            return record.message
        time = parse_range_time(text)
        if time is not None and time.instant == parse_instant(timestamp):
            return record.message
        if TIMESTAMP not in self._path.split("+"):
            raise self._source.error(
                record.line,
                f"the record already has the {TIMESTAMP} {existing[:60]}, but --time gives "
                f"{timestamp}; rename that field in the file, or use that field with "
                f"--time {TIMESTAMP}",
            )
        # Kibana's CSV has local times in this field, in a spelling that no range reads.
        names = (f"{TIMESTAMP}_{number}" for number in count(1))
        free_name = next(name for name in names if name not in fields.names)
        self._source.warn(f"the original text of {TIMESTAMP} is kept as {free_name}")
        return _add_timestamp(rename_field(record.message, TIMESTAMP, free_name), timestamp)

    def finish(self) -> None:
        for assumption, example in self._parser.assumptions().items():
            self._source.warn(f"{assumption}; the first is {example!r}")
        if self._parser.has_shifted and self._is_named_utc:
            self._source.warn(
                f"the name {self._path!r} suggests UTC, but its times are taken as local times; "
                "if they are in UTC, give --time-zone UTC"
            )

    def _read_zones(self, batch: RecordBatch, checked_count: int) -> Sequence[str]:
        """Return the values of a field such as PayPal's `TimeZone`, or "" where there is none."""
        if not (self._zone_field or self._is_named_utc):
            names = (name for index in range(checked_count) for name in batch.names(index))
            unclaimed = (name for name in names if name not in self._text_fields)
            self._zone_field = next(filter(_ZONE_NAME.fullmatch, unclaimed), None)
        if self._zone_field is None:
            return [""] * len(batch)
        return list(map(str.strip, batch.optional_texts(self._zone_field)))

    def _read_times(self, batch: RecordBatch) -> Sequence[str]:
        try:
            texts = time_texts(batch, self._path)
        except RecordError as error:
            cause = str(error)
            if self._has_found_field or error.index > 0 or self._path in batch.names(0):
                cause += ". Name a time that every record has, or import such records separately"
            raise record_error(self._source, batch[error.index], cause) from error
        self._has_found_field = True
        return texts

    def _warn_of_separate_clock(self, record: SourceRecord) -> None:
        if clock := find_split_times(record.message).get(self._path):
            self._source.warn(
                f"the field {self._path!r} has only the date, and so has {TIMESTAMP}; to add "
                f"the clock, import with --time {shlex.quote(f'{self._path}+{clock}')}"
            )

    def _unreadable_error(self, record: SourceRecord, text: str, error: Exception) -> InputError:
        cause = str(error)
        if self._zone_field is not None and "--time-zone" in cause:
            name = shlex.quote(self._zone_field)
            cause += f". If the field {name} is not the zone of this time, add --text {name}"
        for date, clock in find_split_times(record.message).items():
            if clock == self._path:
                cause = f"it has no date; import with --time {shlex.quote(f'{date}+{clock}')}"
        return self._source.error(
            record.line, f"--time cannot read {text[:60]!r} in the field {self._path!r}: {cause}"
        )


def _add_timestamp(message: bytes, timestamp: str) -> bytes:
    return f'{{"{TIMESTAMP}":"{timestamp}",'.encode() + message.lstrip()[1:]
