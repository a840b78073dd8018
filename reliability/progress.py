"""A progress line with the time remaining for a harness."""

from __future__ import annotations

import sys
import time
from math import inf

from reliability.harness import Harness
from reliability.journal import Journal, Result

PRINT_INTERVAL_S = 10.0


class Progress:
    """Rewrites one line per result on a terminal, and prints occasional lines elsewhere."""

    def __init__(self, harness: Harness, journal: Journal, *, allowed_s: float) -> None:
        self._harness = harness
        self._journal = journal
        self._allowed_s = allowed_s
        self._printed_at = -inf
        self._is_terminal = sys.stderr.isatty()

    def update(self, result: Result) -> None:
        """Show a result that was just added to the journal."""
        name, now = self._harness.name, time.monotonic()
        if not result.has_passed:
            text = f"\n{name} {result.case} failed:\n{result.violation}"
            print(text, file=sys.stderr, flush=True)
        if now - self._printed_at >= (0.2 if self._is_terminal else PRINT_INTERVAL_S):
            self._printed_at = now
            left = _format_duration(max(self._allowed_s - self._journal.spent_s, 0))
            done, failed = len(self._journal.results), len(self._journal.failed_cases)
            self._print(f"{name}: {done:,} cases, {failed} failed, at most {left} left")

    def clear(self) -> None:
        if self._is_terminal:
            self._print("")

    def _print(self, text: str) -> None:
        if self._is_terminal:
            print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)
        else:
            print(text, file=sys.stderr, flush=True)


def _format_duration(seconds: float) -> str:
    hours, rest = divmod(round(seconds), 3600)
    return f"{hours} h {rest // 60} min" if hours else f"{rest // 60} min {rest % 60} s"
