"""Summarises repeated measurements, and formats tables.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median


@dataclass(frozen=True, slots=True)
class Summary:
    """The median and spread of one quantity over several rounds."""

    median: float
    low: float
    high: float
    rounds: int

    def text(self, digits: int = 0) -> str:
        middle = f"{self.median:,.{digits}f}"
        if self.rounds == 1:
            return middle
        return f"{middle} ({self.low:,.{digits}f}-{self.high:,.{digits}f})"


def summarize(samples: Sequence[float]) -> Summary:
    """Return the median of `samples`, which must not be empty, with its spread."""
    return Summary(median(samples), min(samples), max(samples), len(samples))


def two_digits(value: float) -> str:
    """Round to two significant digits, because repeated runs do not agree on more."""
    rounded = f"{value:.1e}"
    decimals = max(0, 1 - int(rounded.partition("e")[2]))
    return f"{float(rounded):,.{decimals}f}"


def markdown_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    alignment = ["---", *["---:"] * (len(header) - 1)]
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, alignment, *rows))


def table(title: str, header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a plain table with the first column left-aligned and the others right-aligned."""
    widths = [max(len(row[column]) for row in (header, *rows)) for column in range(len(header))]

    def line(row: Sequence[str]) -> str:
        first, *others = (
            cell.ljust(width) if column == 0 else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        return "  " + "   ".join([first, *others])

    return "\n".join(["", title, line(header), *map(line, rows)])


def replace_between(text: str, markers: tuple[str, str], content: str) -> str:
    """Return `text` with `content` between the two markers. Raise ValueError if it lacks one."""
    begin, end = markers
    start = text.index(begin) + len(begin)
    stop = text.index(end, start)
    return f"{text[:start]}\n\n{content}\n\n{text[stop:]}"
