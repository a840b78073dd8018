"""Batches that a follower has received but not yet made durable (R5, R12)."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from replog.core.effects import Effect, PersistBatches
from replog.core.messages import Batches
from replog.core.types import GENESIS, Head, Tick, ticks

STORE_BYTES = 4 * 1024 * 1024
"""The most bytes that one fdatasync covers, unless a single message is larger."""
RETRY_AFTER = ticks(1.0)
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

    expected: Head = GENESIS
    held: deque[tuple[Tick, Batches]] = field(default_factory=deque)
    ready: deque[Batches] = field(default_factory=deque)
    storing: tuple[Batches, ...] = ()
    is_own: bool = False
    retry_at: Tick | None = None

    @property
    def is_storing(self) -> bool:
        return self.is_own or bool(self.storing)

    def restart(self, head: Head) -> None:
        """Start a stream at `head`, and drop the batches that are not being persisted (R2)."""
        self.held.clear()
        self.ready.clear()
        self.retry_at = None
        self.expected = head

    def take(self, batches: Batches, *, now: Tick, delay: Tick) -> None:
        """Buffer batches that follow `expected`. A delay affects only latency (R12)."""
        assert batches.after == self.expected, (batches.after, self.expected)
        self.expected = batches.head
        if delay or self.held:
            # Add a tick, because `now` may be almost a tick old and the delay is a minimum.
            self.held.append((Tick(now + delay + 1), batches))
        else:
            self.ready.append(batches)

    def shorten(self, *, now: Tick, delay: Tick) -> None:
        """Apply a reduced delay to the batches that are already held (R12)."""
        latest = Tick(now + delay + 1)
        self.held = deque((min(due, latest), batches) for due, batches in self.held)

    def release(self, now: Tick) -> None:
        """Move the batches whose delay has passed to `ready`."""
        while self.held and self.held[0][0] <= now:
            self.ready.append(self.held.popleft()[1])

    def store(self, now: Tick, out: list[Effect]) -> None:
        """Persist up to `STORE_BYTES` of ready batches with a single fdatasync (R5)."""
        if not self.ready or self.is_storing:
            return
        if self.retry_at is not None and now < self.retry_at:
            return
        self.retry_at = None
        taken = [self.ready.popleft()]
        size = len(taken[0].payload)
        while self.ready and size + len(self.ready[0].payload) <= STORE_BYTES:
            size += len(self.ready[0].payload)
            taken.append(self.ready.popleft())
        self.storing = tuple(taken)
        out.append(PersistBatches(self.storing))

    def stored(self) -> None:
        """Record that the write in flight is durable."""
        self.storing = ()
        self.is_own = False

    def refused(self, now: Tick, *, is_same_stream: bool) -> None:
        """Requeue the batches that the disk rejected, to retry after `RETRY_AFTER`.

        They are dropped instead if their stream has ended (R2).
        """
        if is_same_stream:
            self.ready.extendleft(reversed(self.storing))
        self.storing = ()
        self.is_own = False
        self.retry_at = Tick(now + RETRY_AFTER)
