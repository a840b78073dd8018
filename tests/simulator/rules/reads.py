"""Checks that a response which vouches for freshness has a later confirmation (Raft, section 6.4).

PURE.
"""

from __future__ import annotations

from replog.core.effects import AnswerAppend, AnswerRead, Effect, RefusalReason, Refused, Send
from replog.core.events import (
    AckWaitRequested,
    AppendRequested,
    AppendsRequested,
    Event,
    ReadRequested,
    Received,
)
from replog.core.messages import (
    Heartbeat,
    LeaderCheck,
    LeaderCheckAck,
    ReadIndexRequest,
    ReadIndexResponse,
)
from replog.core.types import NodeId
from tests.simulator.rules.leadership import LeadershipRules
from tests.simulator.rules.promises import Promises

FINAL_REFUSALS = {
    RefusalReason.PRECONDITION_FAILED,
    RefusalReason.KEY_REUSED,
    RefusalReason.UNKNOWN_ID,
}


class ReadRules:
    """The requests of one process that need a confirmation. Time is counted in its steps."""

    def __init__(self, promises: Promises) -> None:
        self._own = promises
        self._ticks = [promises.now]
        """The process's clock at each step."""
        self._arrived_at: dict[object, int] = {}
        self._asked_at: dict[object, int] = {}
        """When each leader check or read index request was first sent."""
        self._confirmed_by: dict[NodeId, int] = {}
        self._confirmed_at = 0
        """When the latest question was asked that a majority, or the leader, has answered."""

    @property
    def _step(self) -> int:
        return len(self._ticks) - 1

    def observe(self, event: Event | None, leadership: LeadershipRules | None) -> None:
        self._ticks.append(self._own.now)
        match event:
            case ReadRequested(is_linearizable=True) | AppendRequested() | AckWaitRequested():
                self._arrived_at[event.request] = self._step
            case AppendsRequested(appends):
                self._arrived_at |= {append.request: self._step for append in appends}
            case Received(link, ReadIndexRequest(epoch, number)):
                self._arrived_at.setdefault((link, epoch, number), self._step)
            case Received(link, Heartbeat(follower_tick=tick)) if tick:
                self._arrived_at.setdefault((link, tick), self._step)
            case Received(link, LeaderCheckAck(epoch, number)) if link in self._own.peers:
                peer, asked_at = self._own.peers[link], self._asked_at.get((epoch, number), 0)
                self._confirmed_by[peer] = max(self._confirmed_by.get(peer, 0), asked_at)
            case Received(link, ReadIndexResponse(epoch, number, index)) if index is not None:
                asked_at = self._asked_at.get((link, epoch, number), 0)
                self._confirmed_at = max(self._confirmed_at, asked_at)
        if leadership is not None:
            self._count_confirmations(leadership)

    def _count_confirmations(self, leadership: LeadershipRules) -> None:
        confirmed_at = leadership.majority_value(self._confirmed_by, own=self._step)
        self._confirmed_at = max(self._confirmed_at, confirmed_at)

    def check(self, effect: Effect, leadership: LeadershipRules | None) -> None:
        match effect:
            case Send(_, LeaderCheck(epoch, number)):
                self._asked_at.setdefault((epoch, number), self._step)
            case Send(link, ReadIndexRequest(epoch, number)):
                self._asked_at.setdefault((link, epoch, number), self._step)
            case Send(link, ReadIndexResponse(epoch, number, index)) if index is not None:
                self._check_confirmed((link, epoch, number), effect, leadership)
            case Send(link, Heartbeat(follower_tick=tick)) if tick and leadership is not None:
                self._check_confirmed((link, tick), effect, leadership)
            case AnswerRead(request, is_fresh_enough=True) if not self._own.node.is_stopping:
                if not effect.has_leader:  # The read arrived while the node was a follower.
                    leadership = None
                self._check_confirmed(request, effect, leadership)
                if leadership is not None and not leadership.is_alone:
                    confirmed_at = max(self._ticks[self._confirmed_at], leadership.started_at)
                    is_true = effect.lag >= self._own.now - confirmed_at
                    self._own.require(is_true, "lag counts from the start of a check", effect)
            case AnswerAppend(request, Refused(reason)) if reason in FINAL_REFUSALS:
                self._check_confirmed(request, effect, leadership)

    def _check_confirmed(
        self, request: object, response: Effect, leadership: LeadershipRules | None
    ) -> None:
        if leadership is not None:
            self._count_confirmations(leadership)
            rule = "a new leader responds only after its first commit"
            self._own.require(leadership.knows_commit_index, rule, response)
        is_confirmed = self._confirmed_at >= self._arrived_at.get(request, 0)
        self._own.require(is_confirmed, "a confirmation is newer than its request", response)
