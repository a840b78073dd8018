"""The records of a file, which pass through the importer in batches.

A batch is about as large as a chunk of the file. Working on its lists and columns costs far less
than a call for each record.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import zip_longest
from typing import Final

from replog.tools.importer.fields import RecordFields
from replog.tools.importer.source import CHUNK_BYTES, InputError

_BATCH_RECORDS_MAX: Final = 2000


@dataclass(slots=True)
class SourceRecord:
    """The message of one entry in UTF-8, and the line of the file on which it begins.

    Attributes:
        row: the cells of a table's row as they are written, by the names of their columns.
    """

    line: int
    message: bytes
    row: dict[str, str] | None = None


class RecordError(ValueError):
    """The record at `index` of a batch cannot be imported."""

    def __init__(self, index: int, cause: str) -> None:
        super().__init__(cause)
        self.index = index


class TableCells:
    """Rows of a table as they are written. A column with the name "" is left out.

    A row may end before the columns that have no name in the header.

    Attributes:
        columns: the cells by the name of their column, with "" where a row has ended.
    """

    def __init__(self, names: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        self.names = names
        self.rows = rows
        self.columns: dict[str, Sequence[str]] = dict(
            zip(names, zip_longest(*rows, fillvalue=""), strict=False)
        )
        self.columns.pop("", None)

    def named_row(self, index: int) -> dict[str, str]:
        row = dict(zip(self.names, self.rows[index], strict=False))
        row.pop("", None)
        return row


class RecordBatch:
    """Consecutive records, of which there is at least one."""

    def __init__(
        self, lines: Sequence[int], messages: list[bytes], table: TableCells | None = None
    ) -> None:
        self.lines = lines
        self.messages = messages
        self.table = table

    def __len__(self) -> int:
        return len(self.messages)

    def __getitem__(self, index: int) -> SourceRecord:
        row = None if self.table is None else self.table.named_row(index)
        return SourceRecord(self.lines[index], self.messages[index], row)

    def __iter__(self) -> Iterator[SourceRecord]:
        return map(self.__getitem__, range(len(self)))

    @cached_property
    def fields(self) -> list[RecordFields]:
        return [RecordFields(record.message, record.row) for record in self]

    def names(self, index: int) -> Collection[str]:
        """Return the names of a record's top-level fields."""
        return self.fields[index].names if self.table is None else self.table.columns

    def has(self, path: str) -> bool:
        """Return whether any record has a field."""
        if self.table is not None and "." not in path:
            return path in self.table.columns
        return any(fields.has(path) for fields in self.fields)

    def texts(self, path: str, option: str) -> Sequence[str]:
        """Return each record's text or number that `option` names. Raises: RecordError."""
        cells = self._plain_cells(path)
        if cells and all(cells):
            return cells
        texts: list[str] = []
        try:
            texts.extend(fields.text(path, option) for fields in self.fields)
        except ValueError as error:
            raise RecordError(len(texts), str(error)) from error
        return texts

    def optional_texts(self, path: str) -> Sequence[str]:
        """Like `texts`, but with "" for a record without a text or a number there."""
        if cells := self._plain_cells(path):
            return cells
        texts = [""] * len(self)
        for index, fields in enumerate(self.fields):
            with suppress(ValueError):
                texts[index] = fields.text(path, "")
        return texts

    def _plain_cells(self, name: str) -> Sequence[str]:
        """Return the cells of a table's column, unless one of them may be JSON."""
        cells = self.table.columns.get(name, ()) if self.table else ()
        joined = "".join(cells)
        return () if "{" in joined or "[" in joined else cells


def split_into_batches(records: Iterable[SourceRecord]) -> Iterator[RecordBatch]:
    """Yield the batches. An `InputError` comes after all records before it."""
    lines = []
    messages = []
    size = 0
    try:
        for record in records:
            lines.append(record.line)
            messages.append(record.message)
            size += len(record.message)
            if size >= CHUNK_BYTES or len(lines) == _BATCH_RECORDS_MAX:
                yield RecordBatch(lines, messages)
                lines = []
                messages = []
                size = 0
    except InputError:
        if lines:
            yield RecordBatch(lines, messages)
        raise
    if lines:
        yield RecordBatch(lines, messages)
