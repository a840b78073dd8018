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
from replog.core.follower.follower import Follower
from replog.core.messages import Acknowledgement, Batches
from replog.core.types import NO_ENTRY, TICK_S, EntryId, Tick, ticks
from replog.storage.format.batches import start_boundary_of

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

    def log(self, step: str, event: LogEvent, **fields: str | float) -> None:
        first, last = self.first_id, self.last_id
        ids = f"entry {last}" if first == last else f"entries {first} to {last}"
        _log.info("%s: %s", ids, step, extra={"event": event, "entry_id": last, **fields})

    def log_elapsed(self, step: str, event: LogEvent, **fields: str) -> None:
        elapsed_ms = round(1000 * (time.monotonic() - self.started_at_s), 1)
        self.log(f"{step} after {elapsed_ms:.1f} ms", event, elapsed_ms=elapsed_ms, **fields)


def _first_id(batches: Batches) -> EntryId:
    """Return the id at which `batches` start, which exceeds their last id if they have no entry."""
    previous_id = batches.after.last_id
    if previous_id == NO_ENTRY:  # An empty secondary receives a trimmed log from its trim point.
        previous_id = start_boundary_of(batches.payload).head.last_id
    return EntryId(previous_id + 1)


class AppendTrace:
    """Logs when a master has stored a batch, and when each secondary has acknowledged it.

    While `traced_follower` returns the node's follower role, the trace logs when that role
    receives, delays and stores a batch.
    """

    def __init__(
        self, link_name: Callable[[LinkId], str], traced_follower: Callable[[], Follower | None]
    ) -> None:
        self._link_name = link_name
        self._traced_follower = traced_follower
        self._batches: deque[_TracedBatch] = deque(maxlen=BATCHES_IN_A_ROW_MAX)
        """The latest batches that this node appended as the master."""
        self._received: deque[_TracedBatch] = deque(maxlen=BATCHES_IN_A_ROW_MAX)
        """The consecutive batches that this node received as a secondary, and has yet to store."""
        self._offered: Batches | None = None
        """The new entries in the current event, which the core may still reject."""
        self._batches_in_a_row = 0
        self._last_id = NO_ENTRY
        self._grown_at = Tick(0)

    @property
    def is_enabled(self) -> bool:
        return self._batches_in_a_row <= BATCHES_IN_A_ROW_MAX and _log.isEnabledFor(logging.INFO)

    def tick(self, now: Tick, last_id: EntryId) -> None:
        """Watch for a pause in the appends. Call this even while the trace is disabled."""
        if follower := self._traced_follower():  # A delay or a full disk is not a pause.
            last_id = follower.state.receive_buffer.last_received_head.last_id
        if last_id != self._last_id:
            self._last_id = last_id
            self._grown_at = now
        elif now - self._grown_at >= ticks(PAUSE_S):
            self._batches_in_a_row = 0

    def log_effects(self, effects: Iterable[Effect]) -> None:
        follower = self._traced_follower()
        if follower and self._offered:
            self._log_if_accepted(self._offered, follower)
        self._offered = None
        for effect in effects:
            if isinstance(effect, Persist) and effect.messages and self._admit_batch():
                last_id = EntryId(effect.first_id + len(effect.messages) - 1)
                self._batches.append(_TracedBatch(effect.first_id, last_id))
            elif isinstance(effect, PersistBatches):
                self._batches.clear()  # Another master may give their ids to other entries.
                if follower is None:  # A busy secondary must not pay for an unused trace.
                    self._batches_in_a_row += 1

    def _admit_batch(self) -> bool:
        """Count a batch towards the limit, and return whether it may be logged."""
        self._batches_in_a_row += 1
        if self._batches_in_a_row == BATCHES_IN_A_ROW_MAX + 1:
            self._batches.clear()
            self._received.clear()
            text = "further appends are not logged until they pause for %d s"
            _log.info(text, PAUSE_S, extra={"event": LogEvent.APPENDS_NOT_LOGGED})
        return self.is_enabled

    def _log_if_accepted(self, offered: Batches, follower: Follower) -> None:
        is_accepted = follower.state.receive_buffer.last_received_head == offered.head
        if not (is_accepted and self._admit_batch()):
            return
        if self._received and self._received[-1].last_id != offered.after.last_id:
            self._received.clear()  # The stream has restarted, which dropped these batches.
        batch = _TracedBatch(_first_id(offered), offered.head.last_id)
        self._received.append(batch)
        batch.log("received from the master", LogEvent.ENTRY_RECEIVED)
        if delay_s := round(follower.delay * TICK_S, 3):
            batch.log(f"delayed by {delay_s:g} s", LogEvent.ENTRY_DELAYED, delay_s=delay_s)

    def log_event(self, event: Event) -> None:
        if follower := self._traced_follower():
            self._log_secondary_event(event, follower)
        else:
            self._received.clear()  # A new master gives their ids to its own entries.
        self._log_master_event(event)

    def _log_secondary_event(self, event: Event, follower: Follower) -> None:
        match event:
            case Received(_, Batches(_, after, head) as batches) if (
                _first_id(batches) <= head.last_id
            ):
                if after == follower.state.receive_buffer.last_received_head:
                    self._offered = batches
            case Persisted(head):
                while self._received and self._received[0].last_id <= head.last_id:
                    batch = self._received.popleft()
                    batch.log_elapsed("stored on this secondary", LogEvent.ENTRY_STORED)
            case _:
                pass

    def _log_master_event(self, event: Event) -> None:
        if not (batches := self._batches):
            return
        match event:
            case Persisted() if not batches[-1].is_stored:
                batches[-1].is_stored = True
                batches[-1].log_elapsed("stored on the master", LogEvent.ENTRY_STORED)
            case PersistRefused() if not batches[-1].is_stored:
                batches.pop()
            case Received(link, Acknowledgement(head, damaged_from=None)):
                peer = self._link_name(link)
                for batch in batches:
                    if batch.last_id <= head.last_id and peer not in batch.acknowledged_by:
                        batch.acknowledged_by.add(peer)
                        batch.log_elapsed(
                            f"acknowledged by {peer}", LogEvent.ENTRY_ACKNOWLEDGED, peer=peer
                        )
            case _:
                pass
