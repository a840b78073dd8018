"""Prints the result of `replog count`, in each output format."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from decimal import Decimal
from functools import reduce
from typing import NamedTuple

import msgspec

from replog.cli.reading.entry_printer import EntryFormat
from replog.client.reading.counts import EXACT_ARITHMETIC, CountQuestion, format_group_value
from replog.client.results import Counts, Group, GroupValue
from replog.common.printing import print_note, print_table


class _Row(NamedTuple):
    """One line of a table or of CSV. A column that the count does not have is None."""

    entries: str
    sum: str | None = None
    value: str | None = None
    split: str | None = None

    def cells(self) -> list[str]:
        return [cell for cell in self if cell is not None]


def print_counts(counts: Counts, question: CountQuestion, output_format: EntryFormat) -> None:
    if output_format in {EntryFormat.JSON, EntryFormat.JSONL}:
        _print_json(counts, has_split=question.split is not None)
    else:
        rows = _to_rows(counts, question)
        if output_format is EntryFormat.CSV:
            _print_csv(rows, question)
        else:
            _print_table(rows, question, has_header=output_format is EntryFormat.TABLE)
        if counts.missing:
            print_note(f"entries without such a value: {counts.missing:,} of {counts.total:,}")
    if counts.trimmed:
        print_note("older entries were trimmed, and are not counted")


def _format_sum(amount: Decimal | None) -> str | None:
    return None if amount is None else f"{amount:f}"


# --- JSON ---------------------------------------------------------------------------------------


def _print_json(counts: Counts, *, has_split: bool) -> None:
    document = msgspec.structs.asdict(counts)
    document["groups"] = [_to_json(group, has_split=has_split) for group in counts.groups]
    if counts.sum is None:
        del document["sum"]
    else:
        document["sum"] = _format_sum(counts.sum)
    print(msgspec.json.encode(document).decode())


def _to_json(group: Group, *, has_split: bool) -> dict[str, object]:
    text = format_group_value(group.value)
    encoded = json.dumps(text) if isinstance(group.value, str | datetime) else text
    fields: dict[str, object] = {"value": msgspec.Raw(encoded), "count": group.count}
    if group.sum is not None:
        fields["sum"] = _format_sum(group.sum)
    if has_split:
        fields["missing"] = group.missing
        fields["distinct"] = group.distinct
        fields["groups"] = [_to_json(inner, has_split=False) for inner in group.groups]
    return fields


# --- tables and CSV -----------------------------------------------------------------------------


class _Labels:
    """The texts of the values in one column. Different values get different texts.

    A string gets double quotes if its text is already taken, as "1" is by the number 1.
    """

    def __init__(self, groups: Sequence[Group], *, has_empty_cell: bool = False) -> None:
        strings = {value for value, _ in groups if isinstance(value, str)}
        taken = {format_group_value(value) for value, _ in groups if not isinstance(value, str)}
        if has_empty_cell:
            taken.add("")
        self._quoted: dict[str, str] = {}
        while clashing := strings & taken:  # Another string may look like a quoted one.
            self._quoted |= {text: f'"{text}"' for text in clashing}
            taken = {self._quoted[text] for text in clashing}

    def of(self, value: GroupValue) -> str:
        if isinstance(value, str):
            return self._quoted.get(value, value)
        return format_group_value(value)


def _to_rows(counts: Counts, question: CountQuestion) -> Iterator[_Row]:
    if not question.has_groups:
        yield _Row(str(counts.total), _format_sum(counts.sum))
        return
    labels = _Labels(counts.groups)
    inner_labels = _Labels(
        [inner for group in counts.groups for inner in group.groups],
        has_empty_cell=any(group.missing for group in counts.groups),
    )
    for group in counts.groups:
        label = labels.of(group.value)
        if question.split is None:
            yield _Row(str(group.count), _format_sum(group.sum), label)
        for inner in group.groups:
            inner_label = inner_labels.of(inner.value)
            yield _Row(str(inner.count), _format_sum(inner.sum), label, inner_label)
        if group.missing:
            yield _Row(str(group.missing), _format_sum_of_missing(group), label, "")


def _format_sum_of_missing(group: Group) -> str | None:
    """Return the sum over the entries that are in no inner group, or "" if it is not known."""
    if group.sum is None:
        return None
    if group.missing + sum(inner.count for inner in group.groups) != group.count:
        return ""  # An entry with an array is in several inner groups.
    inner_sums = [inner.sum for inner in group.groups if inner.sum is not None]
    return _format_sum(reduce(EXACT_ARITHMETIC.subtract, inner_sums, group.sum))


def _print_table(rows: Iterable[_Row], question: CountQuestion, *, has_header: bool) -> None:
    header = _Row(
        "ENTRIES",
        "SUM" if question.sum else None,
        "VALUE" if question.has_groups else None,
        "SPLIT" if question.split else None,
    ).cells()
    is_only_total = len(header) == 1
    print_table(
        header,
        map(_Row.cells, rows),
        numbers=frozenset({"ENTRIES", "SUM"}),
        has_header=has_header and not is_only_total,
    )


def _print_csv(rows: Iterable[_Row], question: CountQuestion) -> None:
    from replog.cli.reading.spreadsheet import Spreadsheet, replace_surrogates

    sheet = Spreadsheet()
    sum_label = question.sum and f"Sum of {question.sum}"
    header = _Row("Entries", sum_label, question.field or question.per, question.split)
    lines = [sheet.format_header(header.cells())]
    lines += [sheet.format_row(map(replace_surrogates, row.cells())) for row in rows]
    sys.stdout.write("".join(lines))
    for note in sheet.notes():
        print_note(note)
