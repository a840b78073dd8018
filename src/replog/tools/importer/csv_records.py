"""Reads the rows of CSV and TSV as JSON objects, and finds the delimiter and the header."""

from __future__ import annotations

import csv
import re
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice, zip_longest
from typing import Final

from replog.tools.importer.column_survey import ColumnSurvey
from replog.tools.importer.columns import RowEncoder
from replog.tools.importer.csv_rows import UNQUOTED_OPTIONS, RowBatch, RowReader, TableRow
from replog.tools.importer.options import FileFormat, ImportOptions
from replog.tools.importer.records import RecordBatch
from replog.tools.importer.source import InputError, Source
from replog.tools.importer.sql_clients import (
    NAME_ABOVE_JSON,
    ROW_COUNT,
    SQLCMD_JSON_ADVICE,
    EscapeCheck,
    advise_export,
)
from replog.tools.importer.table_edges import EDGE_ROWS, RowRole, TableEdge

_DELIMITERS: Final = ",;\t|"
_SAMPLE_ROWS: Final = 50
_TITLE_ROWS_MAX: Final = 10
_GUESS_BATCHES: Final = 4
_SHOWN_CHARS_MAX: Final = 200
_DELIMITER_LINE: Final = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
"""The first line with which some programs tell Excel the delimiter."""
_DATA_CELL: Final = re.compile(
    r"^[-+]?\d[\d.,]*$|\d+[-/.]\d+[-/.]\d|\d:\d\d|^\[?\{|\w@\w+\.\w|^[0-9a-f-]{32,}$"
)
"""Matches a number, date, time, JSON, email address or UUID, which is rarely a column's name."""
_PROSE_CELL: Final = re.compile(r"[=<{]|: |://|(?:\S+ +){4}|[.!]$")
_COPY_ESCAPE: Final = re.compile(r"\\[\\ntr]|^\\N$")
_CLIENTS_BY_DELIMITER: Final = {"|": ("sqlite3", "psql"), "\t": ("mysql", "psql", "sqlite3")}
"""These clients write the delimiter without quoting the cells, and may omit the header."""
_EVENT_VIEWER_LAST_NAMES: Final = ["Event ID", "Task Category"]
"""Windows Event Viewer writes the message after these columns, but omits it from the header."""


class WrongGuessError(Exception):
    """The first rows of a table were misleading. Discard its records, and read it again."""


class CsvRecords:
    """The records of a table. The constructor and iterating raise `InputError`.

    A cell's encoding depends on its whole column, so the constructor checks and surveys the rows.

    Args:
        may_guess: survey only the first rows in advance, which saves a pass over a large table. The
            first iteration then surveys all rows, and raises `WrongGuessError` at its end if they
            need another encoding.

    Attributes:
        is_guess: `encoder` has not been confirmed yet.
    """

    def __init__(
        self, source: Source, options: ImportOptions, record_chars_max: int, *, may_guess: bool
    ) -> None:
        self._source = source
        self._options = options
        self._record_chars_max = record_chars_max
        self._is_known_table = source.extension in {".csv", ".tsv"} or any(
            (options.format, options.delimiter, options.header_line)
        )
        csv.field_size_limit(max(record_chars_max, csv.field_size_limit()))
        declared = _DELIMITER_LINE.fullmatch(next(source.lines(record_chars_max), ""))
        first_line = options.header_line or (2 if declared else 1)
        is_quoted = options.format is not FileFormat.UNQUOTED_TSV
        self._rows = RowReader(source, record_chars_max, first_line, is_quoted)
        self.delimiter = options.delimiter or (declared[1] if declared else self._find_delimiter())
        self._rows = replace(self._rows, delimiter=self.delimiter)
        if self.delimiter == "\t" and options.format is None:
            self._refuse_copy_escapes()
        sample = list(islice(self._rows, _TITLE_ROWS_MAX))
        if not sample:
            raise source.error(first_line, "the table has no header")
        header = sample[0] if options.header_line else self._find_header(sample)
        if header is not sample[0]:
            source.warn(f"the header is on line {header.line}, and the title above it is skipped")
        if not source.has_final_line_ending:  # Google Sheets writes complete files like that.
            source.warn("the last row has no line ending, so its last cell may be cut off")
        self._rows = replace(self._rows, first_line=header.line)
        if len(header.cells) > 1 and all(cell.startswith(" ") for cell in header.cells[1:]):
            self._rows = replace(self._rows, is_padded=True)
            header = next(iter(self._rows))
        self._names = [cell.strip() for cell in header.cells]
        self._underline = self._find_underline()
        if self._names[-2:] == _EVENT_VIEWER_LAST_NAMES:
            self._names.append("")
        self._width = max(column for column, name in enumerate(self._names, 1) if name)
        self._record_lines = range(0)
        """The lines from the start of the first record to the start of the last one."""
        self._end_rows: list[TableRow] = []
        """The first and last row below the header, even if they are no records."""
        surveys = [ColumnSurvey(name) for name in self._names]
        surveyed = enumerate(self._survey(surveys), 1)
        self.is_guess = any(may_guess and count == _GUESS_BATCHES for count, _ in surveyed)
        try:
            self.encoder = self._create_encoder(surveys)
        except InputError as error:
            if self.is_guess:
                raise WrongGuessError from error
            raise

    def __iter__(self) -> Iterator[RecordBatch]:
        for batch in self._confirm_guess() if self.is_guess else self._read_surveyed():
            table = self.encoder.name_cells(batch.rows)
            try:
                messages = self.encoder.encode(table)
            except ValueError as error:  # A date can contradict the guess.
                raise self._source.error(None, str(error)) from error
            yield RecordBatch(batch.lines, messages, table)

    def end_variants(self) -> tuple[list[bytes], list[bytes]]:
        """Return what release 1 may have made of the first and the last row in another file.

        Whether a cell is nested depends on the other rows of its file, and on the release. Release
        1.5.0 stored an underline as the first record.
        """
        first, last = self._end_rows
        return self._variants(self._underline) + self._variants(first), self._variants(last)

    def _variants(self, row: TableRow | None) -> list[bytes]:
        if row is None:
            return []
        cells = self.encoder.name_cells([row.cells]).named_row(0)
        return list(self.encoder.encode_variants(cells))

    def _create_encoder(self, surveys: Sequence[ColumnSurvey]) -> RowEncoder:
        warn = (lambda _: None) if self.is_guess else self._source.warn
        try:
            return RowEncoder(self._names, surveys, self.delimiter, self._options, warn)
        except ValueError as error:
            raise self._source.error(None, str(error)) from error

    def _confirm_guess(self) -> Iterator[RowBatch]:
        surveys = [ColumnSurvey(name) for name in self._names]
        yield from self._survey(surveys)
        self.is_guess = False
        guess = self.encoder
        self.encoder = self._create_encoder(surveys)
        if not self.encoder.confirms(guess):
            raise WrongGuessError

    def _read_surveyed(self) -> Iterator[RowBatch]:
        # Reading to the end makes the source check that the file is unchanged.
        for batch in self._rows.batches():
            start = bisect_left(batch.lines, self._record_lines.start)
            stop = bisect_left(batch.lines, self._record_lines.stop)
            if start < stop:
                yield batch[start:stop]

    def _survey(self, surveys: Sequence[ColumnSurvey]) -> Iterator[RowBatch]:
        """Yield the rows that are records, after checking them and adding them to `surveys`."""
        for batch in filter(None, self._rows_between_edges()):
            columns = list(zip_longest(*batch.rows, fillvalue=""))
            if not self._is_regular(batch, columns):
                self._check_rows(batch)
            for survey, cells in zip(surveys, columns, strict=False):
                survey.add(batch.lines, cells)
            first_line = self._record_lines.start or batch.lines[0]
            self._record_lines = range(first_line, batch.lines[-1] + 1)
            yield batch

    def _rows_between_edges(self) -> Iterator[RowBatch]:
        """Yield the rows below the header, without the notes and totals around them."""
        header_count = 2 if self._underline else 1
        head = list(islice(self._rows, header_count, header_count + EDGE_ROWS))
        if not head:
            return
        above = self._find_skipped_rows(head, is_below=False)
        line_above = above[-1].line if above else head[0].line - 1
        held = RowBatch()
        count = 0
        for batch in self._rows.batches():
            rows = batch[bisect_right(batch.lines, line_above) :]
            count += len(rows)
            held += rows
            yield held[:-EDGE_ROWS]
            held = held[-EDGE_ROWS:]
        tail = list(held)
        if tail and (footer := _match_row_count(tail[-1])) and int(footer[1]) == count - 1:
            self._source.warn(f"the count of rows on line {tail.pop().line} is skipped")
            below = []
        else:
            below = self._find_skipped_rows(tail, is_below=True)
        self._end_rows = [head[0], tail[-1] if tail else head[-1]]
        yield held[: len(tail) - len(below)]
        for row in (*above, *reversed(below)):
            text = self.delimiter.join(row.cells).strip(self.delimiter)[:_SHOWN_CHARS_MAX]
            self._source.warn(f"line {row.line} is not a record, so it is skipped: {text}")

    def _find_skipped_rows(self, rows: list[TableRow], *, is_below: bool) -> list[TableRow]:
        """Return the rows that are no records, from the outside in."""
        edge = TableEdge(rows, self._width, may_break_lines=self.delimiter in UNQUOTED_OPTIONS)
        skipped = []
        for row in reversed(rows) if is_below else rows:
            role = RowRole.RECORD if _match_row_count(row) else edge.judge(row, is_below=is_below)
            if role is RowRole.UNCLEAR and self._options.format is None:
                given = FileFormat.TSV if self.delimiter == "\t" else FileFormat.CSV
                raise self._source.error(
                    row.line,
                    "this may be a note or a row of totals; delete it, or add "
                    f"--format {given} if it is a record",
                )
            if role is not RowRole.NO_RECORD:
                break
            skipped.append(row)
        return skipped

    def _is_regular(self, batch: RowBatch, columns: Sequence[Sequence[str]]) -> bool:
        """Return True only if `_check_rows` would find nothing. This is much faster."""
        width = self._width
        if width == 1 or len(columns) > len(self._names) or min(map(len, batch.rows)) < width:
            return False
        may_have_header = self._names[width - 1] in "".join(columns[width - 1])
        may_join_rows = self._may_be_unquoted and any("\n" in "".join(cells) for cells in columns)
        return not (may_have_header or may_join_rows)

    @property
    def _may_be_unquoted(self) -> bool:
        return self.delimiter in UNQUOTED_OPTIONS and self._options.format is None

    def _check_rows(self, rows: Iterable[TableRow]) -> None:
        names = self._names
        width = self._width
        for row in rows:
            cells = row.cells
            if len(cells) == 1 and (footer := _match_row_count(row)):
                advice = SQLCMD_JSON_ADVICE if footer[2] else advise_export("psql")
                raise self._source.error(
                    row.line,
                    f"the count {footer[0]} does not match the file, which may have line breaks in "
                    f"cells or several results; {advice}",
                )
            is_too_wide = len(cells) > len(names) and any(map(str.strip, cells[width:]))
            if len(cells) < width or is_too_wide:
                advice = (
                    f". Otherwise, {SQLCMD_JSON_ADVICE}"
                    if self._underline
                    else self._advise_clients(self.delimiter)
                )
                raise self._source.error(
                    row.line,
                    f"the header on line {self._rows.first_line} has {width} cells, but this row "
                    f"has {len(cells)}; the row is cut off or malformed, or is a note that you "
                    "must delete, or the file needs --header-line, --delimiter or "
                    f"--format{advice}",
                )
            if cells[width - 1].strip() == names[width - 1] and names[:width] == [
                cell.strip('\ufeff" ') for cell in cells[:width]
            ]:
                cause = "the header is repeated; give each file as an argument of its own"
                raise self._source.error(row.line, cause)
            if self._may_be_unquoted and _is_several_rows(cells, self.delimiter):
                quoted = FileFormat.TSV if self.delimiter == "\t" else FileFormat.CSV
                raise self._source.error(
                    row.line,
                    "a quote joins several rows; if quotes are ordinary characters here, add "
                    f"{UNQUOTED_OPTIONS[self.delimiter]}, and otherwise --format {quoted}",
                )

    def _find_underline(self) -> TableRow | None:
        """Return the row that sqlcmd puts below the header, with a dash for each character."""
        header, *below = islice(self._rows, 2)
        if not below or any(cell.strip("-| ") for cell in below[0].cells):
            return None
        [row] = below
        is_underline = row.cells == ["-" * len(name) for name in self._names]
        if is_underline and any("--" in cell for cell in row.cells):
            self._source.warn(f"the dashes on line {row.line} are skipped")
            return row
        is_aligned = header.cells != self._names or len(set(row.cells)) > 1
        if is_aligned and any("---" in cell for cell in row.cells):
            cause = "the header is underlined, so the values may be padded or shortened"
            raise self._source.error(row.line, f"{cause}; {advise_export('sqlcmd', 'sqlite3')}")
        return None  # Dashes also stand for missing values.

    def _advise_clients(self, delimiter: str) -> str:
        """Return a sentence of advice if the file looks like the output of a SQL client."""
        lead = ". If a SQL client wrote the file"
        if NAME_ABOVE_JSON.match(next(self._source.chunks())):
            return f"{lead}, {advise_export('mysql')}, or with `psql -At` and row_to_json"
        if clients := _CLIENTS_BY_DELIMITER.get(delimiter):
            return f"{lead}, {advise_export(*clients)}"
        return ""

    def _find_delimiter(self) -> str:
        if self._options.format in {FileFormat.TSV, FileFormat.UNQUOTED_TSV}:
            return "\t"
        scores = {delimiter: self._score(delimiter) for delimiter in _DELIMITERS}
        best, second, *_ = sorted(scores, key=scores.__getitem__, reverse=True)
        if not scores[best]:
            if not self._is_known_table:
                raise self._unknown_format_error()
            return "\t" if self._source.extension == ".tsv" else ","
        if scores[best] == scores[second]:
            cause = f"both {best!r} and {second!r} could separate the columns; give --delimiter"
            raise self._source.error(self._rows.first_line, cause)
        return best

    def _score(self, delimiter: str) -> tuple[int, ...]:
        """Rank a delimiter by how many rows it gives the same width, and then by that width."""
        widths: Counter[int] = Counter()
        rows = replace(self._rows, delimiter=delimiter, is_strict=False)
        with suppress(InputError):  # Reading the file with the best delimiter reports this.
            for row in islice(rows, _SAMPLE_ROWS):
                widths[len(row.cells)] += 1
        return max(((rows, width) for width, rows in widths.items() if width > 1), default=())

    def _find_header(self, sample: Sequence[TableRow]) -> TableRow:
        """Skip a title: rows with one cell, or rows that are narrower and end with an empty row."""
        header = sample[0]
        for row in sample[1:]:
            is_wider = row.filled_columns[-1] > header.filled_columns[-1]
            if is_wider and (len(header.filled_columns) == 1 or row.follows_empty_row):
                header = row
        if not self._is_known_table and (header is sample[-1] or header.find(_PROSE_CELL)):
            raise self._unknown_format_error(self.delimiter)
        doubt = _doubt_header(sample, sample.index(header))
        if doubt is not None:
            raise self._source.error(
                header.line,
                f"this row may not be a header, because {doubt}; add a row of column names, give "
                "the header's line with --header-line, or import plain text with --format lines"
                f"{self._advise_clients(self.delimiter)}",
            )
        return header

    def _refuse_copy_escapes(self) -> None:
        escapes = EscapeCheck(self._source, "tsv")
        names: dict[int, str] = {}
        for number, line in enumerate(self._source.lines(self._record_chars_max), 1):
            if not names and "\t" in line:
                names = dict(enumerate(line.rstrip().split("\t")))
            if "\\" in line:
                for column, cell in enumerate(line.rstrip().split("\t")):
                    if "\\" in _COPY_ESCAPE.sub("", cell):
                        return
                    escapes.add(number, names.get(column, ""), cell)
        escapes.finish()

    def _unknown_format_error(self, delimiter: str = "") -> InputError:
        return self._source.error(
            1,
            "the text looks like neither JSON objects nor a table with a header; add --format "
            "lines to import each line as it is, or give another --format"
            f"{self._advise_clients(delimiter)}",
        )


def _doubt_header(sample: Sequence[TableRow], index: int) -> str | None:
    """Return why the row at `index` may not be the header, or None if it clearly is."""
    above = sample[:index]
    header = sample[index]
    below = sample[index + 1 :]
    is_one_column = len(header.cells) == 1
    value = header.find(_DATA_CELL)
    if not value and is_one_column:
        value = header.find(_PROSE_CELL)
    if value:
        return f"{value[:40]!r} looks like a value"
    if above and not below:
        return "no row follows it"
    is_table = len(above) > 1 and all(len(row.filled_columns) > 1 for row in above)
    is_list = len(above) > 2 and len(above[-1].cells) == 1 and not header.follows_empty_row
    if is_table or is_list:
        return "the rows above it look like a table"
    if not below:
        return None
    precedes_header = [bool(row.find(_DATA_CELL)) for row in below[:2]] == [False, True]
    if below[0].follows_empty_row and (is_one_column or precedes_header):
        return "it looks like a title"
    if precedes_header and below[0].distinct_count == len(header.cells) > header.distinct_count:
        return "the next row has more column names"
    return None


def _match_row_count(row: TableRow) -> re.Match[str] | None:
    return ROW_COUNT.fullmatch(row.cells[0].strip()) if len(row.cells) == 1 else None


def _is_several_rows(cells: Sequence[str], delimiter: str) -> bool:
    lines = delimiter.join(cells).split("\n")
    return len(lines) > 1 and all(line.count(delimiter) == len(cells) - 1 for line in lines)
