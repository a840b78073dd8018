"""Holds the responses that a client takes as proof, until the leader knows that they are true.

A successful append proves the leadership by its commit. A refusal replicates nothing, so a leader
that was replaced without noticing would derive it from a stale log. It could tell a client that a
condition failed and nothing was stored, although its successor has committed that very append.

See "Final refusals" in docs/internals/protocol.md.
"""

from __future__ import annotations

from dataclasses import dataclass

from replog.core.effects import AnswerAppend, AnswerConsumer, Effect, RefusalReason, Refused
from replog.core.events import RequestId
from replog.core.leader.reads import LeaderReads
from replog.core.leader.view import LeaderView
from replog.core.state import RaftState
from replog.core.types import NO_ENTRY, EntryId, Tick

_UNCONFIRMED = Refused(
    RefusalReason.NOT_READY,
    "the request timed out before a majority confirmed the master's log; this attempt stored "
    "nothing, though an earlier one may have: send the request again with the same idempotency key",
)


@dataclass(frozen=True, slots=True)
class HeldResponse:
    """A response, and what it waits for.

    Attributes:
        cited_id: the entry that caused the response, which must be committed first.
        round_number: the leader check that must be confirmed first; 0 for a single voter.
    """

    response: AnswerAppend | AnswerConsumer
    cited_id: EntryId
    round_number: int
    deadline: Tick | None


class HeldResponses:
    """The responses of one leader that wait for a commit or a leader check.

    Attributes:
        waiting: the held responses, by request.
    """

    def __init__(self, state: RaftState, reads: LeaderReads, leader: LeaderView) -> None:
        self._state = state
        self._reads = reads
        self._leader = leader
        self.waiting: dict[RequestId, HeldResponse] = {}

    def hold(
        self,
        response: AnswerAppend | AnswerConsumer,
        out: list[Effect],
        *,
        cited_id: EntryId = NO_ENTRY,
        deadline: Tick | None = None,
    ) -> None:
        """Send `response` once `cited_id` is committed and a new leader check is confirmed.

        Safety: a failover may remove an uncommitted entry. The client would then have been refused
        because of an entry that never existed.
        """
        round_number = self._reads.start_leader_check(out) if self._leader.has_other_voters else 0
        held = HeldResponse(response, cited_id, round_number, deadline)
        if self._is_confirmed(held):
            out.append(response)
            return
        self.waiting[response.request] = held
        if self._leader.is_stopping:
            self.refuse_all(out)

    def _is_confirmed(self, held: HeldResponse) -> bool:
        is_leader = (
            held.round_number <= self._reads.confirmed_round or not self._leader.has_other_voters
        )
        return is_leader and held.cited_id <= self._state.committed_id

    def release(self, out: list[Effect]) -> None:
        """Send the responses that are now known to be true."""
        for request, held in list(self.waiting.items()):
            if self._is_confirmed(held):
                out.append(self.waiting.pop(request).response)

    def expire(self, cutoff: Tick, out: list[Effect]) -> None:
        """Tell the clients whose deadline is at or before `cutoff` to retry."""
        for request, held in list(self.waiting.items()):
            if held.deadline is not None and held.deadline <= cutoff:
                self._refuse(request, _UNCONFIRMED, out)

    def refuse_all(self, out: list[Effect]) -> None:
        """Send every waiting client to the next leader, because this leadership has ended."""
        refused = self._leader.append_refusal()
        assert refused is not None, f"the leader of epoch {self._leader.epoch} has not ended"
        for request in list(self.waiting):
            self._refuse(request, refused, out)

    def _refuse(self, request: RequestId, refused: Refused, out: list[Effect]) -> None:
        out.append(type(self.waiting.pop(request).response)(request, refused))
