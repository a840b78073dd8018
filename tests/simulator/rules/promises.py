"""Checks that a process stores what it promises, and knows all of it after a restart.

PURE.

A node that forgets a vote can elect a second leader in one epoch. A node that forgets that it has
lost an acknowledged entry can elect a leader that lacks the entry.
"""

from __future__ import annotations

import json
from functools import lru_cache

from replog.core.effects import (
    AnswerRead,
    Effect,
    Persist,
    PersistBatches,
    Send,
    StoreCommitId,
    StoreEpoch,
    StoreLogId,
    StoreTailLoss,
    Trim,
    TruncateLog,
)
from replog.core.events import Event, LinkId, LogTruncated, Persisted, Received
from replog.core.messages import (
    Acknowledgement,
    CaughtUp,
    Hello,
    LeaderCheckAck,
    LogReport,
    Message,
    Truncate,
    VoteRequest,
    VoteResponse,
    Welcome,
)
from replog.core.types import Head, NodeId, node_id_from_owner
from replog.node.monitoring.status import Role
from tests.simulator.rules.process import ObservedProcess

_parse_json = lru_cache(16)(json.loads)


class PromiseRules:
    """Compares the messages of one process with its disk, and with those of earlier processes."""

    def __init__(self, process: ObservedProcess) -> None:
        self._process, self._require = process, process.require
        self._promises = process.checker.promises[process.node_id]
        self._candidates: dict[LinkId, NodeId] = {}
        self._full_disk_count_at_write = self._full_disk_count_before_last_sync = 0
        if process.trusts_disks and process.node.world.profile.has_failover:
            self._check_restart()

    def _check_restart(self) -> None:
        process, promises = self._process, self._promises
        knows_epoch = process.epoch >= promises.epoch
        knows_membership = process.highest_change >= promises.change_number
        promises.has_lost_tail &= not process.accepts_loss
        knows_loss = process.has_lost_tail or not promises.has_lost_tail
        rule = "a restarted node knows its epoch, its latest change of members and its lost tail"
        self._require(knows_epoch and knows_membership and knows_loss, rule, promises)

    def observe(self, event: Event | None) -> None:
        match event:
            case Received(link, VoteRequest(is_pre_vote=False) as request):
                self._candidates[link] = request.candidate
            case Persisted():
                self._full_disk_count_before_last_sync = self._full_disk_count_at_write
            case LogTruncated(head) if self._removes_committed_entries(head):
                rule = "a lost tail is durably recorded before committed entries are truncated"
                self._require(self._stored_state["is_loss_unsettled"], rule, head)
                self._promises.has_lost_tail = True
            case LogTruncated() if not self._process.has_lost_tail:
                self._promise_change_number()

    def check(self, effect: Effect, event: Event | None, *, is_leader: bool) -> None:
        process = self._process
        if isinstance(effect, Persist | PersistBatches):
            self._full_disk_count_at_write = self._full_disk_count
        match effect:
            case Send(link, message):
                self._check_message(link, message)
                # A single voter's first report precedes its step-down, which sets the flag.
                if isinstance(message, LogReport) and not is_leader:
                    rule = "a node reports whether it has lost its tail"
                    self._require(message.has_lost_tail == process.has_lost_tail, rule, message)
            case AnswerRead(has_leader=True) if process.voters:
                is_member = process.members.get(process.node_id)
                self._require(is_member, "only a member reports a live master", process.members)
            case Persist(epoch=epoch):
                self._require_durable(epoch, process.vote)
                self._require_own_epoch()
                self._require(not process.has_lost_tail, "an election resolves a lost tail")
            case PersistBatches(batches) if not is_leader:
                is_current = all(one.epoch == process.epoch for one in batches)
                rule = "a follower stores only the batches of its current leader's link"
                self._require(is_current and process.match_id is not None, rule, process.epoch)
            case StoreEpoch(epoch):
                self._require(epoch >= process.epoch, "the epoch never falls", effect)
            case StoreLogId():
                self._require(process.log_id is None, "a log keeps its id", process.log_id, effect)
                is_foreign = isinstance(event, Received) and isinstance(event.message, Welcome)
                may_lead = is_foreign and process.node.role is Role.MASTER and not process.epoch
                self._require(not may_lead, "a first master stores its successor's epoch first")
            case StoreTailLoss(is_resolved=True):
                has_caught_up = event == Received(process.leader_link, CaughtUp(process.epoch))
                rule = "a lost tail is recorded until the node has caught up or is elected"
                self._require(has_caught_up or is_leader, rule, event)
                self._promises.has_lost_tail = False
            case TruncateLog():
                self._check_truncation(effect, event)
            case StoreCommitId(committed_id) if not is_leader:
                rule = "a follower commits only what it has matched with the leader's log"
                self._require(committed_id <= (process.match_id or 0), rule, effect)
            case Trim(first_id):
                is_matched = is_leader or process.match_id is not None
                self._require(is_matched, "a follower matches its log before it trims", effect)
                is_committed = first_id <= process.checker.committed_first_id
                rule = "a trim waits for its commit"
                self._require(is_committed or not process.trusts_disks, rule, effect)

    def _check_truncation(self, effect: TruncateLog, event: Event | None) -> None:
        process = self._process
        is_requested = isinstance(event, Received) and isinstance(event.message, Truncate)
        if process.has_had_voters and not (is_requested or process.node.is_leading):
            rule = "a voter records a lost tail before it gives up a damaged range"
            self._require(process.has_lost_tail, rule, effect)
        if effect.is_trimmed:
            is_trimmed = process.head.last_id <= process.checker.trimmed_id
            rule = "only trimmed entries are deleted without a copy in the quarantine"
            self._require(is_trimmed or not process.trusts_disks, rule, process.head)
        elif effect.is_uncommitted:
            rule = "committed entries are not quarantined as uncommitted"
            self._require(not self._removes_committed_entries(effect.to), rule, effect)
        if process.leader_link is None and not process.node.is_leading:
            is_unreadable = process.damage and process.damage[0].is_read_error
            rule = "a node without a leader keeps a tail that it cannot read"
            self._require(not is_unreadable, rule, process.damage)
        if not process.has_lost_tail:
            # An uncommitted membership may be removed. `LogTruncated` renews the promise.
            self._promises.change_number = 0

    def _removes_committed_entries(self, to: Head) -> bool:
        """Whether truncating would cost a follower entries that may have counted for a commit."""
        process = self._process
        if not process.has_had_voters or process.node.is_leading or not process.trusts_disks:
            return False
        checker = process.checker
        retained_id = checker.nodes[process.node.name].retained_id
        counted_id = min(retained_id, checker.committed_id_in(process.epoch))
        return counted_id > max(to.last_id, checker.trimmed_id)

    def _check_message(self, link: LinkId, message: Message) -> None:
        process = self._process
        match message:
            case Acknowledgement() | LogReport():
                self._require_current_leader(link, message)
                self._check_report(message)
            case LeaderCheckAck():
                self._require_current_leader(link, message)
            case Hello():
                self._check_hello(message)
            case Welcome():
                self._require_durable(message.epoch, process.vote)
                self._require_own_epoch()
            case VoteRequest(is_pre_vote=False):
                self._check_vote(message.epoch, message.candidate)
            case VoteResponse(is_granted=True, is_pre_vote=False):
                self._check_vote(message.epoch, self._candidates[link])

    def _check_hello(self, hello: Hello) -> None:
        process, rule = self._process, "a node knows what it has stored"
        stored = process.log_id, process.member_urls
        is_accurate = (hello.log_id, hello.member_urls) == stored
        is_accurate &= hello.committed_id >= process.known_commit_id
        self._require(is_accurate, rule, stored, hello)
        if process.pending_epoch_writes:
            self._require_durable(hello.epoch)
        else:
            vote = process.epoch, process.vote
            self._require((hello.epoch, hello.epoch_owner) == vote, rule, vote, hello)

    def _require_own_epoch(self) -> None:
        process = self._process
        is_owner = node_id_from_owner(process.vote) == process.node_id
        self._require(is_owner, "a leader has stored its own vote", process.vote)

    def _require_current_leader(self, link: LinkId, message: Message) -> None:
        rule = "only the current leader is answered"
        self._require(self._process.is_from_leader(link), rule, self._process.epoch, message)

    def _check_vote(self, epoch: int, candidate: NodeId) -> None:
        """Check a vote that is sent. The winner's `Welcome` replaces the stored vote."""
        process = self._process
        winner = process.checker.epoch_winners.get(epoch)
        self._require_durable(epoch, candidate, winner or candidate)
        first = self._promises.votes.setdefault(epoch, candidate)
        is_only_vote = candidate in (first, winner) or not process.trusts_disks
        self._require(is_only_vote, "a node votes once in an epoch", epoch, first, candidate)

    def _check_report(self, message: Acknowledgement | LogReport) -> None:
        process, head = self._process, message.head
        if isinstance(message, LogReport):
            self._require_durable(process.epoch)
            is_idle = not (process.is_writing or process.is_truncating)
            self._require(is_idle, "a report waits for pending writes and truncations", message)
        if not process.trusts_disks:
            return
        process.checker.check_disk(process.node.name)
        record = process.checker.nodes[process.node.name]
        is_stored = head.hash in record.view.hashes or head.last_id <= record.view.missing_id
        rule = "a follower reports only durable batches"
        self._require(is_stored or record.is_corrupt, rule, message)
        self._promise_change_number()

    def _promise_change_number(self) -> None:
        """A disk that is too full for node.json leaves the number in the log until a later sync."""
        node, number = self._process.node, self._process.change_number
        if self._full_disk_count > self._full_disk_count_before_last_sync:
            number = min(number, node.directory.state.member_change_number)
        self._promises.change_number = number

    @property
    def _full_disk_count(self) -> int:
        """How many calls have failed because the disk was full."""
        faults = self._process.node.disk.faults
        return faults.get("full disk", 0) + faults.get("full disk at create", 0)

    @property
    def _stored_state(self) -> dict:
        files = dict(self._process.node.disk.durable_files("/data"))
        return _parse_json(bytes(files["node.json"].durable))

    def _require_durable(self, epoch: int, *owners: NodeId) -> None:
        """Check that a power failure would keep a later epoch, or this one with one of `owners`."""
        if not self._process.trusts_disks:
            return
        stored = self._stored_state
        is_stored = stored["epoch"] == epoch and (not owners or stored["epoch_owner"] in owners)
        rule = "an epoch and a vote are durable before they are used"
        self._require(is_stored or stored["epoch"] > epoch, rule, epoch, owners, stored)
        self._promises.epoch = max(self._promises.epoch, epoch)
