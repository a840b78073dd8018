"""What the two ends of a link say to each other (R1-R13).

PURE. `transport.codec` makes a frame of each; the simulator carries them as they are. Their names
and fields are the protocol: a later version may add fields with a default, and nothing else.

One link, in order:

    secondary                                   master
    Hello          who I am, the highest epoch I know      (R2)
                   who reigns, in which epoch    Welcome   (R8)
                   … the epoch is stored durably …
    Report         my durable head, note, damage           (R3)
                   do we share this?             Probe     (R3, any number)
    ProbeAnswer
                   give me what extends my log   Fetch     (R8 adoption, R13)
    Batches, FetchEnd
                   cut back to here              Cut       (R3, R14)
    Report         … after the cut
                   your head is proven; go on    StreamStart
                   the log                       Batches   (R4)
    Acknowledgement  my durable head                       (R5, R6)
                   what is committed             CommitNews (R7)
    Heartbeat      both ways                     Heartbeat (R11)
    ReadBarrier    what is committed now?                  (P4, for a read that asks)
                   so much                       ReadMark
                   do I still reign?             Confirm   (P4, where masters are elected)
    Confirmed      nobody else is known here
    VoteRequest    asked over a link that the candidate opened, answered by a Vote
    Refusal        either may end it, saying why           (R8, R2)
"""

from __future__ import annotations

import re
from enum import StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta, field

from replog.core.types import (
    NO_ENTRY,
    NO_EPOCH,
    NO_INCARNATION,
    Count,
    EntryId,
    Epoch,
    Head,
    Incarnation,
    LogId,
    LogRecency,
    NodeId,
    Position,
    Tick,
)

NO_TICK = Tick(0)
"""Before a secondary has said its time on a link."""

FORMAT = 1
"""The format of the log and of the links: another one is refused (R2)."""

FETCH_BYTES = 8 * 1024 * 1024
"""Most bytes of one answer to a `Fetch`: the asking node holds them in memory (P10)."""


class Damage(msgspec.Struct, frozen=True, gc=False):
    """A range of the log that does not verify (R13): named, never served, never cut.

    Attributes:
        before: the last good batch end below the range; the node counts up to here only.
        last_id: last id of the range where good batches follow it, else None.
        segment: file name of the segment in which it starts.
        offset: byte offset in that file at which the first bad batch starts.
        reason: what did not verify, for people.
        claimed_id: the highest id that the durable mark or a line in the range that ends as
            a trailer does speaks of: what may have been acknowledged.
    """

    before: Head
    last_id: EntryId | None
    segment: str
    offset: Count
    reason: str
    claimed_id: EntryId

    @property
    def first_id(self) -> EntryId:
        return EntryId(self.before.last_id + 1)

    @property
    def has_entries(self) -> bool:
        """Whether it covers an id; it may be of batches without entries alone."""
        return self.last_id is None or self.last_id >= self.first_id

    @property
    def order(self) -> tuple[Position, str, int]:
        """What grows along a log: the offset, where batches cover no id."""
        return self.before.position, self.segment, self.offset


def _type_of(name: str) -> str:
    return re.sub("(?<=[a-z])(?=[A-Z])", "-", name).lower()


class WireMessage(
    msgspec.Struct, frozen=True, gc=False, tag_field="type", tag=_type_of, omit_defaults=True
):
    """A message. In JSON its `type` is the name of its class: `read-mark`."""


class Hello(WireMessage, frozen=True):
    """The secondary's first word on a link. It holds no head: see `Report` (R8).

    For a restore (R9): `members` are the URLs that its last master told it, and `lost_id` is
    the id up to which its log went, where that does not verify any more to there, else 0.
    `committed_id` is what it knows never to be taken back: a master from a backup must know.
    `url` is where clients reach it, if that is not where it was dialled. `answers` says that it
    answers each heartbeat, whoever dials it: a link on which nothing comes back is dead.
    """

    format: Count
    node_id: NodeId
    log_id: LogId | None
    epoch: Epoch
    epoch_owner: NodeId | None
    delay_s: Annotated[float, Meta(ge=0)]
    members: tuple[str, ...] = ()
    lost_id: EntryId = NO_ENTRY
    committed_id: EntryId = NO_ENTRY
    url: str = ""
    answers: bool = False


class Welcome(WireMessage, frozen=True):
    """The master's answer: its epoch, stored durably before this is sent (R8).

    `members` are the URLs of all nodes, the master's first: what a restore needs (R9).
    `reign` tells this run of the node from one on a copy of its directory. `accepted` is where
    the log ended when an operator last let it go on as it was: what was known to be committed
    beyond, in earlier epochs, is so no more. `peer_url` is where nodes reach the master, "" being
    `url`, which may mean something to clients alone. `elects` says that the nodes elect their
    master, or will once all of them have the log.
    """

    log_id: LogId
    node_id: NodeId
    epoch: Epoch
    url: str
    members: tuple[str, ...]
    incarnation: Incarnation = field(default=NO_INCARNATION, name="reign")
    accepted: Position | None = None
    peer_url: str = ""
    elects: bool = False


class LogReport(WireMessage, frozen=True, tag="report"):
    """The secondary's durable log, told after the link's epoch is stored durably (R8).

    Attributes:
        number: how many reports it sent before on this link. One that comes again behind a
            later one says nothing any more, and no answer to it must be taken for one to that.
        committed_id: up to where it knows entries to be committed; beyond its head where its
            disk lost some.
        log_end: where its last good batch ends that stands behind damage; None without damage.
        missing_id: entries up to here are missing before its first one; 0 where none are.
        may_lack: it lost its end, and cannot know what it had acknowledged there.
    """

    head: Head
    committed_id: EntryId
    damage: tuple[Damage, ...] = ()
    number: Count = 0
    log_end: Position | None = None
    missing_id: EntryId = NO_ENTRY
    has_lost_tail: bool = field(default=False, name="may_lack")

    def parting(self, shared_id: EntryId) -> Position:
        """Return where this log parts from one that shares it up to there, and its last epoch."""
        return Position(self.end.epoch, shared_id)

    @property
    def end(self) -> Position:
        """Where its last good batch ends, behind damage or not."""
        return self.log_end or self.head.position

    @property
    def held_id(self) -> EntryId:
        """The last entry that it holds and knows to be committed."""
        return min(self.committed_id, self.end.last_id)


class Probe(WireMessage, frozen=True):
    """Asks which batch ends of the secondary's log surround `id` (R3)."""

    id: EntryId


class ProbeAnswer(WireMessage, frozen=True):
    """`below.last_id <= id < above.last_id`; above is None at the end of the log.

    `level` are the batch ends before `below` that share its id: what opens an epoch has no entry.
    """

    id: EntryId
    below: Head
    above: Head | None
    level: tuple[Head, ...] = ()

    @property
    def heads(self) -> tuple[Head, ...]:
        """All of them, in the order of the log."""
        return (*self.level, self.below, *(() if self.above is None else (self.above,)))


class Fetch(WireMessage, frozen=True):
    """Asks for the batches after `after`, to the end or up to `through` (R8, R13).

    After None: for the segment that holds `through`, from its beginning on, up to there.
    """

    after: Head | None
    through: EntryId | None


class FetchEnd(WireMessage, frozen=True):
    """Ends the answer to a `Fetch`: after it the asked node sends nothing by itself.

    `after` is the head up to which it sent; where it holds more, ask again from there.
    `found` is False where the asked node's log has no batch that ends at the asked head, or does
    not hold the asked segment.
    """

    after: Head
    found: bool


class Truncate(WireMessage, frozen=True, tag="cut"):
    """Orders the secondary back to `to`, the last batch that both hold (R3).

    `first_id`: its whole log stands before the first entry of the master's, which was trimmed; it
    gives up what it knows to be committed, too, and is filled anew. Else 0.
    """

    to: Head
    first_id: EntryId = NO_ENTRY


class StreamStart(WireMessage, frozen=True):
    """The secondary's whole log is proven common up to `after`, its head (R7)."""

    after: Head


class Batches(WireMessage, frozen=True):
    """Whole batches of one segment, as the bytes that stand in its file (R4).

    `payload` follows directly on `after` and ends at `head`; where it opens a segment it
    begins with that segment's header line. `committed_id` is commit news (R7).
    `epoch` is the link's, not the batches' own (R5, R8).
    """

    epoch: Epoch
    after: Head
    head: Head
    committed_id: EntryId
    payload: bytes = b""


class CommitUpdate(WireMessage, frozen=True, tag="commit-news"):
    """Every entry up to `committed_id` can never be taken back any more (R7)."""

    epoch: Epoch
    committed_id: EntryId


class Acknowledgement(WireMessage, frozen=True):
    """The secondary's durable head, cumulative (R5); counted up to `damaged_from` - 1.

    `missing_id` is that of `Report`, as it is now.
    """

    head: Head
    damaged_from: EntryId | None = None
    missing_id: EntryId = NO_ENTRY


class Heartbeat(WireMessage, frozen=True):
    """A sign of life (R11).

    Attributes:
        delay_s: the secondary's injected delay; 0 from a master.
        committed_id: what the master has committed; 0 from a secondary.
        at: the secondary's tick when it sent this. A master repeats the last one that it
            heard on the link: its word is as fresh as that, however long it was on its way.
        first_id: what stands before is deleted on all nodes: the master's log says so, committed.
        time_ms, keeps: the clock and the limits of the node that sent this, for `node.keeper`.
    """

    epoch: Epoch
    delay_s: Annotated[float, Meta(ge=0)] = 0.0
    committed_id: EntryId = NO_ENTRY
    at: Tick = NO_TICK
    first_id: EntryId = NO_ENTRY
    time_ms: int = 0
    keeps: str = ""


class ReadIndexRequest(WireMessage, frozen=True, tag="read-barrier"):
    """A secondary asks what is committed now: what it shows then is as fresh as that (P4).

    `number` grows on each link, one question being on its way at a time.
    """

    epoch: Epoch
    number: Count


class ReadIndexResponse(WireMessage, frozen=True, tag="read-mark"):
    """The answer to `ReadBarrier`: what was committed when it came.

    None where this master cannot say so, because another one may reign (R8).
    """

    epoch: Epoch
    number: Count
    committed_id: EntryId | None


class VoteRequest(WireMessage, frozen=True):
    """A node that hears no master asks to be the next one (Raft, section 3.4; 9.6 for trials).

    Attributes:
        epoch: in which it would reign.
        candidate: who asks: the node and its run.
        reach: how far its log goes.
        is_trial: it asks only whether it would get the vote, and nobody promises anything.
        accepts_loss: an operator goes on with its log, whatever was committed beyond.
    """

    epoch: Epoch
    candidate: NodeId
    recency: LogRecency = field(name="reach")
    is_pre_vote: bool = field(name="is_trial")
    accepts_loss: bool = False


class VoteResponse(WireMessage, frozen=True, tag="vote"):
    """The answer to a `VoteRequest`; a promise is on disk before this is sent.

    `epoch` and `is_trial` are those of the request, `known` is the highest epoch known there.
    `may_lack`: that node lost its end, so that its vote counts only where all voters vote.
    `voters`: whom its own list names.
    """

    epoch: Epoch
    is_pre_vote: bool = field(name="is_trial")
    is_granted: bool
    voter_epoch: Epoch = field(name="known")
    has_lost_tail: bool = field(default=False, name="may_lack")
    voters: tuple[NodeId, ...] = ()


class LeaderCheck(WireMessage, frozen=True, tag="confirm"):
    """The master asks whether it still reigns: a majority says so before a read may rely on it.

    `nodes`: where no list says yet who votes, the URLs to dial, so that the answer tells who is
    reached there.
    """

    epoch: Epoch
    number: Count
    nodes: tuple[str, ...] = ()


class LeaderCheckAck(WireMessage, frozen=True, tag="confirmed"):
    """No higher epoch was known there when the question `number` came.

    `reaches`: the nodes that answer there where the list says that they are dialled.
    """

    epoch: Epoch
    number: Count
    reaches: tuple[NodeId, ...] = ()


class CaughtUp(WireMessage, frozen=True, tag="whole"):
    """A node that had lost its end has all that was here when it joined: it counts again."""

    epoch: Epoch


class TimeoutNow(WireMessage, frozen=True, tag="stand-now"):
    """The master hands over: stand at once (Raft, section 3.10)."""

    epoch: Epoch


class RefusalKind(StrEnum):
    """Why an end of a link will not go on with it."""

    STALE_EPOCH = "stale-epoch"
    """R8: a higher epoch is known, or the same one from another master."""
    OTHER_LOG = "other-log"
    """R3: both hold logs, with different log ids."""
    DIVERGED = "diverged"
    """R3: the logs differ in what one of them knows to be committed."""
    SAME_NODE = "same-node"
    """R2: this node_id is linked already, or is the master's own."""
    NOT_A_SECONDARY = "not-a-secondary"
    """The dialled node is a master."""
    FORMAT = "format"
    """The other end speaks a format that is not known here."""
    BAD_BYTES = "bad-bytes"
    """R5: what came does not verify. Who sent it reads it once more: it may have rotted (R13)."""


class Refusal(WireMessage, frozen=True):
    """The last word on a link that is closed on purpose.

    `epoch` and its owner are the ones that forbid it; of a master that was taken for a
    secondary, and reigns, its own, in the log `log_id`.
    """

    kind: RefusalKind
    detail: str
    epoch: Epoch = NO_EPOCH
    epoch_owner: NodeId | None = None
    log_id: LogId | None = None


Message = (
    Hello
    | Welcome
    | LogReport
    | Probe
    | ProbeAnswer
    | Fetch
    | FetchEnd
    | Truncate
    | StreamStart
    | Batches
    | CommitUpdate
    | Acknowledgement
    | Heartbeat
    | ReadIndexRequest
    | ReadIndexResponse
    | VoteRequest
    | VoteResponse
    | LeaderCheck
    | LeaderCheckAck
    | TimeoutNow
    | CaughtUp
    | Refusal
)
