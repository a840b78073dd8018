"""Tells the records of a table from the notes, balances and totals above and below them.

Only rows at the two ends are judged, so a damaged row between records always stops the import.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import Enum, auto
from itertools import starmap
from typing import Final

from replog.tools.importer.amounts import read_amount
from replog.tools.importer.csv_rows import TableRow
from replog.tools.importer.dates import ANY_DATE, split_date

EDGE_ROWS: Final = 50
"""This many rows at each end of a table are compared with one another."""

_TOTAL: Final = (
    r"(?:(?:sub)?total[es]?|totaal|sum|summ[ae]|gesamt\w*|\w*saldo|kontostand|solde|balance"
    r"|合计|合計|итого)"
)
_BARE_TOTAL: Final = re.compile(rf"{_TOTAL} ?:?", re.IGNORECASE)
_NAMED_TOTAL: Final = re.compile(
    r"(?:(?:opening|closing|beginning|starting|ending|previous|final|grand|account|transactions"
    rf"|alter|neuer|ancien|nouveau) {_TOTAL}|\w+saldo) ?:?",
    re.IGNORECASE,
)
_POSSIBLE_TOTAL: Final = re.compile(
    rf"(?:\w+ )?{_TOTAL}(?: ?:| ?\(.*| (?:amount|for|of)\b.*)?", re.IGNORECASE
)
_STATEMENT_BALANCE: Final = re.compile(
    r"(?:(?:closing|ending) balance|balance (?:brought|carried) forward"
    r"|(?:anfangs|end|schluss|begin|eind)saldo|(?:alter|neuer) (?:saldo|kontostand)"
    r"|(?:ancien|nouveau) solde|saldo (?:inicial|iniziale|final)) ?:?",
    re.IGNORECASE,
)
_POSSIBLE_BALANCE: Final = re.compile(
    r"(?:(?:opening|beginning|starting|previous|final) balance|\w*saldo|saldo finale|kontostand"
    rf"|solde|{_STATEMENT_BALANCE.pattern})(?: ?:| (?:per|am|zum|au|al|on|at|as of) \d.*)?",
    re.IGNORECASE,
)
"""A ledger books its opening balance as a transaction, and a final balance can be a payment."""
_EXPORT_CAPTION: Final = re.compile(
    r"(?:\w+ )?(?:generated|exported|printed|downloaded|created|erstellt|exportiert|généré"
    r"|generado)(?: (?:on|at|am|le|el) ?:?| ?:)|(?:report|export|print) date ?:?|as of ?:?",
    re.IGNORECASE,
)
_CLOCK: Final = re.compile(r"\d\d?:\d\d")
_TOTAL_WORD: Final = re.compile(rf"\b{_TOTAL}\b", re.IGNORECASE)
_WORDS: Final = re.compile(r"[^\W\d]{2}\S* +\S")
_NAME_WORDS_MAX: Final = 4
_UNIT: Final = re.compile(r"\D{1,20}")
_UNIT_OR_PLACEHOLDER: Final = re.compile(r"[A-Z]{3}|\W{1,3}")


class RowRole(Enum):
    RECORD = auto()
    """This includes a damaged record."""
    NO_RECORD = auto()
    UNCLEAR = auto()


class TableEdge:
    """The rows at one end of a table.

    Args:
        width: the number of cells that a record needs.
        may_break_lines: a line break in a cell may be unquoted, so that its rest looks like a note.
    """

    def __init__(self, rows: Sequence[TableRow], width: int, *, may_break_lines: bool) -> None:
        self._width = width
        self._may_break_lines = may_break_lines
        complete = [row for row in rows if len(row.cells) >= width and len(row.filled_columns) > 1]
        dated = [row for row in complete if any(map(_is_time, row.cells))]
        self._date_columns = {column for row in dated for column in _time_columns(row)}
        records = dated or complete
        self._used_columns = {column for row in records for column in row.filled_columns}
        self._records = records
        self._starts_with_digit = bool(records) and all(
            row.cells[0].lstrip()[:1].isdigit() for row in records
        )
        is_spaced = any(row.follows_empty_row for row in records)
        gaps = [row.line for row in rows if row.follows_empty_row]
        self._footer_line = gaps[0] if gaps and records and not is_spaced else None
        if records and gaps and gaps[0] < records[-1].line:
            self._footer_line = None

    def judge(self, row: TableRow, *, is_below: bool) -> RowRole:
        """Return the role of a row that has no record between it and the end of the table."""
        if self._width == 1:
            return RowRole.RECORD
        filled = {column: row.cells[column].strip() for column in row.filled_columns}
        labels = [cell for cell in filled.values() if _is_label(cell)]
        total_columns = [
            column
            for column in self._date_columns.intersection(filled)
            if filled[column] in labels and _TOTAL_WORD.search(filled[column])
        ]
        is_complete = len(row.cells) >= self._width
        replaces_date = any(self._has_only_dates(column, row) for column in total_columns)
        is_total = is_complete and replaces_date and len(labels) == 1
        if any(map(_is_time, row.cells)):
            is_balance = is_total and _POSSIBLE_TOTAL.fullmatch(labels[0])
            if is_balance:
                return RowRole.NO_RECORD
            if _is_captioned_time(row):
                return self._judge_captioned_time(row)
            return self._judge_dated_balance(row, labels)
        if is_total:
            return RowRole.NO_RECORD
        if self._is_note(row):
            return RowRole.UNCLEAR if self._may_be_name(row) else RowRole.NO_RECORD
        if not is_complete:
            return RowRole.RECORD
        if self._date_columns and self._used_columns.isdisjoint(filled):
            return RowRole.NO_RECORD  # It has only a balance or a disclaimer.
        is_above_dates = self._date_columns and not is_below
        if is_above_dates and all(starmap(self._is_unit, filled.items())):
            return RowRole.NO_RECORD
        if total_columns:
            return RowRole.UNCLEAR
        if not any(map(_is_amount, filled.values())):
            may_be_note = self._date_columns and self._is_after_gap(row) and len(filled) == 1
            return RowRole.UNCLEAR if may_be_note else RowRole.RECORD
        if len(labels) == 1 and _POSSIBLE_TOTAL.fullmatch(labels[0]):
            return self._judge_total(labels[0], is_below=is_below)
        may_be_sums = is_below and self._date_columns and not labels and 0 not in filled
        return RowRole.UNCLEAR if may_be_sums else RowRole.RECORD

    def _judge_captioned_time(self, row: TableRow) -> RowRole:
        """Tell `Generated on,03/26/2026` from a record that has only a name and a date."""
        others = [other for other in self._records if not _is_captioned_time(other)]
        caption_column, time_column, *_ = row.filled_columns
        if _EXPORT_CAPTION.fullmatch(row.cells[caption_column].strip()):
            return RowRole.NO_RECORD if others else RowRole.UNCLEAR
        time_columns = {column for other in others for column in _time_columns(other)}
        is_shifted = caption_column in time_columns and time_column not in time_columns
        return RowRole.UNCLEAR if is_shifted else RowRole.RECORD

    def _judge_dated_balance(self, row: TableRow, labels: Sequence[str]) -> RowRole:
        """In a table of balances, or one with a balance for each day, these rows are records."""
        balance = next(filter(_POSSIBLE_BALANCE.fullmatch, labels), None)
        if balance is None or not any(map(_is_amount, row.cells)):
            return RowRole.RECORD
        others = [other for other in self._records if other is not row]
        is_repeated = any(balance in map(str.strip, other.cells) for other in others)
        if is_repeated:
            return RowRole.RECORD
        if all(other.find(_POSSIBLE_BALANCE) for other in others):
            return RowRole.UNCLEAR
        is_clear = len(labels) == 1 and _STATEMENT_BALANCE.fullmatch(balance)
        return RowRole.NO_RECORD if is_clear else RowRole.UNCLEAR

    def _judge_total(self, label: str, *, is_below: bool) -> RowRole:
        """A pending payment has no date either, and its payee may be Total or New Balance."""
        if not self._date_columns:
            return RowRole.UNCLEAR if is_below else RowRole.RECORD
        if _NAMED_TOTAL.fullmatch(label) or (is_below and _BARE_TOTAL.fullmatch(label)):
            return RowRole.NO_RECORD
        return RowRole.UNCLEAR

    def _has_only_dates(self, column: int, judged: TableRow) -> bool:
        """Tell a column of dates from one of descriptions, which can also start with a date."""
        others = [row for row in self._records if row is not judged]
        cells = [cell for row in others for cell in row.cells[column : column + 1] if cell.strip()]
        return all(map(_is_time, cells)) and any(map(split_date, cells))

    def _is_after_gap(self, row: TableRow) -> bool:
        return self._footer_line is not None and row.line >= self._footer_line

    def _may_be_name(self, row: TableRow) -> bool:
        """Return whether a note can also be a record that has only a name in its first cell."""
        is_short = len(row.cells[0].split()) <= _NAME_WORDS_MAX
        return is_short and len(row.cells) >= self._width and not self._starts_with_digit

    def _is_unit(self, column: int, cell: str) -> bool:
        """Return whether `cell` can be the unit, such as `(EUR)`, above a column of numbers."""
        values = [value for row in self._records for value in row.cells[column : column + 1]]
        is_numeric = all(map(_is_amount, filter(None, values)))
        return is_numeric and _UNIT.fullmatch(cell) is not None

    def _is_note(self, row: TableRow) -> bool:
        """A note starts with words, and cannot be the start of a record that was cut off."""
        first = row.cells[0].strip()
        is_alone = row.filled_columns == [0]
        if not (is_alone or len(row.cells) < self._width):
            return False
        differs = self._starts_with_digit and not first[:1].isdigit()
        has_words = _WORDS.search(first) is not None
        if self._is_after_gap(row):
            return differs or (is_alone and has_words)
        return differs and is_alone and has_words and not self._may_break_lines


def _is_time(cell: str) -> bool:
    return ANY_DATE.match(cell.lstrip()) is not None


def _time_columns(row: TableRow) -> list[int]:
    return [column for column, cell in enumerate(row.cells) if _is_time(cell)]


def _is_captioned_time(row: TableRow) -> bool:
    """Return whether the row has only a label, followed by dates and clocks."""
    caption, *values = (row.cells[column].strip() for column in row.filled_columns)
    has_only_times = all(_is_time(value) or _CLOCK.match(value) for value in values)
    return bool(values) and has_only_times and _is_label(caption)


def _is_label(cell: str) -> bool:
    if _BARE_TOTAL.fullmatch(cell):
        return True
    return not (_is_amount(cell) or _is_time(cell) or _UNIT_OR_PLACEHOLDER.fullmatch(cell))


def _is_amount(cell: str) -> bool:
    return any(read_amount(cell, mark) for mark in ".,")
