"""Delay the commit updates on one link, so that the next batch can carry the commit index instead.

A client that appends in a loop causes a batch and a commit update for every entry. Leaving out the
update saves a write on the leader and a wake-up on the follower. To the protocol, a delayed update
is the same as a slow network.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from replog.core.messages import Batches, CommitUpdate

BATCH_WAIT_S: Final = 0.002
"""The longest that a commit update waits for a batch. It can delay a follower's reads as long."""

SCORE_TO_WAIT: Final = 16
SCORE_MAX: Final = 2 * SCORE_TO_WAIT
LATE_BATCH_PENALTY: Final = 4
"""Updates wait only while at least four of five batches come within `BATCH_WAIT_S`."""


class CommitUpdateBuffer:
    """Holds a link's latest commit update until it is sent, or a batch makes it unnecessary.

    Every update waits for one loop iteration, so that responses to clients go first. It waits for
    `BATCH_WAIT_S` only if recent batches have followed their updates within that time.

    Args:
        send: writes an update to the link.
        clock: returns monotonic seconds. The loop's own clock may count only whole milliseconds.
    """

    def __init__(
        self, send: Callable[[CommitUpdate], object], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._send = send
        self._clock = clock
        self._update: CommitUpdate | None = None
        self._scheduled_flush: asyncio.Handle | None = None
        """The call that will send `_update`. Invariant: it is None exactly when `_update` is."""
        self._updated_at: float | None = None
        """When the last update was added; None if a batch has been sent since."""
        self._score = 0
        """Rises with each batch that promptly follows an update, and falls with each late one."""

    def add(self, update: CommitUpdate, *, can_wait_for_batch: bool) -> None:
        """Schedule `update`. It replaces an unsent update, and keeps that update's deadline."""
        self._update = update
        self._updated_at = self._clock()
        if self._scheduled_flush is not None:
            return
        loop = asyncio.get_running_loop()
        if can_wait_for_batch and self._score >= SCORE_TO_WAIT:
            self._scheduled_flush = loop.call_later(BATCH_WAIT_S, self.flush)
        else:
            self._scheduled_flush = loop.call_soon(self.flush)

    def handle_outgoing_batches(self, batches: Batches) -> None:
        """Drop the unsent update if `batches`, which are sent next, carry its commit index."""
        if self._updated_at is not None:
            late_by = int((self._clock() - self._updated_at) / BATCH_WAIT_S)
            change = -LATE_BATCH_PENALTY * late_by if late_by else 1
            self._score = min(max(self._score + change, 0), SCORE_MAX)
            self._updated_at = None
        update = self._update
        if update and batches.epoch == update.epoch and batches.committed_id >= update.committed_id:
            self._take()

    def flush(self) -> None:
        """Send the unsent update, if any. Call this before any other message, to keep the order."""
        if (update := self._take()) is not None:
            self._send(update)

    def close(self) -> None:
        """Flush, and discard all later updates.

        This drops `send`, whose reference cycle with the link would keep the connection's buffers
        until a full garbage collection.
        """
        self.flush()
        self._send = lambda _: None

    def _take(self) -> CommitUpdate | None:
        update = self._update
        self._update = None
        if self._scheduled_flush is not None:
            self._scheduled_flush.cancel()
            self._scheduled_flush = None
        return update
