"""Batches that a follower has received but not yet made durable (R5, R12)."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from replog.core.effects import Effect, PersistBatches
from replog.core.messages import Batches
from replog.core.types import GENESIS, Head, Tick, ticks

PERSIST_BYTES_MAX = 4 * 1024 * 1024
"""The most bytes that one fdatasync covers, unless a single message is larger."""
DISK_FULL_RETRY_AFTER = ticks(1.0)
"""How long to wait before writing the same batches to a full disk again."""


@dataclass(slots=True)
class ReceiveBuffer:
    """The queue of batches between the link and the disk.

    Attributes:
        expected: the end of the last batch received. The next batch must follow it.
        held: batches under an injected delay, each with its release tick (R12).
        ready: batches that may be stored. Invariant: `storing`, `ready` and `held`, in this order,
            form a gapless chain that ends at `expected`.
        storing: the batches being persisted; empty while the disk is idle.
        is_own: the disk is still persisting a batch from this node's time as leader.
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
        """Start a stream at `head`, and drop the batches that are not being persisted (R2)."""
        self.delayed.clear()
        self.ready.clear()
        self.retry_at = None
        self.last_received_head = head

    def add(self, batches: Batches, *, now: Tick, delay: Tick) -> None:
        """Buffer batches that follow `expected`. A delay affects only latency (R12)."""
        assert batches.after == self.last_received_head, (batches.after, self.last_received_head)
        self.last_received_head = batches.head
        if delay or self.delayed:
            # Add a tick, because `now` may be almost a tick old and the delay is a minimum.
            self.delayed.append((Tick(now + delay + 1), batches))
        else:
            self.ready.append(batches)

    def shorten_delay(self, *, now: Tick, delay: Tick) -> None:
        """Apply a reduced delay to the batches that are already held (R12)."""
        latest = Tick(now + delay + 1)
        self.delayed = deque((min(due, latest), batches) for due, batches in self.delayed)

    def release_delayed(self, now: Tick) -> None:
        """Move the batches whose delay has passed to `ready`."""
        while self.delayed and self.delayed[0][0] <= now:
            self.ready.append(self.delayed.popleft()[1])

    def maybe_persist(self, now: Tick, out: list[Effect]) -> None:
        """Persist up to `STORE_BYTES` of ready batches with a single fdatasync (R5)."""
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
        """Requeue the batches that the disk rejected, to retry after `RETRY_AFTER`.

        They are dropped instead if their stream has ended (R2).
        """
        if is_same_stream:
            self.ready.extendleft(reversed(self.persisting))
        self.persisting = ()
        self.is_leader_write_pending = False
        self.retry_at = Tick(now + DISK_FULL_RETRY_AFTER)
