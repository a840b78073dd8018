"""Names the columns of a table, decides which of them hold JSON, and encodes its rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count, product
from typing import Final

import msgspec

from replog.importer.json_records import compact_json

_NULL_SPELLINGS: Final = {
    "null", "(null)", "<null>", "[null]", "\\n", "none", "nil", "undefined", "nan", "na", "<na>",
    "n/a", "#n/a", "-",
}  # fmt: skip
"""They are in lower case, including PostgreSQL's `\\N`."""
_SHOWN_LINES: Final = 5
_VARIED_CELLS_MAX: Final = 8


@dataclass(slots=True)
class _CellTally:
    count: int = 0
    first_lines: list[int] = field(default_factory=list)

    def describe_lines(self) -> str:
        others = self.count - len(self.first_lines)
        lines = ", ".join(map(str, self.first_lines)) + (f" and {others} more" if others else "")
        return f"line {lines}" if self.count == 1 else f"lines {lines}"


@dataclass(slots=True)
class ColumnContent:
    """The cells of one column that are not empty, by their kind."""

    json: _CellTally = field(default_factory=_CellTally)
    null: _CellTally = field(default_factory=_CellTally)
    text: _CellTally = field(default_factory=_CellTally)

    def add(self, line: int, cell: str) -> None:
        if not (value := cell.strip()):
            return
        if value[0] in "{[" and compact_json(cell):
            tally = self.json
        else:
            tally = self.null if value.lower() in _NULL_SPELLINGS else self.text
        tally.count += 1
        if tally.count <= _SHOWN_LINES:
            tally.first_lines.append(line)

    @property
    def is_empty(self) -> bool:
        return not (self.json.count or self.null.count or self.text.count)

    @property
    def is_nested(self) -> bool:
        return self.json.count >= max(self.text.count, 1)

    def describe_text_cells(self) -> str | None:
        """Say which cells stay text, if the column has any JSON."""
        if self.is_nested:
            kinds = {"malformed JSON or other values": self.text, "spellings of null": self.null}
            kept = [
                f"{kind} ({cells.describe_lines()})" for kind, cells in kinds.items() if cells.count
            ]
            return f"is nested, but its {' and '.join(kept)} stay text" if kept else None
        if self.json.count:
            return f"is mostly text, so its JSON stays text too ({self.json.describe_lines()})"
        return None


class RowEncoder:
    """Turns rows into JSON objects. A column with neither a name nor a value is left out."""

    def __init__(
        self, header: Sequence[str], contents: Sequence[ColumnContent], warn: Callable[[str], None]
    ) -> None:
        self.names = _name_columns(header, contents, warn)
        self._generated_names = set(self.names) - set(header)
        self._nested = [
            name for name, content in zip(self.names, contents, strict=True) if content.is_nested
        ]
        for name, content in zip(self.names, contents, strict=True):
            if description := content.describe_text_cells():
                warn(f"the column {name!r} {description}")

    def encode(self, cells: Sequence[str]) -> bytes:
        fields = self._to_fields(cells)
        if not self._nested:
            return msgspec.json.encode(fields)
        nested = {name: _nest(fields[name]) for name in self._nested if name in fields}
        return msgspec.json.encode(fields | nested)

    def encode_variants(self, cells: Sequence[str]) -> Iterator[bytes]:
        """Yield the messages that the row can become, with each JSON cell nested or as text."""
        fields = self._to_fields(cells)
        nested = {name: _nest(cell) for name, cell in fields.items()}
        varied = [name for name in fields if isinstance(nested[name], msgspec.Raw)]
        choices = [(nested[name], fields[name]) for name in varied[:_VARIED_CELLS_MAX]]
        for values in product(*choices):
            variant = nested | dict(zip(varied, values, strict=False))
            yield msgspec.json.encode(variant)
            if self._generated_names:  # Another file may have had no value in an unnamed column.
                kept = (
                    name for name in variant if fields[name] or name not in self._generated_names
                )
                yield msgspec.json.encode({name: variant[name] for name in kept})

    def _to_fields(self, cells: Sequence[str]) -> dict[str, str]:
        fields = dict(zip(self.names, cells, strict=False))
        fields.pop("", None)
        return fields


def _name_columns(
    header: Sequence[str], contents: Sequence[ColumnContent], warn: Callable[[str], None]
) -> list[str]:
    """Name repeated and unnamed columns like DuckDB, without taking another column's name."""
    names = list(header)
    taken = set(header)
    for index, given in enumerate(header):
        needs_name = header.index(given) < index if given else not contents[index].is_empty
        if needs_name:
            name = stem = given or f"column{index}"
            suffixes = count(1)
            while name in taken:
                name = f"{stem}_{next(suffixes)}"
            taken.add(name)
            names[index] = name
            cause = f"repeats the name {given!r}" if given else "has no name"
            warn(f"column {index + 1} {cause}, so it is imported as {name!r}")
    return names


def _nest(cell: str) -> msgspec.Raw | str:
    value = compact_json(cell) if cell.lstrip().startswith(("{", "[")) else None
    return cell if value is None else msgspec.Raw(value)
