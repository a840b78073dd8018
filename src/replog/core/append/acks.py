"""From a client's append to its answer: conditions, keys, ids, write concern (R7, R10, P6).

PURE.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator

from replog.core.append.leader_view import LeaderView
from replog.core.append.request import Append
from replog.core.effects import (
    AnswerAppend,
    Effect,
    InDoubtReason,
    Pending,
    Stored,
)
from replog.core.events import (
    RequestId,
)
from replog.core.replication import Replicator
from replog.core.state import RaftState
from replog.core.types import EntryId, Tick
from replog.core.write_concern import acknowledged_id

# --- who is answered, and when (R10) ---------------------------------------------------------


class AckTracker:
    """The appends of one master that are durable here, and who asks about such ones."""

    def __init__(self, state: RaftState, replicas: Replicator, leader: LeaderView) -> None:
        self._state = state
        self._replicas = replicas
        self._leader = leader
        self._waiters = Waiters()
        self.add = self._waiters.add
        self.abandon = self._waiters.abandon

    @property
    def is_idle(self) -> bool:
        """Whether nobody waits for another node."""
        return not self._waiters.waiting

    def wait(self, append: Append, out: list[Effect]) -> None:
        """Let who asks about stored entries wait for its own write concern."""
        self.add(append)
        self.met(out)
        if self._leader.is_stopping:
            self.all_pending(out)
        else:
            self.late(out)

    def met(self, out: list[Effect]) -> None:
        """Answer every append whose write concern is met now (R10)."""
        if not self._waiters.waiting:
            return
        counted = self._replicas.counted()
        # P2: the master is always among those that hold an entry.
        good = min(counted[0], self._state.committed_id)
        nodes = self._leader.nodes  # fewer, where one has left since an append came for all
        everywhere = min(counted)
        too_early: list[Append] = []
        missing_id: EntryId | None = None  # seldom is anybody met
        for append in self._waiters.done(
            lambda copies: EntryId(min(good, acknowledged_id(counted, copies=min(copies, nodes))))
        ):
            last_id, acks = append.last_id, len(counted)
            if last_id > everywhere:
                acks = sum([one >= last_id for one in counted])
            if missing_id is None:
                missing_id = self._replicas.missing_id
            if last_id <= missing_id:
                acks -= self._replicas.lack(last_id)
                if acks < min(append.copies, nodes):  # an old entry, which comes back to them
                    too_early.append(append)
                    continue
            stored = Stored(append.first_id, last_id, acks, nodes, append.is_replayed)
            out.append(AnswerAppend(append.asked.request, stored))
        for append in too_early:
            self.add(append)

    def late(self, out: list[Effect]) -> None:
        """Answer who gave a timeout that has passed."""
        state = self._state
        # Whoever waits for other disks to commit may wait for ever; an own one is done soon.
        durable = state.durable.last_id if state.commits_alone else state.written.last_id
        committed = state.committed_id
        for append in self._waiters.expired(state.now, durable=durable, committed=committed):
            self.pending(append, out)

    def pending(
        self,
        append: Append,
        out: list[Effect],
        *,
        undurable: InDoubtReason = InDoubtReason.DISK_FAILED,
    ) -> None:
        """Answer one: it is stored; or `undurable` says why it may not be, where it is not here."""
        holders = self._replicas.holders(append.last_id)
        doubt = InDoubtReason.DEPOSED if self._leader.deposed() else None
        if not self._state.commits_alone and append.last_id > self._state.committed_id:
            doubt = doubt or InDoubtReason.NOT_COMMITTED
        if append.last_id > self._state.durable.last_id:
            doubt = undurable
        entries = append.first_id, append.last_id, append.copies, holders, append.is_replayed
        out.append(AnswerAppend(append.asked.request, Pending(*entries, doubt=doubt)))

    def deposed(self, out: list[Effect]) -> None:
        """Let nobody wait for nodes that follow another master, or another log (R8)."""
        if self._waiters.waiting and self._leader.deposed():
            self.all_pending(out)

    def all_pending(self, out: list[Effect]) -> None:
        """Answer who waits for other nodes: it is stored, and will get there."""
        for append in self._waiters.all():
            self.pending(append, out)


class Waiters:
    """The waiting appends, in order of ids within each number of copies.

    An acknowledgement looks at the lowest waiter of each number of copies only, so that it
    costs no more with many clients waiting than with one (P8). No task, no thread.
    """

    def __init__(self) -> None:
        self.waiting: dict[RequestId, Append] = {}
        self._by_copies: dict[int, list[tuple[EntryId, RequestId]]] = {}
        self._deadlines: list[tuple[Tick, RequestId]] = []

    def add(self, append: Append) -> None:
        """Take a waiter in; who asks about an old entry comes after those of later ones."""
        request = append.asked.request
        self.waiting[request] = append
        heap = self._by_copies.get(append.copies)
        if heap is None:
            heap = self._by_copies[append.copies] = []
        heapq.heappush(heap, (append.last_id, request))
        if append.deadline is not None:
            heapq.heappush(self._deadlines, (append.deadline, request))

    def done(self, acknowledged: Callable[[int], EntryId]) -> Iterator[Append]:
        """Remove and yield the waiters that are met.

        `acknowledged(copies)` is the highest id that `copies` nodes hold durably.
        """
        for copies, heap in self._by_copies.items():
            if not heap:
                continue
            level = acknowledged(copies)
            while heap and heap[0][0] <= level:
                append = self.waiting.pop(heapq.heappop(heap)[1], None)
                if append is not None:
                    if self._deadlines:
                        self._sweep_deadlines()
                    yield append

    def expired(self, now: Tick, *, durable: EntryId, committed: EntryId) -> Iterator[Append]:
        """Remove and yield the waiters whose deadline has passed and that are durable here.

        A client that gave a timeout of 0 is told no earlier than the commit. One that is not
        durable yet has no honest answer: it is asked about again.
        """
        undecided = []
        while self._deadlines and self._deadlines[0][0] <= now:
            due = heapq.heappop(self._deadlines)
            append = self.waiting.get(due[1])
            if append is None:
                continue
            if append.last_id > (committed if append.asked.timeout == 0 else durable):
                undecided.append(due)
                continue
            yield self._remove(append)
        for due in undecided:
            heapq.heappush(self._deadlines, due)

    def all(self) -> Iterator[Append]:
        """Remove and yield every waiter."""
        for append in list(self.waiting.values()):
            yield self._remove(append)

    def abandon(self, request: RequestId) -> bool:
        """Forget a waiter whose client hung up; return whether there was one."""
        append = self.waiting.get(request)
        if append is None:
            return False
        self._remove(append)
        return True

    def _remove(self, append: Append) -> Append:
        del self.waiting[append.asked.request]
        heap = self._by_copies[append.copies]
        if len(heap) > 2 * len(self.waiting) + 64:
            # What is answered early leaves its number behind; swept before it adds up (P10).
            kept = [place for place in heap if place[1] in self.waiting]
            heapq.heapify(kept)
            self._by_copies[append.copies] = kept
        self._sweep_deadlines()
        return append

    def _sweep_deadlines(self) -> None:
        """Drop deadlines of what is answered, before they add up (P10)."""
        if len(self._deadlines) > 2 * len(self.waiting) + 64:
            self._deadlines = [due for due in self._deadlines if due[1] in self.waiting]
            heapq.heapify(self._deadlines)
