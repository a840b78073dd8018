"""The secondary: stores what follows on its proven log, shows what is committed (R2-R13).

PURE. `step` takes one event and returns the effects in the order in which the shell must
perform them.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter

from replog.core.effects import (
    AnswerFetch,
    AnswerProbe,
    CloseLink,
    Effect,
    FindHeads,
    LogLevel,
    LogMessage,
    MakeVisible,
    Send,
    StoreCommitId,
    StoreEpoch,
    StoreLogId,
    StoreMembers,
    Trim,
    TruncateLog,
    VerifySent,
)
from replog.core.events import (
    BytesReceived,
    DamageFound,
    DamageRepaired,
    DelayChanged,
    EpochStored,
    Event,
    HeadsFound,
    InvalidFrameReceived,
    LinkClosed,
    LinkId,
    LinkOpened,
    LogStartChanged,
    LogTruncated,
    MembersChanged,
    Persisted,
    PersistFailed,
    PersistRefused,
    ReadRequested,
    Received,
    RepairFailed,
    RequestAbandoned,
    StopRequested,
    StoreDelayed,
    Ticked,
    TruncateRefused,
    Written,
)
from replog.core.failure_detector import HEARTBEAT_INTERVAL, FailureDetector, Health
from replog.core.messages import (
    FETCH_BYTES,
    FORMAT,
    Acknowledgement,
    Batches,
    CommitUpdate,
    Damage,
    Fetch,
    FetchEnd,
    Heartbeat,
    Hello,
    LogReport,
    Message,
    Probe,
    ReadIndexResponse,
    Refusal,
    RefusalKind,
    StreamStart,
    Truncate,
    Welcome,
)
from replog.core.reads import FollowerReads
from replog.core.repair import LogRepair, describe_damage
from replog.core.state import LinkPhase, RaftState
from replog.core.types import (
    NO_ENTRY,
    TAKE_OVER_STEP,
    TICK_S,
    EntryId,
    Epoch,
    Head,
    LogId,
    NodeId,
    Tick,
    epoch_owner,
    ticks,
)

_committed_id: Callable[[Batches], EntryId] = attrgetter("committed_id")


class Follower:
    """The decisions of one secondary over its whole life.

    Args:
        node_id: of this data directory.
        log_id: of the log in it; None where it never followed one.
        epoch, epoch_owner: the highest epoch stored in the directory (R8).
        members: the URLs noted in the directory (R9).
        head: durable head of the log, after recovery; below any damage.
        committed_id: the highest of the commit note and the `commit` of the trailers held,
            also where that is beyond `head`: what damage hides was committed all the same.
        shown_id: the batch end up to which readers may see at the start; that at `committed_id`
            or `head`, if nothing else is said.
        damage: what recovery found and could not mend (R13), in order of ids.
        delay: injected latency of each batch (R12).
        now: the tick at which the node starts.
    """

    def __init__(
        self,
        *,
        node_id: NodeId,
        log_id: LogId | None,
        epoch: Epoch,
        epoch_owner: NodeId | None,
        members: tuple[str, ...] = (),
        head: Head,
        committed_id: EntryId,
        shown_id: EntryId | None = None,
        damage: tuple[Damage, ...] = (),
        delay: Tick,
        now: Tick,
    ) -> None:
        self.facts = RaftState(
            node_id=node_id,
            log_id=log_id,
            epoch=epoch,
            epoch_owner=epoch_owner,
            members=members,
            durable=head,
            known_committed=committed_id,
            repair=LogRepair(list(damage)),
            now=now,
            shown=EntryId(min(committed_id, head.last_id)) if shown_id is None else shown_id,
        )
        self.health = FailureDetector(silent_since=now)
        self.delay = delay
        self._handshake = Handshake(self.facts, self.health)
        self.reading = FollowerReads(self.facts, self.health)
        self.is_disk_full = False
        self._next_heartbeat = now

    def start(self) -> list[Effect]:
        """Return what a secondary does before its first event: show what its note says."""
        out: list[Effect] = [MakeVisible(self.visible)]
        out += [
            LogMessage(LogLevel.ERROR, describe_damage(damage))
            for damage in self.facts.repair.damage
        ]
        return out

    # --- what others ask ----------------------------------------------------------------

    @property
    def has_master(self) -> bool:
        """Whether a master is linked and gave a sign of life lately (P4, R11)."""
        return self.reading.has_master

    @property
    def visible(self) -> EntryId:
        """The last id that readers may see."""
        return self.facts.visible

    def set_epoch_and_vote(self, epoch: Epoch, owner: NodeId, out: list[Effect]) -> None:
        """Follow nobody below `epoch` from now on: see `Joining.promise`."""
        self._handshake.set_epoch_and_vote(epoch, owner, out)

    def truncate_damaged_tail(self, out: list[Effect]) -> None:
        """Let the log end before damage that nobody can mend: see `Joining.give_up_end`."""
        self._handshake.truncate_damaged_tail(out)

    # --- events -------------------------------------------------------------------------

    def step(self, event: Event) -> list[Effect]:
        """Take one event in; return what is to be done for it, in order."""
        out: list[Effect] = []
        match event:
            case Received():
                self._received(event.link, event.message, out)
            case Persisted():
                self._persisted(event.head, out)
            case Ticked():
                self._ticked(event.now, out)
            case ReadRequested():
                self.reading.requested(event, out)
            case RequestAbandoned():
                self.reading.abandon(event.request)
            case BytesReceived():
                if event.link == self.facts.link:  # of a stranger whole words count alone
                    self.health.contact(self.facts.now)
            case Written() | MembersChanged():
                pass  # Nothing leaves before it is durable.
            case _:
                self._link_or_disk(event, out)
        self._advance(out)
        self.facts.receive_buffer.store(self.facts.now, out)
        return out

    def _link_or_disk(self, event: Event, out: list[Effect]) -> None:
        """The events that come seldom."""
        facts = self.facts
        match event:
            case LinkOpened():
                self._handshake.opened(event.link, self.delay, out)
            case LinkClosed():
                self._handshake.closed(event.link, event.reason, out)
            case InvalidFrameReceived():
                self._received_bad(event, out)
            case StoreDelayed():
                self.is_disk_full = True  # the shell said so
            case EpochStored():
                self.is_disk_full = False
                self._handshake.epoch_stored(event.epoch, out)
            case PersistRefused():
                is_same_stream = facts.phase is LinkPhase.STREAMING
                facts.receive_buffer.refused(facts.now, is_same_stream=is_same_stream)
                if event.is_full and not self.is_disk_full:
                    self.is_disk_full = True
                    out.append(
                        LogMessage(LogLevel.ERROR, f"the disk is full: {event.reason}; trying on")
                    )
                self._handshake.maybe_report(out)
            case HeadsFound():
                self._looked_up(event, out)
            case LogTruncated():
                self.is_disk_full = False
                self.reading.clip(event.head.last_id)
                self._handshake.cut_done(event.head, out)
            case TruncateRefused():
                self._handshake.cut_refused(out)
            case DamageFound():
                self._damage_found(event.damage, out)
            case LogStartChanged() | DamageRepaired() | RepairFailed() if facts.repair.told(
                event, facts.now, out
            ):
                out += map(self._acknowledgement, self._masters(LinkPhase.STREAMING))
            case DamageRepaired():
                self._damage_repaired(event, out)
            case RepairFailed():
                facts.repair.failed(facts.now, event.reason, out)
                if event.leads_elsewhere and facts.repair.link == facts.link:
                    self._handshake.led_elsewhere(event.damage, out)
                self._handshake.maybe_report(out)
            case DelayChanged():
                self.delay = event.delay
                facts.receive_buffer.shorten(now=facts.now, delay=event.delay)
                if facts.link is not None:
                    # The master's window must admit what is on its way for that long (R4).
                    out.append(Send(facts.link, self._heartbeat()))
            case StopRequested() | PersistFailed():
                facts.is_stopping = True  # who reads hears of it when all is taken in
            case _:
                raise AssertionError(f"no event for a secondary: {event}")

    def _is_of_now(self, link: LinkId, epoch: Epoch) -> bool:
        """Whether what came over `link` in `epoch` is its master's, and of this reign (R2)."""
        return link == self.facts.link and epoch == self.facts.epoch

    def _update_leader_commit(self, link: LinkId, news: CommitUpdate | Heartbeat) -> bool:
        """Note what the master calls committed; False where another says it."""
        if not self._is_of_now(link, news.epoch):
            return False
        self.facts.leader_commit = max(self.facts.leader_commit, news.committed_id)
        return True

    def _forget_what_was_given_up(self, committed_id: EntryId) -> None:
        """A master that serves has `committed_id` entries, and this node holds them all (R8).

        More was committed once only where that was lost, and an operator went on without it.
        """
        facts = self.facts
        if facts.good_id >= committed_id:
            facts.known_committed = min(
                facts.known_committed, max(committed_id, facts.leader_commit)
            )

    def _received_bad(self, event: InvalidFrameReceived, out: list[Effect]) -> None:
        """Who sent it learns why the link ends: its own copy may have rotted (R5)."""
        if self._handshake.is_open(event.link):
            out.append(Send(event.link, Refusal(RefusalKind.BAD_BYTES, event.reason)))
            self._handshake.close(event.link, event.reason, out)

    def _received(self, link: LinkId, message: Message, out: list[Effect]) -> None:
        facts = self.facts
        if link == facts.link:
            self.health.contact(facts.now)
        elif self._handshake.is_open(link):
            self._handshake.heard(link, is_question=isinstance(message, Probe | Fetch))
        else:
            return  # A late word of a link that is gone (R2).
        match message:
            case Batches() | FetchEnd() if facts.repair.is_asking and facts.repair.heard(
                link, message, facts.now, out
            ):
                pass
            case Batches():
                self._batches(link, message, out)
            case CommitUpdate():
                self._update_leader_commit(link, message)
            case Heartbeat() if link != facts.link:
                out.append(Send(link, Heartbeat(facts.epoch)))  # who dialled watches the link (R1)
            case Heartbeat():
                is_proven = facts.phase in {LinkPhase.STREAMING, LinkPhase.REPAIRING}
                if message.first_id and is_proven and self._is_of_now(link, message.epoch):
                    facts.retention.first_id = max(facts.retention.first_id, message.first_id)
                    out.append(Trim(message.first_id))
                is_news = facts.phase is LinkPhase.STREAMING and self._update_leader_commit(
                    link, message
                )
                if is_news and message.at:
                    self._forget_what_was_given_up(message.committed_id)
                    self.reading.heard(message.committed_id, at=message.at)
                elif message.at and facts.phase is LinkPhase.REPAIRING:
                    self._handshake.maybe_part(link, message, out)
            case ReadIndexResponse():
                if self._is_of_now(link, message.epoch):
                    self.reading.marked(message, out)
            case Welcome():
                self._handshake.welcomed(link, message, out)
            case Probe():
                out.append(AnswerProbe(link, message.id))
            case StreamStart():
                self._handshake.stream_started(link, message.after, out)
            case Truncate():
                self._handshake.cut(link, message, out)
            case Fetch():
                self._fetch(link, message, out)
            case FetchEnd():
                pass  # to what this node asks for no more
            case Refusal():
                if message.kind is RefusalKind.BAD_BYTES:
                    out.append(VerifySent(link))
                self._handshake.refused(message, out)
            case _:
                self._handshake.close(link, f"unexpected {type(message).__name__}", out)

    # --- batches ------------------------------------------------------------------------

    def _batches(self, link: LinkId, batches: Batches, out: list[Effect]) -> None:
        """Take batches in, acknowledge what is held already, refuse the rest (R5)."""
        facts = self.facts
        close = self._handshake.close
        if link != facts.link:
            close(link, "batches before a welcome", out)
        elif batches.epoch != facts.epoch:
            close(link, f"batches of epoch {batches.epoch} in epoch {facts.epoch}", out)
        elif facts.phase is LinkPhase.REPAIRING:
            close(link, f"batches after {batches.after} were not asked for", out)
        elif facts.phase is LinkPhase.STREAMING:
            facts.leader_commit = max(facts.leader_commit, batches.committed_id)
            if batches.after == facts.receive_buffer.expected:
                facts.receive_buffer.take(batches, now=facts.now, delay=self.delay)
            else:
                out.append(FindHeads(link, (batches.head,)))
        # Otherwise they are of a stream that this node has ended with a new report.

    def _looked_up(self, event: HeadsFound, out: list[Effect]) -> None:
        """Batches came that do not follow: are they held already? (R5)"""
        facts = self.facts
        if event.link != facts.link or facts.phase is not LinkPhase.STREAMING:
            return
        if event.present[0] and event.heads[0].last_id <= facts.durable.last_id:
            out.append(self._acknowledgement(event.link))
        else:
            reason = f"batches ending at {event.heads[0]} do not follow on {facts.durable}"
            self._handshake.close(event.link, reason, out)

    def _persisted(self, head: Head, out: list[Effect]) -> None:
        """Everything up to `head` is on disk: acknowledge it cumulatively (R5)."""
        facts = self.facts
        # R3: what a master called committed, and is held here, is never cut back again.
        news = max(map(_committed_id, facts.receive_buffer.storing), default=NO_ENTRY)
        facts.known_committed = max(facts.known_committed, EntryId(min(news, head.last_id)))
        facts.receive_buffer.stored()
        facts.durable = head
        if self.is_disk_full:
            self.is_disk_full = False
            out.append(LogMessage(LogLevel.WARNING, "the disk takes batches again"))
        if facts.phase is LinkPhase.STREAMING:
            # What was taken in on this link follows, by hash, on what was proven common.
            assert facts.link is not None
            facts.verified_id = head.last_id
            out.append(self._acknowledgement(facts.link))
        self._handshake.maybe_report(out)

    def _acknowledgement(self, link: LinkId) -> Send:
        head, repair = self.facts.durable, self.facts.repair
        if not (repair.damage or repair.missing):
            return Send(link, Acknowledgement(head))
        return Send(link, Acknowledgement(head, repair.damaged_from, repair.missing_id))

    def _fetch(self, link: LinkId, fetch: Fetch, out: list[Effect]) -> None:
        """Give durable batches to a master that lost them, or to a restore (R8, R9, R13)."""
        good = self.facts.good_id
        through = good if fetch.through is None else EntryId(min(fetch.through, good))
        epoch = self.facts.epoch
        out.append(AnswerFetch(link, fetch.after, through, FETCH_BYTES, epoch, self.visible))

    def _damage_found(self, damage: Damage, out: list[Effect]) -> None:
        if self.facts.repair.found(damage, out):
            # R13: what is damaged is not shown, and nobody waits for it.
            self.reading.damaged(self.facts.good_id)
            out.append(MakeVisible(self.visible))
            self._handshake.rejoin(out)

    def _damage_repaired(self, event: DamageRepaired, out: list[Effect]) -> None:
        facts = self.facts
        facts.repair.repaired(event.damage)
        if not facts.repair.damage or event.head.last_id > facts.durable.last_id:
            facts.durable = event.head  # without damage the log ends there, and no later
        out.append(LogMessage(LogLevel.WARNING, f"repaired from entry {event.damage.first_id} on"))
        self._handshake.rejoin(out)
        out.append(MakeVisible(self.visible))

    # --- what is shown ------------------------------------------------------------------

    def _advance(self, out: list[Effect]) -> None:
        """Show the lowest of the news, what is durable and what is proven common (R7)."""
        facts = self.facts
        shown = EntryId(min(facts.leader_commit, facts.durable.last_id, facts.verified_id))
        if shown > facts.shown:
            facts.shown = shown
            facts.known_committed = max(facts.known_committed, shown)
            out += [StoreCommitId(shown), MakeVisible(facts.visible)]
        self.reading.advance(out)

    def _masters(self, *phases: LinkPhase) -> list[LinkId]:
        """Return the master's link, if it has come so far."""
        link = self.facts.link
        return [link] if link is not None and self.facts.phase in phases else []

    # --- time ---------------------------------------------------------------------------

    def _heartbeat(self) -> Heartbeat:
        return Heartbeat(self.facts.epoch, self.delay * TICK_S, at=self.facts.now)

    def _ticked(self, now: Tick, out: list[Effect]) -> None:
        facts = self.facts
        facts.now = now
        facts.receive_buffer.release(now)
        self._handshake.tick(out)
        is_silent = self.health.tick(now) and self.health.state is Health.UNHEALTHY
        if is_silent and facts.link is not None:
            # R11 declares the link down, whatever TCP says of it.
            self._handshake.close(facts.link, "no sign of life from the master for 5 s", out)
        masters = self._masters(LinkPhase.REPAIRING, LinkPhase.STREAMING)
        facts.repair.tick((*facts.opened, *masters), now, out)
        if facts.link is not None and now >= self._next_heartbeat:
            self._next_heartbeat = Tick(now + HEARTBEAT_INTERVAL)
            out.append(Send(facts.link, self._heartbeat()))


# --- the way into a stream: welcome, epoch, report, cut, stream (R2, R3, R8) -------------------

GREETING_WITHIN = ticks(10.0)
"""A link that is no master's yet and says nothing for so long is closed: who opened it is none."""

ASKING_WITHIN = ticks(600.0)
"""… or for so long after a question: a restore takes what it was given, over whatever network,
and stores it before it asks again."""

GREETING_MAX = 64
"""Links that are no master's yet; beyond, the one that is nearest to its end is closed (P10)."""

SAID_MAX = 100
"""Lines remembered in order not to say them at each dial of a master."""


class Handshake:
    """The links of a secondary, of which one at most is its master's."""

    def __init__(self, facts: RaftState, health: FailureDetector) -> None:
        self._facts = facts
        self._health = health
        self._greeting: dict[LinkId, Tick] = {}
        """Until when each of them may say nothing."""
        self._is_epoch_stored = True
        self._is_cutting = False
        self._reports = 0
        """How many were sent on the master's present link."""
        self._said: set[str] = set()

    def is_open(self, link: LinkId) -> bool:
        """Whether a word of this link still counts: not so once it was closed (R2)."""
        return link == self._facts.link or link in self._greeting

    # --- links --------------------------------------------------------------------------

    def opened(self, link: LinkId, delay: Tick, out: list[Effect]) -> None:
        """Say who this node is; its head comes later (R2, R8)."""
        facts = self._facts
        if len(self._greeting) >= GREETING_MAX:
            nearest = min(self._greeting, key=self._greeting.__getitem__)
            self.close(nearest, f"{GREETING_MAX} links wait for a welcome", out)
        self._greeting[link] = Tick(facts.now + GREETING_WITHIN)
        hello = Hello(
            FORMAT,
            facts.node_id,
            facts.log_id,
            facts.epoch,
            facts.epoch_owner,
            delay * TICK_S,
            facts.members,
            facts.lost_id,
            facts.known_committed,
            facts.url if facts.url != facts.peer_url else "",
            answers=True,
        )
        out.append(Send(link, hello))

    def heard(self, link: LinkId, *, is_question: bool) -> None:
        """Note a sign of life on an open link that is no master's yet."""
        assert link in self._greeting, f"link {link} is gone, or a master's"
        within = ASKING_WITHIN if is_question else GREETING_WITHIN
        self._greeting[link] = max(self._greeting[link], Tick(self._facts.now + within))

    def tick(self, out: list[Effect]) -> None:
        """Close the links that never became a master's and are silent."""
        now = self._facts.now
        for link in [link for link, until in self._greeting.items() if now >= until]:
            self.close(link, "no welcome, and no word for long", out)

    def close(self, link: LinkId, reason: str, out: list[Effect]) -> None:
        """End a link; its dialler starts again from a hello."""
        out.append(CloseLink(link, reason))
        self.closed(link, reason, out)

    def closed(self, link: LinkId, reason: str, out: list[Effect]) -> None:
        """Forget a link, and what it brought that is not being stored (R2)."""
        facts = self._facts
        self._greeting.pop(link, None)
        if link != facts.link:
            return
        facts.link = None
        self._forget_proof(LinkPhase.ALONE)
        self._health.link_lost()
        self._say(LogLevel.WARNING, f"link to master {facts.master_url} ended: {reason}", out)

    def _say(self, level: LogLevel, text: str, out: list[Effect]) -> None:
        """Say each thing once until a stream starts: what fails is dialled again for ever."""
        if len(self._said) >= SAID_MAX:
            self._said.clear()
        if text not in self._said:
            self._said.add(text)
            out.append(LogMessage(level, text))

    def refused(self, refusal: Refusal, out: list[Effect]) -> None:
        """The master will not go on; it may say so at each of its dials."""
        self._say(LogLevel.ERROR, f"the master refused this node: {refusal.detail}", out)

    # --- welcome and report -------------------------------------------------------------

    def welcomed(self, link: LinkId, welcome: Welcome, out: list[Effect]) -> None:
        """Accept a master's epoch, or refuse the master (R8)."""
        facts = self._facts
        refusal = self._refusal(welcome)
        if refusal is not None:
            self._say(LogLevel.WARNING, f"refused master {welcome.url}: {refusal.detail}", out)
            out.append(Send(link, refusal))
            self.close(link, refusal.detail, out)
            return
        if facts.link is not None and facts.link != link:
            # R2: an earlier link is closed before the head is told.
            self.close(facts.link, "a newer link took its place", out)
        self._greeting.pop(link, None)
        if facts.link != link:
            self._reports = 0
        facts.link = link
        facts.master_url, facts.master_peer_url = welcome.url, welcome.peer_url
        facts.elects = welcome.elects
        self._health.contact(facts.now)
        self._say(LogLevel.INFO, f"following master {welcome.url} in epoch {welcome.epoch}", out)
        if facts.log_id is None:
            facts.log_id = welcome.log_id
            out.append(StoreLogId(welcome.log_id))
        if facts.members != welcome.members:
            facts.members = welcome.members
            out.append(StoreMembers(welcome.members))
        accepted = welcome.accepted
        if accepted is not None and facts.epoch < accepted.epoch:
            held = max(accepted.last_id, facts.durable.last_id)
            facts.known_committed = min(facts.known_committed, held)
        owner = epoch_owner(welcome.node_id, welcome.incarnation)
        if (facts.epoch, facts.epoch_owner) != (welcome.epoch, owner):
            facts.epoch = welcome.epoch
            facts.epoch_owner = owner
            self._is_epoch_stored = False
            out.append(StoreEpoch(welcome.epoch, owner))
        self.rejoin(out)

    def set_epoch_and_vote(self, epoch: Epoch, owner: NodeId, out: list[Effect]) -> None:
        """Follow nobody below `epoch` any more, whoever reigns in it (Raft, section 3.4).

        What the present master sent and is not acknowledged yet never is: a candidate may have been
        told that this log ends before it.
        """
        facts = self._facts
        if facts.link is not None:
            self.close(facts.link, f"epoch {epoch} begins", out)
        facts.epoch, facts.epoch_owner = epoch, owner
        self._is_epoch_stored = False
        out.append(StoreEpoch(epoch, owner))

    def _refusal(self, welcome: Welcome) -> Refusal | None:
        facts = self._facts
        if welcome.node_id == facts.node_id:
            return Refusal(RefusalKind.SAME_NODE, "this is the master's own data directory")
        if facts.log_id is not None and welcome.log_id != facts.log_id:
            detail = f"this node holds log {facts.log_id}, not {welcome.log_id}"
            return Refusal(RefusalKind.OTHER_LOG, detail)
        # Whoever only heard of an epoch has promised itself to nobody in it.
        has_master = bool(facts.epoch_owner) and not facts.is_elected
        is_others = has_master and facts.epoch_owner != epoch_owner(
            welcome.node_id, welcome.incarnation
        )
        if welcome.epoch < facts.epoch or (welcome.epoch == facts.epoch and is_others):
            detail = f"epoch {facts.epoch} of node {facts.epoch_owner} is known here"
            return Refusal(RefusalKind.STALE_EPOCH, detail, facts.epoch, facts.epoch_owner)
        return None

    def epoch_stored(self, epoch: Epoch, out: list[Effect]) -> None:
        """An epoch is durable here: the head may be told to the master that it is of."""
        if epoch == self._facts.epoch:
            self._is_epoch_stored = True
            self.maybe_report(out)

    def rejoin(self, out: list[Effect]) -> None:
        """Begin the proof of the own log anew on the present link (R3)."""
        if self._facts.link is None:
            return
        self._forget_proof(LinkPhase.JOINING)
        self.maybe_report(out)

    def _forget_proof(self, phase: LinkPhase) -> None:
        facts = self._facts
        facts.phase = phase
        facts.verified_id = NO_ENTRY
        facts.leader_commit = NO_ENTRY
        facts.receive_buffer.restart(facts.durable)

    def maybe_report(self, out: list[Effect]) -> None:
        """Tell the durable head, once nothing can change it any more (R2, R8)."""
        facts = self._facts
        if facts.phase is not LinkPhase.JOINING or not self._is_epoch_stored:
            return
        if facts.receive_buffer.is_storing or self._is_cutting or facts.repair.is_storing:
            return
        assert facts.link is not None
        facts.phase = LinkPhase.PROVING
        facts.receive_buffer.restart(facts.durable)
        head = facts.good_head
        damage = tuple(facts.repair.damage)
        log_end = facts.durable.position if damage else None
        missing_id = facts.repair.missing_id
        told = (self._reports, log_end, missing_id, facts.has_lost_tail)
        report = LogReport(head, facts.known_committed, damage, *told)
        self._reports += 1
        out.append(Send(facts.link, report))

    # --- what the proof led to ----------------------------------------------------------

    def stream_started(self, link: LinkId, after: Head, out: list[Effect]) -> None:
        """The whole log is proven common with the master's (R7)."""
        facts = self._facts
        if link != facts.link:
            return
        if facts.phase in {LinkPhase.STREAMING, LinkPhase.REPAIRING}:
            # It goes by a report that is not the last one, and may wait for what is mended.
            self.close(link, "the stream began twice", out)
            return
        if facts.phase is not LinkPhase.PROVING:
            return
        if after != facts.good_head:
            self.close(link, f"a stream after {after} does not fit {facts.good_head}", out)
            return
        if not facts.repair.damage:
            self._said.clear()
        facts.verified_id = after.last_id
        facts.receive_buffer.restart(after)
        if not facts.repair.damage:
            facts.phase = LinkPhase.STREAMING
        elif facts.repair.damage[0].last_id is None:
            # R13: nothing good follows, so the master's stream can take its place; what is
            # there goes to the quarantine, whether or not the master's log goes as far.
            self._truncate(after, out)
        else:
            facts.phase = LinkPhase.REPAIRING
            facts.repair.begin(link, facts.now, out)

    def cut(self, link: LinkId, cut: Truncate, out: list[Effect]) -> None:
        """Give up what is not of the master's log, if none of it was committed (R3).

        That of a trimmed log may lack committed ones, too: this node was away for too long.
        """
        facts, to = self._facts, cut.to
        if link != facts.link or facts.phase is not LinkPhase.PROVING:
            return
        if to.last_id > facts.durable.last_id or to == facts.durable:
            # It answers an earlier report: what was to go has gone.
            self.close(link, f"nothing stands behind {to} any more", out)
            return
        held_id = min(facts.known_committed, facts.durable.last_id)  # it may have lost its end
        if to.last_id < held_id and cut.first_id <= held_id:
            detail = (
                f"cannot cut back to {to}: entry {held_id} is known to be "
                f"committed, and the head is {facts.durable}"
            )
            out.append(Send(link, Refusal(RefusalKind.DIVERGED, detail)))
            self.close(link, detail, out)
            return
        # An elected master has all that was committed, unless an operator went on without it.
        is_spare = facts.is_elected and facts.epoch - facts.durable.epoch < TAKE_OVER_STEP
        is_trimmed = facts.durable.last_id < cut.first_id
        self._truncate(to, out, is_trimmed=is_trimmed, is_spare=is_spare)

    def maybe_part(self, link: LinkId, beat: Heartbeat, out: list[Effect]) -> None:
        """Give up what stands behind damage beyond the log of a master that serves (R3)."""
        facts = self._facts
        beyond = facts.repair.beyond(link, beat.committed_id)
        if link == facts.link and beat.epoch == facts.epoch and beyond is not None:
            assert beyond.last_id is not None, "good batches stand behind it"
            self._part(beyond, EntryId(beyond.last_id + 1), out)

    def led_elsewhere(self, damage: Damage, out: list[Effect]) -> None:
        """The master's batches for a damaged range do not lead to what stands behind it (R3).

        The hash of the range's last entry is known from there: the master has another one.
        """
        assert damage.last_id is not None, "good batches stand behind it"
        self._part(damage, damage.last_id, out)

    def _part(self, damage: Damage, differs_from: EntryId, out: list[Effect]) -> None:
        """Give up a damaged range and what is behind it, as an uncommitted remainder is.

        But where one from `differs_from` on is known to be committed the logs have diverged.
        """
        facts = self._facts
        if facts.phase is not LinkPhase.REPAIRING:
            return
        assert facts.link is not None
        if facts.known_committed < differs_from:
            self._truncate(damage.before, out)
            return
        detail = (
            f"diverged: behind the damage from entry {damage.first_id} on this node holds another "
            f"history than the master, and knows entry {facts.known_committed} to be committed"
        )
        out.append(Send(facts.link, Refusal(RefusalKind.DIVERGED, detail)))
        self.close(facts.link, detail, out)

    def truncate_damaged_tail(self, out: list[Effect]) -> None:
        """Cut off damage that nothing good follows: without a master nobody else does."""
        damage = self._facts.repair.damage
        if damage and damage[0].last_id is None and not self._is_cutting:
            self._truncate(damage[0].before, out)

    def _truncate(
        self, to: Head, out: list[Effect], *, is_trimmed: bool = False, is_spare: bool = False
    ) -> None:
        self._is_cutting = True
        if self._facts.link is not None:
            self._facts.phase = LinkPhase.JOINING
        out.append(TruncateLog(to, is_trimmed, is_spare))

    def cut_refused(self, out: list[Effect]) -> None:
        """Damage was found below the cut meanwhile: report that, it is to be mended first."""
        self._is_cutting = False
        self.maybe_report(out)

    def cut_done(self, head: Head, out: list[Effect]) -> None:
        """The log ends at `head` now: report anew (R3, R14)."""
        facts = self._facts
        self._is_cutting = False
        is_shorter = facts.durable != head
        facts.durable = head
        # Damage at the end was a reason for the cut: what it took is shown once it is here again.
        if head.last_id < facts.shown:
            facts.shown = head.last_id
            out.append(MakeVisible(head.last_id))
        facts.receive_buffer.restart(head)
        facts.repair.forget_from(head)
        if is_shorter:
            out.append(
                LogMessage(LogLevel.WARNING, f"moved what was after {head} to the quarantine")
            )
        self.maybe_report(out)
