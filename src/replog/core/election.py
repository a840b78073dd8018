"""Pre-votes and votes: how a node grants them, asks for them and counts them.

Section numbers refer to Ongaro's thesis. See rule R1 in docs/internals/protocol.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Protocol

from replog.core.effects import (
    Effect,
    LogEvent,
    LogLevel,
    LogMessage,
    Send,
    StoreEpoch,
)
from replog.core.election_timer import ElectionTimer
from replog.core.events import (
    LinkId,
)
from replog.core.leader.progress import Remote
from replog.core.messages import (
    VoteRequest,
    VoteResponse,
)
from replog.core.state import RaftState
from replog.core.types import (
    Epoch,
    LogRecency,
    NodeId,
    node_id_from_owner,
)
from replog.core.write_concern import majority

NO_VOTE = NodeId("")
"""The value of `voted_for` before this node has voted in the current epoch."""


class RaftRole(StrEnum):
    """The role of a node in the current epoch."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "trial"
    """The node is collecting pre-votes and has not incremented its epoch (section 9.6)."""
    CANDIDATE = "candidate"
    LEADER = "master"


class ElectingNode(Protocol):
    """The attributes and methods of `Raft` that an election uses."""

    role: RaftRole
    remotes: list[Remote]
    accepts_loss: bool

    @property
    def candidate_id(self) -> NodeId: ...

    @property
    def voted_for(self) -> NodeId: ...

    @property
    def voters(self) -> frozenset[NodeId]: ...

    @property
    def log_recency(self) -> LogRecency: ...

    @property
    def can_vote(self) -> bool: ...

    @property
    def has_live_leader(self) -> bool: ...

    def lacks_committed_entries(self, recency: LogRecency) -> bool: ...

    def can_campaign(self) -> bool: ...

    def observe_epoch(self, epoch: Epoch, out: list[Effect]) -> None: ...

    def set_epoch_and_vote(
        self, epoch: Epoch, owner: NodeId, out: list[Effect], *, cause: str = ""
    ) -> None: ...

    def become_leader(self, out: list[Effect]) -> None: ...


class Election:
    """One node's part in all elections, as a voter and as a candidate.

    Attributes:
        pending_epoch_writes: the number of `StoreEpoch` effects in flight. No vote is sent until
            it is 0.
        nodes_reporting_removal: nodes whose last vote response did not list this node as a voter.
    """

    def __init__(self, state: RaftState, timer: ElectionTimer, node: ElectingNode) -> None:
        self._state = state
        self._timer = timer
        self._node = node
        self.pending_epoch_writes = 0
        self.nodes_reporting_removal: set[NodeId] = set()
        self._unsent_votes: dict[LinkId, VoteResponse] = {}
        """The vote responses that are held back until the epoch and vote are durable, by link."""
        self._vote_responses: dict[NodeId, VoteResponse] = {}
        """The responses to the latest election or pre-vote, by voter, including this node's own."""

    @property
    def granted_votes(self) -> dict[NodeId, VoteResponse]:
        return {voter: vote for voter, vote in self._vote_responses.items() if vote.is_granted}

    def track_epoch_writes(self, out: list[Effect]) -> None:
        """Count the `StoreEpoch` effects in `out` as pending, so that votes wait for them."""
        self.pending_epoch_writes += _count_epoch_writes(out)

    def handle_epoch_stored(self, out: list[Effect]) -> None:
        """Once the epoch and vote are durable, send the held vote responses or request votes."""
        self.pending_epoch_writes -= 1
        if self.pending_epoch_writes:
            return
        unsent = self._unsent_votes
        self._unsent_votes = {}
        for link, vote in unsent.items():
            if vote.epoch == self._state.epoch:
                out.append(Send(link, vote))
                if vote.is_granted:  # give the candidate a full timeout from now to win
                    self._timer.reset(self._state.timeouts.election_range_s)
        if self._node.role is RaftRole.CANDIDATE:
            self._vote_responses = {
                self._state.node_id: self._vote_response(self._state.epoch, is_pre_vote=False)
            }
            self._request_votes(out)
            self._timer.allow_for_slow_disks()

    # --- voting -----------------------------------------------------------------------------------

    def handle_vote_request(self, link: LinkId, request: VoteRequest, out: list[Effect]) -> None:
        """Grant or reject a vote (section 3.4) or a pre-vote (section 9.6).

        A pre-vote stores nothing. It is rejected while a leader is alive, and while this node's
        disk has not stored the last epoch, because the real vote would get stuck there too.

        Safety: a node grants at most one real vote per epoch, and sends it only once it is durable.
        A node that voted, crashed and forgot its vote could elect a second leader in the same
        epoch.
        """
        epoch = request.epoch
        candidate = request.candidate
        # Safety: never vote for a log that is less up to date than the local one. It may lack a
        # committed entry, which its node would overwrite as leader.
        is_up_to_date = request.recency >= self._node.log_recency and self._node.can_vote
        is_up_to_date &= request.accepts_loss or not self._node.lacks_committed_entries(
            request.recency
        )
        if request.is_pre_vote:
            is_granted = (
                is_up_to_date and epoch > self._state.epoch and not self._node.has_live_leader
            )
            is_granted &= not self.pending_epoch_writes
            if is_granted:
                self._postpone_campaign(request)
        elif epoch > self._state.epoch:
            is_granted = is_up_to_date
            self._node.set_epoch_and_vote(
                epoch, candidate if is_up_to_date else NO_VOTE, out, cause=request.cause
            )
        elif epoch == self._state.epoch and self._node.voted_for == NO_VOTE and is_up_to_date:
            is_granted = True
            self._node.set_epoch_and_vote(epoch, candidate, out)
        else:
            is_granted = epoch == self._state.epoch and candidate == self._node.voted_for
        if is_granted and not request.is_pre_vote:
            self._timer.reset(self._state.timeouts.election_range_s)
        vote = self._vote_response(epoch, is_pre_vote=request.is_pre_vote, is_granted=is_granted)
        if not request.is_pre_vote or not (is_up_to_date or self._node.has_live_leader):
            name = f"{node_id_from_owner(candidate)} in epoch {epoch}"
            if is_up_to_date:
                reason = "already voted for another candidate"
            elif self._node.can_vote:
                reason = "its log is behind this node's"
            else:
                reason = "this node may lack a change of the members, or a take-over"
            text = (
                f"voted for {name}"
                if is_granted
                else f"rejected the vote request of {name}: {reason}"
            )
            event = LogEvent.VOTE_GRANTED if is_granted else LogEvent.VOTE_REJECTED
            fields: dict[str, str | int] = {
                "candidate": node_id_from_owner(candidate),
                "epoch": self._state.epoch,
            }
            out.append(LogMessage(LogLevel.DEBUG, text, event, fields))
        if request.is_pre_vote or not (self.pending_epoch_writes or _count_epoch_writes(out)):
            out.append(Send(link, vote))
        else:
            self._unsent_votes[link] = vote

    def _postpone_campaign(self, request: VoteRequest) -> None:
        """Postpone this node's campaign after it granted a pre-vote, to avoid a split vote.

        Of two simultaneous pre-candidates, the one with the lower log and id defers. It does so
        once per epoch, so a node that can never win does not hold back one that can.
        """
        outranks = (self._node.log_recency, self._node.candidate_id) > (
            request.recency,
            request.candidate,
        )
        can_defer = self._node.role is RaftRole.FOLLOWER or (
            self._node.role is RaftRole.PRE_CANDIDATE and not outranks
        )
        if can_defer and not self._timer.has_postponed_campaign:
            self._node.role = RaftRole.FOLLOWER
            self._timer.postpone_campaign()

    def _vote_response(
        self, epoch: Epoch, *, is_pre_vote: bool, is_granted: bool = True
    ) -> VoteResponse:
        has_lost_tail = self._state.has_lost_tail
        voters = tuple(sorted(self._node.voters))
        return VoteResponse(
            epoch, is_pre_vote, is_granted, self._state.epoch, has_lost_tail, voters
        )

    # --- campaigning ------------------------------------------------------------------------------

    def start_pre_vote(self, out: list[Effect]) -> None:
        """Ask if this node could win, without raising the epoch (section 9.6)."""
        self._node.role = RaftRole.PRE_CANDIDATE
        self._vote_responses = {
            self._state.node_id: self._vote_response(self._state.epoch, is_pre_vote=True)
        }
        self._request_votes(out)

    def become_candidate(self, out: list[Effect]) -> None:
        """Increment the epoch and vote for this node. Votes are requested once both are durable."""
        if not self._node.can_campaign():
            return
        self._vote_responses = {}
        self._timer.start_campaign()
        self._node.set_epoch_and_vote(Epoch(self._state.epoch + 1), self._node.candidate_id, out)
        self._node.role = RaftRole.CANDIDATE
        reason = self._timer.cause.description
        text = f"this node started an election for epoch {self._state.epoch} because {reason}"
        out.append(
            LogMessage(LogLevel.INFO, text, LogEvent.ELECTION_STARTED, {"epoch": self._state.epoch})
        )

    def repeat_unanswered_requests(self, out: list[Effect]) -> bool:
        """Ask again for votes if too few voters have responded. Return whether this node did.

        The requests are repeated in the same epoch. A voter responds once it has stored the epoch,
        so slow disks can finish an election, and hung or full ones do not drive the epoch up by
        `TAKE_OVER_EPOCH_STEP`, at which no node would vote any more.
        """
        self._timer.back_off()
        if self._is_quorum(self._vote_responses):
            return False
        self._request_votes(out)
        return True

    def _request_votes(self, out: list[Effect]) -> None:
        if self._node.role is RaftRole.CANDIDATE:
            self._timer.wait_for_votes()
        for remote in self._node.remotes:
            self.request_vote(remote, out)
        self._tally_votes(out)

    def request_vote(self, remote: Remote, out: list[Effect]) -> None:
        other_voters = self._node.voters - {self._state.node_id}
        if remote.link is None or remote.hello is None or remote.hello.node_id not in other_voters:
            return
        if self._state.node_id not in self._vote_responses:
            return  # this node's own vote is not durable yet
        is_pre_vote = self._node.role is RaftRole.PRE_CANDIDATE
        epoch = Epoch(self._state.epoch + 1) if is_pre_vote else self._state.epoch
        cause = self._timer.cause.value
        request = VoteRequest(
            epoch,
            self._node.candidate_id,
            self._node.log_recency,
            is_pre_vote,
            self._node.accepts_loss,
            cause,
        )
        out.append(Send(remote.link, request))

    def handle_vote_response(self, remote: Remote, vote: VoteResponse, out: list[Effect]) -> None:
        self._node.observe_epoch(vote.voter_epoch, out)
        is_pre_vote = self._node.role is RaftRole.PRE_CANDIDATE
        is_campaigning = is_pre_vote or self._node.role is RaftRole.CANDIDATE
        if remote.hello is not None and vote.voters:
            is_excluded = self._state.node_id not in vote.voters
            if is_excluded:
                self.nodes_reporting_removal.add(remote.hello.node_id)
            else:
                self.nodes_reporting_removal.discard(remote.hello.node_id)
        campaign_epoch = self._state.epoch + 1 if is_pre_vote else self._state.epoch
        if not is_campaigning or vote.is_pre_vote != is_pre_vote or vote.epoch != campaign_epoch:
            return
        if remote.hello is not None:
            self._vote_responses[remote.hello.node_id] = vote
            self._tally_votes(out)

    def _is_quorum(self, responses: Mapping[NodeId, VoteResponse]) -> bool:
        """Return whether the votes of these nodes would elect this one.

        Normally it needs a majority of voters that have not lost their tail, itself among them.

        Safety: a voter that lost its tail may have forgotten an acknowledgement, so its vote
        counts only if the vote is unanimous; then any surviving committed entry is in this log.
        The voters must also agree on the voter set: a membership that no majority stored may never
        have taken effect, and other nodes may have committed entries since.
        """
        voters = self._node.voters
        votes = {voter: vote for voter, vote in responses.items() if voter in voters}
        intact = {
            voter
            for voter, vote in votes.items()
            if self._node.accepts_loss or not vote.has_lost_tail
        }
        quorum = majority(len(voters))
        if self._state.node_id in intact and len(intact) >= quorum:
            return True
        voter_sets = [frozenset(vote.voters) for vote in votes.values()]
        is_agreed = voter_sets.count(voters) >= quorum or all(
            voter <= voters for voter in voter_sets
        )
        return 0 < len(voters) == len(votes) and is_agreed

    def _tally_votes(self, out: list[Effect]) -> None:
        """Move to the next role if the pre-vote or the election is won."""
        if not self._is_quorum(self.granted_votes):
            return
        if self._node.role is RaftRole.PRE_CANDIDATE:
            self.become_candidate(out)
        elif self._node.role is RaftRole.CANDIDATE:
            self._node.become_leader(out)


def _count_epoch_writes(effects: Sequence[Effect]) -> int:
    count = 0
    for effect in effects:  # hot path: sum() over a generator is several times slower
        if isinstance(effect, StoreEpoch):
            count += 1
    return count
