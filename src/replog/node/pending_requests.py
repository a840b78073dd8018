"""The requests of clients that wait for the core: appends, receipts, reads.

SHELL. Each one is an event with a number, and a future that its answer fulfils.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from itertools import count
from math import inf
from typing import Final, Protocol

from msgspec.structs import replace

from replog.core.consumers import ConsumerCommand, Outcome
from replog.core.effects import AnswerRead, AppendOutcome, Pending, RefusalReason, Refused, Stored
from replog.core.errors import ReplogError
from replog.core.events import (
    AcksAwaited,
    AppendRequested,
    AppendsRequested,
    ConsumerRequested,
    Event,
    ReadRequested,
    RequestAbandoned,
    RequestId,
)
from replog.core.leader import Leader
from replog.core.topics import Condition
from replog.core.types import NO_ENTRY, TICK_S, EntryId, Tick, ticks
from replog.core.write_concern import WriteConcern
from replog.node.status import BatchOfEntry, Freshness, Holder, ReadPoint, Receipt
from replog.storage.batches import BatchSpan
from replog.storage.format import format_time

_log = logging.getLogger("replog.node")


_OF_THE_REQUEST = frozenset(
    {
        RefusalReason.BAD_WRITE_CONCERN,
        RefusalReason.UNKNOWN_ID,
        RefusalReason.PRECONDITION_FAILED,
        RefusalReason.KEY_REUSED,
        RefusalReason.TOO_LARGE,
    }
)
"""Refusals that are the client's to mend: nothing for an operator to do."""

_STORED = (Stored, Pending)


Answered = Callable[[AppendOutcome | None], None]
"""Takes the outcome of an append; None where the node fails and nobody knows it any more."""


GATHERING_S_MAX: Final = 0.005
"""After so long appends are handed over though more arrive: as many as clients usually are
answered together come within 1 ms on a quick machine, and within 3 on a busy one."""


EMPTY_TURNS_MAX: Final = 30
"""Turns of the loop, some tenths of a millisecond together, that are waited for the others."""

GATHERED_ENTRIES_MAX: Final = 64
"""An append of more messages is worth a batch of its own: the nodes work on it while the next
one is read. Four clients with a thousand entries each lost a tenth by being gathered."""


class Begin(Protocol):
    """Begins a request whose outcome is that of an append."""

    def __call__(self, *, answered: Answered) -> RequestId: ...


class NodeFailedError(ReplogError):
    """The node ends over a defect, or its disk, and does not know what to answer."""


class PendingRequests:
    """Who waits for an answer of this node.

    Outcomes are told after the step that brought them, all of a batch in one turn of the loop:
    what the step wants done for the next batch comes first.

    Attributes:
        answered_at: when an append was answered last, by the loop's clock.
    """

    answered_at = -inf

    def __init__(
        self, handle: Callable[[Event], None], *, measured: Callable[[float, int], None]
    ) -> None:
        """Args: measured: takes the seconds of an append, and how many were answered with it."""
        self._failure: NodeFailedError | None = None
        self._handle = handle
        self._loop = asyncio.get_running_loop()
        self._ids = map(RequestId, count(1))
        self._measured = measured
        self._appends: dict[RequestId, tuple[Answered, float | None]] = {}
        """With the time at which an append came; None for a receipt."""
        self._arrived: list[AppendRequested] = []
        self._arrived_at = 0.0  # the first of them
        self._gathered = 0
        self._gathers_until = 0.0
        self._together = 1  # when appends were last handed over
        self._empty_turns = 0
        self._outcomes: deque[tuple[RequestId, AppendOutcome | None]] = deque()
        self._reads: dict[RequestId, asyncio.Future[ReadPoint]] = {}
        self._consumers: dict[RequestId, asyncio.Future[Outcome | Refused]] = {}
        self._timed: set[RequestId] = set()

    @property
    def is_timed(self) -> bool:
        """Whether somebody waits for a time that is due to the hundredth of a second."""
        return bool(self._timed)

    @property
    def waiting_longest(self) -> RequestId | None:
        """Who has waited longest for the outcome of an append, if somebody does."""
        return next(iter(self._appends), None)

    # --- asking -------------------------------------------------------------------------

    def begin_append(
        self,
        messages: tuple[bytes, ...],
        *,
        keys: tuple[str | None, ...] = (),
        expect: Condition | None = None,
        concern: WriteConcern | None = None,
        timeout_s: float | None = None,
        answered: Answered,
        topics: tuple[str | None, ...] = (),
        author: str | None = None,
    ) -> RequestId:
        """See `Node.begin_append`."""
        request = next(self._ids)
        timeout = None if timeout_s is None else ticks(timeout_s)
        append = AppendRequested(request, messages, concern, timeout, keys, expect, topics, author)
        if not self._arrived:
            self._arrived_at = self._loop.time()
        waiting = answered, self._arrived_at
        is_simple = timeout is None and self._failure is None
        if is_simple or self._is_waiting(request, waiting, is_timed=timeout is not None):
            self._appends[request] = waiting
            self._arrived.append(append)
            if len(messages) > GATHERED_ENTRIES_MAX:
                self._hand_over()
            elif len(self._arrived) == 1:
                is_alone = self._together == len(self._appends) == 1
                self._gathered = int(is_alone)
                self._gathers_until = self._arrived_at + GATHERING_S_MAX
                self._loop.call_soon(self._gather)
        return request

    def _gather(self) -> None:
        """Let appends that arrive at the same time make one batch.

        Clients that were answered together ask again together, one after another: the core
        hears of all at the first turn of the loop that brings no further one, or some turns later
        where fewer have come than the last time. Handed over one by one, the first would make a
        batch of its own, and the others wait for its sync.
        Only a lone client, which came alone the last time as well, waits for no empty turn.
        """
        count = len(self._arrived)
        is_more = count > self._gathered
        self._empty_turns = 0 if is_more else self._empty_turns + 1
        may_wait = is_more or (count < self._together and self._empty_turns < EMPTY_TURNS_MAX)
        if may_wait and self._loop.time() < self._gathers_until:
            self._gathered = count
            self._loop.call_soon(self._gather)
        else:
            self._hand_over()

    def _hand_over(self) -> None:
        arrived, self._arrived = self._arrived, []
        if not arrived:
            return  # a long append took them along
        appends = tuple([append for append in arrived if append.request in self._appends])
        self._together = len(appends)
        if len(appends) == 1:
            self._handle(appends[0])
        elif appends:
            self._handle(AppendsRequested(appends))

    def begin_acks(
        self,
        id: EntryId,
        *,
        concern: WriteConcern | None,
        timeout_s: float | None,
        answered: Answered,
    ) -> RequestId:
        """Have the outcome told as that of an append of the stored entry `id` (P2)."""
        request = next(self._ids)
        timeout = None if timeout_s is None else ticks(timeout_s)
        event = AcksAwaited(request, id, concern, timeout)
        if self._is_waiting(request, (answered, None), is_timed=timeout is not None):
            self._handle(event)
        return request

    def _is_waiting(
        self, request: RequestId, waiting: tuple[Answered, float | None], *, is_timed: bool
    ) -> bool:
        """Let `request` wait for the core's answer; False where there is no core any more."""
        self._appends[request] = waiting
        if self._failure is not None:
            refused = Refused(RefusalReason.STOPPING, "the node is stopping; nothing was stored")
            self._tell_later(request, refused)
            return False
        if is_timed:
            self._timed.add(request)
        return True

    def abandon(self, request: RequestId) -> None:
        """Its client hung up: it is told nothing more. What is stored stays stored."""
        if self._appends.pop(request, None) is not None:
            self._timed.discard(request)
            self._handle(RequestAbandoned(request))

    async def outcome(self, begin: Begin) -> AppendOutcome:
        """Begin and wait for what comes of it; who is cancelled has hung up.

        Raises: NodeFailedError.
        """
        waiting: asyncio.Future[AppendOutcome | None] = self._loop.create_future()

        def answered(outcome: AppendOutcome | None) -> None:
            if not waiting.done():
                waiting.set_result(outcome)

        request = begin(answered=answered)
        try:
            outcome = await waiting
        finally:
            self.abandon(request)
        if outcome is None:
            raise self._failure or NodeFailedError("the node is stopping after an internal error")
        return outcome

    async def read_point(self, freshness: Freshness) -> ReadPoint:
        """See `Node.read_point`."""
        if self._failure is not None:
            raise self._failure
        request = next(self._ids)
        max_lag, timeout = freshness.max_lag_s, freshness.timeout_s
        event = ReadRequested(
            request,
            freshness.min_id,
            freshness.is_linearizable,
            None if max_lag is None else ticks(max_lag),
            None if timeout is None else ticks(timeout),
        )
        waiting: asyncio.Future[ReadPoint] = self._loop.create_future()
        self._reads[request] = waiting
        if timeout is not None or max_lag is not None:
            self._timed.add(request)
        try:
            self._handle(event)
            return await waiting
        finally:
            self._timed.discard(request)
            if self._reads.pop(request, None) is not None:
                self._handle(RequestAbandoned(request))

    def read_point_now(self) -> ReadPoint | None:
        """Return what `read_point` does, where the core says it at once; else None."""
        if self._failure is not None:
            return None
        request = next(self._ids)
        waiting: asyncio.Future[ReadPoint] = self._loop.create_future()
        self._reads[request] = waiting
        self._handle(ReadRequested(request, NO_ENTRY, False, None, None))  # noqa: FBT003
        if waiting.done():
            return waiting.result()
        del self._reads[request]
        self._handle(RequestAbandoned(request))
        return None

    async def consumer(
        self, name: str, wish: ConsumerCommand, old_id: EntryId
    ) -> Outcome | Refused:
        """See `Node.ask_for_consumer`."""
        if self._failure is not None:
            raise self._failure
        request = next(self._ids)
        waiting: asyncio.Future[Outcome | Refused] = self._loop.create_future()
        self._consumers[request] = waiting
        try:
            self._handle(ConsumerRequested(request, name, wish, old_id))
            return await waiting
        finally:
            del self._consumers[request]

    # --- answering ----------------------------------------------------------------------

    def answer_append(self, request: RequestId, outcome: AppendOutcome) -> None:
        """Give the outcome to who waits for it, if anybody still does."""
        if isinstance(outcome, Refused):
            reason = outcome.reason
            level = logging.INFO if reason in _OF_THE_REQUEST else logging.WARNING
            _log.log(level, "append refused: %s", outcome.detail, extra={"reason": reason.value})
        self._tell_later(request, outcome)

    def _tell_later(self, request: RequestId, outcome: AppendOutcome | None) -> None:
        if not self._outcomes:
            self.answered_at = self._loop.time()
            self._loop.call_soon(self._tell)
        self._outcomes.append((request, outcome))

    def _tell(self) -> None:
        outcomes, stored, took_s = self._outcomes, 0, 0.0
        try:
            while outcomes:
                request, outcome = outcomes.popleft()
                waiting = self._appends.pop(request, None)
                if waiting is None:
                    continue
                self._timed.discard(request)
                answered, arrived_at = waiting
                if arrived_at is not None and isinstance(outcome, _STORED):
                    if not stored:  # appends that are answered together mostly came together
                        took_s = self._loop.time() - arrived_at
                    stored += 1
                answered(outcome)
            if stored:
                self._measured(took_s, stored)
        finally:
            if outcomes:  # telling one met a defect, which is not the others'
                self._loop.call_soon(self._tell)

    def answer_read(self, answer: AnswerRead) -> None:
        """Let a read go on, if anybody still waits for it."""
        waiting = self._reads.pop(answer.request, None)
        if waiting is not None and not waiting.done():
            lag_s = None if answer.lag is None else answer.lag * TICK_S
            waiting.set_result(
                ReadPoint(answer.committed_id, answer.has_master, answer.is_met, lag_s)
            )

    def answer_consumer(self, request: RequestId, outcome: Outcome | Refused) -> None:
        """Tell what became of a wish, if anybody still waits for that."""
        waiting = self._consumers.get(request)
        if waiting is not None and not waiting.done():
            waiting.set_result(outcome)

    def fail_read(self, request: RequestId, reason: str) -> None:
        """The node ends, and must not show any more what this read is to show."""
        waiting = self._reads.pop(request, None)
        if waiting is not None and not waiting.done():
            waiting.set_exception(NodeFailedError(reason))

    def give_up(self, reason: str) -> None:
        """The core is gone, and its answers with it: who waits gets a `NodeFailedError`.

        What it knew of ids cannot be trusted after a defect, so that nobody is told one: an
        append that waits may be stored or not. One that comes from now on is not.
        """
        self._failure = NodeFailedError(reason)
        self._arrived.clear()
        for request in self._appends:
            self._tell_later(request, None)
        futures: list[asyncio.Future[ReadPoint] | asyncio.Future[Outcome | Refused]]
        futures = [*self._reads.values(), *self._consumers.values()]
        for waiting in futures:
            if not waiting.done():
                waiting.set_exception(NodeFailedError(reason))
                waiting.exception()  # the one whose event was the defect does not come to look
        self._reads.clear()


# --- receipts: which nodes hold an entry, as the master can tell ----------------------------------
#
# Ticks become times of day here, for people: nothing is decided by them.

TICK_MS: Final = round(TICK_S * 1000)
CLOCK_WAS_SET_MS: Final = 1000
"""A wall clock that is so far from where it was expected was set; what is less is a tick that
came late."""


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


class TickClock:
    """Tells when ticks were: of one tick the same whenever it is asked, until the clock is set."""

    def __init__(self, wall_ms: Callable[[], int] = _wall_ms) -> None:
        """Args: wall_ms: the time of day, in milliseconds of Unix."""
        self._wall_ms = wall_ms
        self._origin_ms: int | None = None

    def of(self, tick: Tick, *, now: Tick) -> str:
        """Return the time of day of `tick`, RFC 3339, as the clock is at the tick `now`."""
        origin_ms = self._wall_ms() - now * TICK_MS
        if self._origin_ms is None or abs(origin_ms - self._origin_ms) > CLOCK_WAS_SET_MS:
            self._origin_ms = origin_ms
        return format_time(self._origin_ms + tick * TICK_MS).decode()


def holders(core: Leader, entry_id: EntryId, *, times: TickClock) -> tuple[Holder, ...]:
    """Return who holds an entry now, the master first. Args: times: those of this process."""
    state = core.state
    own = state.durable
    found = [Holder(state.url, state.node_id, None, own.last_id, own.hash.hex())]
    for peer in core.replicas.peers:
        head = peer.match_head
        if head is None or peer.node_id is None or not peer.holds(entry_id):
            continue
        tick = peer.held_since(entry_id)
        since = None if tick is None else times.of(tick, now=state.now)
        found.append(Holder(peer.url, peer.node_id, since, head.last_id, head.hash.hex()))
    return tuple(found)


def receipt(
    outcome: Stored | Pending, required: int, told: tuple[Holder, ...], batch: BatchSpan
) -> Receipt:
    """Return the receipt of the last entry of `outcome`: the master holds it since it was made.

    Args:
        told: from `holders`, at the moment of the outcome.
        batch: that of the entry.
    """
    master, *others = told
    return Receipt(
        outcome.last_id,
        required,
        is_met=isinstance(outcome, Stored),
        batch=BatchOfEntry(batch.first_id, batch.last_id, batch.hash.hex()),
        holders=(replace(master, since=batch.time.decode()), *others),
    )
