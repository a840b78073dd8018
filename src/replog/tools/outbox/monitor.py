"""What the relay tells its operator: a line when an outage begins or ends, and metrics."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from replog.tools.outbox.table import Backlog

STALL_S = 20.0
"""How long one poll may take before it is reported. It exceeds the timeouts of a lock and of an
append, whose errors name the cause."""
SIGHTINGS_MAX: Final = 1000


@dataclass(frozen=True, slots=True)
class _Sighting:
    """Rows up to `last_id` were in the table at this monotonic time."""

    last_id: int
    seen_at: float


class RelayMonitor:
    """The state of a relay. The relay updates it, and any thread may read it.

    Attributes:
        report: prints a line for the operator.
        backlog_rows: None until the table has been measured.
        last_poll_time: the Unix time at which the relay last found the table empty or finished a
            batch, or 0.
    """

    def __init__(
        self, report: Callable[[str], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.report = report
        self.backlog_rows: int | None = None
        self.last_poll_time = 0.0
        self._clock = clock
        self._outage: str | None = None
        self._poll_starts_at = clock()
        """When the running poll began, or during a pause, when the next one is due."""
        self._sightings: tuple[_Sighting, ...] = ()
        """In increasing order of id and time. The first one covers the oldest row."""

    @property
    def is_up(self) -> bool:
        return self.last_poll_time > 0 and self._outage is None

    @property
    def oldest_row_age_s(self) -> float | None:
        """How long ago this relay first saw the oldest row, as rows have no timestamp."""
        if self.backlog_rows is None:
            return None
        sightings = self._sightings
        return self._clock() - sightings[0].seen_at if sightings else 0.0

    def record_poll_start(self) -> None:
        self._poll_starts_at = self._clock()

    def record_pause(self, seconds: float) -> None:
        self._poll_starts_at = self._clock() + seconds

    def record_success(self) -> None:
        self.last_poll_time = time.time()
        if self._outage is not None:
            self._outage = None
            self.report("relaying has resumed")

    def record_outage(self, text: str) -> None:
        if text != self._outage:
            self._outage = text
            self.report(text)

    def record_backlog(self, backlog: Backlog | None) -> None:
        if backlog is None:
            self.backlog_rows = 0
            self._sightings = ()
            return
        sightings = [seen for seen in self._sightings if seen.last_id >= backlog.first_id]
        if not sightings or sightings[-1].last_id < backlog.last_id:
            sightings.append(_Sighting(backlog.last_id, self._clock()))
        self._sightings = tuple(sightings[:: 2 if len(sightings) > SIGHTINGS_MAX else 1])
        self.backlog_rows = backlog.rows

    def record_deletion(self, last_id: int) -> None:
        # SQLite reuses ids, so the next measurement could take new rows for the deleted ones.
        self._sightings = tuple(seen for seen in self._sightings if seen.last_id > last_id)

    @contextmanager
    def watch_for_stalls(self) -> Iterator[None]:
        """Report, from another thread, a poll that does not end.

        No timeout covers a frozen database server, or a commit that waits for a missing standby.
        """
        is_done = threading.Event()

        def watch() -> None:
            while not is_done.wait(STALL_S / 10):
                if self._clock() - self._poll_starts_at > STALL_S:
                    self.record_outage(
                        f"the database or the log has not responded for {STALL_S:.0f} s; still "
                        "waiting"
                    )

        threading.Thread(target=watch, name="outbox stall watch", daemon=True).start()
        try:
            yield
        finally:
            is_done.set()
