"""Checks that a process stores what it promises, and knows all of it after a restart.

PURE.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from replog.core.effects import (
    AnswerRead,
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
    Trim,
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
)
from replog.core.messages import (
    Acknowledgement,
    Batches,
    CaughtUp,
    Damage,
    Heartbeat,
    Hello,
    LeaderCheckAck,
    LogReport,
    Message,
    StreamStart,
    VoteResponse,
    Welcome,
)
from replog.core.types import Head, LogRecency, NodeId, node_id_from_owner
from tests.simulator.violation import raise_violation

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode


class Promises:
    """What a process found on its disk, has stored since, and has heard on its links.

    Attributes:
        epoch, vote: The latest ones that it has asked its disk to store.
        known_commit_id: The commit index on its disk, until a leader may have lowered it.
        peers: The node at the other end of each open link that this process dialled.
        leader_link: The link whose `Welcome` it accepted last, while that link is open.
    """

    def __init__(self, node: SimNode) -> None:
        directory = node.directory
        state, log = directory.state, directory.log
        self.node, self.node_id, self.now = node, state.node_id, node.now
        self.takes_over = directory.should_apply_one_time_flag("take-over")
        self.accepts_loss = directory.should_apply_one_time_flag("accept-loss")
        self.head, self.members = log.last_valid_head, log.latest_membership_record
        self.epoch, self.vote = max(state.epoch, self.head.epoch), state.epoch_owner
        self.log_id, self.member_urls = state.log_id, state.members
        self.known_commit_id, self.highest_membership = log.known_committed, state.list_number
        self.damage, self._damage_version = log.damage, 0
        has_damaged_tail = any(damage.last_id is None for damage in log.damage)
        self.has_lost_tail = bool(state.list_number) and (
            state.is_loss_unsettled or has_damaged_tail
        )
        self.peers: dict[LinkId, NodeId] = {}
        self.leader_link: LinkId | None = None
        self.leader_heard_at, self.pending_epoch_writes = self.now, 0
        self.is_writing = self._is_matched = False
        self._dialled: set[LinkId] = set()
        self.welcomed_epochs: dict[LinkId, int] = {}

    @property
    def voters(self) -> frozenset[NodeId]:
        return self.members.voters if self.members else frozenset()

    @property
    def recency(self) -> LogRecency:
        number = self.members.sequence_number if self.members else 0
        return LogRecency(self.head.epoch, self.head.last_id, number)

    def is_from_leader(self, link: LinkId) -> bool:
        return self.welcomed_epochs.get(link) == self.epoch

    def require(self, is_kept: object, rule: str, *details: object) -> None:
        if not is_kept:
            raise_violation("Raft", f"{self.node_id} broke the rule that {rule}: {details}")

    def require_durable(self, epoch: int, *owners: NodeId | None) -> None:
        """Check that a power failure would keep a later epoch, or this one with one of `owners`."""
        stored = json.loads(dict(self.node.disk.durable_files("/data"))["node.json"].durable)
        owner = stored["epoch_owner"] and node_id_from_owner(stored["epoch_owner"])
        is_stored = stored["epoch"] == epoch and (not owners or (owner and owner in owners))
        rule = "an epoch and a vote are durable before they are used"
        self.require(is_stored or stored["epoch"] > epoch, rule, epoch, owners, stored)

    def observe(self, event: Event | None) -> None:
        match event:
            case Ticked(now):
                self.now = now
            case LinkOpened(link, index) if index is not None:
                self._dialled.add(link)
            case Received(link, Hello() as hello) if link in self._dialled:
                self.peers[link] = hello.node_id
            case Received(link, Welcome() as welcome) if welcome.epoch >= self.epoch:
                self.welcomed_epochs[link], self.known_commit_id = welcome.epoch, 0
            case Received(self.leader_link, StreamStart()):
                self._is_matched = True
            case Received(self.leader_link, Heartbeat(step_down_cause="") | Batches()):
                self.leader_heard_at = self.now
            case EpochStored():
                self.pending_epoch_writes -= 1
            case Persisted(head):
                self.head, self.is_writing = head, False
            case PersistRefused():
                self.is_writing = False
            case LogTruncated(head, version):
                self.head = head
                self._observe_damage((), head, version)
            case DamageChanged(damage, head, version):
                self._observe_damage(damage, head, version)
            case MembersChanged(members):
                self.members = members
                self.highest_membership = max(self.highest_membership, self.recency[2])
            case LinkClosed(link):
                self._forget(link)

    def _observe_damage(self, damage: tuple[Damage, ...], head: Head, version: int) -> None:
        if version < self._damage_version:
            return
        is_tail_lost = any(one.last_id is None and one not in self.damage for one in damage)
        self.has_lost_tail |= is_tail_lost and self.highest_membership > 0
        if self.damage and (not damage or head.last_id > self.head.last_id):
            self.head = head
        self.damage, self._damage_version = damage, version

    def _forget(self, link: LinkId) -> None:
        self._dialled.discard(link)
        self.peers.pop(link, None)
        if link == self.leader_link:
            self.leader_link, self._is_matched = None, False

    def check(self, effect: Effect, event: Event | None) -> None:
        match effect:
            case Send(link, message):
                self._check_message(link, message)
            case AnswerRead(has_leader=True) if self.voters:
                is_member = self.members.get(self.node_id)
                self.require(is_member, "only a member vouches for a read", self.members)
            case CloseLink(link):
                self._forget(link)
            case Persist(epoch=epoch):
                self.require_durable(epoch, self.node_id)
                self.is_writing = True
            case PersistBatches(batches) if not self.node.is_leading:
                is_current = all(one.epoch == self.epoch for one in batches)
                self.require(is_current, "only the current leader extends a log", self.epoch)
                self.is_writing = True
            case StoreEpoch(epoch, owner):
                self.require(epoch >= self.epoch, "the epoch never falls", self.epoch, effect)
                self.epoch, self.vote = epoch, owner
                self.pending_epoch_writes += 1
            case StoreLogId(log_id):
                self.require(self.log_id is None, "a log keeps its id", self.log_id, effect)
                self.log_id = log_id
            case StoreMemberUrls(urls):
                self.member_urls = urls
            case StoreTailLoss(is_resolved) if self.node.core.single_voter is None:
                is_told = event == Received(self.leader_link, CaughtUp(self.epoch))
                rule = "a lost tail counts until the node has caught up or is elected"
                self.require(not is_resolved or is_told or self.node.is_leading, rule, event)
                self.has_lost_tail = not is_resolved and (self.highest_membership > 0)
            case Trim() | StoreCommitId() if not (self.node.is_leading or type(event) is Ticked):
                self.require(self._is_matched, "a follower first matches its log", effect)
                if isinstance(effect, Trim):
                    self.require_committed_trim(effect.first_id)

    def require_committed_trim(self, first_id: int) -> None:
        committed = self.node.world.checker.committed_first_id
        self.require(first_id <= committed, "a trim waits for its commit", first_id, committed)

    def _check_message(self, link: LinkId, message: Message) -> None:
        match message:
            case Hello():
                told = message.log_id, message.epoch, message.epoch_owner, message.member_urls
                stored = self.log_id, self.epoch, self.vote, self.member_urls
                is_same = told == stored and message.committed_id >= self.known_commit_id
                self.require(is_same, "a node knows what it has stored", stored, message)
            case Welcome():
                self.require_durable(message.epoch, self.node_id)
            case Acknowledgement() | LogReport() | LeaderCheckAck():
                rule = "only the current leader is answered"
                self.require(self.is_from_leader(link), rule, self.epoch, message)
        if isinstance(message, LogReport):
            self.require_durable(self.epoch)
            self.require_tail_reported(message)
            self.require(not self.is_writing, "a report names the end of the log", message)
            self.leader_link, self._is_matched = link, False
        if isinstance(message, Acknowledgement | LogReport):
            self._check_stored(message)

    def require_tail_reported(self, message: LogReport | VoteResponse) -> None:
        is_same = message.has_lost_tail == self.has_lost_tail
        self.require(is_same, "a node reports whether it has lost its tail", message)

    def _check_stored(self, message: Acknowledgement | LogReport) -> None:
        checker, head = self.node.world.checker, message.head
        checker.check_disk(self.node.name)
        record = checker.nodes[self.node.name]
        is_stored = head.hash in record.view.hashes or head.last_id <= record.view.missing_id
        rule = "a follower reports only durable batches"
        self.require(is_stored or record.is_corrupt, rule, message)
