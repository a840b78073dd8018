"""Prints tables, notes and progress, and formats numbers for them.

Data goes to stdout, and notes go to stderr. Tables and symbols are for terminals. Piped output is
plain, with one record per line and tab-separated fields.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TextIO

from replog.common.platforms import is_broken_pipe
from replog.common.terminal import control
from replog.common.text import printable


@dataclass(frozen=True, slots=True)
class Style:
    """The colours of one stream. If colours are off, each method returns its text unchanged."""

    is_coloured: bool
    escape: str

    def green(self, text: str) -> str:
        return self._paint("32", text)

    def yellow(self, text: str) -> str:
        return self._paint("33", text)

    def red(self, text: str) -> str:
        return self._paint("31", text)

    def _paint(self, code: str, text: str) -> str:
        return f"{self.escape}[{code}m{text}{self.escape}[0m" if self.is_coloured else text


def stream_style(stream: TextIO, environment: Mapping[str, str] = os.environ) -> Style:
    return Style(stream.isatty() and not environment.get("NO_COLOR"), control(stream, "\x1b"))


def discard_stdout() -> None:
    """Discard further output, after the reader has gone or the disk has filled up."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def print_note(text: str) -> None:
    """Print a note on stderr, ignoring write errors."""
    with contextlib.suppress(OSError):
        print(text, file=sys.stderr, flush=True)


def print_pending_note(text: str) -> None:
    """Print a note about something that is still pending or incomplete."""
    print_note(f"{stream_style(sys.stderr).yellow('…')} {text}")


def check_stdout_open() -> None:
    """Check that stdout still has a reader, without writing to it.

    Raises:
        BrokenPipeError: stdout is a pipe whose other end is closed.
    """
    try:
        descriptor = sys.stdout.fileno()
    except OSError, AttributeError:
        return  # Stdout has no descriptor, as in tests.
    if is_broken_pipe(descriptor):
        raise BrokenPipeError


def print_table(
    header: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    numbers: frozenset[str] = frozenset(),
    has_header: bool = True,
) -> None:
    """Print aligned columns to a terminal, or tab-separated lines to a pipe.

    Unprintable characters in cells are escaped, so that each row is one line.

    Args:
        numbers: the headers of the right-aligned columns.
        has_header: if False, the lines are tab-separated on a terminal too.
    """
    lines = [list(header), *(list(map(printable, row)) for row in rows)]
    if has_header and sys.stdout.isatty():
        print("\n".join(align_columns(lines, numbers)))
        return
    for line in lines if has_header else lines[1:]:
        print("\t".join(line))


def align_columns(lines: Sequence[Sequence[str]], numbers: frozenset[str]) -> list[str]:
    """Return the lines of a table, starting with the header, with aligned columns."""
    header = lines[0]
    widths = [max(len(line[column]) for line in lines) for column in range(len(header))]
    formatted = []
    for line in lines:
        cells = [
            cell.rjust(width) if name in numbers else cell.ljust(width)
            for name, cell, width in zip(header, line, widths, strict=True)
        ]
        formatted.append(("  " + "  ".join(cells)).rstrip())
    return formatted


def format_cell(value: object) -> str:
    return "-" if value is None else str(value)


def format_duration(seconds: float | None) -> str:
    """Format seconds as `40 ms`, `2.1 s` or `3 min`, and None as `-`."""
    if seconds is None:
        return "-"
    if seconds < 0.01:
        return f"{seconds * 1000:.1f} ms"
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 120:
        return f"{seconds:.1f} s"
    return f"{seconds / 60:.0f} min"


def format_count(number: int, noun: str) -> str:
    """Format a number with its noun in the singular or plural: `1 entry`, `12 entries`."""
    if number == 1:
        return f"1 {noun}"
    plural = f"{noun[:-1]}ies" if noun.endswith("y") else f"{noun}s"
    return f"{number} {plural}"


PROGRESS_INTERVAL_S = 0.2


class ProgressLine:
    """A progress line on stderr. It appears only on a terminal, after `PROGRESS_INTERVAL_S`."""

    def __init__(self) -> None:
        self._shown_at = time.monotonic()

    def show(self, text: Callable[[], str]) -> None:
        """Update the line. `text` is called only if an update is due."""
        now = time.monotonic()
        if now - self._shown_at >= PROGRESS_INTERVAL_S:
            self._shown_at = now
            if sys.stderr.isatty():
                self._write(f"  {text()}")

    def end(self) -> None:
        """Erase the line, so that other output can follow."""
        if sys.stderr.isatty():
            self._write("")

    def _write(self, text: str) -> None:
        start = control(sys.stderr, "\r")
        end = control(sys.stderr, "\x1b[K")
        print(f"{start}{text}{end}", end="", file=sys.stderr, flush=True)
