"""The words of the log as types: ids, epochs, positions, heads.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Annotated, NamedTuple, NewType

from msgspec import Meta, Struct

Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
"""What other nodes and files may give as a number."""

EntryId = NewType("EntryId", Count)
"""The place of an entry: 1, 2, 3 … without gaps; 0 is "before the first"."""

Epoch = NewType("Epoch", Count)
"""One reign of one master; only ever grows; 0 is "none yet"."""

Tick = NewType("Tick", Count)
"""Monotonic time in units of `TICK_S` since the node started."""

NodeId = NewType("NodeId", str)
LogId = NewType("LogId", str)

NO_ENTRY = EntryId(0)
"""Before the first entry."""

NO_EPOCH = Epoch(0)
"""Below every epoch that a master opens."""

TAKE_OVER_STEP = 1000
"""How far above what is known a take-over opens its epoch: an old master that nobody heard opens
the next one at each start, and must not come out on top when it is back."""

Authors = tuple[tuple[EntryId, str | None], ...]
"""Who appended the entries of a batch: from each of these on it was that one; None is unknown, as
are those before the first. A name is that of an access token."""

Incarnation = NewType("Incarnation", str)
"""One run of one master. Two processes on copies of a directory share a node_id, not this."""

NO_INCARNATION = Incarnation("")

TICK_S = 0.01
"""Seconds a tick: fine enough for an injected delay, coarse enough to cost nothing."""

HASH_BYTES = 32


def ticks(seconds: float) -> Tick:
    """Return `seconds` as ticks, rounded up so that a wait is never cut short."""
    return Tick(ceil(round(seconds / TICK_S, 6)))  # 0.1 / 0.01 is a little above 10


def earliest_deadline(now: Tick, *spans: Tick | None) -> Tick | None:
    """Return when the shortest of waits that begin now is over; None where none ends.

    One tick more than its span: `now` may be almost a tick old, and a wait is never cut
    short. One of 0 ticks is over at once.
    """
    ends = [Tick(now + span + 1) if span else now for span in spans if span is not None]
    return min(ends) if ends else None


def epoch_owner(node_id: NodeId, reign: Incarnation) -> NodeId:
    """Return whose an epoch is that `node_id` opens in the run `reign` (R8)."""
    return NodeId(f"{node_id}/{reign}") if reign else node_id


def node_of(owner: NodeId) -> NodeId:
    """Return the node behind an epoch's owner, whichever its run."""
    return NodeId(owner.partition("/")[0])


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """How far a log goes: by epoch first, then by id (Raft's "more up to date")."""

    epoch: Epoch
    last_id: EntryId


class LogRecency(NamedTuple):
    """How far a log goes, to compare those of two nodes (Raft, section 3.6.1).

    Each batch raises one of the three, and none ever falls: batches without entries open an epoch
    or bring a list.
    """

    epoch: Epoch
    last_id: EntryId
    list_number: Count


class Head(Struct, frozen=True, gc=False, eq=False):
    """The end of a batch: its position, and the hash of every byte up to there.

    The hash covers the epoch: where a log begins behind removed segments, only the hash of the
    batch before it is known, and `epoch` is 0.
    """

    epoch: Epoch
    last_id: EntryId
    hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Head):
            return NotImplemented
        return self is other or (self.hash == other.hash and self.last_id == other.last_id)

    def __ne__(self, other: object) -> bool:  # that of structs compares the epoch, too
        return not self == other

    def __hash__(self) -> int:
        return hash(self.hash)

    @property
    def position(self) -> Position:
        return Position(self.epoch, self.last_id)

    def __str__(self) -> str:
        return f"{self.last_id} (epoch {self.epoch}, {self.hash.hex()[:12]})"


GENESIS = Head(Epoch(0), EntryId(0), bytes(HASH_BYTES))
"""The head of an empty log."""
