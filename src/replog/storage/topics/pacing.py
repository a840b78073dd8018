"""Spread the topic index's background work over time, unless a query waits for it.

A flush takes 100 ms or more of CPU time, and happens on all nodes at once. Without pauses, appends
would queue behind it.
"""

from __future__ import annotations

from threading import Event
from typing import Final

PAUSE_S: Final = 0.004

TOPICS_BETWEEN_PAUSES: Final = 64
"""Indexing this many single appends takes about a millisecond, as does one statement of a flush."""

PAUSED_BACKLOG_ENTRIES_MAX: Final = 3000
"""An index that is further behind does not pause, so that a query soon catches up."""


class Pacer:
    """Lets the thread that updates the index pause. Any thread may allow or end the pauses."""

    def __init__(self) -> None:
        self._is_urgent = Event()
        self._is_urgent.set()

    def allow_pauses(self) -> None:
        self._is_urgent.clear()

    def end_pauses(self) -> None:
        """Interrupt the current pause, and skip the later ones until they are allowed again."""
        self._is_urgent.set()

    def pause(self, backlog_entries: int) -> None:
        if backlog_entries <= PAUSED_BACKLOG_ENTRIES_MAX:
            self._is_urgent.wait(PAUSE_S)
