"""Where the log begins: the log itself decides, so that the files of all nodes stay identical.

PURE. A batch without entries says with which entry the log begins from now on. Once that is
committed, every node deletes the whole segments before it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import structs

from replog.core.effects import Trim
from replog.core.membership import Members
from replog.core.messages import LogReport
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Head, Tick, ticks

TRIM_EVERY = ticks(0.5)
"""How often the disk is told again: it may have been full."""


def first_id_after_trim(trimmed_id: EntryId) -> EntryId:
    """Return with which entry a log begins of which a disk has deleted all up to `trimmed_id`.

    That was committed then. 0 is a log that was never trimmed.
    """
    return EntryId(trimmed_id + 1) if trimmed_id else NO_ENTRY


def unpack_membership(members: Members | None) -> tuple[EntryId, Members | None]:
    """Return with which entry a log begins by its newest list, and the list if it names nodes."""
    if members is None:
        return NO_ENTRY, None
    return members.first_id, members if members.number else None


@dataclass(slots=True)
class Retention:
    """What a master knows of the beginning of its log; 0 is one that was never trimmed.

    Attributes:
        logged_id: with which entry it is to begin, by the newest batch that says so.
        first_id: the same by a committed batch: what is before may be deleted, on any node.
        wanted_id: what the next such batch is to say; None where none is wanted.
    """

    logged_id: EntryId = NO_ENTRY
    first_id: EntryId = NO_ENTRY
    wanted_id: EntryId | None = None
    _tells_at: Tick = Tick(0)

    def is_due(self, now: Tick) -> bool:
        """Whether the disk is to hear where the log begins, once that is committed."""
        return self.logged_id > NO_ENTRY and now >= self._tells_at

    def committed(self, now: Tick) -> Trim:
        """The newest batch that says where the log begins is committed."""
        self.first_id = self.logged_id
        self._tells_at = Tick(now + TRIM_EVERY)
        return Trim(self.first_id)

    def take_wanted(self, members: Members | None) -> Members:
        """Return what the next batch brings: the list of nodes again, and the beginning.

        The list would otherwise go with its segment. One that names no nodes has to say where the
        log begins, also where it was never trimmed.
        """
        first_id = max(self.wanted_id or NO_ENTRY, self.logged_id)
        self.wanted_id, self._tells_at = None, Tick(0)
        if members is None:
            return Members(0, (), max(first_id, EntryId(1)))
        return structs.replace(members, number=members.number + 1, first_id=first_id)

    def refills(self, shared: Head, report: LogReport) -> bool:
        """Whether a node was away for too long: all that it knows to be committed is deleted here.

        It begins anew with the first segment. A new master needs that before it can commit: its
        majority may not be complete without this node. Logs of one id share their first batch, so
        that nothing is shared shows that this disk has deleted it, and that was committed.
        """
        return shared == GENESIS and report.held_id < self.logged_id


# --- limits: what may go by itself ------------------------------------------------------------

YOUNG_MS = 10 * 60 * 1000
"""Nothing younger goes: retries of an append find its idempotency key for so long."""

CLOCK_APART_MS = 60 * 1000
CLOCK_JUMP_MS = 60 * 60 * 1000


ONLY_WHOLE_FILES = "only whole files go"
"""Begins the reason why the limits delete nothing yet though all is well."""


class RetentionPolicy(NamedTuple):
    """How much of the log is kept: a segment goes as soon as one of them allows it.

    None is no limit.
    """

    entries: int | None = None
    bytes: int | None = None
    age_ms: int | None = None

    @property
    def is_any(self) -> bool:
        return self != RetentionPolicy()

    def are_exceeded(self, *, entries: int, size: int) -> bool:
        """Return whether a log has more than is kept, its age left aside."""
        limits = ((self.entries, entries), (self.bytes, size))
        return any(limit is not None and has > limit for limit, has in limits)

    @property
    def seal_after_ms(self) -> int | None:
        """After how long a segment ends though it is small: what is in it goes together."""
        return None if self.age_ms is None else max(self.age_ms // 10, CLOCK_JUMP_MS)

    def __str__(self) -> str:
        """Return what nodes compare: each tells its own to the others."""
        return " ".join(str(limit or 0) for limit in self)


class OldSegment(NamedTuple):
    """A sealed segment: its last entry, its size, and when its last batch was made.

    Times are those of the log, which sort as text.
    """

    last_id: EntryId
    size: int
    time: bytes


def first_kept(
    limits: RetentionPolicy,
    segments: Iterable[OldSegment],
    *,
    last_id: EntryId,
    size: int,
    young_since: bytes,
    old_until: bytes,
) -> EntryId:
    """Return with which entry the log is to begin; 0 where nothing may go.

    Args:
        segments: those that are sealed, in order.
        last_id, size: of the whole log.
        young_since: what was made then or later stays, whatever the limits say.
        old_until: what was made then or before may go for its age; b"" is nothing.
    """
    first_id = NO_ENTRY
    for each in segments:
        size -= each.size
        may_go = (
            (limits.entries is not None and last_id - each.last_id >= limits.entries)
            or (limits.bytes is not None and size >= limits.bytes)
            or each.time <= old_until
        )
        if not may_go or each.time >= young_since:
            break
        first_id = EntryId(each.last_id + 1)
    return first_id


def doubt_of_clock(
    *, now_ms: int, last_time_ms: int, jumped_ms: int, apart_ms: Mapping[str, int]
) -> str:
    """Return why a clock may be wrong, "" where it is not: one must not empty a log.

    Args:
        last_time_ms: when the last batch of the log was made.
        jumped_ms: how much more time passed by this clock than by the machine's steady one.
        apart_ms: how far the clocks of linked nodes are ahead of this one.
    """
    if now_ms < last_time_ms:
        return "this node's clock is behind the last entry of the log"
    if abs(jumped_ms) >= CLOCK_JUMP_MS:
        hours = abs(jumped_ms) / CLOCK_JUMP_MS
        way = "if it is right, start the node again"
        return f"this node's clock jumped by {hours:.1f} h since its start: {way}"
    for name, ahead_ms in apart_ms.items():
        if abs(ahead_ms) >= CLOCK_APART_MS:
            return f"the clocks of this node and {name} are {abs(ahead_ms) // 1000} s apart"
    return ""
