"""Checks a leader's commits, trims, membership changes and transfers (Raft, 3.6, 3.10 and 4.1).

PURE.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from replog.core.effects import Effect, Persist, Send, StoreCommitId, Trim
from replog.core.events import (
    BatchesSent,
    Event,
    LeaderTransferRequested,
    LinkId,
    MemberChangeRequested,
    MembersChanged,
    Persisted,
    PersistRefused,
    Received,
    Ticked,
    Written,
)
from replog.core.membership import Members
from replog.core.messages import (
    Acknowledgement,
    Batches,
    CaughtUp,
    Heartbeat,
    LogReport,
    Message,
    StreamStart,
    TimeoutNow,
)
from replog.core.timeouts import derive_timeouts
from replog.core.types import TAKE_OVER_EPOCH_STEP, Head, NodeId, ticks
from tests.simulator.rules.promises import Promises


@dataclass(slots=True)
class Stream:
    """A follower's link, from its `LogReport` on.

    Attributes:
        required_number: If the follower has lost its tail, the batch that it must store before it
            counts again.
    """

    report_number: int
    required_number: int | None
    sent: Head | None = None
    stored: Head | None = None


class LeadershipRules:
    """One leadership. Its batches are numbered from 1, and all earlier ones count as 0.

    Attributes:
        members: The membership in effect, which applies as soon as the leader appends it.
        committed_number: The last of its batches that a majority has acknowledged.
    """

    def __init__(self, promises: Promises) -> None:
        self._own, self._require = promises, promises.require
        node = promises.node
        self._checker = node.world.checker
        self._check_quorum = derive_timeouts(node.world.election_timeouts_s[node.name]).check_quorum
        self.members = self._previous_members = promises.members
        self.committed_number = self._membership_number = self._previous_number = 0
        self._was_alone = self.is_alone
        self._committed_voters: frozenset[NodeId] = frozenset()
        self._heads = [promises.head]
        self._numbers: dict[Head, int] = {}
        self._streams: dict[LinkId, Stream] = {}
        self._removals: set[NodeId | None] = set()
        self._heard_at: dict[NodeId, int] = dict.fromkeys(promises.peers.values(), promises.now)
        self.started_at = self._quorum_heard_at = self._transfer_ends_at = promises.now

    @property
    def voters(self) -> frozenset[NodeId]:
        return (self.members and self.members.voters) or frozenset((self._own.node_id,))

    @property
    def is_alone(self) -> bool:
        return len(self.voters) == 1

    @property
    def knows_commit_index(self) -> bool:
        return self._was_alone or self.committed_number > 0

    @property
    def _is_membership_committed(self) -> bool:
        return self.knows_commit_index and self.committed_number >= self._membership_number

    def majority_value(self, values: Mapping[NodeId, int], *, own: int) -> int:
        """Return the highest value that a majority of the voters has reached, or 0."""
        reached = (own if one == self._own.node_id else values.get(one, 0) for one in self.voters)
        return sorted(reached, reverse=True)[len(self.voters) // 2]

    def _matched_streams(self) -> dict[NodeId, Stream]:
        streams = ((node, self._streams.get(link)) for link, node in self._own.peers.items())
        return {node: stream for node, stream in streams if stream and stream.stored}

    def _count_copies(self) -> None:
        stored = {
            node: self._numbers.get(stream.stored, 0)
            for node, stream in self._matched_streams().items()
            if stream.required_number is None
        }
        number = self.majority_value(stored, own=self._own_number)
        self.committed_number = max(self.committed_number, number)
        if self.members and self._is_membership_committed:
            self._committed_voters, checker = self.voters, self._checker
            checker.committed_first_id = max(checker.committed_first_id, self.members.first_id)

    def observe(self, event: Event | None) -> None:
        own = self._own
        match event:
            case Ticked(now):
                heard_at = self.majority_value(self._heard_at, own=now)
                self._quorum_heard_at = max(self._quorum_heard_at, heard_at)
                is_heard = now - self._quorum_heard_at <= self._check_quorum
                self._require(is_heard, "a leader without a majority steps down", self._heard_at)
                self._require(self.is_alone or not own.damage, "a damaged leader steps down")
            case Received(link, message) if link in own.peers:
                self._heard_at[own.peers[link]] = own.now
                self._observe_message(link, message)
            case Written(head):
                self._numbers[head] = len(self._heads)
                self._heads.append(head)
            case BatchesSent(link, head) if link in self._streams:
                self._streams[link].sent = head
            case Persisted():
                self._count_copies()
            case PersistRefused() if self._membership_number == len(self._heads):
                self.members, self._membership_number = (
                    self._previous_members,
                    self._previous_number,
                )
            case MembersChanged(members):  # A single voter also adopts and repairs batches.
                self.members = members
            case LeaderTransferRequested() if not self.is_alone:
                self._transfer_ends_at = own.now + ticks(1.0)
            case MemberChangeRequested():
                self._removals.add(event.remove_node_id)

    def _observe_message(self, link: LinkId, message: Message) -> None:
        stream = self._streams.get(link)
        if isinstance(message, LogReport):
            if stream is None or message.sequence_number >= stream.report_number:
                stream = self._streams[link] = Stream(message.sequence_number, None)
            stream.required_number = self._own_number if message.has_lost_tail else None
        elif isinstance(message, Acknowledgement) and stream and stream.stored:
            stream.stored = message.head
            self._count_copies()

    @property
    def _own_number(self) -> int:
        return self._numbers.get(self._own.head, 0)

    def check(self, effect: Effect) -> None:
        match effect:
            case Send(link, message):
                self._check_message(link, message)
            case StoreCommitId(committed_id) if not self.is_alone:
                allowed_id = self._heads[self.committed_number].last_id * self.knows_commit_index
                is_allowed = committed_id <= max(allowed_id, self._checker.committed_id)
                rule = "a commit needs a majority for a batch of the leader's epoch"
                self._require(is_allowed, rule, committed_id, self._matched_streams())
            case Persist(messages=messages, members=members):
                is_allowed = self.knows_commit_index or not messages
                self._require(is_allowed, "entries wait for the epoch's first commit")
                is_allowed = self._own.now >= self._transfer_ends_at or not (messages or members)
                self._require(is_allowed, "the log does not grow during a transfer", effect)
                if members is not None:
                    self._check_membership(members)
            case Trim(first_id):
                self._count_copies()
                self._own.require_committed_trim(first_id)

    def _check_message(self, link: LinkId, message: Message) -> None:
        stream, peer = self._streams.get(link), self._own.peers.get(link)
        match message:
            case Batches(head=head) if stream:
                stream.sent = head
                is_early = self._own_number < self._membership_number <= self._numbers.get(head, 0)
                self._require(not is_early, "a membership is durable before it is sent", head)
            case StreamStart(after):
                stream.sent = stream.stored = after
                self._count_copies()
            case CaughtUp():
                has_all = self._numbers.get(stream.stored, 0) >= (stream.required_number or 0)
                is_late = stream.stored and stream.stored.last_id >= self._heads[0].last_id
                rule = "a node that lost its tail first copies the leader's log"
                self._require(has_all and (is_late or self._was_alone), rule, stream)
                stream.required_number = None
                self._count_copies()
            case TimeoutNow():
                has_all = stream and stream.stored in (self._heads[-1], self._own.head)
                rule = "the leadership goes to a voter with the whole log"
                self._require(has_all and peer in self.voters, rule, peer, stream)
            case Heartbeat(is_voter=True):
                self._count_copies()
                is_voter = peer in self._committed_voters
                self._require(is_voter, "a promotion is announced once it is committed", peer)

    def _check_membership(self, new: Members) -> None:
        own, old = self._own, self.members or Members(0, ())
        self._count_copies()
        is_next = new.sequence_number == old.sequence_number + 1 or not (new.nodes or old.nodes)
        is_next &= new.first_id >= old.first_id and own.node_id in (new.voters or self.voters)
        self._require(is_next, "a membership continues the last one", old, new)
        is_take_over = own.epoch - own.head.epoch >= TAKE_OVER_EPOCH_STEP and len(new.voters) == 1
        if is_take_over:
            self._was_alone = True
        else:
            rule = "a membership change waits for the last one and for the epoch's first commit"
            self._require(self._is_membership_committed, rule, old, new)
            self._check_change(old, new)
        self._previous_members, self._previous_number = self.members, self._membership_number
        self.members, self._membership_number = new, len(self._heads)
        if len(old.voters) <= 1:
            self.started_at = self._quorum_heard_at = own.now

    def _check_change(self, old: Members, new: Members) -> None:
        is_single = len(old.voters ^ new.voters) <= 1 or not old.nodes
        self._require(is_single, "one voter changes at a time", old, new)
        streams, head = self._matched_streams(), self._own.head
        for node in new.voters - self.voters:
            stream = streams.get(node)
            is_ready = stream and stream.sent == head
            if is_ready and old.nodes:
                is_ready = old.get(node) and stream.stored.epoch == head.epoch
            self._require(is_ready, "only a learner that has caught up is promoted", node, stream)
        for member in (one for one in old.nodes if new.get(one.node_id) is None):
            is_replaced = any(one.peer_url == member.peer_url for one in new.nodes)
            is_wanted = is_replaced or member.node_id in self._removals
            self._require(is_wanted, "a removal was requested from this leader", member)
            reachable = new.voters & {self._own.node_id, *self._own.peers.values()}
            self._require(2 * len(reachable) > len(new.voters), "a removal leaves a majority", new)
