"""The state of a process, as its disk, its events and its effects show it.

PURE.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replog.core.effects import (
    CloseLink,
    Effect,
    Persist,
    PersistBatches,
    Send,
    StoreCommitId,
    StoreEpoch,
    StoreLogId,
    StoreMemberUrls,
    StoreTailLoss,
    TruncateLog,
)
from replog.core.events import (
    DamageChanged,
    EpochStored,
    Event,
    LinkClosed,
    LinkId,
    LinkOpened,
    LogTruncated,
    MembersChanged,
    Persisted,
    PersistRefused,
    Received,
    Ticked,
    TruncateRefused,
)
from replog.core.membership import Members
from replog.core.messages import (
    Acknowledgement,
    Batches,
    CommitUpdate,
    Damage,
    Fetch,
    Heartbeat,
    Hello,
    LeaderCheck,
    LogReport,
    Message,
    StreamStart,
    VoteRequest,
    Welcome,
)
from replog.core.types import EntryId, Head, LogRecency, NodeId
from tests.simulator.violation import raise_violation

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode


class ObservedProcess:
    """What a process found on its disk, has stored since, and has heard on its links.

    Attributes:
        epoch, vote: The latest ones that it has asked its disk to store.
        known_commit_id: The highest commit index that it has stored as a follower, unless a loss
            has lowered it.
        change_number: The number of the record that last changed the nodes of its membership.
        highest_change: The highest such number that its storage has reported, or a later one.
        peers: The node at the other end of each open link that this process dialled.
        leader_link: The link whose `Welcome` it accepted last, while that link is open.
        match_id: The last id that it has matched with the leader's log on that link, if any.
        has_stored_vote: Whether it has stored a vote for a candidate, or an epoch without voting.
            It may then record a lost tail even before its log has a membership.
        needs_recovery: Whether it has a lost tail that it must recover as a single voter.
        is_recovering: Whether it is a single voter that awaits reports because of a loss that it
            suspected before the current tick.
        trusts_disks: False in uncapped histories, whose disks may lose what they have synced.
    """

    def __init__(self, node: SimNode) -> None:
        directory = node.directory
        state, log = directory.state, directory.log
        self.node, self.node_id, self.now = node, state.node_id, node.now
        self.checker, self.trusts_disks = node.world.checker, node.world.profile.is_capped
        self.takes_over = directory.should_apply_one_time_flag("take-over")
        self.accepts_loss = directory.should_apply_one_time_flag("accept-loss")
        self.head, self.highest_change = log.last_valid_head, state.member_change_number
        self._set_members(log.latest_membership_record, log.member_change_number)
        self.epoch, self.vote = max(state.epoch, self.head.epoch), state.epoch_owner
        self.log_id, self.member_urls = state.log_id, state.members
        self.known_commit_id = log.known_committed
        self.damage, self._damage_version = log.damage, 0
        has_damaged_tail = any(damage.last_id is None for damage in log.damage)
        self.needs_recovery = state.is_loss_unsettled or has_damaged_tail
        self.has_lost_tail = self.has_had_voters and self.needs_recovery
        self.has_stored_vote = False
        self.peers: dict[LinkId, NodeId] = {}
        self.leader_link: LinkId | None = None
        self.match_id: EntryId | None = None
        self.leader_heard_at, self.pending_epoch_writes = self.now, 0
        self.is_writing = self.is_truncating = self.is_recovering = False
        self.dialled_links: set[LinkId] = set()
        self.accepted_links: set[LinkId] = set()
        self.welcomed_epochs: dict[LinkId, int] = {}

    @property
    def has_had_voters(self) -> bool:
        return self.highest_change > 0

    @property
    def recency(self) -> LogRecency:
        return LogRecency(self.head.epoch, self.head.last_id, self.membership_number)

    def is_from_leader(self, link: LinkId) -> bool:
        return self.welcomed_epochs.get(link) == self.epoch

    def is_adoption(self, fetch: Fetch) -> bool:
        """Whether a leader asks for the batches after its log, and not for a repair."""
        return self.node.is_leading and fetch == Fetch(self.head, None) and not self.damage

    def require(self, condition: object, rule: str, *details: object) -> None:
        if not condition:
            raise_violation("Raft", f"{self.node_id} broke the rule that {rule}: {details}")

    def observe(self, event: Event | None) -> None:
        if self.node.is_leading:
            self._lower_commit_id(self.head.last_id)
        match event:
            case Ticked(now):
                self.now = now
            case Received(link, message):
                self._observe_message(link, message)
            case LinkOpened(link, index):
                (self.accepted_links if index is None else self.dialled_links).add(link)
            case EpochStored():
                self.pending_epoch_writes -= 1
            case Persisted(head):
                self.head, self.is_writing = head, False
            case PersistRefused():
                self.is_writing = False
            case TruncateRefused():
                self.is_truncating = False
            case LogTruncated(head, version):
                self.is_truncating = False
                self.head, self.match_id = head, self.match_id and min(self.match_id, head.last_id)
                self._observe_damage((), head, version)
            case DamageChanged(damage, head, version):
                if damage != self.damage and version >= self._damage_version:
                    self.match_id = None
                self._observe_damage(damage, head, version)
            case MembersChanged(members, change_number):
                self._set_members(members, change_number)
            case LinkClosed(link):
                self._forget(link)

    def record_single_voter_step_down(self) -> None:
        self.has_lost_tail |= self.needs_recovery and self.has_had_voters

    def _lower_commit_id(self, last_id: EntryId) -> None:
        """Allow the commit index to fall to the end of a leader's log, which may have a loss."""
        self.known_commit_id = min(self.known_commit_id, last_id)

    def _observe_message(self, link: LinkId, message: Message) -> None:
        is_confirmation = type(message) is Heartbeat and message.follower_tick
        if is_confirmation and link == self.leader_link and self.match_id is not None:
            self._lower_commit_id(message.committed_id)
        match message:
            case Heartbeat(step_down_cause="") | LeaderCheck() | Batches() | CommitUpdate():
                if link == self.leader_link:
                    self.leader_heard_at = self.now
            case Hello() if link in self.dialled_links:
                self.peers[link] = message.node_id
            case Welcome(accepted_loss=loss) if message.epoch >= self.epoch:
                self.welcomed_epochs[link] = message.epoch
                if loss is not None and self.epoch < loss.epoch:
                    self._lower_commit_id(loss.last_id)
                if link == self.leader_link:
                    self.match_id = None
            case StreamStart(after) if link == self.leader_link:
                self.match_id = max(self.match_id or 0, after.last_id)
                self.accepts_loss = False

    def _set_members(self, members: Members | None, change_number: int) -> None:
        self.members, self.voters = members, members.voters if members else frozenset()
        self.membership_number = members.sequence_number if members else 0
        self.change_number = self.checker.member_changes.number_of(members)
        rule = "the storage reports no change of the members as a repeat"
        is_right = self.change_number <= change_number <= self.membership_number
        self.require(is_right, rule, members, change_number)
        self.highest_change = max(self.highest_change, change_number)

    def _observe_damage(self, damage: tuple[Damage, ...], head: Head, version: int) -> None:
        if version < self._damage_version:
            return
        is_tail_lost = any(one.last_id is None and one not in self.damage for one in damage)
        self.has_lost_tail |= is_tail_lost and self.has_had_voters
        if is_tail_lost and all(one.last_id is not None for one in self.damage):
            self.accepts_loss = False
        if self.damage and (not damage or head.last_id > self.head.last_id):
            self.head = head
        self.damage, self._damage_version = damage, version

    def _forget(self, link: LinkId) -> None:
        self.dialled_links.discard(link)
        self.accepted_links.discard(link)
        self.peers.pop(link, None)
        if link == self.leader_link:
            self.leader_link = self.match_id = None

    def record(self, effect: Effect, event: Event | None) -> None:
        """Apply an effect, after the rules have checked it."""
        match effect:
            case Send(link, message):
                if type(message) is LogReport:
                    self.leader_link = link
                elif type(message) is Acknowledgement and self.match_id is not None:
                    self.match_id = message.head.last_id
            case CloseLink(link):
                self._forget(link)
            case Persist(members=members):
                self.is_writing = True
                if members is not None:
                    self.checker.member_changes.record(members, previous=self.members)
            case PersistBatches() if not self.node.is_leading:
                self.is_writing = True
            case TruncateLog():
                self.is_truncating = True
            case StoreEpoch(epoch, owner):
                self.epoch, self.vote = epoch, owner
                is_vote = isinstance(event, Received) and isinstance(event.message, VoteRequest)
                self.has_stored_vote |= is_vote or not owner
                self.pending_epoch_writes += 1
                self.needs_recovery |= effect.has_lost_tail
            case StoreCommitId(committed_id) if not self.node.is_leading:
                self.known_commit_id = max(self.known_commit_id, committed_id)
            case StoreLogId(log_id):
                self.log_id = log_id
            case StoreMemberUrls(urls):
                self.member_urls = urls
            case StoreTailLoss(is_resolved) if self.node.core.single_voter is None:
                uses_elections = self.has_had_voters or self.has_stored_vote
                self.has_lost_tail = not is_resolved and uses_elections
                self.needs_recovery &= not is_resolved
            case StoreTailLoss(is_resolved):
                self.needs_recovery = not is_resolved
                self.accepts_loss &= not is_resolved
