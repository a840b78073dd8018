"""Formats rows as CSV (RFC 4180), so that a spreadsheet neither runs nor splits a cell."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from replog.tools.notary.verify import spreadsheet_text

BYTE_ORDER_MARK: Final = "\ufeff"
"""Without it, Excel does not read the file as UTF-8."""

CELL_CHARS_MAX: Final = 32_000
"""Excel's limit is 32,767 UTF-16 code units. The rest would start a row, perhaps as a formula."""

_SURROGATE_PATTERN: Final = re.compile("[\ud800-\udfff]")


def replace_surrogates(text: str) -> str:
    """A JSON string can have a lone surrogate, which UTF-8 cannot encode."""
    return _SURROGATE_PATTERN.sub("\ufffd", text)


class Spreadsheet:
    """Formats the rows of one file. Their cells must have no surrogates."""

    def __init__(self) -> None:
        self._has_truncated = False

    def format_header(self, labels: Iterable[str]) -> str:
        return BYTE_ORDER_MARK + self.format_row(labels)

    def format_row(self, cells: Iterable[str]) -> str:
        return ",".join(map(self._format_cell, cells)) + "\r\n"

    def notes(self) -> Iterator[str]:
        """Describe what the rows so far lack."""
        if self._has_truncated:
            yield (
                "cells that are too long for a spreadsheet end in [truncated]; "
                "--json prints the whole text"
            )

    def _format_cell(self, value: str) -> str:
        text = spreadsheet_text(value)
        may_be_too_long = 2 * len(text) > CELL_CHARS_MAX  # A character has up to two code units.
        if may_be_too_long and len(utf16 := text.encode("utf-16-le")) > 2 * CELL_CHARS_MAX:
            text = utf16[: 2 * CELL_CHARS_MAX].decode("utf-16-le", "replace") + "… [truncated]"
            self._has_truncated = True
        return '"' + text.replace('"', '""') + '"'
