"""Checks a leader's commits, membership changes and transfers (Raft, sections 3.6, 3.10, 4.1).

PURE.

A batch that is committed too early can be overwritten by the next leader. Two membership changes at
once can produce majorities that do not overlap.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf

from replog.core.consumers import ConsumerState
from replog.core.effects import (
    AnswerAppend,
    AnswerConsumer,
    Effect,
    Persist,
    Send,
    StoreCommitId,
    Stored,
)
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
from replog.core.leader.leader import (
    DISK_RETRY_AFTER,
    LEADER_TRANSFER_COMMIT_WAIT_MAX,
    LEADER_TRANSFER_TIMEOUT,
)
from replog.core.membership import Members
from replog.core.messages import (
    Acknowledgement,
    Batches,
    CaughtUp,
    Heartbeat,
    LeaderCheckAck,
    LogReport,
    Message,
    StreamStart,
    TimeoutNow,
    Truncate,
)
from replog.core.timeouts import derive_timeouts
from replog.core.types import Head, NodeId
from tests.simulator.rules.process import ObservedProcess


@dataclass(slots=True)
class Stream:
    """A follower's link, from its `LogReport` on.

    Attributes:
        required_number: If the follower has lost its tail, the batch that it must store before it
            counts again.
        required_id: The leader's last id when the follower reported its log.
    """

    report: LogReport
    required_number: int | None = None
    required_id: int = 0
    sent: Head | None = None
    stored: Head | None = None

    @property
    def is_intact(self) -> bool:
        return not self.report.damage


class LeadershipRules:
    """One leadership. Its batches are numbered from 1, and all earlier ones count as 0.

    Attributes:
        members: The membership in effect, which applies as soon as the leader appends it.
        committed_number: The last of its batches that a majority has acknowledged.
        due_id: The last id that it must have committed by now. Appending or rolling back a
            membership does not raise it: the leader recounts at the next acknowledgement or sync.
    """

    def __init__(self, process: ObservedProcess) -> None:
        self._process, self._require = process, process.require
        node = process.node
        self._checker = node.world.checker
        self._timeouts = derive_timeouts(node.world.election_timeouts_s[node.name])
        self._use_members(process.members, 0)
        self._previous_members, self._previous_number = process.members, 0
        self.committed_number = self.due_id = 0
        self._was_alone = self.is_alone
        self.is_unelected = node.core.single_voter is not None
        self._takes_over = process.takes_over and not self.is_unelected
        self._committed_voters: frozenset[NodeId] = frozenset()
        self._heads = [process.head]
        self._numbers: dict[Head, int] = {}
        self._streams: dict[LinkId, Stream] = {}
        self._removals: set[NodeId | None] = set()
        self._heard_at: dict[NodeId, int] = dict.fromkeys(process.peers.values(), process.now)
        self._reachable: dict[NodeId, tuple[NodeId, ...]] = {}
        self._lease_numbers: dict[str, int] = {}
        """The batch that first stored the lease of each holder."""
        self.started_at = self._quorum_heard_at = self._transfer_ends_at = process.now
        self._grown_at = self._retry_at = self._ticked_at = self._acknowledged_at = process.now
        self._transferee: NodeId | None = None
        self._is_transfer_pending = False
        """Whether a transfer was requested, and no `TimeoutNow` has been sent since."""
        self._count_copies()

    def _use_members(self, members: Members | None, batch_number: int) -> None:
        self.members, self._membership_number = members, batch_number
        self.voters = (members and members.voters) or frozenset((self._process.node_id,))
        self.is_alone = len(self.voters) == 1

    @property
    def knows_commit_index(self) -> bool:
        return self._was_alone or self.committed_number > 0

    @property
    def committed_head(self) -> Head:
        return self._heads[self.committed_number]

    @property
    def _is_membership_committed(self) -> bool:
        return self.knows_commit_index and self.committed_number >= self._membership_number

    def majority_value(self, values: Mapping[NodeId, int], *, own: int) -> int:
        """Return the highest value that a majority of the voters has reached, or 0."""
        reached = (
            own if one == self._process.node_id else values.get(one, 0) for one in self.voters
        )
        return sorted(reached, reverse=True)[len(self.voters) // 2]

    def matched_streams(self) -> dict[NodeId, Stream]:
        streams = ((node, self._streams.get(link)) for link, node in self._process.peers.items())
        return {node: stream for node, stream in streams if stream and stream.stored}

    def _count_copies(self, *, is_commit_due: bool = True) -> None:
        self._acknowledged_at = self._process.now
        stored = {
            node: self._numbers.get(stream.stored, 0)
            for node, stream in self.matched_streams().items()
            if stream.required_number is None
        }
        number = self.majority_value(stored, own=self._own_number)
        # A commit also needs the leader's own sync (R7). The acknowledgements of a link that closes
        # before that sync no longer count (R6), so the commit is not due until then.
        due_number = min(number, self._own_number)
        if due_number and is_commit_due:
            self.due_id = max(self.due_id, self._heads[due_number].last_id)
        if number > self.committed_number:
            self.committed_number, head = number, self._heads[number]
            if not self.is_alone:
                self._record_commit(head)
        if self.members and self._is_membership_committed:
            self._committed_voters, checker = self.voters, self._checker
            checker.committed_first_id = max(checker.committed_first_id, self.members.first_id)

    def _record_commit(self, head: Head) -> None:
        checker = self._checker
        checker.inherited_ids.setdefault(head.epoch, checker.committed_id)
        if checker.committed_head is None or checker.committed_head.epoch <= head.epoch:
            checker.committed_head = head

    def observe(self, event: Event | None) -> None:
        process = self._process
        match event:
            case Ticked(now):
                self._check_no_op_is_retried()
                heard_at = self.majority_value(self._heard_at, own=now)
                self._quorum_heard_at = max(self._quorum_heard_at, heard_at)
                is_heard = now - self._quorum_heard_at <= self._timeouts.check_quorum
                self._require(is_heard, "a leader without a majority steps down", self._heard_at)
                self._require(self.is_alone or not process.damage, "a damaged leader steps down")
            case Received(link, message) if link in process.peers:
                self._heard_at[process.peers[link]] = process.now
                self._observe_message(link, message)
            case Written(head):
                self._number_batch(head)
            case BatchesSent(link, head) if link in self._streams:
                self._streams[link].sent = head
                if head.epoch == process.epoch:  # A read may return an empty batch early.
                    self._number_batch(head)
            case Persisted():
                self._count_copies()
            case PersistRefused():
                self._retry_at = process.now + DISK_RETRY_AFTER
                number, leases = len(self._heads), self._lease_numbers.items()
                self._lease_numbers = {holder: one for holder, one in leases if one < number}
                if self._membership_number == number:
                    self._use_members(self._previous_members, self._previous_number)
                    self._count_copies(is_commit_due=False)
            case MembersChanged(members):  # A single voter also adopts and repairs batches.
                self._use_members(members, self._membership_number)
                self._count_copies()
            case LeaderTransferRequested(transferee):
                self._start_transfer(transferee)
            case MemberChangeRequested(remove_node_id=process.node_id):
                self._start_transfer(None)
            case MemberChangeRequested():
                self._removals.add(event.remove_node_id)

    def _number_batch(self, head: Head) -> None:
        if head not in self._numbers:
            self._numbers[head] = len(self._heads)
            self._heads.append(head)

    def _check_no_op_is_retried(self) -> None:
        """Check the previous tick, whose effects are known by now."""
        has_no_op = self._was_alone or len(self._heads) > 1 or self._process.is_writing
        rule = "a no-op that the disk refused is written again"
        self._require(has_no_op or self._ticked_at < self._retry_at, rule)
        self._ticked_at = self._process.now

    def _start_transfer(self, transferee: NodeId | None) -> None:
        if not self.is_alone:
            self._transferee, self._is_transfer_pending = transferee, True
            self._transfer_ends_at = self._process.now + LEADER_TRANSFER_TIMEOUT

    def _observe_message(self, link: LinkId, message: Message) -> None:
        stream = self._streams.get(link)
        if isinstance(message, LogReport):
            if stream is None or message.sequence_number >= stream.report.sequence_number:
                stream = self._streams[link] = Stream(message)
            stream.required_number = self._own_number if message.has_lost_tail else None
            stream.required_id = self._process.head.last_id
        elif isinstance(message, LeaderCheckAck):
            self._reachable[self._process.peers[link]] = message.reachable_node_ids
        elif isinstance(message, Acknowledgement) and stream and stream.stored:
            stream.stored = message.head
            self._count_copies()

    @property
    def _own_number(self) -> int:
        return self._numbers.get(self._process.head, 0)

    def check(self, effect: Effect) -> None:
        match effect:
            case Send(link, message):
                self._check_message(link, message)
            case StoreCommitId(last_id):
                self._check_commit(last_id)
            case AnswerAppend(_, Stored() as stored):
                self._check_commit(stored.last_id)
                self._check_copies(stored)
            case Persist():
                self._check_batch(effect)
            case AnswerConsumer(_, ConsumerState(holder=holder, lease=lease)):
                is_inherited = not lease.startswith(f"{self._process.epoch}-")
                number = 0 if is_inherited else self._lease_numbers.get(holder, inf)
                is_committed = number <= self.committed_number
                self._require(is_committed, "a lease is granted once it is committed", effect)

    def _check_commit(self, last_id: int) -> None:
        is_counted = self.knows_commit_index and last_id <= self.committed_head.last_id
        is_inherited = last_id <= self._checker.committed_id or (
            not self._process.trusts_disks and last_id <= self._heads[0].last_id
        )
        rule = "a commit needs a majority for a batch of the leader's epoch"
        self._require(is_counted or is_inherited or self.is_alone, rule, last_id, self._streams)

    def _check_copies(self, stored: Stored) -> None:
        holders = [
            node
            for node, stream in self.matched_streams().items()
            if stream.stored.last_id >= stored.last_id
            and (self.members is None or not self.members.nodes or self.members.get(node))
        ]
        rule = "a write concern counts only the members that have acknowledged"
        self._require(stored.acks <= 1 + len(holders), rule, stored, holders)

    def check_committed_members(self, members: Members) -> None:
        """Check a membership that the core calls committed."""
        is_committed = members != self.members or self._is_membership_committed
        self._require(is_committed, "a membership is committed by its own majority", members)

    def _check_batch(self, batch: Persist) -> None:
        rule = "entries wait for the epoch's first commit"
        self._require(self.knows_commit_index or not batch.messages, rule)
        if batch.messages or batch.members:
            self._grown_at = self._process.now
            rule = "the log does not grow during a transfer"
            self._require(self._grown_at >= self._transfer_ends_at, rule, batch)
        if batch.members is not None:
            self._check_membership(batch.members)
        for consumer in filter(None, dict(batch.consumers).values()):
            self._lease_numbers.setdefault(consumer.holder, len(self._heads))

    def _check_message(self, link: LinkId, message: Message) -> None:
        stream, peer = self._streams.get(link), self._process.peers.get(link)
        match message:
            case Heartbeat(is_voter=True):
                rule = "a promotion is announced once it is committed"
                self._require(peer in self._committed_voters, rule, peer)
            case Batches(head=head) if stream:
                stream.sent = head
                is_early = self._own_number < self._membership_number <= self._numbers.get(head, 0)
                self._require(not is_early, "a membership is durable before it is sent", head)
            case StreamStart(after):
                stream.sent = stream.stored = after
                self._count_copies()
            case Truncate() if stream:
                self._check_truncation(message, stream)
            case CaughtUp():
                has_entries = stream.stored and stream.stored.last_id >= stream.required_id
                has_batches = self._numbers.get(stream.stored, 0) >= (stream.required_number or 0)
                rule = "a node that lost its tail first copies the leader's log"
                self._require(has_entries and has_batches, rule, stream)
                stream.required_number = None
                self._count_copies()
            case TimeoutNow():
                self._check_transferee(peer, stream)

    def _check_truncation(self, request: Truncate, stream: Stream) -> None:
        report = stream.report
        is_trimmed = report.stored_commit_id < request.log_start_id
        rule = "a leader truncates no entry that the follower knows to be committed"
        self._require(is_trimmed or request.to.last_id >= report.stored_commit_id, rule, report)

    def _check_transferee(self, peer: NodeId, stream: Stream | None) -> None:
        process = self._process
        is_membership_unsent = self._own_number < self._membership_number
        last_head = process.head if is_membership_unsent else self._heads[-1]
        has_whole_log = stream and stream.stored == last_head
        rule = "the leadership goes to a voter with the whole log"
        self._require(has_whole_log and peer in self.voters, rule, peer, stream)
        if process.now >= self._transfer_ends_at:
            # The leader has started this transfer itself, at some time after its last batch.
            self._transferee = None
            self._transfer_ends_at = max(self._grown_at + LEADER_TRANSFER_TIMEOUT, process.now + 1)
        is_expected = self._transferee in (None, peer)
        self._require(is_expected, "a transfer has one transferee", self._transferee, peer)
        self._transferee, self._is_transfer_pending = peer, False

    def check_idle(self) -> None:
        """Check that a requested transfer does not wait once a voter has the whole log."""
        started_at = self._transfer_ends_at - LEADER_TRANSFER_TIMEOUT
        waited = self._ticked_at - started_at
        is_due = LEADER_TRANSFER_COMMIT_WAIT_MAX < waited < LEADER_TRANSFER_TIMEOUT
        if self._is_transfer_pending and is_due and self._acknowledged_at < self._ticked_at:
            streams, head = self.matched_streams(), self._process.head
            active = self.voters.intersection(self._active_nodes(self._timeouts.heartbeat_interval))
            ready = {node for node in active if streams[node].stored == head}
            is_ready = self._transferee in ready if self._transferee else ready
            self._require(not is_ready, "a transfer starts once a voter has the whole log", ready)

    def _check_membership(self, new: Members) -> None:
        process, old = self._process, self.members or Members(0, ())
        is_next = new.sequence_number == old.sequence_number + 1 or not (new.nodes or old.nodes)
        is_next &= new.first_id >= old.first_id and process.node_id in (new.voters or self.voters)
        self._require(is_next, "a membership continues the last one", old, new)
        if self._takes_over:
            self._takes_over, self._was_alone = False, True
            self._check_take_over(old, new)
        else:
            rule = "a membership change waits for the last one and for the epoch's first commit"
            self._require(self._is_membership_committed, rule, old, new)
            self._check_change(old, new)
        self._previous_members, self._previous_number = self.members, self._membership_number
        self._use_members(new, len(self._heads))
        self._count_copies(is_commit_due=False)  # Other voters may already have enough copies.
        if len(old.voters) <= 1:
            self.started_at = self._quorum_heard_at = process.now

    def _check_take_over(self, old: Members, new: Members) -> None:
        url = self._process.node.url
        keeps_others = all(new.get(one.node_id) for one in old.nodes if one.peer_url != url)
        rule = "a take-over turns all other members into non-voters"
        self._require(keeps_others and new.voters == {self._process.node_id}, rule, old, new)

    def _check_change(self, old: Members, new: Members) -> None:
        is_single = len(old.voters ^ new.voters) <= 1 or not old.nodes
        self._require(is_single, "one voter changes at a time", old, new)
        for node in new.voters - self.voters:
            self._check_promotion(node, old)
        for member in (one for one in old.nodes if new.get(one.node_id) is None):
            is_replaced = any(one.peer_url == member.peer_url for one in new.nodes)
            is_wanted = is_replaced or member.node_id in self._removals
            self._require(is_wanted, "a removal was requested from this leader", member)
            self._removals.discard(member.node_id)
            active = self._active_nodes(self._timeouts.suspected_after)
            has_majority = 2 * len(new.voters & {self._process.node_id, *active}) > len(new.voters)
            self._require(has_majority, "a removal leaves an active majority", new, active)

    def _check_promotion(self, node: NodeId, old: Members) -> None:
        process, stream = self._process, self.matched_streams().get(node)
        self._require(not process.damage, "a leader with a damaged log adds no voter", node)
        is_active = node in self._active_nodes(self._timeouts.suspected_after)
        is_ready = is_active and stream.sent == process.head
        if is_ready and old.nodes:
            is_ready = old.get(node) and stream.stored.epoch == process.head.epoch
        self._require(
            is_ready, "only an active non-voter that has caught up is promoted", node, stream
        )
        for voter in self._active_nodes(self._timeouts.heartbeat_interval):
            is_reached = voter == node or node in self._reachable.get(voter, ())
            is_exempt = old.nodes and voter not in old.voters
            rule = "all active voters can reach a new voter"
            self._require(is_reached or is_exempt, rule, voter, node)

    def _active_nodes(self, silence_max: int) -> list[NodeId]:
        """Return the followers with matched, intact logs that were heard from recently."""
        since = self._process.now - silence_max
        streams = self.matched_streams().items()
        return [node for node, one in streams if one.is_intact and self._heard_at[node] >= since]
