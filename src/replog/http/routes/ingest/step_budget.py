"""Bound the work that `split=PATH` and the protection of `_headers` do for one request."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from replog.http.problems import http_error

STEPS_MAX: Final = 400_000
"""This takes a few seconds at worst. A body can have ten times as many fields."""

_BYTES_PER_STEP: Final = 512


class StepBudget:
    """Counts the fields and elements that a request makes the node examine one by one.

    Large bodies share one parser thread, so the other senders wait during that work. Both methods
    raise `HttpError` (too-large) once the budget is spent.
    """

    def __init__(self) -> None:
        self._steps = 0

    def count[T](self, items: Iterable[T]) -> Iterator[T]:
        for item in items:
            self._spend(1)
            yield item

    def count_scan(self, text: bytes) -> None:
        self._spend(len(text) // _BYTES_PER_STEP)

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > STEPS_MAX:
            detail = (
                "The body has too many JSON fields to follow the path in split, or to rename its "
                "own _headers. Send smaller batches."
            )
            raise http_error("too-large", detail)
