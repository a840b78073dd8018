"""Completes appends when their write concern is met or their timeout passes.

See rules R8 and R10 in docs/internals/protocol.md.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator

from replog.core.effects import AnswerAppend, AppendPending, Effect, InDoubtReason, Stored
from replog.core.events import RequestId
from replog.core.leader.append.request import Append
from replog.core.leader.replication import Replicator
from replog.core.leader.view import LeaderView
from replog.core.state import RaftState
from replog.core.types import EntryId, Tick
from replog.core.write_concern import acknowledged_id


class AckTracker:
    """Tracks the appends that are durable on the leader and wait for their write concern."""

    def __init__(self, state: RaftState, replicas: Replicator, leader: LeaderView) -> None:
        self._state = state
        self._replicas = replicas
        self._leader = leader
        self._waiters = AckWaiters()
        self.add = self._waiters.add
        self.abandon = self._waiters.abandon

    @property
    def is_idle(self) -> bool:
        """Whether no request is waiting for acknowledgements."""
        return not self._waiters.waiting

    def wait_for_acks(self, append: Append, out: list[Effect]) -> None:
        """Wait for the write concern of stored entries. Respond at once if it is already met."""
        self.add(append)
        self.complete_acknowledged(out)
        if self._leader.is_stopping:
            self.respond_pending_to_all(out)
        else:
            self.expire_timed_out(out)

    def complete_acknowledged(self, out: list[Effect]) -> None:
        """Complete every append whose write concern is now met."""
        if not self._waiters.waiting:
            return
        durable_ids = self._replicas.durable_ids()
        # Whatever the write concern, an entry must be committed and intact on the leader.
        committed_id = min(durable_ids[0], self._state.committed_id)
        # Use the current node count, because nodes may have been removed since an append with w=all
        # arrived.
        nodes = self._leader.node_count
        min_durable_id = min(durable_ids)
        still_waiting: list[Append] = []
        missing_id: EntryId | None = None  # computed lazily, because most calls complete nothing
        for append in self._waiters.pop_acknowledged(
            lambda copies: EntryId(
                min(committed_id, acknowledged_id(durable_ids, copies=min(copies, nodes)))
            )
        ):
            last_id = append.last_id
            acks = len(durable_ids)
            if last_id > min_durable_id:
                acks = sum([durable_id >= last_id for durable_id in durable_ids])
            if missing_id is None:
                missing_id = self._replicas.missing_through_id
            if last_id <= missing_id:
                acks -= self._replicas.count_nodes_missing_entry(last_id)
                # A node that has lost the segment file with this entry does not count towards the
                # write concern until it has fetched the file again.
                if acks < min(append.required_copies, nodes):
                    still_waiting.append(append)
                    continue
            stored = Stored(append.first_id, last_id, acks, nodes, append.is_replayed)
            out.append(AnswerAppend(append.event.request, stored))
        for append in still_waiting:
            self.add(append)

    def expire_timed_out(self, out: list[Effect]) -> None:
        """Respond with `AppendPending` to the appends whose timeout has passed."""
        state = self._state
        # With several voters, the commit depends on other nodes and may never happen. An append may
        # therefore time out once it is written, without waiting for the fsync.
        durable = (
            state.durable_head.last_id if state.can_commit_alone else state.written_head.last_id
        )
        committed = state.committed_id
        for append in self._waiters.pop_expired(state.now, durable=durable, committed=committed):
            self.respond_pending(append, out)

    def respond_pending(
        self,
        append: Append,
        out: list[Effect],
        *,
        reason_if_not_durable: InDoubtReason = InDoubtReason.DISK_FAILED,
    ) -> None:
        """Tell the client that its append is pending, and whether it could still be lost."""
        holders = self._replicas.urls_with_entry(append.last_id)
        in_doubt_reason = InDoubtReason.DEPOSED if self._leader.deposed_refusal() else None
        if not self._state.can_commit_alone and append.last_id > self._state.committed_id:
            in_doubt_reason = in_doubt_reason or InDoubtReason.NOT_COMMITTED
        if append.last_id > self._state.durable_head.last_id:
            in_doubt_reason = reason_if_not_durable
        # The entries of a replayed append may be from any epoch.
        has_stepped_down = self._leader.is_stopping and not self._state.can_commit_alone
        pending = AppendPending(
            append.first_id,
            append.last_id,
            append.required_copies,
            holders,
            append.is_replayed,
            in_doubt_reason,
            self._leader.epoch if has_stepped_down and not append.is_replayed else None,
        )
        out.append(AnswerAppend(append.event.request, pending))

    def respond_pending_if_deposed(self, out: list[Effect]) -> None:
        """Respond with `AppendPending` to all waiting appends if this leader was replaced."""
        if self._waiters.waiting and self._leader.deposed_refusal():
            self.respond_pending_to_all(out)

    def respond_pending_to_all(self, out: list[Effect]) -> None:
        """Respond with `AppendPending` to every waiting append."""
        for append in self._waiters.pop_all():
            self.respond_pending(append, out)


class AckWaiters:
    """The appends that wait for acknowledgements, in one min-heap per write concern.

    An acknowledgement checks only the top of each heap, so its cost does not grow with the number
    of clients that keep waiting.
    """

    def __init__(self) -> None:
        self.waiting: dict[RequestId, Append] = {}
        self._by_copies: dict[int, list[tuple[EntryId, RequestId]]] = {}
        self._deadlines: list[tuple[Tick, RequestId]] = []

    def add(self, append: Append) -> None:
        """Add a waiter. Waiters need not arrive in order of ids."""
        request = append.event.request
        self.waiting[request] = append
        heap = self._by_copies.get(append.required_copies)
        if heap is None:
            heap = self._by_copies[append.required_copies] = []
        heapq.heappush(heap, (append.last_id, request))
        if append.deadline is not None:
            heapq.heappush(self._deadlines, (append.deadline, request))

    def pop_acknowledged(self, acknowledged: Callable[[int], EntryId]) -> Iterator[Append]:
        """Remove and yield the waiters whose write concern is met.

        `acknowledged(copies)` is the highest id that `copies` nodes hold durably.
        """
        for copies, heap in self._by_copies.items():
            if not heap:
                continue
            acknowledged_through = acknowledged(copies)
            while heap and heap[0][0] <= acknowledged_through:
                append = self.waiting.pop(heapq.heappop(heap)[1], None)
                if append is not None:
                    if self._deadlines:
                        self._prune_deadlines()
                    yield append

    def pop_expired(self, now: Tick, *, durable: EntryId, committed: EntryId) -> Iterator[Append]:
        """Remove and yield the waiters whose deadline has passed and that are durable here.

        A timeout of 0 still waits for the commit. A waiter that is not durable yet has no known
        outcome, so it stays for the next call.
        """
        undecided = []
        while self._deadlines and self._deadlines[0][0] <= now:
            due = heapq.heappop(self._deadlines)
            append = self.waiting.get(due[1])
            if append is None:
                continue
            if append.last_id > (committed if append.event.timeout == 0 else durable):
                undecided.append(due)
                continue
            yield self._remove(append)
        for due in undecided:
            heapq.heappush(self._deadlines, due)

    def pop_all(self) -> Iterator[Append]:
        """Remove and yield every waiter."""
        for append in list(self.waiting.values()):
            yield self._remove(append)

    def abandon(self, request: RequestId) -> bool:
        """Forget a waiter whose client disconnected. Return whether it was waiting."""
        append = self.waiting.get(request)
        if append is None:
            return False
        self._remove(append)
        return True

    def _remove(self, append: Append) -> Append:
        del self.waiting[append.event.request]
        heap = self._by_copies[append.required_copies]
        if len(heap) > 2 * len(self.waiting) + 64:
            # Appends that complete early leave stale heap items. Drop them to bound memory.
            kept = [item for item in heap if item[1] in self.waiting]
            heapq.heapify(kept)
            self._by_copies[append.required_copies] = kept
        self._prune_deadlines()
        return append

    def _prune_deadlines(self) -> None:
        """Drop the deadlines of completed appends, to bound memory."""
        if len(self._deadlines) > 2 * len(self.waiting) + 64:
            self._deadlines = [due for due in self._deadlines if due[1] in self.waiting]
            heapq.heapify(self._deadlines)
