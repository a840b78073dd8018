"""Names the columns of a table, decides which are nested or respelled, and encodes its rows."""

from __future__ import annotations

import operator
import shlex
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from itertools import compress, count, product, repeat
from typing import Final

import msgspec

from replog.query.field_conditions import ORIGINAL_KEY
from replog.tools.importer.amounts import respell_amount
from replog.tools.importer.clocks import CLOCKS, split_clock
from replog.tools.importer.column_survey import TEXT_NAME, ColumnSurvey, is_recent_date, nest
from replog.tools.importer.dates import (
    DateOrder,
    DateReader,
    is_regular_iso_date,
    iso_clock,
    order_of_format,
    split_date,
)
from replog.tools.importer.options import ImportOptions
from replog.tools.importer.records import TableCells
from replog.tools.importer.times import SPAN_ADVICE, YEAR_ADVICE

_VARIED_CELLS_MAX: Final = 8
_DATES: Final = "dates"


class RowEncoder:
    """Turns rows into JSON objects. A column with neither a name nor a value is left out.

    The constructor raises `ValueError` if a column is ambiguous.

    Attributes:
        date_readers: the order of day and month in each column.
    """

    def __init__(
        self,
        header: Sequence[str],
        surveys: Sequence[ColumnSurvey],
        delimiter: str,
        options: ImportOptions,
        warn: Callable[[str], None],
    ) -> None:
        self._names = _name_columns(header, surveys, warn)
        self._generated_names = set(self._names) - set(header)
        columns = dict(zip(self._names, surveys, strict=True))
        columns.pop("", None)
        self._original_name = ORIGINAL_KEY
        suffixes = count(1)
        while self._original_name in columns:
            self._original_name = f"{ORIGINAL_KEY}_{next(suffixes)}"
        self._nested = {name for name, column in columns.items() if column.is_nested}
        for name, column in columns.items():
            if description := column.describe_text_cells():
                warn(f"the column {name!r} {description}")
        self.date_readers = _create_date_readers(columns, order_of_format(options.time_format))
        self._dates = {name: list(column.dates) for name, column in columns.items()}
        self._notations = _choose_notations(columns, self.date_readers, delimiter, options)

    @property
    def has_json(self) -> bool:
        return bool(self._nested)

    def confirms(self, guess: RowEncoder) -> bool:
        """Return whether an encoder that has seen only the first rows gives the same results."""
        has_same_columns = (self._names, self._nested) == (guess._names, guess._nested)
        if not has_same_columns or self._notations != guess._notations:
            return False
        return all(
            self.date_readers[name].confirms(guess.date_readers[name], dates)
            for name, dates in self._dates.items()
        )

    def name_cells(self, rows: Sequence[Sequence[str]]) -> TableCells:
        return TableCells(self._names, rows)

    def encode(self, table: TableCells) -> list[bytes]:
        """Return the message of each row. Only the cells that change are visited."""
        records: list[dict[str, object]] = list(
            map(dict, map(zip, repeat(self._names), table.rows))
        )
        if "" in self._names:
            for record in records:
                record.pop("", None)
        originals: defaultdict[int, dict[str, str]] = defaultdict(dict)
        for name, cells in table.columns.items():
            if name in self._nested:
                for record, cell in compress(zip(records, cells, strict=True), cells):
                    record[name] = _nest_or_keep(cell)
            if not all(cells):
                for record in compress(records, map(operator.not_, cells)):
                    if name in record:
                        record[name] = None
            if name in self._notations:
                respell = self._create_respeller(name)
                for index, cell in compress(enumerate(cells), cells):
                    if (plain := respell(cell)) != cell:
                        records[index][name] = plain
                        originals[index][name] = cell
        for index, original in originals.items():
            records[index][self._original_name] = original
        return list(map(msgspec.json.encode, records))

    def _create_respeller(self, name: str) -> Callable[[str], str]:
        if self._notations[name] == _DATES:
            return partial(_respell_time, self.date_readers[name])
        return partial(respell_amount, self._notations[name])

    def encode_as_written(self, row: dict[str, str]) -> bytes:
        """Return the message that release 1 made of the row, and whose hash its states have."""
        nested = {name: _nest_or_keep(row[name]) for name in row if name in self._nested}
        return msgspec.json.encode(row | nested)

    def encode_variants(self, row: dict[str, str]) -> Iterator[bytes]:
        """Yield what `encode_as_written` can give, with each JSON cell nested or as text."""
        nested = {name: _nest_or_keep(cell) for name, cell in row.items()}
        varied = [name for name in row if isinstance(nested[name], msgspec.Raw)]
        choices = [(nested[name], row[name]) for name in varied[:_VARIED_CELLS_MAX]]
        for values in product(*choices):
            variant = nested | dict(zip(varied, values, strict=False))
            yield msgspec.json.encode(variant)
            if self._generated_names:  # Another file may have had no value in an unnamed column.
                kept = (name for name in variant if row[name] or name not in self._generated_names)
                yield msgspec.json.encode({name: variant[name] for name in kept})


def _name_columns(
    header: Sequence[str], surveys: Sequence[ColumnSurvey], warn: Callable[[str], None]
) -> list[str]:
    """Name repeated and unnamed columns like DuckDB, without taking another column's name."""
    names = list(header)
    taken = set(header)
    seen = set()
    suffixes: defaultdict[str, Iterator[int]] = defaultdict(lambda: count(1))
    for index, given in enumerate(header):
        needs_name = given in seen if given else not surveys[index].is_empty
        seen.add(given)
        if needs_name:
            name = stem = given or f"column{index}"
            while name in taken:
                name = f"{stem}_{next(suffixes[stem])}"
            taken.add(name)
            names[index] = name
            cause = f"repeats the name {given!r}" if given else "has no name"
            warn(f"column {index + 1} {cause}, so it is imported as {name!r}")
    return names


def _create_date_readers(
    columns: Mapping[str, ColumnSurvey], given: DateOrder | None
) -> dict[str, DateReader]:
    """A column that shows no order takes that of the other columns with the same separator."""
    readers = {name: DateReader(given) for name in columns}
    separators = {}
    shown: defaultdict[str, set[DateOrder]] = defaultdict(set)
    for name, column in columns.items():
        for date in column.dates:
            readers[name].observe(date)
            separators[name] = date.separator
        if len(readers[name].orders) == 1 and column.has_dates(name):
            shown[separators[name]] |= readers[name].orders
    for name, separator in separators.items():
        if len(shown[separator]) == 1 and given is None:
            readers[name].prefer(*shown[separator])
    return readers


def _choose_notations(
    columns: Mapping[str, ColumnSurvey],
    date_readers: Mapping[str, DateReader],
    delimiter: str,
    options: ImportOptions,
) -> dict[str, str]:
    """Return `_DATES` or the decimal mark for each column that has to be respelled."""
    for name in options.text:
        is_in_json = any(name.startswith(f"{key}.") for key in columns if columns[key].is_nested)
        if name not in columns and not is_in_json:
            known = ", ".join(columns)[:200]
            raise ValueError(f"the table has no column {name!r} for --text; it has {known}")
    kept = set(options.text)
    candidates = {name: column for name, column in columns.items() if name not in kept}
    file_marks: set[str] = set()
    for name, column in candidates.items():
        if column.has_numbers(name):
            file_marks |= column.amounts.shown_marks(delimiter)
    notations = {}
    for name, column in candidates.items():
        try:
            _refuse_day_numbers(column)
            if not (options.is_time_field(name) or TEXT_NAME.search(name)):
                _refuse_incomplete_times(name, column)
            if column.has_dates(name):
                _check_dates(column, date_readers[name])
                _refuse_possible_codes(name, column, options)
                notations[name] = _DATES
            elif column.has_numbers(name) and (
                mark := column.amounts.decimal_mark(name, delimiter, file_marks, options.decimal)
            ):
                notations[name] = mark
        except ValueError as error:
            advice = f"To keep its cells as they are, add --text {shlex.quote(name)}"
            raise ValueError(f"the column {name!r} is ambiguous: {error}. {advice}") from error
    return notations


def _refuse_day_numbers(column: ColumnSurvey) -> None:
    if column.day_number:
        raise ValueError(
            f"it has {column.day_number}, which may be a spreadsheet's count of days since 1900 or "
            "1904; format the column as a date there, and save the file again"
        )


def _refuse_incomplete_times(name: str, column: ColumnSurvey) -> None:
    if column.without_year:
        raise ValueError(f"it has {column.without_year}, which no range can read; {YEAR_ADVICE}")
    if column.unclear_zone:
        raise ValueError(
            f"it has {column.unclear_zone}, whose zone no range can read; if this is the time of "
            f"the events, add --time {shlex.quote(name)} and the zone's full name in --time-zone"
        )
    if column.span_of_hours:
        raise ValueError(f"it has {column.span_of_hours}, and {SPAN_ADVICE}")
    if cell := column.find_unknown_weekday(name):
        raise _unreadable_date_error(cell)


def _unreadable_date_error(cell: str) -> ValueError:
    return ValueError(
        f"it has {cell}, which cannot be read as a date; write it in the form 2026-03-24"
    )


def _refuse_possible_codes(name: str, column: ColumnSurvey, options: ImportOptions) -> None:
    if options.is_time_field(name) or "%b" in (options.time_format or ""):
        return
    if date := column.find_possible_code(name):
        codes = ("%b", "%d") if date.first == date.month_name else ("%d", "%b")
        pattern = date.separator.join((*codes, "%y" if date.has_short_year else "%Y"))
        is_format_taken = options.time or options.time_format  # All columns share that option.
        remedy = "put 'date' in its name" if is_format_taken else f"add --time-format '{pattern}'"
        raise ValueError(f"'{date}' may be a code or a date; if the column holds dates, {remedy}")


def _check_dates(column: ColumnSurvey, reader: DateReader) -> None:
    """Raise `ValueError` if a date is ambiguous, or if a range would find only some of them."""
    if column.unknown_month:
        raise _unreadable_date_error(column.unknown_month)
    for date in filter(is_recent_date, column.dates):
        reader.to_iso(date)


def _respell_time(reader: DateReader, cell: str) -> str:
    """Give the result of `_respell_date`, but read a day only once for all its clocks."""
    if (parts := split_clock(cell)) is None:
        return _respell_date(reader, cell)
    day, minute, seconds, decimals, zone = parts
    midnight = f"{day}00:00"
    iso = _respell_date(reader, midnight)
    if iso == midnight or not iso.endswith("T00:00"):
        return _respell_date(reader, cell)
    return f"{iso.removesuffix('00:00')}{CLOCKS[minute]}{seconds}{decimals}{zone}"


@lru_cache(maxsize=16_384)
def _respell_date(reader: DateReader, cell: str) -> str:
    if (parts := split_date(cell)) is None or not is_recent_date(parts[0]):
        return cell
    date, clock = parts
    iso = reader.to_iso(date)
    if iso is None:
        return cell
    if iso == str(date) and is_regular_iso_date(cell.strip()):
        return cell.strip()
    if not clock:
        return iso
    time = iso_clock(clock)
    return cell if time is None else f"{iso}T{time}"


def _nest_or_keep(cell: str) -> msgspec.Raw | str:
    value = nest(cell)
    return cell if value is None else msgspec.Raw(value)
