"""A virtual clock that runs scheduled callbacks in order, one at a time.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush

UNITS_PER_TICK = 100
"""One clock unit is 0.1 ms, and one tick of the core is 10 ms."""
UNITS_PER_SECOND = 10_000
CALLBACKS_MAX = 200_000
"""A limit that stops endless loops. No correct history needs this many callbacks."""


def seconds(value: float) -> int:
    """Convert seconds to clock units."""
    return int(value * UNITS_PER_SECOND)


class Clock:
    """A queue of callbacks in virtual time. Ties run in the order of their scheduling."""

    def __init__(self) -> None:
        self.now = 0
        self._queue: list[tuple[int, int, Callable[[], None]]] = []
        self._scheduled_count = 0
        self._run_count = 0

    def after(self, delay: int, callback: Callable[[], None]) -> None:
        self._scheduled_count += 1
        heappush(
            self._queue,
            (self.now + delay if delay > 0 else self.now, self._scheduled_count, callback),
        )

    def run_until(self, time: int) -> None:
        """Run every callback that is due by `time`, then set the clock to `time`."""
        due = self._queue
        while due and due[0][0] <= time:
            self.run_next()
        self.now = max(self.now, time)

    def wait_for(self, condition: Callable[[], object], *, within: int) -> bool:
        """Run callbacks until `condition` holds, and return False if that takes too long."""
        deadline = self.now + within
        while not condition():
            if not self._queue or self._queue[0][0] > deadline:
                self.now = deadline
                return False
            self.run_next()
        return True

    def run_next(self) -> None:
        self.now, _, callback = heappop(self._queue)
        callback()
        self._run_count += 1
        assert self._run_count < CALLBACKS_MAX, (
            "the history exceeded CALLBACKS_MAX and is probably in a loop"
        )
