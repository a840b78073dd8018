"""Checks votes, campaigns and the right to lead (Raft, sections 3.4, 3.6.1 and 9.6).

PURE.
"""

from __future__ import annotations

from collections import defaultdict

from replog.core.effects import Effect, Send, StoreEpoch
from replog.core.events import Event, LinkId, Received
from replog.core.messages import Hello, Refusal, TimeoutNow, VoteRequest, VoteResponse, Welcome
from replog.core.types import TAKE_OVER_EPOCH_STEP, NodeId, node_id_from_owner, ticks
from tests.simulator.rules.promises import Promises


class ElectionRules:
    """The elections of one process, as a voter and as a candidate."""

    def __init__(self, promises: Promises) -> None:
        self._own, self._node, self._require = promises, promises.node, promises.require
        self._timeout = ticks(self._node.world.election_timeouts_s[self._node.name])
        self._quiet_until = 0
        """The end of the election timeout that began with this process's last vote."""
        self._sender: NodeId | None = None
        self._candidates: dict[LinkId, NodeId] = {}
        self._grants: defaultdict[tuple[int, bool], dict[NodeId, VoteResponse]] = defaultdict(dict)
        """The votes that this process has received, by epoch and by whether they are pre-votes."""

    def observe(self, event: Event | None) -> None:
        self._sender = self._own.peers.get(event.link) if isinstance(event, Received) else None
        match event:
            case Received(_, Welcome()):
                self._quiet_until = 0
            case Received(link, VoteRequest() as request):
                self._candidates[link] = request.candidate
            case Received(_, VoteResponse(is_granted=True) as vote) if self._sender:
                self._grants[vote.epoch, vote.is_pre_vote][self._sender] = vote

    def check(self, effect: Effect, event: Event | None) -> None:
        own = self._own
        match effect:
            case StoreEpoch() if self._node.core.single_voter is None and event is not None:
                self._check_stored_vote(effect, event)
            case Send(_, VoteRequest() as request):
                is_true = request.recency == own.recency and not own.is_writing
                self._require(is_true, "a candidate names the end of its log", request)
                self._require(request.accepts_loss <= own.accepts_loss, "only a flag accepts loss")
                if request.is_pre_vote:
                    self._require(not self._has_live_leader, "a live leader is not challenged")
                    self._require(own.now >= self._quiet_until, "a voter lets its candidate win")
                else:
                    own.require_durable(request.epoch, own.node_id)
            case Send(link, VoteResponse(is_granted=True) as vote):
                is_open = not (vote.is_pre_vote or vote.epoch in own.welcomed_epochs.values())
                self._quiet_until = own.now + self._timeout if is_open else 0
                if vote.is_pre_vote:
                    self._require(not self._has_live_leader, "a live leader is not challenged")
                    could_vote = vote.epoch > own.epoch and not own.pending_epoch_writes
                    self._require(could_vote, "a pre-vote promises a real vote", own.epoch, vote)
                    self._check_log_of(event.message)
                else:
                    # The winner's `Welcome` replaces the stored vote.
                    winner = self._node.world.checker.epoch_winners.get(vote.epoch)
                    own.require_durable(
                        vote.epoch, node_id_from_owner(self._candidates[link]), winner
                    )
                if isinstance(event, Received):  # Otherwise it was made before a disk write.
                    is_same = set(vote.voters) == own.voters or not own.voters or own.takes_over
                    self._require(is_same, "the latest membership applies", own.members, vote)
                    own.require_tail_reported(vote)

    @property
    def _has_live_leader(self) -> bool:
        own = self._own
        is_heard = own.leader_link is not None and own.now - own.leader_heard_at < self._timeout
        return is_heard or self._node.is_leading

    def _check_stored_vote(self, effect: StoreEpoch, event: Event) -> None:
        own, message = self._own, event.message if isinstance(event, Received) else None
        is_pre_vote = isinstance(message, VoteRequest) and message.is_pre_vote
        self._require(not is_pre_vote, "a pre-vote stores nothing", effect)
        if isinstance(message, Welcome):
            return
        is_free = effect.epoch > own.epoch or not own.vote
        self._require(is_free, "a node votes once in an epoch", own.vote, effect)
        if isinstance(message, VoteRequest) and effect.owner:
            self._check_log_of(message)
        elif effect.owner:
            is_told = isinstance(message, TimeoutNow) and own.is_from_leader(event.link)
            rule = "a campaign needs a pre-vote or a transfer"
            self._require(is_told or self._has_quorum(effect.epoch, is_pre_vote=True), rule, effect)
            is_eligible = own.node_id in own.voters and self._may_vote and not own.damage
            self._require(
                is_eligible or own.takes_over, "only an intact voter campaigns", own.members
            )

    @property
    def _may_vote(self) -> bool:
        own = self._own
        has_lost_voters = own.has_lost_tail and own.recency[2] < own.highest_membership
        has_missed_take_over = own.epoch - own.head.epoch >= TAKE_OVER_EPOCH_STEP
        return not (has_lost_voters or (has_missed_take_over and own.highest_membership))

    def _deserves_vote(self, request: VoteRequest) -> bool:
        own = self._own
        lacks_commit = own.has_lost_tail and request.recency.last_id < own.known_commit_id
        is_complete = request.accepts_loss or not lacks_commit
        return tuple(request.recency) >= tuple(own.recency) and is_complete and self._may_vote

    def _check_log_of(self, request: VoteRequest) -> None:
        rule = "a vote goes only to a log that is at least as recent"
        self._require(self._deserves_vote(request), rule, self._own.recency, request)

    def _has_quorum(self, epoch: int, *, is_pre_vote: bool) -> bool:
        """Whether a majority with whole logs has voted, or all voters have and agree on the set."""
        own, voters = self._own, self._own.voters
        votes = [vote for node, vote in self._grants[epoch, is_pre_vote].items() if node in voters]
        whole = 1 + sum(own.accepts_loss or not vote.has_lost_tail for vote in votes)
        if 2 * whole > len(voters) and (own.accepts_loss or not own.has_lost_tail):
            return True
        agreeing = 1 + sum(set(vote.voters) == voters for vote in votes)
        is_agreed = 2 * agreeing > len(voters) or all(set(vote.voters) <= voters for vote in votes)
        return 1 + len(votes) == len(voters) and is_agreed

    def check_right_to_lead(self) -> None:
        """Check the step in which this process becomes a leader."""
        own, checker = self._own, self._node.world.checker
        if self._node.core.single_voter is not None:
            is_alone = own.voters == {own.node_id} or not own.highest_membership
            self._require(is_alone, "only a single voter leads without an election", own.members)
            own.has_lost_tail = False
        elif not own.takes_over:
            is_elected = self._has_quorum(own.epoch, is_pre_vote=False)
            rule = "a leader has a majority of its epoch's votes"
            self._require(is_elected, rule, own.voters, self._grants[own.epoch, False])
            winner = checker.epoch_winners.setdefault(own.epoch, own.node_id)
            self._require(winner == own.node_id, "an epoch has one leader", own.epoch, winner)
            checker.check_disk(self._node.name)
            record = checker.nodes[self._node.name]
            earlier = (one for one in reversed(checker.committed_batches) if one.epoch < own.epoch)
            last = next(earlier, None)
            is_held = last is None or record.view.ends.get(last.last_id) == last.hash
            self._require(is_held or record.is_corrupt, "a leader has all committed entries", last)
        own.takes_over = own.accepts_loss = False

    def check_reaction(self, event: Event | None, effects: list[Effect]) -> None:
        """Check what a step must not leave out, because that would delay an election."""
        if not isinstance(event, Received) or self._node.core.single_voter is not None:
            return
        own, message = self._own, event.message
        match message:
            case VoteRequest(is_pre_vote=False, epoch=epoch):
                is_free = epoch == own.epoch and not own.vote and not own.has_lost_tail
                is_withheld = is_free and self._deserves_vote(message)
                self._require(not is_withheld, "a free vote goes to a recent log", message)
            case VoteResponse(voter_epoch=epoch) | Hello(epoch=epoch) if self._sender in own.voters:
                pass
            case Refusal(epoch=epoch) if self._sender and self._node.is_leading:
                pass
            case _:
                return
        self._require(own.epoch >= epoch, "a node adopts a higher epoch", own.epoch, message)
