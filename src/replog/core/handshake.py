"""The secondary: stores what follows on its proven log, shows what is committed (R2-R13).

PURE. `step` takes one event and returns the effects in the order in which the shell must
perform them.
"""

from __future__ import annotations

from replog.core.effects import (
    CloseLink,
    Effect,
    LogEvent,
    LogLevel,
    LogMessage,
    MakeVisible,
    Send,
    StoreEpoch,
    StoreLogId,
    StoreMembers,
    TruncateLog,
)
from replog.core.events import (
    LinkId,
)
from replog.core.failure_detector import FailureDetector
from replog.core.messages import (
    FORMAT,
    Damage,
    Heartbeat,
    Hello,
    LogReport,
    Refusal,
    RefusalKind,
    Truncate,
    Welcome,
)
from replog.core.state import LinkPhase, RaftState
from replog.core.types import (
    NO_ENTRY,
    TAKE_OVER_STEP,
    TICK_S,
    EntryId,
    Epoch,
    Head,
    NodeId,
    Tick,
    epoch_owner,
    ticks,
)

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

    def __init__(self, state: RaftState, health: FailureDetector) -> None:
        self._state = state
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
        return link == self._state.link or link in self._greeting

    # --- links --------------------------------------------------------------------------

    def opened(self, link: LinkId, delay: Tick, out: list[Effect]) -> None:
        """Say who this node is; its head comes later (R2, R8)."""
        state = self._state
        if len(self._greeting) >= GREETING_MAX:
            nearest = min(self._greeting, key=self._greeting.__getitem__)
            self.close(nearest, f"{GREETING_MAX} links wait for a welcome", out)
        self._greeting[link] = Tick(state.now + GREETING_WITHIN)
        hello = Hello(
            FORMAT,
            state.node_id,
            state.log_id,
            state.epoch,
            state.epoch_owner,
            delay * TICK_S,
            state.members,
            state.lost_id,
            state.known_committed,
            state.url if state.url != state.peer_url else "",
            answers=True,
        )
        out.append(Send(link, hello))

    def heard(self, link: LinkId, *, is_question: bool) -> None:
        """Note a sign of life on an open link that is no master's yet."""
        assert link in self._greeting, f"link {link} is gone, or a master's"
        within = ASKING_WITHIN if is_question else GREETING_WITHIN
        self._greeting[link] = max(self._greeting[link], Tick(self._state.now + within))

    def tick(self, out: list[Effect]) -> None:
        """Close the links that never became a master's and are silent."""
        now = self._state.now
        for link in [link for link, until in self._greeting.items() if now >= until]:
            self.close(link, "no welcome, and no word for long", out)

    def close(self, link: LinkId, reason: str, out: list[Effect]) -> None:
        """End a link; its dialler starts again from a hello."""
        out.append(CloseLink(link, reason))
        self.closed(link, reason, out)

    def closed(self, link: LinkId, reason: str, out: list[Effect]) -> None:
        """Forget a link, and what it brought that is not being stored (R2)."""
        state = self._state
        self._greeting.pop(link, None)
        if link != state.link:
            return
        state.link = None
        self._forget_proof(LinkPhase.ALONE)
        self._health.link_lost()
        text = f"link to master {state.master_url} ended: {reason}"
        self._say(LogMessage(LogLevel.WARNING, text, LogEvent.LINK_LOST), out)

    def _say(self, message: LogMessage, out: list[Effect]) -> None:
        """Say each thing once until a stream starts: what fails is dialled again for ever."""
        if len(self._said) >= SAID_MAX:
            self._said.clear()
        if message.text not in self._said:
            self._said.add(message.text)
            out.append(message)

    def refused(self, refusal: Refusal, out: list[Effect]) -> None:
        """The master will not go on; it may say so at each of its dials."""
        text = f"the master refused this node: {refusal.detail}"
        self._say(LogMessage(LogLevel.ERROR, text), out)

    # --- welcome and report -------------------------------------------------------------

    def welcomed(self, link: LinkId, welcome: Welcome, out: list[Effect]) -> None:
        """Accept a master's epoch, or refuse the master (R8)."""
        state = self._state
        refusal = self._refusal(welcome)
        if refusal is not None:
            text = f"refused master {welcome.url}: {refusal.detail}"
            self._say(LogMessage(LogLevel.WARNING, text, LogEvent.LINK_REFUSED), out)
            out.append(Send(link, refusal))
            self.close(link, refusal.detail, out)
            return
        if state.link is not None and state.link != link:
            # R2: an earlier link is closed before the head is told.
            self.close(state.link, "a newer link took its place", out)
        self._greeting.pop(link, None)
        if state.link != link:
            self._reports = 0
        state.link = link
        state.master_url, state.master_peer_url = welcome.url, welcome.peer_url
        state.elects = welcome.elects
        self._health.contact(state.now)
        text = f"following master {welcome.url} in epoch {welcome.epoch}"
        fields: dict[str, str | int] = {"peer": welcome.url, "epoch": welcome.epoch}
        self._say(LogMessage(LogLevel.INFO, text, LogEvent.MASTER_ACCEPTED, fields), out)
        if state.log_id is None:
            state.log_id = welcome.log_id
            out.append(StoreLogId(welcome.log_id))
        if state.members != welcome.members:
            state.members = welcome.members
            out.append(StoreMembers(welcome.members))
        accepted = welcome.accepted
        if accepted is not None and state.epoch < accepted.epoch:
            state.lower_commit_id(max(accepted.last_id, state.durable.last_id))
        owner = epoch_owner(welcome.node_id, welcome.incarnation)
        if (state.epoch, state.epoch_owner) != (welcome.epoch, owner):
            state.set_epoch(welcome.epoch, owner)
            self._is_epoch_stored = False
            out.append(StoreEpoch(welcome.epoch, owner))
        self.rejoin(out)

    def set_epoch_and_vote(self, epoch: Epoch, owner: NodeId, out: list[Effect]) -> None:
        """Follow nobody below `epoch` any more, whoever reigns in it (Raft, section 3.4).

        What the present master sent and is not acknowledged yet never is: a candidate may have been
        told that this log ends before it.
        """
        state = self._state
        if state.link is not None:
            self.close(state.link, f"epoch {epoch} begins", out)
        state.set_epoch(epoch, owner)
        self._is_epoch_stored = False
        out.append(StoreEpoch(epoch, owner))

    def _refusal(self, welcome: Welcome) -> Refusal | None:
        state = self._state
        if welcome.node_id == state.node_id:
            return Refusal(RefusalKind.SAME_NODE, "this is the master's own data directory")
        if state.log_id is not None and welcome.log_id != state.log_id:
            detail = f"this node holds log {state.log_id}, not {welcome.log_id}"
            return Refusal(RefusalKind.OTHER_LOG, detail)
        # Whoever only heard of an epoch has promised itself to nobody in it.
        has_master = bool(state.epoch_owner) and not state.is_elected
        is_others = has_master and state.epoch_owner != epoch_owner(
            welcome.node_id, welcome.incarnation
        )
        if welcome.epoch < state.epoch or (welcome.epoch == state.epoch and is_others):
            detail = f"epoch {state.epoch} of node {state.epoch_owner} is known here"
            return Refusal(RefusalKind.STALE_EPOCH, detail, state.epoch, state.epoch_owner)
        return None

    def epoch_stored(self, epoch: Epoch, out: list[Effect]) -> None:
        """An epoch is durable here: the head may be told to the master that it is of."""
        if epoch == self._state.epoch:
            self._is_epoch_stored = True
            self.maybe_report(out)

    def rejoin(self, out: list[Effect]) -> None:
        """Begin the proof of the own log anew on the present link (R3)."""
        if self._state.link is None:
            return
        self._forget_proof(LinkPhase.JOINING)
        self.maybe_report(out)

    def _forget_proof(self, phase: LinkPhase) -> None:
        state = self._state
        state.phase = phase
        state.verified_id = NO_ENTRY
        state.leader_commit = NO_ENTRY
        state.receive_buffer.restart(state.durable)

    def maybe_report(self, out: list[Effect]) -> None:
        """Tell the durable head, once nothing can change it any more (R2, R8)."""
        state = self._state
        if state.phase is not LinkPhase.JOINING or not self._is_epoch_stored:
            return
        if state.receive_buffer.is_storing or self._is_cutting or state.repair.is_storing:
            return
        assert state.link is not None
        state.phase = LinkPhase.PROVING
        state.receive_buffer.restart(state.durable)
        head = state.good_head
        damage = tuple(state.repair.damage)
        log_end = state.durable.position if damage else None
        missing_id = state.repair.missing_id
        told = (self._reports, log_end, missing_id, state.has_lost_tail)
        report = LogReport(head, state.known_committed, damage, *told)
        self._reports += 1
        out.append(Send(state.link, report))

    # --- what the proof led to ----------------------------------------------------------

    def stream_started(self, link: LinkId, after: Head, out: list[Effect]) -> None:
        """The whole log is proven common with the master's (R7)."""
        state = self._state
        if link != state.link:
            return
        if state.phase in {LinkPhase.STREAMING, LinkPhase.REPAIRING}:
            # It goes by a report that is not the last one, and may wait for what is mended.
            self.close(link, "the stream began twice", out)
            return
        if state.phase is not LinkPhase.PROVING:
            return
        if after != state.good_head:
            self.close(link, f"a stream after {after} does not fit {state.good_head}", out)
            return
        if not state.repair.damage:
            self._said.clear()
        state.verified_id = after.last_id
        state.receive_buffer.restart(after)
        if not state.repair.damage:
            state.phase = LinkPhase.STREAMING
        elif state.repair.damage[0].last_id is None:
            # R13: nothing good follows, so the master's stream can take its place; what is
            # there goes to the quarantine, whether or not the master's log goes as far.
            self._truncate(after, out)
        else:
            state.phase = LinkPhase.REPAIRING
            state.repair.begin(link, state.now, out)

    def cut(self, link: LinkId, cut: Truncate, out: list[Effect]) -> None:
        """Give up what is not of the master's log, if none of it was committed (R3).

        That of a trimmed log may lack committed ones, too: this node was away for too long.
        """
        state, to = self._state, cut.to
        if link != state.link or state.phase is not LinkPhase.PROVING:
            return
        if to.last_id > state.durable.last_id or to == state.durable:
            # It answers an earlier report: what was to go has gone.
            self.close(link, f"nothing stands behind {to} any more", out)
            return
        held_id = min(state.known_committed, state.durable.last_id)  # it may have lost its end
        if to.last_id < held_id and cut.first_id <= held_id:
            detail = (
                f"cannot cut back to {to}: entry {held_id} is known to be "
                f"committed, and the head is {state.durable}"
            )
            out.append(Send(link, Refusal(RefusalKind.DIVERGED, detail)))
            self.close(link, detail, out)
            return
        # An elected master has all that was committed, unless an operator went on without it.
        is_spare = state.is_elected and state.epoch - state.durable.epoch < TAKE_OVER_STEP
        is_trimmed = state.durable.last_id < cut.first_id
        self._truncate(to, out, is_trimmed=is_trimmed, is_spare=is_spare)

    def maybe_part(self, link: LinkId, beat: Heartbeat, out: list[Effect]) -> None:
        """Give up what stands behind damage beyond the log of a master that serves (R3)."""
        state = self._state
        beyond = state.repair.beyond(link, beat.committed_id)
        if link == state.link and beat.epoch == state.epoch and beyond is not None:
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
        state = self._state
        if state.phase is not LinkPhase.REPAIRING:
            return
        assert state.link is not None
        if state.known_committed < differs_from:
            self._truncate(damage.before, out)
            return
        detail = (
            f"diverged: behind the damage from entry {damage.first_id} on this node holds another "
            f"history than the master, and knows entry {state.known_committed} to be committed"
        )
        out.append(Send(state.link, Refusal(RefusalKind.DIVERGED, detail)))
        self.close(state.link, detail, out)

    def truncate_damaged_tail(self, out: list[Effect]) -> None:
        """Cut off damage that nothing good follows: without a master nobody else does."""
        damage = self._state.repair.damage
        if damage and damage[0].last_id is None and not self._is_cutting:
            self._truncate(damage[0].before, out)

    def _truncate(
        self, to: Head, out: list[Effect], *, is_trimmed: bool = False, is_spare: bool = False
    ) -> None:
        self._is_cutting = True
        if self._state.link is not None:
            self._state.phase = LinkPhase.JOINING
        out.append(TruncateLog(to, is_trimmed, is_spare))

    def cut_refused(self, out: list[Effect]) -> None:
        """Damage was found below the cut meanwhile: report that, it is to be mended first."""
        self._is_cutting = False
        self.maybe_report(out)

    def cut_done(self, head: Head, out: list[Effect]) -> None:
        """The log ends at `head` now: report anew (R3, R14)."""
        state = self._state
        self._is_cutting = False
        is_shorter = state.durable != head
        state.durable = head
        # Damage at the end was a reason for the cut: what it took is shown once it is here again.
        if head.last_id < state.shown:
            state.shown = head.last_id
            out.append(MakeVisible(head.last_id))
        state.receive_buffer.restart(head)
        state.repair.forget_from(head)
        if is_shorter:
            text = f"moved what was after {head} to the quarantine"
            fields = {"last_id": head.last_id}
            out.append(LogMessage(LogLevel.WARNING, text, LogEvent.LOG_TRUNCATED, fields))
        self.maybe_report(out)
