"""Checks a leader that was not elected, and so must ask its secondaries what its log lacks (R8).

PURE.

If it serves too early, it gives the ids of committed entries to new ones.
"""

from __future__ import annotations

from replog.core.effects import Effect, Persist, Send, StoreEpoch, StoreTailLoss, TruncateLog
from replog.core.events import Event, LinkId, Received
from replog.core.messages import (
    Acknowledgement,
    Damage,
    Fetch,
    Hello,
    LogReport,
    Message,
    Refusal,
    RefusalKind,
)
from replog.core.types import TAKE_OVER_EPOCH_STEP, NodeId, Position, node_id_from_owner
from tests.simulator.rules.process import ObservedProcess

INCOMPARABLE = {RefusalKind.DIVERGED, RefusalKind.OTHER_LOG}


class SingleVoterRules:
    """One leadership without an election. Create it before the process's flags are cleared."""

    def __init__(self, process: ObservedProcess) -> None:
        self._process, self._require = process, process.require
        self._accepts_loss, self._has_log = process.accepts_loss, process.log_id is not None
        self._takes_over = process.takes_over and self._has_log
        self._accepted_loss = process.node.directory.state.accepted_loss
        members = process.members.nodes if process.members else ()
        listed_urls = {one.peer_url for one in members if one.node_id != process.node_id}
        self._peer_urls = listed_urls if members else set(process.node.seed_urls)
        self._diverged_urls: set[str] = set()
        self._reported_urls: set[str] = set()
        self._highest_reported_id = 0
        self._peer_epochs: dict[str, tuple[int, NodeId]] = {}
        self._peer_commit_ids: dict[str, int] = {}
        self._peer_log_epochs: dict[str, int] = {}
        self._has_opened_epoch = self._is_outranked = False
        self._suspects_loss_since: int | None = None
        if process.needs_recovery or process.has_lost_tail or self._takes_over:
            self._suspect_loss(since=process.now - 1)
        self._must_record_recovery = self._suspects_loss_since is not None

    @property
    def _unreported_urls(self) -> set[str]:
        return self._peer_urls - self._reported_urls - self._diverged_urls

    def _suspect_loss(self, *, since: int) -> None:
        if self._suspects_loss_since is None and not self._accepts_loss:
            self._suspects_loss_since = since

    def _url(self, link: LinkId) -> str:
        return self._process.node.links[link].end.peer.host.url

    def observe(self, event: Event | None) -> None:
        self._is_outranked = False
        if type(event) is Received and event.link in self._process.dialled_links:
            self._observe_message(self._url(event.link), event.message)
        # A leader that is already serving pauses at its next tick.
        is_suspected = self._suspects_loss_since not in {None, self._process.now}
        self._process.is_recovering = is_suspected and bool(self._unreported_urls)

    def _observe_message(self, url: str, message: Message) -> None:
        members = self._process.members
        match message:
            case Hello() if members is None or members.get(message.node_id):
                self._peer_epochs.pop(url, None)
                if message.log_id in {None, self._process.log_id}:
                    self._observe_epoch(url, message)
                    self._observe_commit_id(url, message)
            case LogReport() | Acknowledgement():
                self._reported_urls.add(url)
                self._peer_log_epochs[url] = message.head.epoch
                self._highest_reported_id = max(self._highest_reported_id, message.head.last_id)
            case Refusal(kind) if kind in INCOMPARABLE:
                self._diverged_urls.add(url)
            case Refusal() if message.log_id in {None, self._process.log_id}:
                self._observe_epoch(url, message)

    def _observe_epoch(self, url: str, message: Hello | Refusal) -> None:
        if message.epoch_owner and (self._has_log or self._has_opened_epoch):
            self._peer_epochs[url] = message.epoch, message.epoch_owner
            self._is_outranked = max(self._peer_epochs.values())[0] > self._process.epoch
            is_own = node_id_from_owner(message.epoch_owner) == self._process.node_id
            if is_own and message.epoch > self._process.epoch:
                self._suspect_loss(since=self._process.now)

    def _observe_commit_id(self, url: str, hello: Hello) -> None:
        process, loss = self._process, self._accepted_loss
        commit_epoch = hello.epoch
        if url in self._diverged_urls:  # It has stored the leader's epoch, but none of its entries.
            commit_epoch = self._peer_log_epochs.get(url, commit_epoch)
        if not (self._accepts_loss or (loss and commit_epoch < loss.epoch)):
            self._peer_commit_ids[url] = hello.committed_id
            if hello.committed_id > process.head.last_id and not process.damage:
                self._suspect_loss(since=process.now)

    def check(self, effect: Effect) -> None:
        match effect:
            case StoreEpoch():
                self._check_new_epoch(effect)
            case Persist(messages=messages) if messages:
                self._check_unrivalled()
                rule = "a single voter records the end of its recovery before it appends"
                self._require(not self._must_record_recovery, rule)
                if self._suspects_loss_since not in {None, self._process.now}:
                    self._check_recovered()
            case StoreTailLoss(is_resolved=True):
                self._check_recovered()
                self._suspects_loss_since, self._accepted_loss = None, effect.accepted_loss
                self._must_record_recovery = False
                rule = "a single voter records where it resolved a loss"
                position = Position(self._process.epoch, self._process.head.last_id)
                self._require(effect.accepted_loss == position, rule, effect)
            case TruncateLog():
                self._suspect_loss(since=self._process.now)
                self._check_reports()
                self._check_replaceable(self._process.damage[0])
            case Send(_, Fetch() as fetch) if self._process.is_adoption(fetch):
                self._check_reports()
            case Send(link, Refusal(kind)) if kind in INCOMPARABLE:
                self._diverged_urls.add(self._url(link))

    def _check_new_epoch(self, effect: StoreEpoch) -> None:
        known = max((self._process.epoch, *(epoch for epoch, _ in self._peer_epochs.values())))
        step = TAKE_OVER_EPOCH_STEP if self._takes_over else 1
        rule = "a single voter opens an epoch above all that it knows of"
        self._require(effect.epoch >= known + step, rule, effect, self._peer_epochs)
        self._has_opened_epoch, self._reported_urls = True, set()

    def _check_unrivalled(self) -> None:
        own = self._process.epoch, self._process.vote
        rivals = [one for one in self._peer_epochs.values() if one[0] >= own[0] and one != own]
        self._require(not rivals, "a single voter that knows of a rival appends nothing", rivals)

    def _check_reports(self) -> None:
        is_waiting = self._suspects_loss_since is not None and self._unreported_urls
        rule = "a single voter that suspects a loss waits for the report of every secondary"
        self._require(not is_waiting, rule, self._unreported_urls)

    def _check_replaceable(self, tail: Damage) -> None:
        last_id = self._process.head.last_id
        last_id = last_id if last_id >= tail.first_id else tail.max_possibly_acked_id
        rule = "a single voter truncates a corrupt tail only if a secondary has all of it"
        self._require(self._highest_reported_id >= last_id, rule, tail)

    def _check_recovered(self) -> None:
        self._check_reports()
        commits = self._peer_commit_ids.items()
        ahead = {url for url, commit_id in commits if commit_id > self._process.head.last_id}
        rule = "a single voter serves only once it has all that its secondaries have committed"
        self._require(ahead <= self._diverged_urls, rule, self._peer_commit_ids)

    def check_reaction(self) -> None:
        """Check that a restart would not end a suspicion. A take-over records it with its epoch."""
        is_suspected = self._suspects_loss_since is not None or self._is_outranked
        is_due = self._has_opened_epoch or not self._takes_over
        if is_suspected and is_due and not self._accepts_loss:
            rule = "a single voter records a suspected loss"
            self._require(self._process.needs_recovery, rule, self._peer_epochs)
