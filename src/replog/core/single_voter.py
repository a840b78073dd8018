"""A master that alone has a vote, from the start of its process on (R7 to R9).

PURE. What is durable here is committed, so nobody but its copies can say that its log is whole. It
asks them before it gives an id, and takes over what extends its log.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from replog.core.append.deduplication import KEY_WINDOW_ENTRIES
from replog.core.consumers import Consumers
from replog.core.effects import (
    AnswerRead,
    Effect,
    LogLevel,
    LogMessage,
    MakeVisible,
    RefusalReason,
    Refused,
    Send,
    StoreCommitId,
    StoreEpoch,
    StoreLogId,
    StoreMembers,
    StoreTailLoss,
    TruncateLog,
    VerifySent,
)
from replog.core.events import (
    BytesReceived,
    DialFailed,
    EpochStored,
    Event,
    HeadsFound,
    InvalidFrameReceived,
    LinkClosed,
    LinkId,
    LogTruncated,
    PeerIndex,
    PersistFailed,
    PersistRefused,
    RequestId,
    StoreDelayed,
    TruncateRefused,
)
from replog.core.leader import NO_LAG, Leader
from replog.core.membership import Members
from replog.core.messages import (
    Batches,
    Damage,
    Fetch,
    FetchEnd,
    Hello,
    LogReport,
    Message,
    Refusal,
    RefusalKind,
)
from replog.core.progress import LinkState, Peer
from replog.core.receive_buffer import ReceiveBuffer
from replog.core.repair import describe_damage
from replog.core.replication import WELCOMED, Replicator
from replog.core.state import RaftState
from replog.core.types import (
    GENESIS,
    NO_ENTRY,
    NO_EPOCH,
    TAKE_OVER_STEP,
    EntryId,
    Epoch,
    Head,
    LogId,
    NodeId,
    Position,
    Tick,
    node_of,
    ticks,
)
from replog.core.write_concern import WriteConcern, majority

GATHER_MAX = ticks(2.0)
"""How long a copy that neither answers nor refuses holds a start up."""
FRESH_GATHER_MIN = ticks(1.0)
"""How long an empty directory redials who refused before it opens a log (R9)."""
MENDED_WITHIN = ticks(30.0)
"""How long a master that may begin with a loss waits for copies that repair their logs."""
DONOR_BACKOFF = ticks(5.0)
"""How long a copy that could not give what is missing is not asked again."""
SILENT_AFTER = ticks(10.0)
"""A disk that reads nothing for so long hangs; heartbeats go on all the same."""
BEATS_BYTES = 4096
"""More than heartbeats have between two looks at what came."""


def epoch_above(known: Epoch, *, takes_over: bool) -> Epoch:
    """Return the epoch of a new reign over a log that is known to have had `known`."""
    return Epoch(known + (TAKE_OVER_STEP if takes_over else 1))


NOT_PROVEN = frozenset({LinkState.PROVING, LinkState.CUTTING})


class StartupPhase(StrEnum):
    """Where it stands between its start and its first append."""

    GATHERING = "gathering"
    """It waits for each copy's first word."""
    OPENING = "opening"
    """Its epoch is on its way to the disk."""
    FILLING = "filling"
    """The copies prove their logs, and it takes over what it lacks."""
    SERVING = "serving"


@dataclass(frozen=True, slots=True)
class SingleVoterOptions:
    """What only the sole master of a log needs to know at its start.

    Attributes:
        is_fixed: nobody else ever gets a vote in that log.
        follows: its directory is still a copy's, and does not know all that is committed.
        accepted: see `Sole`.
        requires_quorum: appends are refused while a majority is out of reach (R11).
    """

    is_fixed: bool = False
    follows: bool = False
    accepted: Position | None = None
    requires_quorum: bool = False


class SingleVoterLeader(Leader):
    """The decisions of the only voter of a log. Once others vote too, it is a `Leader` like any.

    Attributes:
        own: whose the epochs of this run are.
        heard: what each copy said first, on its last link; None where its dial failed.
        claimed: the epoch of this reign; `epoch` is the highest one that is stored.
        must_hear_all: others may hold acknowledged entries that this log lacks: each has to say.
        incomplete: why the log may lack entries, "" where it does not.
        superseded: why another master reigns, "" where none does.
        foreign: what another log is that somebody showed, "" where nobody did (R9).
        accepted: where this log ended when it was last settled that it goes on as it is, and in
            which epoch; what others know of before does not count any more.
    """

    phase = StartupPhase.GATHERING
    claimed = NO_EPOCH
    incomplete = superseded = foreign = ""
    has_served = False
    _is_own_rival = _is_cutting = False
    _foreign_at: PeerIndex | None = None
    _donor: Peer | None = None
    _donor_link: LinkId | None = None
    _asked_after = GENESIS
    _asked_at = Tick(0)

    def __init__(
        self,
        state: RaftState,
        replicas: Replicator,
        *,
        own: NodeId,
        members: Members | None,
        consumers: Consumers,
        fresh_log_id: LogId,
        terms: SingleVoterOptions,
        has_lost_tail: bool,
        takes_over: bool = False,
        accepts_loss: bool = False,
        default_concern: WriteConcern = "all",
        key_window: int = KEY_WINDOW_ENTRIES,
    ) -> None:
        super().__init__(
            state,
            replicas,
            members=members,
            consumers=consumers,
            default_concern=default_concern,
            key_window=key_window,
        )
        owner = self._owner = state.epoch_owner or None
        self.own, self.accepted = own, terms.accepted
        self._fresh_log_id, self._is_fresh = fresh_log_id, state.log_id is None
        self._takes_over, self._accepts_loss = takes_over, accepts_loss
        self._requires_quorum = terms.requires_quorum
        self._is_serving = True  # it needs no batch of its epoch to know what is committed
        state.commits_alone = not terms.follows
        is_anothers = owner is not None and node_of(owner) != state.node_id
        self._ends_another = takes_over and not self._is_fresh
        self.must_hear_all = self._is_noted = (
            has_lost_tail or self._ends_another
        ) and not accepts_loss
        self.heard: dict[PeerIndex, tuple[Epoch, NodeId] | None] = {}
        self._stood_above: set[PeerIndex] = set()
        self._began = self._until = state.now
        self._intake = ReceiveBuffer(expected=state.durable)
        if is_anothers and not self._ends_another:
            self.superseded = f"this directory follows epoch {self.epoch} of another master"

    def begin_alone(self, out: list[Effect]) -> None:
        """Do what a sole master does before its first event."""
        if not self._commit(out):
            out.append(MakeVisible(self.state.visible))  # as each master says at its start
        self._say_deposed(out)
        self._maybe_open(out)

    # --- what the appends ask -------------------------------------------------------------

    @property
    def quorum_required(self) -> int:
        if self.has_other_voters:
            return super().quorum_required
        return majority(self.nodes) if self._requires_quorum else 0

    @property
    def is_serving(self) -> bool:
        return self.phase is StartupPhase.SERVING and super().is_serving

    def deposed(self) -> Refused | None:
        if self.foreign and self._lost_its_log:
            detail = other_log(self.foreign, has_log=self.state.log_id is not None)
        elif self.superseded:
            detail = superseded_by(self.superseded, is_own_node=self._is_own_rival)
            return Refused(RefusalReason.SUPERSEDED, detail)
        else:
            detail = disputed(self.replicas.peers, self._is_settled)
        return Refused(RefusalReason.LOG_FOUND_ELSEWHERE, detail) if detail else None

    def _say_deposed(self, out: list[Effect]) -> None:
        if (deposed := self.deposed()) is not None:
            out.append(LogMessage(LogLevel.ERROR, f"read-only: {deposed.detail}"))

    def blocked(self) -> Refused | None:
        refused = self._ended or self.deposed()
        if refused is None and (self.incomplete or self.state.repair.damage):
            refused = self._lack()
        return refused or super().blocked()

    def _lack(self) -> Refused:
        detail, repair = self.incomplete, self.state.repair
        if repair.damage:
            detail = damaged_log(repair.damage[0], self.replicas.peers)
            if repair.last_said:
                detail += f". The last try to repair it failed: {repair.last_said}"
        return Refused(RefusalReason.DAMAGED, detail)

    def _missed_quorum(self) -> str:
        if not self._requires_quorum or self.has_other_voters or not self.is_serving:
            return ""
        reachable = self.replicas.reachable()
        if reachable >= self.quorum_required:
            return ""
        away = ", ".join(peer.url for peer in self.replicas.peers if not peer.is_active)
        return (
            f"{reachable} of {self.nodes} nodes are reachable, "
            f"{self.quorum_required} are required, and nothing was stored; start the "
            f"missing nodes ({away}) or mend the way to them: it recovers by itself"
        )

    # --- events ---------------------------------------------------------------------------

    def _handle_rare_event(self, event: Event, out: list[Effect]) -> None:
        match event:
            case StoreDelayed():
                # Nothing can be appended before: who waits for that is told why.
                self._disk_refused(event.reason, what="this master's epoch")
            case EpochStored():
                self._epoch_stored(event.epoch, out)
            case LogTruncated():
                self._end_lost(event.head, out)
            case TruncateRefused():
                self._is_cutting = False
            case BytesReceived():
                super()._handle_rare_event(event, out)
                if event.link == self._donor_link and event.size > BEATS_BYTES:
                    self._asked_at = self.state.now
            case PersistFailed():
                super()._handle_rare_event(
                    event, out
                )  # what the disk holds is unknown, and the node ends
                self.end(Refused(RefusalReason.STOPPING, "the node is stopping"), out)
            case _:
                super()._handle_rare_event(event, out)
        match event:
            case DialFailed(index):
                self.heard.setdefault(index, None)
                self._maybe_open(out)
            case LinkClosed() | InvalidFrameReceived():
                self._store(out)
                self._go_on(out)
            case HeadsFound() if (peer := self.replicas.peer_of(event.link)) is not None:
                self._moved(peer, out)  # it may have been refused for what was found

    def _received(self, peer: Peer, message: Message, out: list[Effect]) -> None:
        if self.has_other_voters:
            super()._received(peer, message, out)
            return
        match message:
            case LogReport() if peer.hello is not None:
                is_held = message.committed_id <= message.end.last_id
                epoch = message.end.epoch if is_held else peer.hello.epoch
                self._told(peer, min(epoch, peer.hello.epoch), message.committed_id, out)
                super()._received(peer, message, out)
                self._moved(peer, out)
            case Refusal():
                self._refused(peer, message, out)
            case Batches() | FetchEnd():
                self._handle_fetched(peer, message, out)
            case _:
                super()._received(peer, message, out)

    def tick(self, now: Tick, out: list[Effect]) -> None:
        self.state.now = now
        self._maybe_open(out)
        self._store(out)
        self._go_on(out)
        super().tick(now, out)
        self.appending.answers.deposed(out)

    def end(self, why: Refused, out: list[Effect]) -> None:
        """Let the running batch be stored if nobody else decides what the log is."""
        if self.has_other_voters:
            super().end(why, out)
            return
        self._ended = why
        self.appending.stop(out)
        self.end_reads(out)
        self.end_places(out)

    # --- who reigns -----------------------------------------------------------------------

    def refuse_master(self) -> Refusal:
        """Return what a master is told that takes this node for a copy (R8)."""
        detail = "this node is a master; it takes no links"
        if self.phase in {StartupPhase.GATHERING, StartupPhase.OPENING} or self.superseded:
            return Refusal(RefusalKind.NOT_A_SECONDARY, detail)
        who = (self.epoch, self.own, self.state.log_id)
        return Refusal(RefusalKind.NOT_A_SECONDARY, detail, *who)

    def greeted(self, link: LinkId, index: PeerIndex, hello: Hello, out: list[Effect]) -> None:
        """Take in the first word of a copy (R2, R8, R9)."""
        if self.has_other_voters:
            super().greeted(link, index, hello, out)
            return
        peer = self.replicas.peers[index]
        if peer.link == link and peer.hello is not None:
            return  # it comes once more
        if peer.link != link:
            self.replicas.opened(link, index, out)
        self.replicas.contact(peer, out)
        self.heard[index] = NO_EPOCH, hello.node_id
        if hello.log_id is not None and hello.log_id != self.state.log_id:
            self._meet_foreign(peer, f"{peer.url} holds a log already ({hello.log_id})", out)
        else:
            if self._foreign_at == index:
                self.foreign, self._foreign_at = "", None  # it was emptied; others say it again
            if hello.epoch_owner:
                self._meet(peer, hello.epoch, hello.epoch_owner, out)
            self._told(peer, hello.epoch, hello.committed_id, out)
        if peer.link == link and self.replicas.greeted(peer, hello, out):
            if self.superseded:
                refusal = Refusal(RefusalKind.STALE_EPOCH, self.superseded)
                self.replicas.refuse(peer, refusal, out, verdict=LinkState.REFUSED)
            elif self.phase in {StartupPhase.FILLING, StartupPhase.SERVING}:
                self.replicas.welcome(peer, self.accepted, out)
        self._store(out)  # a new link may have taken the place of the giver's
        self._maybe_open(out)

    def _refused(self, peer: Peer, refusal: Refusal, out: list[Effect]) -> None:
        """The other end will not go on with this master (R8), or with what it was sent (R5)."""
        assert peer.link is not None
        if refusal.kind is RefusalKind.BAD_BYTES:
            text = f"{peer.url} refused what it was sent: {refusal.detail}; verifying it again"
            out += [LogMessage(LogLevel.ERROR, text), VerifySent(peer.link)]
            self.replicas.drop(peer, refusal.detail, out)
            return
        if refusal.kind is RefusalKind.NOT_A_SECONDARY and refusal.epoch_owner == self.own:
            detail = f"{peer.url} is this master itself under another name: it is no secondary"
            refusal = Refusal(RefusalKind.SAME_NODE, detail)
            peer.is_this_master = True
        elif refusal.epoch_owner is not None:
            if refusal.log_id in {None, self.state.log_id}:
                self._meet(peer, refusal.epoch, refusal.epoch_owner, out)
            else:
                self._meet_foreign(peer, f"{peer.url} is the master of log {refusal.log_id}", out)
        is_diverged = refusal.kind in {RefusalKind.DIVERGED, RefusalKind.OTHER_LOG}
        if refusal.kind is RefusalKind.DIVERGED and peer.report and peer.report.damage:
            peer.parted_at = peer.report.parting(peer.report.head.last_id)
        if peer.link is not None:  # else an epoch above was opened, and all begin anew
            verdict = LinkState.DIVERGED if is_diverged else LinkState.REFUSED
            self.replicas.refuse(peer, refusal, out, verdict=verdict)
        self._moved(peer, out)

    def _meet(self, peer: Peer, epoch: Epoch, owner: NodeId, out: list[Effect]) -> None:
        """Somebody knows a reign: give way to one that this is not above, or stand above it.

        That is safe while nothing was made in this reign, for an earlier run of this node, which an
        older copy of its directory does not know of, and where an operator said so. It is done once
        for each copy: of two processes that live one must give up.
        """
        self.heard[peer.index] = epoch, owner
        is_gathering = self.phase is StartupPhase.GATHERING
        known = (self.epoch, self._owner) if is_gathering else (self.claimed, self.own)
        if is_gathering:  # the latest reign that anybody knows of decides
            epoch, owner = max(word for word in self.heard.values() if word is not None)
            self.superseded = ""
        if self.superseded or epoch < known[0] or (epoch, owner) == known or self._is_fresh_start:
            return
        is_own = node_of(owner) == self.state.node_id
        may_stand = is_own or (self._takes_over and not self.has_served)
        if may_stand and not self.state.has_first_batch and peer.index not in self._stood_above:
            if is_own and self._accepts_loss and not self.has_served:
                self._accepts_loss = False  # a flag that was used up since looks like a new one
                text = "this directory is from a backup: it is asked first what is missing, and "
                out.append(
                    LogMessage(
                        LogLevel.WARNING, f"{text}--accept-loss does not count at this start"
                    )
                )
            self._mark_tail_lost(out)
            if not is_gathering:
                self._stood_above.add(peer.index)
                text = f"epoch {epoch} was opened by another run of a master: opening one above it"
                self._ends_another |= not is_own
                self._open_anew(text, out)
            return
        self._is_own_rival = is_own
        who = "another run of this node" if is_own else f"node {owner}"
        self.superseded = f"epoch {epoch} was opened by {who}"
        self._is_noted = True  # a later start of this one must ask what was stored there
        out.append(StoreTailLoss(is_settled=False))
        self._say_deposed(out)

    @property
    def _is_fresh_start(self) -> bool:
        return self._is_fresh and self.phase is StartupPhase.GATHERING

    def _meet_foreign(self, peer: Peer, foreign: str, out: list[Effect]) -> None:
        """Another log is there: a master with nothing of its own may have lost that one (R9)."""
        if self.foreign:
            return
        self.foreign, self._foreign_at = foreign, peer.index
        if self._lost_its_log:
            self._mark_tail_lost(out)
            self._say_deposed(out)

    @property
    def _lost_its_log(self) -> bool:
        """Whether it began its log alone, and the `foreign` one may be the right one (R9).

        Or it learnt that in an earlier run, and no operator has decided since.
        """
        is_settled = self.state.members or self._accepts_loss or self.accepted is not None
        return self._is_fresh or self.must_hear_all or not is_settled

    # --- the epoch ------------------------------------------------------------------------

    def _maybe_open(self, out: list[Effect]) -> None:
        """Open the epoch once enough was heard (R8, R9)."""
        is_foreign = self._is_fresh and self.foreign
        if self.phase is not StartupPhase.GATHERING or self.superseded or is_foreign:
            return
        have_answered = len(self.heard) == len(self.replicas.peers)
        within = Tick(0) if have_answered else GATHER_MAX
        if self._is_fresh and have_answered and None in self.heard.values():
            within = FRESH_GATHER_MIN  # they could still speak, and have a log
        if self.state.now - self._began < within:
            return
        if self.state.log_id is None:
            self.state.log_id = self._fresh_log_id
            out.append(StoreLogId(self._fresh_log_id))
        self._claim(out)

    def _claim(self, out: list[Effect]) -> None:
        self.phase = StartupPhase.OPENING
        heard = max((word[0] for word in self.heard.values() if word), default=NO_EPOCH)
        known = max(self.epoch, self.claimed, heard)
        self.claimed = epoch_above(known, takes_over=self._ends_another)
        self._is_noted |= self.must_hear_all
        if self._accepts_loss:
            self.accepted = Position(self.claimed, self.state.durable.last_id)
        accepted = self.accepted if self._accepts_loss else None
        out.append(StoreEpoch(self.claimed, self.own, self.must_hear_all, accepted))

    def _open_anew(self, why: str, out: list[Effect]) -> None:
        """Begin the reign again in a higher epoch: what the copies told before may be old."""
        out.append(LogMessage(LogLevel.WARNING, why))
        for peer in self.replicas.peers:
            peer.reported = False
            if peer.state in WELCOMED:
                self.replicas.drop(peer, "a new epoch is opened", out)
        self.state.has_first_batch = False
        self._claim(out)

    def _epoch_stored(self, epoch: Epoch, out: list[Effect]) -> None:
        """The epoch is durable: tell it to who has greeted."""
        self.disk_refuses = ""
        if epoch != self.claimed:
            return  # a later one is being stored
        self.epoch = self.replicas.epoch = epoch
        self._owner = self.own
        out.append(LogMessage(LogLevel.INFO, f"epoch {epoch} opened"))
        for peer in self.replicas.peers:
            if peer.is_kept_waiting:
                self.replicas.welcome(peer, self.accepted, out)
        self._look_again()
        self._go_on(out)

    # --- what the copies hold -------------------------------------------------------------

    def _look_again(self) -> None:
        """Give no ids until what a copy spoke of is here, or an operator has decided."""
        self.phase = StartupPhase.FILLING
        self._until = Tick(self.state.now + GATHER_MAX)

    def _mark_tail_lost(self, out: list[Effect]) -> None:
        """This log was longer once: hear all who may know what followed, at the next start too."""
        if not self._accepts_loss:
            self.must_hear_all = True
            if not self._is_noted:
                self._is_noted = True
                out.append(StoreTailLoss(is_settled=False))

    def _told(self, peer: Peer, epoch: Epoch, committed_id: EntryId, out: list[Effect]) -> None:
        """A copy knows so much to be committed; what was known before a settled loss is void."""
        if self.accepted is None or epoch >= self.accepted.epoch:
            peer.told_id = max(peer.told_id, committed_id)
            if committed_id > self.state.durable.last_id and not self.state.damage:
                self._mark_tail_lost(out)

    def _is_settled(self, parted_at: Position) -> bool:
        """Whether a log that parts from this one there was given up knowingly."""
        if self._accepts_loss and not self.has_served:
            return True
        last = self.accepted
        is_before = last is not None and parted_at.epoch < last.epoch
        return is_before and last is not None and parted_at.last_id <= last.last_id

    def _moved(self, peer: Peer, out: list[Effect]) -> None:
        """A copy's log was proven, or found to differ."""
        if peer.state in {LinkState.STREAMING, LinkState.REPAIRING}:
            urls = (self.state.url, *(other.url for other in self.replicas.peers))
            if self.state.members != urls:
                self.state.members = urls
                out.append(StoreMembers(urls))
        if peer.state is LinkState.AHEAD and peer.report is not None:  # it is not lost after all
            peer.told_id = max(peer.told_id, min(peer.report.committed_id, reach(peer)))
        self._go_on(out)

    def _missing(self, out: list[Effect]) -> str:
        """Return what this log lacks, or may lack, "" for nothing."""
        peers, own = self.replicas.peers, self.state.durable
        if disputed(peers, self._is_settled):
            self._mark_tail_lost(out)
        beyond = lacking(peers, own, is_shorter=self.must_hear_all)
        if self._accepts_loss and beyond:
            is_mending = any(claim(one, own, is_shorter=False) > own.last_id for one in peers)
            until = self._began + MENDED_WITHIN if is_mending else self._until
            beyond = beyond if self.state.now < until else ""
        silent = unheard(peers) if self.must_hear_all else ""
        has_more = any(peer.state is LinkState.AHEAD for peer in peers)  # so another one is missed
        if (deposed := self.deposed()) is not None:
            return deposed.detail
        return (silent if has_more else beyond) or silent or beyond

    def _go_on(self, out: list[Effect]) -> None:
        """Take over what is missing; take appends while nothing is."""
        state, peers = self.state, self.replicas.peers
        if (
            self.phase in {StartupPhase.GATHERING, StartupPhase.OPENING}
            or self.has_other_voters
            or self._donor
        ):
            return
        if state.damage:
            self._maybe_cut(state.damage[0], out)
            return
        missing = self._missing(out)
        # A copy may be ahead of this disk with what it was sent: that is nobody else's.
        next_id = EntryId(state.durable.last_id + 1)
        giver = self._best(Position(NO_EPOCH, next_id)) if state.may_adopt else None
        if self.phase is StartupPhase.SERVING and (missing or giver):
            self._look_again()
        if self.phase is StartupPhase.SERVING or self.superseded:
            return
        is_late = state.now >= self._until
        if not is_late and any(peer.state in NOT_PROVEN for peer in peers):
            return
        if giver is not None and not (self.must_hear_all and unheard(peers)):
            self._fetch_from_donor(giver, out)
        elif not missing and (is_late or all(one.state is not LinkState.AHEAD for one in peers)):
            self._serve(out)
        elif missing and is_late:  # else somebody may come back, or mend what he has
            if not self.incomplete:
                out.append(LogMessage(LogLevel.ERROR, f"read-only: {missing}"))
            self.incomplete = missing

    def _serve(self, out: list[Effect]) -> None:
        state = self.state
        self.incomplete, self.phase, self.must_hear_all = "", StartupPhase.SERVING, False
        if not state.commits_alone:  # all of a secondary's log counts from now on
            state.commits_alone = True
            self._is_noted = True  # by that word its directory becomes a master's
            self._commit(out)
        is_decided = (self._takes_over or self._accepts_loss) and not self.has_served
        if is_decided or self._is_noted:
            # Who was heard has no more; who was left out is not believed when he comes back.
            self._is_noted = False
            self.accepted = Position(self.epoch, state.durable.last_id)
            out.append(StoreTailLoss(is_settled=True, accepted=self.accepted))
        # R8: after a take-over, a restore or a loss, and at each start from then on.
        since = NO_EPOCH if self.accepted is None else self.accepted.epoch
        self.offsets.end_leases(before=max(since, Epoch(self.epoch - TAKE_OVER_STEP + 1)))
        self.has_served = True
        out.append(LogMessage(LogLevel.INFO, f"serving; the last entry is {state.durable.last_id}"))

    # --- taking over ----------------------------------------------------------------------

    def _best(self, above: Position) -> Peer | None:
        """Return the copy that goes furthest, if that is above `above` and it can be asked."""
        now, peers = self.state.now, self.replicas.peers
        willing = [one for one in peers if one.no_donor_until is None or now >= one.no_donor_until]
        ends = {one.index: end for one in willing if (end := end_of(one)) is not None}
        able = [at for at, end in ends.items() if end.last_id >= above.last_id and end >= above]
        return peers[max(able, key=ends.__getitem__)] if able else None

    def _fetch_from_donor(self, giver: Peer, out: list[Effect]) -> None:
        """Ask the copy that goes furthest for what follows on this log."""
        assert giver.link is not None, "it is proven on its link"
        own = self.state.durable
        if giver.no_donor_until is None:
            self.incomplete = ""  # it comes in a moment; from who failed, when it is here
        self._donor, self._donor_link, self._asked_at = giver, giver.link, self.state.now
        self._intake.restart(own)
        self._asked_after = own
        text = f"{giver.url} holds entries after {own.last_id} that this master lost: adopting them"
        out += [LogMessage(LogLevel.WARNING, text), Send(giver.link, Fetch(own, None))]

    def _handle_fetched(self, peer: Peer, message: Batches | FetchEnd, out: list[Effect]) -> None:
        """The giver answers, window by window; after each it is seen anew who goes furthest."""
        intake, now = self._intake, self.state.now
        if peer is not self._donor or peer.link != self._donor_link:
            return
        if isinstance(message, Batches):
            self.incomplete, self._asked_at = "", now
            if message.epoch > self.epoch or message.after != intake.expected:
                self.replicas.drop(peer, f"batches do not follow on {intake.expected}", out)
                self._give_up(peer, out)
            else:
                intake.take(message, now=now, delay=Tick(0))
                self._store(out)
            return
        if not message.found:
            self.replicas.drop(peer, f"it no longer holds {intake.expected}", out)
        if not message.found or intake.expected == self._asked_after:
            self._give_up(peer, out)
            return
        self._donor_link = None  # that was all of it
        self._store(out)

    def _store(self, out: list[Effect]) -> None:
        """Have the disk take what came; go on when it has all."""
        giver, intake, now = self._donor, self._intake, self.state.now
        if giver is None:
            return
        if not self.state.is_persisting:
            intake.store(now, out)
            self.state.is_persisting = intake.is_storing
        is_asking = self._donor_link is not None and giver.link == self._donor_link
        if is_asking and now - self._asked_at >= SILENT_AFTER:
            out.append(LogMessage(LogLevel.WARNING, f"{giver.url} gives nothing of what it holds"))
            self._give_up(giver, out)
        elif not (is_asking or intake.is_storing or intake.ready):
            self._finish(out)

    def _give_up(self, peer: Peer, out: list[Effect]) -> None:
        """Leave a copy alone for a while that could not give what it was asked for."""
        peer.no_donor_until = Tick(self.state.now + DONOR_BACKOFF)
        self._donor_link = None
        self._store(out)

    def _finish(self, out: list[Effect]) -> None:
        """See anew who goes beyond this log; each has as long for its proof as at the start."""
        self._donor = None
        self._until = Tick(self.state.now + GATHER_MAX)
        self.replicas.reconsider(out)
        self._go_on(out)

    def _maybe_cut(self, damage: Damage, out: list[Effect]) -> None:
        """Give up a rotten end, behind which nothing closes the chain, once it can be had whole.

        All who may hold it have to be heard: the first one that answers may have another end.
        """
        if damage.last_id is not None or self._is_cutting:
            return  # it is mended as on any node
        if unheard(self.replicas.peers) and not self._accepts_loss:
            return
        own = self.state.durable
        is_known = own.last_id >= damage.first_id
        wanted = max(damage.first_id, damage.claimed_id)
        end = own.position if is_known else Position(NO_EPOCH, EntryId(wanted))
        if self._best(end) is not None:
            self._is_cutting = True
            self._mark_tail_lost(out)
            out.append(TruncateLog(damage.before))

    def _end_lost(self, head: Head, out: list[Effect]) -> None:
        """The rotten end is gone: take over the right one as after a start."""
        state = self.state
        self._is_cutting = False
        state.written = state.durable = head
        state.repair.forget_from(head)
        self.appending.adopted(out)
        self._open_anew(f"the end of the log is lost behind {head.last_id}: asking for it", out)

    def damaged(self, out: list[Effect]) -> None:
        """A read or the scrubber found a range that does not verify any more (R13)."""
        self._commit(out)
        self._go_on(out)

    def repaired(self, head: Head, out: list[Effect]) -> None:
        """A damaged range verifies again; the log may go further now (R13)."""
        state = self.state
        if head.last_id > state.written.last_id:
            state.written = head
        for peer in self.replicas.peers:
            if peer.state is LinkState.PROVING and peer.report is not None:
                # What was looked up for it may still come, and be of the damaged log.
                self.replicas.drop(peer, "the log is mended: where both meet is asked anew", out)
        self._commit(out)
        self._finish(out)
        self.replicas.pump_all(out)
        self._answer(out, is_more=True)

    # --- its disk ---------------------------------------------------------------------------

    def _persisted(self, head: Head, out: list[Effect]) -> None:
        if not self._intake.is_storing:
            super()._persisted(head, out)
            if self._ended is not None and not self.has_other_voters:
                self.appending.answers.all_pending(out)
            return
        state = self.state
        self.disk_refuses, state.is_persisting = "", False
        self._intake.stored()
        state.written = state.durable = head
        self._commit(out)
        self.appending.adopted(out)
        self.replicas.broadcast_commit(out, batch_follows=False)
        self._store(out)

    def _persist_refused(self, event: PersistRefused, out: list[Effect]) -> None:
        if self._intake.is_storing:
            self._intake.refused(self.state.now, is_same_stream=True)
        # R8: until one is in the log, what a copy holds beyond it is still taken over.
        self.state.has_first_batch &= self.state.durable.epoch == self.epoch
        super()._persist_refused(event, out)

    # --- what it shows ----------------------------------------------------------------------

    @property
    def is_authoritative(self) -> bool:
        """Whether all that is committed is shown here: no other one reigns, nothing is damaged.

        Out of reach of a required quorum another one may reign, and this one would not hear of it.
        """
        if self.has_other_voters:
            return super().is_authoritative
        is_whole = self.is_serving and not self.state.damage
        return is_whole and self.deposed() is None and not self._missed_quorum()

    def _commit(self, out: list[Effect]) -> bool:
        """Note what is committed, then show it: a kill must not take back what was seen.

        What damage hides was committed all the same: the note stays where it is.
        """
        if self.has_other_voters:
            return super()._commit(out)
        state = self.state
        state.raise_commit_id(state.committed_id)
        committed_id = state.below_damage(state.committed_id)
        if committed_id == state.shown:
            return False
        state.shown = committed_id
        if not state.damage:
            out.append(StoreCommitId(committed_id))
        out.append(MakeVisible(committed_id))
        return True

    def _answer_read(self, request: RequestId, out: list[Effect], *, is_met: bool = True) -> None:
        if self.has_other_voters:
            super()._answer_read(request, out, is_met=is_met)
            return
        # P4: who takes over shows no more at first than was known to him, as if he were cut off.
        is_authoritative = self.is_authoritative
        has_master = self.state.commits_alone and (is_authoritative or self.deposed() is None)
        lag = NO_LAG if is_authoritative else None
        out.append(AnswerRead(request, self.state.visible, has_master, is_met, lag))


# --- how far a copy goes ------------------------------------------------------------------------


def end_of(peer: Peer) -> Position | None:
    """Return where a copy's log ends that it could give; None while nothing of it is proven."""
    if peer.state is LinkState.AHEAD and peer.report is not None:
        head = peer.report.head
    elif peer.state is LinkState.STREAMING and peer.match_head is not None:
        head = peer.match_head
    else:
        return None
    good_id = head.last_id if peer.damaged_from is None else peer.damaged_from - 1
    return Position(head.epoch, EntryId(min(head.last_id, good_id)))


def reach(peer: Peer) -> EntryId:
    """Return the last id that a copy could give."""
    end = end_of(peer)
    return NO_ENTRY if end is None else end.last_id


# --- why a master without other voters takes no appends, and the ways out ----------------------


def superseded_by(why: str, *, is_own_node: bool) -> str:
    """Return that another master reigns."""
    if is_own_node:
        return (
            f"{why}, before a backup took its place, or on a copy of its directory; make sure that "
            "none runs on a copy, and start this one again: it compares its log with the "
            "secondaries'"
        )
    return (
        f"{why}; if this node is to be the master, stop the other one and start this one with "
        "--take-over; if it has had that before, once without it first"
    )


def other_log(found: str, *, has_log: bool) -> str:
    """Return which other log was found."""
    go_on = "; to go on with this log instead, start this node with --accept-loss"
    return (
        f"{found}; if this master lost its disk, bring the log back with: "
        f"replog restore --from URL DATA_DIR{go_on if has_log else ''}"
    )


def damaged_log(damage: Damage, peers: Sequence[Peer]) -> str:
    """Return what is damaged."""
    others = ", ".join(peer.url for peer in peers)
    once = (
        f"once all of {others} have said what they hold"
        if damage.last_id is None
        else f"from the first of {others} that holds it"
    )
    way = f"it is repaired by itself {once}: start them, or if they are gone for good"
    if not peers:
        way = "no other node is configured that could hold it: put a backup in its place, or"
    elif all(peer.is_active and reach(peer) < damage.first_id for peer in peers):
        way = f"none of {others} holds it: put a backup in its place, or"
    return (
        f"{describe_damage(damage)}; nothing was stored, and {way} start this node with "
        f"--accept-loss, which goes on with what stands before the damage"
    )


def unheard(peers: Sequence[Peer]) -> str:
    """Return who may hold what this log lacks and has not said so, "" where nobody may.

    After a loss, or another's reign, a refused connection is no answer.
    """
    silent = [peer for peer in peers if not peer.has_spoken]
    if not silent:
        return ""
    for peer in silent:
        if peer.shown_state is LinkState.REFUSED:
            return (
                f"this log may lack entries, and {peer.url} may hold them, but was refused: "
                f"{peer.problem}. Start it as a secondary, or leave it out. If this directory is "
                "an old one, or a copy, move it away and bring the log back with: "
                "replog restore --from URL DATA_DIR"
            )
    away = [peer.url for peer in silent if peer.hello is None]
    if not away:
        here = ", ".join(peer.url for peer in silent)
        return (
            f"this log may lack entries, and {here} may hold them: it is here, and cannot say yet "
            "what it holds. If that lasts, look at its GET /health"
        )
    return (
        f"this log may lack entries, and {', '.join(away)} may hold them and has not said so yet: "
        "start it, or if it is gone for good, start this node without it among its secondaries"
    )


def disputed(peers: Sequence[Peer], is_settled: Callable[[Position], bool]) -> str:
    """Return who knows entries to be committed in whose place this log has others, "" for nobody.

    Ids were given twice then: behind a backup that was put back, or by an old master that went on.
    """
    for peer in peers:
        if peer.parted_at is not None and not is_settled(peer.parted_at):
            return (
                f"{peer.url} knows entries up to {peer.told_id} to be committed, and this log has "
                f"others behind entry {peer.parted_at.last_id}: it takes no appends. If that log "
                "is the right one, move this node's directory away and bring the log back with: "
                f"replog restore --from {peer.url} DATA_DIR. To go on with this one, start this "
                "node with --accept-loss"
            )
    return ""


def lacking(peers: Sequence[Peer], own: Head, *, is_shorter: bool) -> str:
    """Return what stood after `own`, as others say, "" for nothing.

    Who said that it is committed may be away by now: the ids were given all the same.

    Args:
        is_shorter: this log was longer once: any entry that follows may have been answered.
    """
    told = {
        peer.url: peer.told_id
        for peer in peers
        if peer.told_id > own.last_id and peer.verdict is not LinkState.DIVERGED
    }
    held = {peer.url: claim(peer, own, is_shorter=is_shorter) for peer in peers}
    held = {url: last_id for url, last_id in held.items() if last_id > own.last_id}
    if not told and not held:
        return ""
    known = "were" if told else "may have been"
    return (
        f"entries up to {max((told or held).values())} {known} committed, this log ends at "
        f"{own.last_id}, and no node that is here gives what followed ({', '.join(told or held)} "
        "told of it); nothing was stored, and it goes on by itself once one does: start the "
        "others, or this one with --accept-loss, which gives those ids again"
    )


def claim(peer: Peer, own: Head, *, is_shorter: bool) -> EntryId:
    """Return up to where a copy holds entries that must not be given up, committed or not."""
    report = peer.report
    if peer.state is LinkState.REPAIRING and report is not None and report.log_end is not None:
        last_id = report.damage[0].last_id  # it mends that from here, and what is behind it counts
        return report.log_end.last_id if last_id and last_id <= own.last_id else NO_ENTRY
    return reach(peer) if is_shorter and peer.state is LinkState.AHEAD else NO_ENTRY
