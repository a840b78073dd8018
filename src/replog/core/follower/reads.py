"""Decides when a read may proceed: follower reads, `min_id`, `max_lag` and the read index.

See rules R3, R7, R11 and R13 in docs/internals/protocol.md.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass

from replog.core.effects import AnswerRead, Effect, Send
from replog.core.events import ReadRequested, RequestId
from replog.core.failure_detector import FailureDetector, PeerHealth
from replog.core.messages import ReadIndexRequest, ReadIndexResponse
from replog.core.state import LinkPhase, RaftState
from replog.core.types import NO_ENTRY, EntryId, Tick, earliest_deadline, ticks

READ_INDEX_REQUEST_DELAY = ticks(0.05)
"""How long a read waits for a commit update before the follower requests a read index.

This is much longer than a sync, so that a busy cluster sends no such requests.
"""


class FollowerReads:
    """Tracks a follower's waiting reads and its replication lag.

    Attributes:
        caught_up_at: the last tick at which all entries that the leader had committed were visible
            here, under the log's newest id; None if that has not happened since this node started.
    """

    def __init__(self, state: RaftState, health: FailureDetector) -> None:
        self._state = state
        self._health = health
        self._plain_reads = PlainReadQueue()
        self._fresh_reads = FreshReads()
        self._has_leader_targets = False
        self._request_number = 0
        self._last_streaming_at = state.now
        self._request_sent_at: Tick | None = None
        self._next_request_at = state.now
        self._commit_sample: tuple[EntryId, Tick] | None = None
        self.caught_up_at: Tick | None = None

    @property
    def has_leader(self) -> bool:
        """Whether reads can expect commit updates from a leader.

        A live leader that is stuck in the handshake, waiting for an operator or for this node's
        disk, sends none. A stopping node no longer waits for any.
        """
        state = self._state
        is_alive = state.leader_link is not None and self._health.state is not PeerHealth.UNHEALTHY
        sends_updates = state.now - self._last_streaming_at < state.timeouts.unhealthy_after
        return is_alive and sends_updates and not state.is_stopping

    @property
    def lag(self) -> Tick | None:
        """Ticks since this node was last caught up with its leader."""
        return None if self.caught_up_at is None else Tick(self._state.now - self.caught_up_at)

    def handle_read(self, event: ReadRequested, out: list[Effect]) -> None:
        """Serve a read, or queue it until the entries already stored here are known committed."""
        state = self._state
        if not event.has_requirements:
            if not self.has_leader or self._state.visible_id >= state.intact_id:
                self._respond(event.request, out)
            else:
                self._plain_reads.add(event.request, state.intact_id, arrived=state.now)
            return
        is_lagging = self._exceeds_lag(event.max_lag)
        needs_read_index = event.is_linearizable or is_lagging
        if needs_read_index and not self._can_request_read_index:
            self._respond(event.request, out, is_fresh_enough=False)
            return
        target = state.intact_id if self.has_leader else NO_ENTRY
        self._has_leader_targets |= self.has_leader
        read = FreshRead(
            event.request,
            event.min_id,
            max(target, event.min_id),
            self._request_read_index(out) if needs_read_index else None,
            earliest_deadline(state.now, event.timeout, event.max_lag if is_lagging else None),
            event.max_lag,
            is_target_provisional=not self.has_leader,
        )
        self._fresh_reads.add(read)

    def _exceeds_lag(self, max_lag: Tick | None) -> bool:
        return max_lag is not None and (self.lag is None or self.lag > max_lag)

    def _serve_or_requeue(self, read: FreshRead, out: list[Effect]) -> None:
        """Serve a read whose target entry is visible, or requeue it if the data is too stale."""
        if read.is_target_provisional and self.has_leader:
            read.is_target_provisional = False
            read.target_id = max(read.target_id, self._state.intact_id)
            if read.target_id > self._state.visible_id:
                self._has_leader_targets = True
                self._fresh_reads.add(read)
                return
        if not self._exceeds_lag(read.max_lag):
            self._respond(read.request, out)
            return
        if not self._can_request_read_index:
            self._respond(read.request, out, is_fresh_enough=False)
            return
        assert read.max_lag is not None
        lag_deadline = Tick(self._state.now + read.max_lag)
        read.deadline = lag_deadline if read.deadline is None else min(read.deadline, lag_deadline)
        read.read_index_round = self._request_read_index(out)
        self._fresh_reads.add(read)

    @property
    def _can_request_read_index(self) -> bool:
        return self.has_leader and self._state.phase is LinkPhase.STREAMING

    @property
    def _lacks_log_id(self) -> bool:
        state = self._state
        return any(loss.epoch > state.durable_head.epoch for loss in state.leader_losses)

    def _request_read_index(self, out: list[Effect]) -> int:
        """Request a read index, and return the number of the request to wait for.

        Safety: a read never uses the request in flight. The leader may have responded to it before
        committing an entry that this read must see, so the read waits for the next request.

        The request also waits until this node has the log's newest id. The batch with that id may
        have no entries, so the node would count as caught up, and refuse the leader's cursors.
        """
        if self._request_sent_at is not None or self._lacks_log_id:
            return self._request_number + 1
        state = self._state
        assert state.leader_link is not None
        self._request_number += 1
        self._request_sent_at = state.now
        out.append(Send(state.leader_link, ReadIndexRequest(state.epoch, self._request_number)))
        return self._request_number

    def handle_read_index(self, response: ReadIndexResponse, out: list[Effect]) -> None:
        """Handle the leader's read index response."""
        if response.request_number != self._request_number or self._request_sent_at is None:
            return
        sent_at = self._request_sent_at
        self._request_sent_at = None
        if response.committed_id is None:
            self._fail_read_index_waiters(out)
            return
        self.record_leader_commit(response.committed_id, as_of=sent_at)
        self._fresh_reads.apply_read_index(response.request_number, response.committed_id)
        if self._fresh_reads.has_waiters_for_round(self._request_number + 1):
            self._request_read_index(out)

    def record_leader_commit(self, committed_id: EntryId, *, as_of: Tick) -> None:
        """Record that the leader's commit index was at most `committed_id` at local tick `as_of`.

        `as_of` is when this node sent the message that the leader responded to. Using the arrival
        time instead would make a follower on a slow link look fresher than it is.
        """
        if self._commit_sample is None:
            self._commit_sample = (committed_id, as_of)

    def serve_ready_reads(self, out: list[Effect]) -> None:
        """Update the lag and serve the reads that may proceed. Called after every event."""
        state = self._state
        if state.phase is LinkPhase.STREAMING:
            self._last_streaming_at = state.now
            sample = self._commit_sample
            if sample is not None and state.visible_id >= sample[0] and not self._lacks_log_id:
                self.caught_up_at = max(self.caught_up_at or sample[1], sample[1])
                self._commit_sample = None
        else:
            if state.phase not in {LinkPhase.PREPARING_REPORT, LinkPhase.PROBING}:
                self._last_streaming_at = state.now
            self._commit_sample = self._request_sent_at = None
        if not (self._plain_reads.targets or self._fresh_reads.waiting or self._has_leader_targets):
            return
        visible = state.visible_id
        if self._plain_reads.targets:
            reached = (
                self._plain_reads.pop_visible(visible)
                if self.has_leader
                else self._plain_reads.pop_all()
            )
            for request in reached:
                self._respond(request, out)
            self._serve_plain_reads(out)
        if self._has_leader_targets and not self.has_leader:
            # Without a leader there are no commit updates, so wait only for `min_id`.
            self._has_leader_targets = False
            self._fresh_reads.cap_awaited_ids(NO_ENTRY)
        if self._fresh_reads.waiting:
            if self._state.phase is not LinkPhase.STREAMING or not self.has_leader:
                self._fail_read_index_waiters(out)
            elif self._fresh_reads.has_waiters_for_round(self._request_number + 1):
                self._request_read_index(out)
            for read in self._fresh_reads.pop_visible(visible):
                self._serve_or_requeue(read, out)
            for request in self._fresh_reads.pop_expired(self._state.now):
                self._respond(request, out, is_fresh_enough=False)
            if self._state.is_stopping:
                for request in self._fresh_reads.pop_all():
                    self._respond(request, out, is_fresh_enough=False)

    def _serve_plain_reads(self, out: list[Effect]) -> None:
        """Serve the reads for which everything committed before their arrival is now visible.

        A commit update waits for the leader's sync. If that takes longer than
        `READ_INDEX_REQUEST_DELAY`, the follower requests a read index instead.
        """
        if self.caught_up_at is not None:
            for request in self._plain_reads.pop_arrived_before(self.caught_up_at):
                self._respond(request, out)
        oldest = self._plain_reads.oldest_arrival
        now = self._state.now
        is_due = oldest is not None and now >= max(
            Tick(oldest + READ_INDEX_REQUEST_DELAY), self._next_request_at
        )
        if (
            is_due
            and self._can_request_read_index
            and self._commit_sample is None
            and self._request_sent_at is None
        ):
            self._next_request_at = Tick(now + READ_INDEX_REQUEST_DELAY)
            self._request_read_index(out)

    def _fail_read_index_waiters(self, out: list[Effect]) -> None:
        """Fail the reads that wait for a read index, because no leader can supply one."""
        self._request_sent_at = None
        for request in self._fresh_reads.pop_read_index_waiters():
            self._respond(request, out, is_fresh_enough=False)

    def cap_awaited_ids(self, intact_id: EntryId) -> None:
        """Stop reads from waiting for entries after `intact_id`, which are lost or corrupt."""
        if intact_id < self._state.applied_id:
            # Visible entries were removed, so this node is behind again.
            self.caught_up_at = None
        self._plain_reads.cap_awaited_ids(intact_id)
        self._fresh_reads.cap_awaited_ids(intact_id)

    def handle_damage_found(self, intact_id: EntryId) -> None:
        """Record that this node is no longer caught up, because corruption hides some entries."""
        self.cap_awaited_ids(intact_id)
        self.caught_up_at = None

    def abandon(self, request: RequestId) -> None:
        """Forget a read whose client disconnected."""
        self._plain_reads.abandon(request)
        self._fresh_reads.abandon(request)

    def _respond(
        self, request: RequestId, out: list[Effect], *, is_fresh_enough: bool = True
    ) -> None:
        has_leader = self.has_leader and self._state.is_member
        out.append(
            AnswerRead(request, self._state.visible_id, has_leader, is_fresh_enough, self.lag)
        )


# --- reads that wait ---------------------------------------------------------------------------


class PlainReadQueue:
    """A queue of follower reads without freshness options that wait for a commit update."""

    def __init__(self) -> None:
        self.targets: OrderedDict[RequestId, EntryId] = OrderedDict()
        self._arrival_ticks: dict[RequestId, Tick] = {}

    @property
    def oldest_arrival(self) -> Tick | None:
        """The arrival tick of the oldest waiting read."""
        first = next(iter(self.targets), None)
        return None if first is None else self._arrival_ticks[first]

    def add(self, request: RequestId, target: EntryId, *, arrived: Tick) -> None:
        """Queue `request` until `target` is visible. `target` and `arrived` must not decrease."""
        self.targets[request] = target
        self._arrival_ticks[request] = arrived

    def pop_visible(self, visible_id: EntryId) -> Iterator[RequestId]:
        """Remove and yield the reads that wait for an id at or below `visible_id`."""
        while self.targets:
            request = next(iter(self.targets))
            if self.targets[request] > visible_id:
                return
            self.abandon(request)
            yield request

    def pop_arrived_before(self, caught_up_at: Tick) -> Iterator[RequestId]:
        """Remove and yield the reads that arrived before this node was last caught up."""
        while self.targets:
            request = next(iter(self.targets))
            if self._arrival_ticks[request] >= caught_up_at:
                return
            self.abandon(request)
            yield request

    def pop_all(self) -> Iterator[RequestId]:
        """Remove and yield every read."""
        while self.targets:
            request = next(iter(self.targets))
            self.abandon(request)
            yield request

    def cap_awaited_ids(self, durable: EntryId) -> None:
        """Make every read wait at most for `durable`, the end of the truncated log."""
        for request, target in self.targets.items():
            self.targets[request] = min(target, durable)

    def abandon(self, request: RequestId) -> None:
        """Forget a read, if it is waiting."""
        self.targets.pop(request, None)
        self._arrival_ticks.pop(request, None)


@dataclass(slots=True)
class FreshRead:
    """A read with a freshness requirement: `min_id`, `max_lag` or linearizability.

    Attributes:
        required_id: the id that the client requires: its `min_id`, or the read index if that is
            higher.
        target_id: the id that must be visible before the read proceeds: `required_id`, and any
            entry that may have been acknowledged when the read arrived.
        read_index_round: the number of the read index request or leader check that it awaits, if
            any.
        deadline: when the read fails; None for no limit.
        max_lag: the highest lag allowed when the read is served; None for no limit.
        is_target_provisional: `target_id` may be too low, because there was no leader or the log
            was corrupt at some point since the read arrived.
    """

    request: RequestId
    required_id: EntryId
    target_id: EntryId
    read_index_round: int | None
    deadline: Tick | None
    max_lag: Tick | None = None
    is_target_provisional: bool = False


class FreshReads:
    """The waiting reads with a freshness requirement, indexed by id, deadline and round."""

    def __init__(self) -> None:
        self.waiting: dict[RequestId, FreshRead] = {}
        self._by_target_id: list[tuple[EntryId, RequestId]] = []
        self._by_deadline: list[tuple[Tick, RequestId]] = []
        self._by_round: dict[int, list[RequestId]] = {}

    def add(self, read: FreshRead) -> None:
        self.waiting[read.request] = read
        if read.deadline is not None:
            heapq.heappush(self._by_deadline, (read.deadline, read.request))
        if read.read_index_round is None:
            heapq.heappush(self._by_target_id, (read.target_id, read.request))
        else:
            self._by_round.setdefault(read.read_index_round, []).append(read.request)

    def has_waiters_for_round(self, round_number: int) -> bool:
        """Return whether any read waits for the read index of this round."""
        return round_number in self._by_round

    def apply_read_index(self, round_number: int, committed_id: EntryId) -> None:
        """Make the reads that waited for this round wait for its read index, `committed_id`."""
        for request in self._by_round.pop(round_number, ()):
            read = self.waiting.get(request)
            if read is not None:
                read.read_index_round = None
                read.required_id = read.target_id = max(read.required_id, committed_id)
                heapq.heappush(self._by_target_id, (read.target_id, request))

    def pop_visible(self, visible_id: EntryId) -> list[FreshRead]:
        """Remove and return the reads that wait for an id at or below `visible_id`."""
        reads = []
        while self._by_target_id and self._by_target_id[0][0] <= visible_id:
            read = self.waiting.pop(heapq.heappop(self._by_target_id)[1], None)
            if read is not None:
                self._prune_heaps()
                reads.append(read)
        return reads

    def pop_expired(self, now: Tick) -> Iterator[RequestId]:
        """Remove and yield the reads whose deadline has passed."""
        while self._by_deadline and self._by_deadline[0][0] <= now:
            request = heapq.heappop(self._by_deadline)[1]
            if self.waiting.pop(request, None) is not None:
                self._prune_heaps()
                yield request

    def cap_awaited_ids(self, intact_id: EntryId) -> None:
        """Cap the id that each read waits for at `intact_id`, but never below its `required_id`."""
        for read in self.waiting.values():
            read.target_id = max(read.required_id, min(read.target_id, intact_id))
            read.is_target_provisional = True
        known = [read for read in self.waiting.values() if read.read_index_round is None]
        self._by_target_id = [(read.target_id, read.request) for read in known]
        heapq.heapify(self._by_target_id)

    def pop_read_index_waiters(self) -> Iterator[RequestId]:
        """Remove and yield the reads that wait for a read index."""
        for requests in self._by_round.values():
            for request in requests:
                if self.waiting.pop(request, None) is not None:
                    yield request
        self._by_round.clear()

    def pop_all(self) -> Iterator[RequestId]:
        """Remove and yield every read."""
        waiting = self.waiting
        self.waiting = {}
        self._prune_heaps()
        self._by_round.clear()
        yield from waiting

    def abandon(self, request: RequestId) -> None:
        """Forget a read whose client disconnected."""
        if self.waiting.pop(request, None) is not None:
            self._prune_heaps()

    def _prune_heaps(self) -> None:
        """Drop the items of finished reads, to bound memory."""
        limit = 2 * len(self.waiting) + 64
        if len(self._by_target_id) > limit:
            self._by_target_id = [item for item in self._by_target_id if item[1] in self.waiting]
            heapq.heapify(self._by_target_id)
        if len(self._by_deadline) > limit:
            self._by_deadline = [due for due in self._by_deadline if due[1] in self.waiting]
            heapq.heapify(self._by_deadline)
        for requests in self._by_round.values():
            if len(requests) > limit:
                requests[:] = [request for request in requests if request in self.waiting]
