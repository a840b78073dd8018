"""Checks that a response which claims to be fresh has a later confirmation (Raft, section 6.4).

PURE.

Without one, a leader that was replaced without noticing would respond from its stale log.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from replog.core.consumers import CommitOffset, ConsumerState, Denied
from replog.core.effects import (
    AnswerAppend,
    AnswerConsumer,
    AnswerRead,
    Effect,
    RefusalReason,
    Refused,
    Send,
)
from replog.core.events import (
    AckWaitRequested,
    AppendRequested,
    AppendsRequested,
    ConsumerRequested,
    Event,
    LinkId,
    ReadRequested,
    Received,
    RequestId,
)
from replog.core.messages import (
    Heartbeat,
    LeaderCheck,
    LeaderCheckAck,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
)
from replog.core.types import EntryId, NodeId, ticks
from tests.simulator.rules.leadership import LeadershipRules
from tests.simulator.rules.process import ObservedProcess

FINAL_REFUSALS = {
    RefusalReason.PRECONDITION_FAILED,
    RefusalReason.KEY_REUSED,
    RefusalReason.UNKNOWN_ID,
}
RENEWAL_CONFIRMATION_AGE_MAX = ticks(2.0)
"""A successor waits longer than this before it gives a consumer's lease to another process."""


@dataclass(frozen=True, slots=True)
class Arrival:
    """The step at which a request arrived, and the last id that was committed by then."""

    step: int
    committed_id: int


@dataclass(frozen=True, slots=True)
class EchoRequest:
    """A follower's heartbeat, whose tick the leader echoes once its leadership is confirmed."""

    link: LinkId
    tick: int


class ReadRules:
    """The requests of one process that need a confirmation. Time is counted in its steps."""

    def __init__(self, process: ObservedProcess) -> None:
        self._process, self._require = process, process.require
        self._ticks = [process.now]
        """The process's clock at each step."""
        self._arrivals: dict[Hashable, Arrival] = {}
        self._linearizable_reads: set[RequestId] = set()
        self._renewals: set[RequestId] = set()
        self._confirmations: dict[Hashable, int] = {}
        """For each request that waits for a leader check, how many it has seen complete."""
        self._sent_at: dict[Hashable, int] = {}
        """The step at which each leader check or read index request was first sent."""
        self._confirmed_by: dict[NodeId, int] = {}
        self._confirmed_at = 0
        """The start of the latest leader check that a majority has confirmed."""
        self._read_indexes: dict[EntryId, int] = {}
        """For each read index that a leader has returned, the step of the latest such request."""
        self._commit_ticks: dict[EntryId, int] = {}
        """For each commit index that a leader has reported, the latest tick at which it held."""

    @property
    def _step(self) -> int:
        return len(self._ticks) - 1

    def observe(self, event: Event | None, leadership: LeadershipRules | None) -> None:
        self._ticks.append(self._process.now)
        match event:
            case Received(link, message):
                self._observe_message(link, message)
            case ReadRequested() | AppendRequested() | AckWaitRequested() | ConsumerRequested():
                self._record_arrival(event.request)
                if isinstance(event, ReadRequested) and event.is_linearizable:
                    self._linearizable_reads.add(event.request)
                elif isinstance(event, ConsumerRequested) and type(event.command) is CommitOffset:
                    self._renewals.add(event.request)
            case AppendsRequested(appends):
                for append in appends:
                    self._record_arrival(append.request)
        if leadership is not None:
            self._count_confirmations(leadership)
        else:
            self._confirmations.clear()

    def _record_arrival(self, request: Hashable) -> None:
        self._arrivals.setdefault(request, Arrival(self._step, self._process.checker.committed_id))

    def _observe_message(self, link: LinkId, message: Message) -> None:
        match message:
            case Heartbeat(follower_tick=tick) if tick and link in self._process.peers:
                self._record_arrival(EchoRequest(link, tick))
            case Heartbeat(follower_tick=tick) if tick:
                _raise_to(self._commit_ticks, message.committed_id, tick)
            case LeaderCheckAck(epoch, number) if link in self._process.peers:
                sent_at = self._sent_at.get(LeaderCheck(epoch, number), 0)
                _raise_to(self._confirmed_by, self._process.peers[link], sent_at)
            case ReadIndexRequest():
                self._record_arrival((link, message))
                if link in self._process.peers and message.epoch == self._process.epoch:
                    self._confirmations[link, message] = 0
            case ReadIndexResponse(epoch, number, index) if index is not None:
                sent_at = self._sent_at[link, ReadIndexRequest(epoch, number)]
                _raise_to(self._read_indexes, index, sent_at)
                _raise_to(self._commit_ticks, index, self._ticks[sent_at])

    def _count_confirmations(self, leadership: LeadershipRules) -> None:
        confirmed_at = leadership.majority_value(self._confirmed_by, own=self._step)
        is_counted = leadership.knows_commit_index and not leadership.is_alone
        if confirmed_at > self._confirmed_at and is_counted:
            self._confirmations = {key: count + 1 for key, count in self._confirmations.items()}
        self._confirmed_at = max(self._confirmed_at, confirmed_at)

    def check_idle(self) -> None:
        """Check a leader. A request waits for the check in flight, and then for its own."""
        late = [key for key, count in self._confirmations.items() if count > 2]
        self._require(not late, "a confirmed leader responds with its read index", late)

    def check(self, effect: Effect, leadership: LeadershipRules | None) -> None:
        match effect:
            case Send(link, message):
                self._check_message(link, message, leadership)
            case AnswerRead(is_fresh_enough=True) if not self._process.node.is_stopping:
                # A read without a leader arrived while this node was still a follower.
                if leadership is not None and effect.has_leader:
                    self._check_leader_read(effect, leadership)
                else:
                    self._check_follower_read(effect)
            case AnswerAppend(request, Refused(reason)) if reason in FINAL_REFUSALS:
                self._check_confirmed(request, effect, leadership)
            case AnswerConsumer(request, Denied()):
                self._check_confirmed(request, effect, leadership)
            case AnswerConsumer(request, ConsumerState()) if request in self._renewals:
                is_immediate = self._arrivals[request].step == self._step
                if is_immediate and not leadership.is_alone:
                    is_recent = self._confirmation_age(leadership) <= RENEWAL_CONFIRMATION_AGE_MAX
                    self._require(is_recent, "a renewal needs a recent confirmation", effect)

    def _check_message(
        self, link: LinkId, message: Message, leadership: LeadershipRules | None
    ) -> None:
        match message:
            case Heartbeat(follower_tick=tick) if tick and leadership is not None:
                self._check_confirmed(EchoRequest(link, tick), message, leadership)
            case LeaderCheck(epoch, number):
                self._sent_at.setdefault(LeaderCheck(epoch, number), self._step)
            case ReadIndexRequest():
                self._sent_at.setdefault((link, message), self._step)
            case ReadIndexResponse(epoch, number, index):
                request = link, ReadIndexRequest(epoch, number)
                self._confirmations.pop(request, None)
                if index is None:
                    return
                rule = "a single voter has no read index while it recovers or has damage"
                self._require(not self._may_hide_entries, rule, message)
                self._check_confirmed(request, message, leadership)
                is_complete = index >= self._arrivals[request].committed_id or leadership.is_alone
                self._require(is_complete, "a read index covers every earlier commit", message)

    def _check_leader_read(self, answer: AnswerRead, leadership: LeadershipRules) -> None:
        self._require_first_commit(answer, leadership)
        if answer.request in self._linearizable_reads:
            self._check_confirmed(answer.request, answer, leadership)
            rule = "a single voter serves no linearizable read while it recovers or has damage"
            self._require(not self._may_hide_entries, rule, answer)
        if not leadership.is_alone:
            rule = "a leader's lag counts from the start of its last confirmed check"
            self._require(answer.lag >= self._confirmation_age(leadership), rule, answer)

    @property
    def _may_hide_entries(self) -> bool:
        process = self._process
        is_single_voter = process.node.core.single_voter is not None
        return is_single_voter and bool(process.damage or process.is_recovering)

    def _confirmation_age(self, leadership: LeadershipRules) -> int:
        self._count_confirmations(leadership)
        return self._process.now - max(self._ticks[self._confirmed_at], leadership.started_at)

    def _check_follower_read(self, answer: AnswerRead) -> None:
        def latest_visible(times: dict[EntryId, int]) -> int:
            return max((at for one, at in times.items() if one <= answer.committed_id), default=-1)

        if answer.request in self._linearizable_reads:
            is_fresh = latest_visible(self._read_indexes) >= self._arrivals[answer.request].step
            rule = "a follower's linearizable read reaches a read index that it requested later"
            self._require(is_fresh, rule, answer)
        if answer.lag is not None and answer.has_leader:
            lag_min = self._process.now - latest_visible(self._commit_ticks)
            rule = (
                "a follower's lag counts from when it asked for a commit index that it has reached"
            )
            self._require(answer.lag >= lag_min, rule, answer, lag_min)

    def _require_first_commit(self, response: object, leadership: LeadershipRules) -> None:
        rule = "a new leader responds only after its first commit"
        self._require(leadership.knows_commit_index, rule, response)

    def _check_confirmed(
        self, request: Hashable, response: object, leadership: LeadershipRules | None
    ) -> None:
        if leadership is not None:
            self._count_confirmations(leadership)
            self._require_first_commit(response, leadership)
        arrival = self._arrivals.get(request)
        is_confirmed = arrival is not None and self._confirmed_at >= arrival.step
        self._require(is_confirmed, "a confirmation is newer than its request", response, arrival)


def _raise_to(values: dict, key: Hashable, value: int) -> None:
    values[key] = max(values.get(key, 0), value)
