"""The options that determine which entries a file becomes."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from enum import StrEnum


class FileFormat(StrEnum):
    """The values of `--format`."""

    JSON = "json"
    JSONL = "jsonl"
    CSV = "csv"
    TSV = "tsv"
    UNQUOTED_TSV = "unquoted-tsv"
    LINES = "lines"


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """Each field is the command-line option of that name, or None if it was not given."""

    topic: str | None = None
    format: FileFormat | None = None
    split: str | None = None
    encoding: str | None = None
    delimiter: str | None = None
    header_line: int | None = None
    time: str | None = None
    time_format: str | None = None
    time_zone: str | None = None
    decimal: str | None = None
    text: tuple[str, ...] = ()

    def is_time_field(self, name: str) -> bool:
        """Return whether `--time` names this field, alone or joined with others."""
        return self.time is not None and name in (self.time, *self.time.split("+"))

    def as_arguments(self) -> str:
        """Return the options as on a command line. States store and compare this text.

        It omits the `spelling_arguments`. A new file may need those, and adding them to a command
        must not make the command's earlier files look changed.
        """
        names = (name for name in asdict(self) if name not in self._spelling_names())
        return self._format(names)

    def spelling_arguments(self) -> str:
        """Return the options that only determine how the cells of a table are respelled."""
        return self._format(self._spelling_names())

    def _spelling_names(self) -> tuple[str, ...]:
        return ("decimal", "text") if self.time else ("time_format", "decimal", "text")

    def _format(self, names: Iterable[str]) -> str:
        arguments = []
        for name in names:
            given = getattr(self, name)
            for value in given if isinstance(given, tuple) else [given]:
                if value is not None:
                    arguments += [f"--{name.replace('_', '-')}", str(value)]
        return shlex.join(arguments)


def is_same_import(earlier: str, arguments: str) -> bool:
    """Compare results of `as_arguments`. Release 1 assumed UTC if no zone was given."""
    return earlier in {arguments, arguments.removesuffix(" --time-zone UTC")}


def topic_of(arguments: str) -> str | None:
    """Return the value of `--topic` in a result of `as_arguments`."""
    words = shlex.split(arguments)
    return dict(zip(words[::2], words[1::2], strict=True)).get("--topic")
