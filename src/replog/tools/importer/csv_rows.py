"""Splits the text of a table into rows, a batch at a time."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final

from replog.tools.importer.source import CHUNK_BYTES, InputError, Source

UNQUOTED_OPTIONS: Final = {
    "\t": "--format unquoted-tsv",
    "|": "--format unquoted-tsv --delimiter '|'",
}
"""The options that read the output of SQL clients that quote no cell, by its delimiter."""


@dataclass(slots=True)
class TableRow:
    line: int
    cells: list[str]
    follows_empty_row: bool

    @property
    def filled_columns(self) -> list[int]:
        return [column for column, cell in enumerate(self.cells) if cell.strip()]

    @property
    def distinct_count(self) -> int:
        return len({cell.strip() for cell in self.cells} - {""})

    def find(self, pattern: re.Pattern[str]) -> str | None:
        """Return the start of the first cell that matches."""
        return next(filter(pattern.search, (cell.strip()[:100] for cell in self.cells)), None)


@dataclass(slots=True)
class RowBatch:
    """Consecutive rows that are not empty. The lists have one item for each row."""

    lines: list[int] = field(default_factory=list)
    rows: list[list[str]] = field(default_factory=list)
    follow_empty_rows: list[bool] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.rows)

    def __iter__(self) -> Iterator[TableRow]:
        return map(TableRow, self.lines, self.rows, self.follow_empty_rows, strict=True)

    def __getitem__(self, part: slice[int | None, int | None, None]) -> RowBatch:
        return RowBatch(self.lines[part], self.rows[part], self.follow_empty_rows[part])

    def __add__(self, other: RowBatch) -> RowBatch:
        return RowBatch(
            self.lines + other.lines,
            self.rows + other.rows,
            self.follow_empty_rows + other.follow_empty_rows,
        )


@dataclass(frozen=True, slots=True)
class RowReader:
    """Reads the rows from `first_line` on. An `InputError` comes after all rows before it.

    Attributes:
        is_padded: a space after a delimiter is not part of a value.
        is_strict: refuse text after a closing quote.
    """

    source: Source
    chars_max: int
    first_line: int
    is_quoted: bool
    delimiter: str = ","
    is_padded: bool = False
    is_strict: bool = True

    def __iter__(self) -> Iterator[TableRow]:
        return chain.from_iterable(self.batches(chars_min=1))

    def batches(self, chars_min: int = CHUNK_BYTES) -> Iterator[RowBatch]:
        """Yield a batch whenever `chars_min` characters have been read. It may be empty."""
        chars = 0

        def read_blocks() -> Iterator[list[str]]:
            nonlocal chars
            for block in self.source.line_blocks(self.chars_max):
                yield block
                chars += sum(map(len, block))

        line = first_line = self.first_line
        reader = csv.reader(
            islice(chain.from_iterable(read_blocks()), first_line - 1, None),
            delimiter=self.delimiter,
            quoting=csv.QUOTE_MINIMAL if self.is_quoted else csv.QUOTE_NONE,
            skipinitialspace=self.is_padded,
            strict=self.is_strict,
        )
        batch = RowBatch()
        was_empty = False
        try:
            for cells in reader:
                is_empty = not (cells and (cells[0].strip() or "".join(cells).strip()))
                if not is_empty:
                    batch.lines.append(line)
                    batch.rows.append(cells)
                    batch.follow_empty_rows.append(was_empty)
                line = first_line + reader.line_num
                was_empty = is_empty
                if chars >= chars_min:
                    yield batch
                    batch = RowBatch()
                    chars = 0
        except InputError:
            yield batch
            raise
        except csv.Error as error:
            yield batch
            raise self.source.error(line, self._explain(error)) from error
        yield batch

    def _explain(self, error: csv.Error) -> str:
        if "end of data" in str(error):
            cause = "a quote is never closed, so the file is cut off or malformed"
        elif "field limit" in str(error):
            cause = "a quote is never closed, or a cell is larger than message_bytes_max allows"
        else:
            cause = "text follows a closing quote; a quote inside a cell must be doubled"
        if unquoted := UNQUOTED_OPTIONS.get(self.delimiter):
            cause += f". If quotes are ordinary characters here, add {unquoted}"
        return cause
