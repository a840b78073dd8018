"""Checks votes, campaigns and the right to lead (Raft, sections 3.4, 3.6.1 and 9.6).

PURE.

A leader without a real majority, or with an outdated log, overwrites committed entries. A node that
campaigns too early deposes a healthy leader, or splits the vote.
"""

from __future__ import annotations

from collections import defaultdict

from replog.core.effects import Effect, Send, StoreEpoch
from replog.core.election import RaftRole
from replog.core.election_timer import FAST_ELECTION_TIMEOUT_S, VOTE_BACKOFF_MAX, VOTE_TIMEOUT_S
from replog.core.events import (
    AppendRequested,
    ConsumerRequested,
    DialFailed,
    Event,
    ReadRequested,
    Received,
    Ticked,
)
from replog.core.messages import (
    Heartbeat,
    Hello,
    Refusal,
    RefusalKind,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
    Welcome,
)
from replog.core.raft import PROCESS_PAUSE_THRESHOLD
from replog.core.types import TAKE_OVER_EPOCH_STEP, NodeId, ticks
from tests.simulator.rules.process import ObservedProcess

POSTPONEMENT_MIN = ticks(FAST_ELECTION_TIMEOUT_S[0])
UNRELATED_EVENTS = (Ticked, DialFailed, ReadRequested, AppendRequested, ConsumerRequested)
"""The frequent events that never postpone an election."""
VOTE_TIMEOUT_MAX = ticks(VOTE_TIMEOUT_S[1]) * VOTE_BACKOFF_MAX


class ElectionRules:
    """The elections of one process, as a voter and as a candidate."""

    def __init__(self, process: ObservedProcess) -> None:
        self._process, self._node, self._require = process, process.node, process.require
        self._timeout = ticks(self._node.world.election_timeouts_s[self._node.name])
        self._quiet_until = 0
        """The time until which its last vote or pre-vote keeps this process from campaigning."""
        self._has_granted_pre_vote = False
        """Whether it has granted a pre-vote since it last took part in an election."""
        self._sender: NodeId | None = None
        self._grants: defaultdict[tuple[int, bool], dict[NodeId, VoteResponse]] = defaultdict(dict)
        """The votes that this process has received, by epoch and by whether they are pre-votes."""

        self._active_at = self._idle_at = process.now
        """When this process last had a reason to restart its election timer."""
        self._campaign_ends_at = process.now
        """A candidate that becomes a follower may keep its longer timeout."""

    def observe(self, event: Event | None) -> None:
        process = self._process
        if self._node.core.role is RaftRole.CANDIDATE:
            self._campaign_ends_at = process.now + VOTE_TIMEOUT_MAX
        if type(event) is not Received:
            if self._node.is_leading or type(event) not in UNRELATED_EVENTS:
                self._active_at = process.now
            return
        if type(event.message) is not Heartbeat or event.link in process.welcomed_epochs:
            self._active_at = process.now
        self._sender = self._process.peers.get(event.link)
        match event.message:
            case Welcome():
                self._quiet_until = 0
            case VoteResponse(is_granted=True) as vote if self._sender:
                self._grants[vote.epoch, vote.is_pre_vote][self._sender] = vote

    def check(self, effect: Effect, event: Event | None) -> None:
        match effect:
            case Send(_, VoteRequest() as request):
                self._active_at = self._process.now
                self._check_campaign(request)
            case Send(_, VoteResponse(is_granted=True) as vote):
                self._check_grant(vote, event)
            case Send(_, VoteResponse(is_pre_vote=True)):
                self._check_rejected_pre_vote(event.message)
            case Send(_, Refusal(RefusalKind.STALE_EPOCH)) if self._node.is_following:
                process = self._process
                is_stale = event.message.epoch < process.epoch or not process.has_had_voters
                self._require(is_stale, "a node follows the winner of its epoch", event)
            case StoreEpoch() if self._node.core.single_voter is None and event is not None:
                self._check_stored_vote(effect, event)

    def _check_campaign(self, request: VoteRequest) -> None:
        process = self._process
        is_accurate = request.recency == process.recency and not process.is_writing
        self._require(is_accurate, "a candidate reports its real last batch", request)
        rule = "only --accept-loss sets accepts_loss"
        self._require(process.accepts_loss or not request.accepts_loss, rule)
        if request.is_pre_vote:
            self._require(not self._has_live_leader, "a live leader is not challenged")
            rule = "a node that has just granted a vote or a pre-vote postpones its campaign"
            self._require(process.now >= self._quiet_until, rule)

    def _check_grant(self, vote: VoteResponse, event: Event) -> None:
        process, is_follower = self._process, self._node.core.role is RaftRole.FOLLOWER
        if vote.is_pre_vote:
            self._require(not self._has_live_leader, "a live leader is not challenged")
            could_vote = vote.epoch > process.epoch and not process.pending_epoch_writes
            rule = "a pre-vote is granted only if the real vote could be stored"
            self._require(could_vote, rule, process.epoch, vote)
            self._check_log_of(event.message)
            postpones = not self._has_granted_pre_vote and is_follower
            self._quiet_until = process.now + POSTPONEMENT_MIN if postpones else 0
            self._has_granted_pre_vote = True
        else:
            is_decided = vote.epoch in process.welcomed_epochs.values()
            # A pre-candidate that repeats its vote keeps collecting pre-votes.
            is_repeated = isinstance(event, Received) and not is_follower
            self._quiet_until = 0 if is_decided or is_repeated else process.now + self._timeout
        if isinstance(event, Received):  # A vote that waited for the disk may be outdated.
            is_current = set(vote.voters) == process.voters or not process.voters
            rule = "a vote lists the voters of the latest membership"
            self._require(is_current or process.takes_over, rule, process.members, vote)
            rule = "a node reports whether it has lost its tail"
            self._require(vote.has_lost_tail == process.has_lost_tail, rule, vote)

    def _check_rejected_pre_vote(self, request: VoteRequest) -> None:
        process = self._process
        has_leader = (
            self._node.is_leading or process.accepted_links & process.welcomed_epochs.keys()
        )
        is_free = request.epoch > process.epoch and not process.pending_epoch_writes
        may_object = has_leader or process.has_lost_tail or not self._deserves_vote(request)
        rule = "a node without a leader grants a pre-vote to a log that is at least as recent"
        self._require(may_object or not is_free, rule, request)

    def check_idle(self) -> None:
        """Check that a node without a leader does not stay passive past its election timeout."""
        process = self._process
        if process.now - self._idle_at >= PROCESS_PAUSE_THRESHOLD:  # It was busy or suspended.
            self._active_at = process.now
        self._idle_at = process.now
        if self._node.core.role is RaftRole.CANDIDATE:
            votes = self._votes(process.epoch, is_pre_vote=False)
            rule = "a candidate with a majority leads"
            self._require(not self._has_intact_majority(votes), rule, votes)
        elif process.now - max(self._active_at, self._campaign_ends_at) > 2 * self._timeout:
            damage = process.damage[0] if process.damage else None
            is_corrupt_tail = damage and damage.last_id is None and not damage.is_read_error
            rule = "a node without a leader truncates a corrupt tail that has no committed entry"
            self._require(not is_corrupt_tail or self._lacks_commit(damage.before.last_id), rule)
            is_eligible = process.node_id in process.voters and self._may_vote
            is_intact = not (damage or process.has_lost_tail)
            reachable = process.voters.intersection(process.peers.values()) - {process.node_id}
            rule = "a voter without a leader campaigns"
            self._require(not (is_eligible and is_intact and reachable), rule, reachable)

    @property
    def _has_live_leader(self) -> bool:
        process = self._process
        silence = process.now - process.leader_heard_at
        return (
            process.leader_link is not None and silence < self._timeout
        ) or self._node.is_leading

    def _check_stored_vote(self, effect: StoreEpoch, event: Event) -> None:
        process, message = self._process, event.message if isinstance(event, Received) else None
        is_pre_vote = isinstance(message, VoteRequest) and message.is_pre_vote
        self._require(not is_pre_vote, "a pre-vote stores nothing", effect)
        if isinstance(message, Welcome):
            return
        self._has_granted_pre_vote = False
        is_first_vote = effect.epoch > process.epoch or not process.vote
        self._require(is_first_vote, "a node votes once in an epoch", process.vote, effect)
        if isinstance(message, VoteRequest) and effect.owner:
            self._check_log_of(message)
        elif effect.owner:
            is_transferee = isinstance(message, TimeoutNow) and process.is_from_leader(event.link)
            has_pre_votes = self._has_quorum(effect.epoch, is_pre_vote=True)
            rule = "a campaign needs a pre-vote or a transfer"
            self._require(is_transferee or has_pre_votes, rule, effect)
            is_voter = process.node_id in process.voters and self._may_vote
            is_complete = process.accepts_loss or not self._lacks_commit(process.head.last_id)
            is_intact = is_complete and not process.damage
            rule = "only a voter with an intact log campaigns"
            self._require((is_voter and is_intact) or process.takes_over, rule, process.members)

    @property
    def _may_vote(self) -> bool:
        process = self._process
        lacks_membership = process.membership_number < process.highest_change
        has_lost_voters = process.has_lost_tail and lacks_membership and not process.accepts_loss
        has_missed_take_over = process.epoch - process.head.epoch >= TAKE_OVER_EPOCH_STEP
        return not (has_lost_voters or (has_missed_take_over and process.has_had_voters))

    def _lacks_commit(self, last_id: int) -> bool:
        return self._process.has_lost_tail and last_id < self._process.known_commit_id

    def _deserves_vote(self, request: VoteRequest) -> bool:
        is_complete = request.accepts_loss or not self._lacks_commit(request.recency.last_id)
        is_recent = tuple(request.recency) >= tuple(self._process.recency)
        return is_recent and is_complete and self._may_vote

    def _check_log_of(self, request: VoteRequest) -> None:
        rule = "a vote goes only to a log that is at least as recent"
        self._require(self._deserves_vote(request), rule, self._process.recency, request)

    def _votes(self, epoch: int, *, is_pre_vote: bool) -> list[VoteResponse]:
        grants = self._grants[epoch, is_pre_vote]
        return [vote for node, vote in grants.items() if node in self._process.voters]

    def _has_intact_majority(self, votes: list[VoteResponse]) -> bool:
        intact = 1 + sum(not vote.has_lost_tail for vote in votes)
        return not self._process.has_lost_tail and 2 * intact > len(self._process.voters)

    def _has_quorum(self, epoch: int, *, is_pre_vote: bool) -> bool:
        """Whether a majority with intact logs has voted, or all voters, who agree on the set."""
        voters, votes = self._process.voters, self._votes(epoch, is_pre_vote=is_pre_vote)
        is_majority = 2 * (1 + len(votes)) > len(voters)
        if self._has_intact_majority(votes) or (is_majority and self._process.accepts_loss):
            return True
        agreeing = 1 + sum(set(vote.voters) == voters for vote in votes)
        is_agreed = 2 * agreeing > len(voters) or all(set(vote.voters) <= voters for vote in votes)
        return 1 + len(votes) == len(voters) and is_agreed

    @property
    def follows_loss(self) -> bool:
        """Whether the election just won had a flag, or a majority that has lost its tail."""
        process = self._process
        votes = self._votes(process.epoch, is_pre_vote=False)
        lost_count = process.has_lost_tail + sum(vote.has_lost_tail for vote in votes)
        return process.takes_over or process.accepts_loss or 2 * lost_count > len(process.voters)

    def check_right_to_lead(self) -> None:
        """Check the step in which this process becomes a leader."""
        process = self._process
        is_forced = process.takes_over or process.accepts_loss
        votes = self._votes(process.epoch, is_pre_vote=False)
        if is_forced or not self._has_intact_majority(votes):
            process.checker.committed_head = None  # Only entries are sure to survive such a loss.
        if self._node.core.single_voter is not None:
            is_alone = process.voters == {process.node_id} or not process.has_had_voters
            self._require(
                is_alone, "only a single voter leads without an election", process.members
            )
            has_lost_tail = process.needs_recovery or process.has_lost_tail
            process.needs_recovery = has_lost_tail and not process.accepts_loss
            process.has_lost_tail = process.takes_over = False
            return
        if self.follows_loss:
            self._node.world.leases.revoked_before = process.epoch
        if not process.takes_over:
            is_elected = self._has_quorum(process.epoch, is_pre_vote=False)
            rule = "a leader has a majority of its epoch's votes"
            self._require(is_elected, rule, process.voters, votes)
            self._require(not process.damage, "a damaged log is not elected", process.damage)
            if process.trusts_disks:
                self._check_winner()
        process.takes_over = process.accepts_loss = False

    def _check_winner(self) -> None:
        process, checker = self._process, self._process.checker
        winner = checker.epoch_winners.setdefault(process.epoch, process.vote)
        self._require(winner == process.vote, "an epoch has one leader", process.epoch, winner)
        checker.check_disk(self._node.name)
        record, head = checker.nodes[self._node.name], checker.committed_head
        if record.is_corrupt:
            return
        earlier = (one for one in reversed(checker.committed_batches) if one.epoch < process.epoch)
        last = next(earlier, None)
        is_held = last is None or record.view.ends.get(last.last_id) == last.hash
        self._require(is_held, "a leader has all committed entries", last)
        if head is not None and head.epoch < process.epoch:
            is_held = head.hash in record.view.hashes or head.last_id <= record.view.missing_id
            self._require(is_held, "a leader has all committed memberships, trims and leases", head)

    def check_reaction(self, event: Event | None) -> None:
        """Check what a step must not leave out, because that would delay an election."""
        if type(event) is not Received or self._node.core.single_voter is not None:
            return
        process, message = self._process, event.message
        match message:
            case Heartbeat(epoch=epoch, step_down_cause="") | Welcome(epoch=epoch):
                is_dialled = event.link in process.dialled_links
                if is_dialled or not self._node.is_leading or message.log_id != process.log_id:
                    return
            case VoteRequest(is_pre_vote=False, epoch=epoch):
                is_uncast = epoch == process.epoch and not process.vote
                # A node that has lost its tail also compares with a commit index that it has heard.
                has_commits = (
                    process.trusts_disks and message.recency.last_id >= process.checker.committed_id
                )
                may_object = process.has_lost_tail and not has_commits
                is_withheld = is_uncast and self._deserves_vote(message) and not may_object
                rule = "a node that has not voted yet votes for a log that is at least as recent"
                self._require(not is_withheld, rule, message)
            case VoteResponse(voter_epoch=epoch) | Hello(epoch=epoch):
                if self._sender not in process.voters:
                    return
            case Refusal(epoch=epoch) if self._sender and self._node.is_leading:
                pass
            case _:
                return
        self._require(
            process.epoch >= epoch, "a node adopts a higher epoch", process.epoch, message
        )
