"""Batches that a follower has received but not yet made durable.

See rules R2, R5 and R12 in docs/internals/protocol.md.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from replog.core.effects import Effect, PersistBatches
from replog.core.messages import Batches
from replog.core.types import GENESIS, Head, Tick, ticks

PERSIST_BYTES_MAX = 4 * 1024 * 1024
"""The most bytes that a follower writes per fdatasync, unless a single message is larger."""
DISK_FULL_RETRY_AFTER = ticks(1.0)
"""How long to wait before writing the same batches to a full disk again."""


@dataclass(slots=True)
class ReceiveBuffer:
    """Queues the batches that a follower has received until they are written to disk.

    Attributes:
        last_received_head: the end of the last batch received. The next batch must follow it.
        delayed: batches under an injected delay, each with its release tick.
        ready: batches that may be stored. Invariant: `persisting`, `ready` and `delayed`, in this
            order, form a gapless chain that ends at `last_received_head`.
        persisting: the batches being persisted; empty while the disk is idle.
        is_leader_write_pending: the disk is still persisting a batch from this node's time as
            leader.
    """

    last_received_head: Head = GENESIS
    delayed: deque[tuple[Tick, Batches]] = field(default_factory=deque)
    ready: deque[Batches] = field(default_factory=deque)
    persisting: tuple[Batches, ...] = ()
    is_leader_write_pending: bool = False
    retry_at: Tick | None = None

    @property
    def is_persisting(self) -> bool:
        return self.is_leader_write_pending or bool(self.persisting)

    def restart(self, head: Head) -> None:
        """Expect the next batch after `head`, and drop the queued batches not yet being written."""
        self.delayed.clear()
        self.ready.clear()
        self.retry_at = None
        self.last_received_head = head

    def add(self, batches: Batches, *, now: Tick, delay: Tick) -> None:
        """Queue batches that directly follow the last ones received, to be stored after `delay`."""
        assert batches.after == self.last_received_head, (batches.after, self.last_received_head)
        self.last_received_head = batches.head
        if delay or self.delayed:
            # `now` may lag real time by almost one tick. Add one, so that the delay is never
            # shorter than requested.
            self.delayed.append((Tick(now + delay + 1), batches))
        else:
            self.ready.append(batches)

    def shorten_delay(self, *, now: Tick, delay: Tick) -> None:
        """Release the delayed batches sooner, because an operator reduced the injected delay."""
        latest = Tick(now + delay + 1)
        self.delayed = deque((min(due, latest), batches) for due, batches in self.delayed)

    def release_delayed(self, now: Tick) -> None:
        """Move the batches whose delay has passed to `ready`."""
        while self.delayed and self.delayed[0][0] <= now:
            self.ready.append(self.delayed.popleft()[1])

    def maybe_persist(self, now: Tick, out: list[Effect]) -> None:
        """Persist up to `PERSIST_BYTES_MAX` of ready batches with a single fdatasync."""
        if not self.ready or self.is_persisting:
            return
        if self.retry_at is not None and now < self.retry_at:
            return
        self.retry_at = None
        batches = [self.ready.popleft()]
        size = len(batches[0].payload)
        while self.ready and size + len(self.ready[0].payload) <= PERSIST_BYTES_MAX:
            size += len(self.ready[0].payload)
            batches.append(self.ready.popleft())
        self.persisting = tuple(batches)
        out.append(PersistBatches(self.persisting))

    def handle_persisted(self) -> None:
        """Record that the write in flight is durable."""
        self.persisting = ()
        self.is_leader_write_pending = False

    def handle_persist_refused(self, now: Tick, *, is_same_stream: bool) -> None:
        """Requeue the batches that the disk rejected, to retry after `DISK_FULL_RETRY_AFTER`.

        They are dropped instead if their stream has ended.
        """
        if is_same_stream:
            self.ready.extendleft(reversed(self.persisting))
        self.persisting = ()
        self.is_leader_write_pending = False
        self.retry_at = Tick(now + DISK_FULL_RETRY_AFTER)
