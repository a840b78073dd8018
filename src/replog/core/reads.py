"""When a read may go on: what is committed, and what its client asks for beyond it (P4, R7).

PURE.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass

from replog.core.effects import AnswerRead, Effect, Send
from replog.core.events import ReadRequested, RequestId
from replog.core.failure_detector import UNHEALTHY_AFTER, FailureDetector, Health
from replog.core.messages import ReadIndexRequest, ReadIndexResponse
from replog.core.state import LinkPhase, RaftState
from replog.core.types import NO_ENTRY, EntryId, Tick, earliest_deadline, ticks

ASK_AFTER = ticks(0.05)
"""How long a read waits for news before the master is asked what is committed: far longer than
a sync takes, so that under load nobody asks."""


class FollowerReads:
    """The reads of a secondary, and how long ago it was level with its master.

    Attributes:
        level_at: when this node showed everything that its master had committed, last; None
            where it never did since it started. In monotonic time (R11: no wall clock decides).
    """

    def __init__(self, state: RaftState, health: FailureDetector) -> None:
        self._state = state
        self._health = health
        self._waiting = WaitingReads()
        self._fresh = FreshReads()
        self._has_targets = False
        self._barrier = 0
        self._taken_up_at = state.now
        self._asked_at: Tick | None = None
        self._ask_again_at = state.now
        self._heard: tuple[EntryId, Tick] | None = None
        self.level_at: Tick | None = None

    @property
    def has_master(self) -> bool:
        """Whether a master is linked and gave a sign of life lately (P4, R11).

        One that does not take this log up, as it waits for an operator or for this node's disk,
        gives no news either, for however long it lives. A stopping node waits for none any more.
        """
        state = self._state
        is_alive = state.link is not None and self._health.state is not Health.UNHEALTHY
        gives_news = state.now - self._taken_up_at < UNHEALTHY_AFTER
        return is_alive and gives_news and not state.is_stopping

    @property
    def lag(self) -> Tick | None:
        """Ticks since this node was level with its master."""
        return None if self.level_at is None else Tick(self._state.now - self.level_at)

    def requested(self, event: ReadRequested, out: list[Effect]) -> None:
        """Show what is committed; wait while more may have been acknowledged (R7, P4)."""
        state = self._state
        asks_more = event.min_id or event.is_linearizable or event.max_lag is not None
        if not asks_more:
            if not self.has_master or self._state.visible >= state.good_id:
                self._answer(event.request, out)
            else:
                self._waiting.add(event.request, state.good_id, arrived=state.now)
            return
        is_late = self._is_late(event.max_lag)
        asks_master = event.is_linearizable or is_late
        if asks_master and not self._can_ask:
            self._answer(event.request, out, is_met=False)
            return
        target = state.good_id if self.has_master else NO_ENTRY
        self._has_targets |= self.has_master
        read = FreshRead(
            event.request,
            event.min_id,
            max(target, event.min_id),
            self._ask(out) if asks_master else None,
            earliest_deadline(state.now, event.timeout, event.max_lag if is_late else None),
            event.max_lag,
            is_alone=not self.has_master,
        )
        self._fresh.add(read)

    def _is_late(self, max_lag: Tick | None) -> bool:
        return max_lag is not None and (self.lag is None or self.lag > max_lag)

    def _reached(self, read: FreshRead, out: list[Effect]) -> None:
        """Answer a read that shows what it waited for; it may have waited too long for its lag."""
        if read.is_alone and self.has_master:
            read.is_alone, read.needed = False, max(read.needed, self._state.good_id)
            if read.needed > self._state.visible:
                self._has_targets = True
                self._fresh.add(read)
                return
        if not self._is_late(read.max_lag):
            self._answer(read.request, out)
            return
        if not self._can_ask:
            self._answer(read.request, out, is_met=False)
            return
        assert read.max_lag is not None
        soon = Tick(self._state.now + read.max_lag)
        read.deadline = soon if read.deadline is None else min(read.deadline, soon)
        read.barrier = self._ask(out)
        self._fresh.add(read)

    @property
    def _can_ask(self) -> bool:
        return self.has_master and self._state.phase is LinkPhase.STREAMING

    def _ask(self, out: list[Effect]) -> int:
        """Ask the master what is committed; return the number of the question.

        One question is on its way at a time: what it was asked before a read arrived says
        nothing about that read, so that one joins the next.
        """
        if self._asked_at is not None:
            return self._barrier + 1
        state = self._state
        assert state.link is not None
        self._barrier += 1
        self._asked_at = state.now
        out.append(Send(state.link, ReadIndexRequest(state.epoch, self._barrier)))
        return self._barrier

    def marked(self, mark: ReadIndexResponse, out: list[Effect]) -> None:
        """The master's answer: what it had committed when it was asked, or later."""
        if mark.number != self._barrier or self._asked_at is None:
            return
        asked_at, self._asked_at = self._asked_at, None
        if mark.committed_id is None:
            self._give_up(out)
            return
        self.heard(mark.committed_id, at=asked_at)
        self._fresh.marked(mark.number, mark.committed_id)
        if self._fresh.awaits(self._barrier + 1):
            self._ask(out)

    def heard(self, committed_id: EntryId, *, at: Tick) -> None:
        """The master had committed no more than that at `at`, a tick of this node.

        What it says was true when it said it, not when it arrived: `at` was on its way there
        before it spoke.
        """
        if self._heard is None:
            self._heard = (committed_id, at)

    def advance(self, out: list[Effect]) -> None:
        """Let reads go on that may, after whatever happened."""
        state = self._state
        if state.phase is LinkPhase.STREAMING:
            self._taken_up_at = state.now
            if self._heard is not None and state.visible >= self._heard[0]:
                self.level_at = max(self.level_at or self._heard[1], self._heard[1])
                self._heard = None
        else:
            if state.phase not in {LinkPhase.JOINING, LinkPhase.PROVING}:
                self._taken_up_at = state.now
            self._heard = self._asked_at = None
        if not (self._waiting.targets or self._fresh.waiting or self._has_targets):
            return
        visible = state.visible
        if self._waiting.targets:
            reached = self._waiting.reached(visible) if self.has_master else self._waiting.all()
            for request in reached:
                self._answer(request, out)
            self._release(out)
        if self._has_targets and not self.has_master:
            # As any read: what else was acknowledged will not be known without a master (P4).
            self._has_targets = False
            self._fresh.clip(NO_ENTRY)
        if self._fresh.waiting:
            if self._state.phase is not LinkPhase.STREAMING or not self.has_master:
                self._give_up(out)
            for read in self._fresh.reached(visible):
                self._reached(read, out)
            for request in self._fresh.expired(self._state.now):
                self._answer(request, out, is_met=False)
            if self._state.is_stopping:
                for request in self._fresh.all():
                    self._answer(request, out, is_met=False)

    def _release(self, out: list[Effect]) -> None:
        """Let reads go on that show all that was committed when they arrived, though more is here.

        News of that comes with the next batch, or when the master's disk is done with one; a
        disk that takes seconds is not waited for, but the master is asked.
        """
        if self.level_at is not None:
            for request in self._waiting.arrived_before(self.level_at):
                self._answer(request, out)
        oldest, now = self._waiting.oldest, self._state.now
        is_due = oldest is not None and now >= max(Tick(oldest + ASK_AFTER), self._ask_again_at)
        if is_due and self._can_ask and self._heard is None and self._asked_at is None:
            self._ask_again_at = Tick(now + ASK_AFTER)
            self._ask(out)

    def _give_up(self, out: list[Effect]) -> None:
        """There is no master to ask: who waits for its word will not get it."""
        self._asked_at = None
        for request in self._fresh.unanswerable():
            self._answer(request, out, is_met=False)

    def clip(self, good_id: EntryId) -> None:
        """The log goes no further than that now: nobody waits for what is gone (R3, R13)."""
        if good_id < self._state.shown:  # all was trimmed: it is level with nobody any more
            self.level_at = None
        self._waiting.clip(good_id)
        self._fresh.clip(good_id)

    def damaged(self, good_id: EntryId) -> None:
        """Less is shown than was: this node is not level with anybody any more (R13)."""
        self.clip(good_id)
        self.level_at = None

    def abandon(self, request: RequestId) -> None:
        """The client hung up."""
        self._waiting.abandon(request)
        self._fresh.abandon(request)

    def _answer(self, request: RequestId, out: list[Effect], *, is_met: bool = True) -> None:
        has_master = self.has_master and self._state.is_member
        out.append(AnswerRead(request, self._state.visible, has_master, is_met, self.lag))


# --- reads that wait ---------------------------------------------------------------------------


class WaitingReads:
    """The waiting reads, in the order in which they arrived, and so of the ids they wait for."""

    def __init__(self) -> None:
        self.targets: OrderedDict[RequestId, EntryId] = OrderedDict()
        self._arrived: dict[RequestId, Tick] = {}

    @property
    def oldest(self) -> Tick | None:
        """When the read arrived that has waited longest."""
        first = next(iter(self.targets), None)
        return None if first is None else self._arrived[first]

    def add(self, request: RequestId, target: EntryId, *, arrived: Tick) -> None:
        """Let `request` wait until `target` is shown; both ascend from call to call."""
        self.targets[request] = target
        self._arrived[request] = arrived

    def reached(self, shown: EntryId) -> Iterator[RequestId]:
        """Remove and yield the reads that wait for nothing beyond `shown`."""
        while self.targets:
            request = next(iter(self.targets))
            if self.targets[request] > shown:
                return
            self.abandon(request)
            yield request

    def arrived_before(self, level_at: Tick) -> Iterator[RequestId]:
        """Remove and yield the reads that arrived before everything committed was shown."""
        while self.targets:
            request = next(iter(self.targets))
            if self._arrived[request] >= level_at:
                return
            self.abandon(request)
            yield request

    def all(self) -> Iterator[RequestId]:
        """Remove and yield every read: what they wait for will not be known."""
        while self.targets:
            request = next(iter(self.targets))
            self.abandon(request)
            yield request

    def clip(self, durable: EntryId) -> None:
        """The log was cut back to `durable`: nobody waits for what is gone (R3)."""
        for request, target in self.targets.items():
            self.targets[request] = min(target, durable)

    def abandon(self, request: RequestId) -> None:
        """Forget a read whose client hung up."""
        self.targets.pop(request, None)
        self._arrived.pop(request, None)


@dataclass(slots=True)
class FreshRead:
    """A read that asks for more than what is committed here.

    Attributes:
        asked: the client asks for it: its `min_id`, or what the master called committed since.
        needed: this node shows it before the read goes on: that, and what may have been
            acknowledged when it came (P4).
        barrier: number of the question to the master whose answer is awaited; None for none.
        deadline: when it is given up as not met; None waits without limit.
        max_lag: how long ago this node may have been level when it is answered; None for any.
        is_alone: no master was there, when it came or since, who knew what else was acknowledged.
    """

    request: RequestId
    asked: EntryId
    needed: EntryId
    barrier: int | None
    deadline: Tick | None
    max_lag: Tick | None = None
    is_alone: bool = False


class FreshReads:
    """The waiting reads that ask for more, however many: each event looks at who is due."""

    def __init__(self) -> None:
        self.waiting: dict[RequestId, FreshRead] = {}
        self._by_id: list[tuple[EntryId, RequestId]] = []
        self._by_deadline: list[tuple[Tick, RequestId]] = []
        self._by_barrier: dict[int, list[RequestId]] = {}

    def add(self, read: FreshRead) -> None:
        """Take a read in."""
        self.waiting[read.request] = read
        if read.deadline is not None:
            heapq.heappush(self._by_deadline, (read.deadline, read.request))
        if read.barrier is None:
            heapq.heappush(self._by_id, (read.needed, read.request))
        else:
            self._by_barrier.setdefault(read.barrier, []).append(read.request)

    def awaits(self, barrier: int) -> bool:
        """Whether somebody waits for the answer to this question."""
        return barrier in self._by_barrier

    def marked(self, barrier: int, committed_id: EntryId) -> None:
        """The master has said what is committed: that much must be shown, and no more (P4)."""
        for request in self._by_barrier.pop(barrier, ()):
            read = self.waiting.get(request)
            if read is not None:
                read.barrier = None
                read.asked = read.needed = max(read.asked, committed_id)
                heapq.heappush(self._by_id, (read.needed, request))

    def reached(self, shown: EntryId) -> list[FreshRead]:
        """Remove and return the reads that wait for nothing beyond `shown`."""
        reads = []
        while self._by_id and self._by_id[0][0] <= shown:
            read = self.waiting.pop(heapq.heappop(self._by_id)[1], None)
            if read is not None:
                self._sweep()
                reads.append(read)
        return reads

    def expired(self, now: Tick) -> Iterator[RequestId]:
        """Remove and yield the reads that have waited long enough."""
        while self._by_deadline and self._by_deadline[0][0] <= now:
            request = heapq.heappop(self._by_deadline)[1]
            if self.waiting.pop(request, None) is not None:
                self._sweep()
                yield request

    def clip(self, good_id: EntryId) -> None:
        """Nobody waits for more than that but who asked for it: it is gone, or never known."""
        for read in self.waiting.values():
            read.needed, read.is_alone = max(read.asked, min(read.needed, good_id)), True
        known = [read for read in self.waiting.values() if read.barrier is None]
        self._by_id = [(read.needed, read.request) for read in known]
        heapq.heapify(self._by_id)

    def unanswerable(self) -> Iterator[RequestId]:
        """Remove and yield the reads that wait for a word of the master: there is none."""
        for requests in self._by_barrier.values():
            for request in requests:
                if self.waiting.pop(request, None) is not None:
                    yield request
        self._by_barrier.clear()

    def all(self) -> Iterator[RequestId]:
        """Remove and yield every read."""
        waiting, self.waiting = self.waiting, {}
        self._sweep()
        self._by_barrier.clear()
        yield from waiting

    def abandon(self, request: RequestId) -> None:
        """Forget a read whose client hung up."""
        if self.waiting.pop(request, None) is not None:
            self._sweep()

    def _sweep(self) -> None:
        """Drop places of reads that are gone, before they add up (P10)."""
        limit = 2 * len(self.waiting) + 64
        if len(self._by_id) > limit:
            self._by_id = [place for place in self._by_id if place[1] in self.waiting]
            heapq.heapify(self._by_id)
        if len(self._by_deadline) > limit:
            self._by_deadline = [due for due in self._by_deadline if due[1] in self.waiting]
            heapq.heapify(self._by_deadline)
