"""A progress line with the estimated time remaining for a harness."""

from __future__ import annotations

import sys
import time

from reliability.harness import Harness
from reliability.journal import Result

PRINT_INTERVAL_S = 10.0


class Progress:
    """Rewrites one line per result on a terminal, and prints occasional lines elsewhere."""

    def __init__(self, harness: Harness, *, total: int) -> None:
        self._harness = harness
        self._total = total
        self._done = 0
        self._failed = 0
        self._started_at = time.monotonic()
        self._printed_at = self._started_at
        self._is_terminal = sys.stderr.isatty()
        if total:
            self._print(f"{harness.name}: {total * harness.per_case:,} {harness.unit} to run")

    def update(self, result: Result) -> None:
        self._done += 1
        now = time.monotonic()
        if not result.has_passed:
            self._failed += 1
            name = f"{self._harness.name} {result.case}"
            print(f"\n{name} failed:\n{result.violation}", file=sys.stderr, flush=True)
        is_last = self._done == self._total
        if is_last or now - self._printed_at >= (0.2 if self._is_terminal else PRINT_INTERVAL_S):
            self._printed_at = now
            left_s = (now - self._started_at) / self._done * (self._total - self._done)
            done = self._done * self._harness.per_case
            self._print(
                f"{self._harness.name}: {done:,} of {self._total * self._harness.per_case:,} "
                f"{self._harness.unit}, {self._failed} failed, {_format_duration(left_s)} left",
                is_last=is_last,
            )

    def _print(self, text: str, *, is_last: bool = False) -> None:
        if self._is_terminal:
            print(f"\r\x1b[K{text}", end="\n" if is_last else "", file=sys.stderr, flush=True)
        else:
            print(text, file=sys.stderr, flush=True)


def _format_duration(seconds: float) -> str:
    hours, rest = divmod(round(seconds), 3600)
    return f"{hours} h {rest // 60} min" if hours else f"{rest // 60} min {rest % 60} s"
