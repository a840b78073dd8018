"""Log at INFO how occasional appends are stored and acknowledged, and go quiet under load."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from replog.core.effects import Effect, LogEvent, Persist, PersistBatches
from replog.core.events import Event, LinkId, Persisted, PersistRefused, Received
from replog.core.messages import Acknowledgement
from replog.core.types import NO_ENTRY, EntryId, Tick, ticks

_log = logging.getLogger("replog.append")

BATCHES_IN_A_ROW_MAX: Final = 30
PAUSE_S: Final = 5
"""After `BATCHES_IN_A_ROW_MAX` batches, nothing is logged until the log has been idle this long."""


@dataclass(slots=True)
class _TracedBatch:
    first_id: EntryId
    last_id: EntryId
    started_at_s: float = field(default_factory=time.monotonic)
    is_stored: bool = False
    acknowledged_by: set[str] = field(default_factory=set)

    def log(self, step: str, event: LogEvent, **fields: str) -> None:
        first, last = self.first_id, self.last_id
        ids = f"entry {last}" if first == last else f"entries {first} to {last}"
        elapsed_ms = round(1000 * (time.monotonic() - self.started_at_s), 1)
        extra = {"event": event, "entry_id": last, "elapsed_ms": elapsed_ms, **fields}
        _log.info("%s: %s after %.1f ms", ids, step, elapsed_ms, extra=extra)


class AppendTrace:
    """Logs when a master has stored a batch, and when each secondary has acknowledged it."""

    def __init__(self, link_name: Callable[[LinkId], str]) -> None:
        self._link_name = link_name
        self._batches: deque[_TracedBatch] = deque(maxlen=BATCHES_IN_A_ROW_MAX)
        self._batches_in_a_row = 0
        self._last_id, self._grown_at = NO_ENTRY, Tick(0)

    @property
    def is_enabled(self) -> bool:
        return self._batches_in_a_row <= BATCHES_IN_A_ROW_MAX and _log.isEnabledFor(logging.INFO)

    def tick(self, now: Tick, last_id: EntryId) -> None:
        """Watch for a pause in the appends. Call this even while the trace is disabled."""
        if last_id != self._last_id:
            self._last_id, self._grown_at = last_id, now
        elif now - self._grown_at >= ticks(PAUSE_S):
            self._batches_in_a_row = 0

    def log_effects(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Persist) and effect.messages:
                self._start_batch(effect)
            elif isinstance(effect, PersistBatches):
                self._batches_in_a_row += 1  # A busy secondary must not pay for the trace either.
                self._batches.clear()  # Another master may give their ids to other entries.

    def _start_batch(self, effect: Persist) -> None:
        self._batches_in_a_row += 1
        if self.is_enabled:
            last_id = EntryId(effect.first_id + len(effect.messages) - 1)
            self._batches.append(_TracedBatch(effect.first_id, last_id))
        elif self._batches:
            self._batches.clear()
            text = "further appends are not logged until they pause for %d s"
            _log.info(text, PAUSE_S, extra={"event": LogEvent.APPENDS_NOT_LOGGED})

    def log_event(self, event: Event) -> None:
        if not (batches := self._batches):
            return
        match event:
            case Persisted() if not batches[-1].is_stored:
                batches[-1].is_stored = True
                batches[-1].log("stored on the master", LogEvent.ENTRY_STORED)
            case PersistRefused() if not batches[-1].is_stored:
                batches.pop()
            case Received(link, Acknowledgement(head, damaged_from=None)):
                peer = self._link_name(link)
                for batch in batches:
                    if batch.last_id <= head.last_id and peer not in batch.acknowledged_by:
                        batch.acknowledged_by.add(peer)
                        batch.log(f"acknowledged by {peer}", LogEvent.ENTRY_ACKNOWLEDGED, peer=peer)
            case _:
                pass
