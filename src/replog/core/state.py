"""What a node knows of its own log, and of the master that it follows.

PURE. `Raft` owns it. A `Leader` and a `Secondary` are the two ways in which it steps.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from replog.core.events import LinkId
from replog.core.messages import Damage
from replog.core.receive_buffer import ReceiveBuffer
from replog.core.repair import LogRepair
from replog.core.retention import Retention
from replog.core.types import (
    NO_ENTRY,
    NO_INCARNATION,
    EntryId,
    Epoch,
    Head,
    Incarnation,
    LogId,
    NodeId,
    Tick,
)


class LinkPhase(StrEnum):
    """How far a secondary's link to its master has come."""

    ALONE = "alone"
    JOINING = "joining"
    """Welcomed; the epoch, a running write or a cut must finish before the report (R2, R8)."""
    PROVING = "proving"
    REPAIRING = "repairing"
    STREAMING = "streaming"


@dataclass(slots=True)
class RaftState:
    """One node's log, as its disk has confirmed it.

    Attributes:
        url, peer_url: where clients, and where other nodes reach this one.
        epoch, epoch_owner: the highest epoch known here; nothing below it is followed (R8).
        members: URLs of all nodes, the master's first, as noted in the directory.
        durable: end of what a completed fdatasync covers.
        known_committed: what this node knows never to be taken back, shown or not.
        shown: up to where readers were shown the log last.
        mending: what the log lacks, and asks other nodes for.
        retention: where the log begins, and is to begin.
        is_elected: its masters are, so that an epoch has one of them, whomever this node voted for.
        may_lack: this log lost its end, and what it had acknowledged there may be missing.

    Of a master:
        written: end of the log as the write calls left it; what may be sent (R7). Invariant: never
            below `durable`.
        has_first_batch: a batch was made, or is being made, in this reign's epoch (R8).
        is_persisting: a persist has not come back yet.
        holds_back: it has no entries, and nothing is sent meanwhile: a frame ends with an id, and
            would bring it too early.
        commits_alone: what is durable here is committed; else a majority of disks decides, or, in
            a log that was a secondary's, what was known of it before this master serves (R8).

    Of a secondary:
        link: the one link whose master was welcomed; None while there is none.
        elects: that master said that the nodes elect one, or will.
        is_listed: else it has just joined, and lacks entries from before: its log does not name it.
        news: what that master said to be committed.
        proven: up to where this log is proven common with that master's (R7).
        intake: what it sent, on the way to the disk.
        opened: links that this node opened to others, which can give it what its log lacks.
    """

    node_id: NodeId
    log_id: LogId | None
    epoch: Epoch
    epoch_owner: NodeId | None
    durable: Head
    known_committed: EntryId
    shown: EntryId
    now: Tick
    members: tuple[str, ...] = ()
    incarnation: Incarnation = NO_INCARNATION
    url: str = ""
    peer_url: str = ""
    repair: LogRepair = field(default_factory=LogRepair)
    retention: Retention = field(default_factory=Retention)
    is_elected: bool = False
    has_lost_tail: bool = False
    is_stopping: bool = False

    written: Head = field(init=False)
    has_first_batch: bool = False
    is_persisting: bool = False
    holds_back: bool = False
    commits_alone: bool = False

    link: LinkId | None = None
    phase: LinkPhase = LinkPhase.ALONE
    master_url: str | None = None
    master_peer_url: str = ""
    elects: bool = False
    leader_commit: EntryId = NO_ENTRY
    verified_id: EntryId = NO_ENTRY
    is_member: bool = True
    receive_buffer: ReceiveBuffer = field(default_factory=ReceiveBuffer)
    opened: list[LinkId] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.written = self.durable
        self.receive_buffer.expected = self.durable

    def reset_for_leader(self, first_id: EntryId) -> None:
        """Become a master's; the newest list says that the log begins with `first_id`."""
        self.written = self.durable
        self.has_first_batch = self.is_persisting = self.holds_back = False
        self.retention = Retention(first_id, self.retention.first_id)

    @property
    def damage(self) -> list[Damage]:
        """Ranges that do not verify; below the first of them the log is good (R13)."""
        return self.repair.damage

    @property
    def committed_id(self) -> EntryId:
        """The last id here that can never be taken back, as its master knows (R7)."""
        durable_id = self.durable.last_id
        return durable_id if self.commits_alone else min(durable_id, self.known_committed)

    @property
    def good_id(self) -> EntryId:
        """The last durable id below any damage: what is counted (R13)."""
        return self.below_damage(self.durable.last_id)

    @property
    def good_head(self) -> Head:
        """The end of the log below any damage: what can be proven and counted (R13)."""
        return self.damage[0].before if self.damage else self.durable

    @property
    def visible(self) -> EntryId:
        """The last id that readers may see."""
        return self.below_damage(self.shown)

    @property
    def sendable_id(self) -> EntryId:
        """The last id that may be sent: written whole (R7), and below any damage (R13)."""
        return self.good_id if self.damage else self.written.last_id

    @property
    def lost_id(self) -> EntryId:
        """Up to where this log went, by all that speaks of it, if it does not verify to there.

        That is 0 where it does.
        """
        claimed = (damage.claimed_id for damage in self.damage)
        known = max(self.known_committed, self.durable.last_id, *claimed)
        return known if known > self.good_head.last_id else NO_ENTRY

    @property
    def may_adopt(self) -> bool:
        """Until the first batch of the epoch, what extends a master's log is taken over (R8)."""
        return not self.has_first_batch

    def below_damage(self, last_id: EntryId) -> EntryId:
        damage = self.repair.damage
        return min(last_id, damage[0].before.last_id) if damage else last_id

    def goes_beyond(self, sent: Head) -> bool:
        """Whether there is more to send than what ends at `sent`, a batch end of this log.

        A copy may be ahead for a moment: it has what this node is just taking over from another.
        """
        if self.damage:
            return sent.last_id < self.good_id
        return sent != self.written and sent.last_id <= self.written.last_id
