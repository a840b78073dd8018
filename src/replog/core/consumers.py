"""Consumers: names, each with the id up to which it has handled the log. The log keeps them.

PURE. The master decides; `storage.consumers` has the form in which they stand in the log. A lease
lets one process move a place. Whatever is given away, or lets a place pass an entry that failed, is
answered when it is committed; a place alone is answered at once, and stored soon after.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

import msgspec
from msgspec import structs

from replog.core.types import NO_ENTRY, EntryId, Epoch, Tick, ticks

CONSUMERS_MAX = 1000
FAILED_MAX = 100
BYTES_MAX = 1024 * 1024
"""Of all consumers together, as JSON: each segment of the log begins with them."""

HELD_FOR = ticks(10.0)
"""A holder that was silent for so long loses the name, once another one asks for it."""

STORED_EVERY = ticks(1.0)
STORED_EVERY_MAX = ticks(60.0)
"""While nobody appends, the pause between batches that bring places alone doubles up to this."""

Failed = dict[EntryId, str]
"""The entries that were set aside, each with its error."""

_encode = msgspec.json.Encoder().encode

Rank = tuple[EntryId, int]
"""Where a batch ends: the last id, and how many batches without entries stand behind that."""


class Consumer(msgspec.Struct, frozen=True):
    """One consumer.

    Attributes:
        handled_id: every entry up to there was handled, or is among `failed`.
        lease: the newest one, `EPOCH-COUNT`; "" where it has ended.
        holder: who has it; "" for nobody.
    """

    handled_id: EntryId
    lease: str = ""
    holder: str = ""
    failed: Failed = {}


Consumers = Mapping[str, Consumer]
"""By name."""

NO_CONSUMERS: Consumers = {}

Changes = Mapping[str, Consumer | None]
"""What a batch says of consumers; None is one that was deleted."""

NO_CHANGES: Changes = {}


# --- what is asked, and why it is refused -----------------------------------------------------


class AcquireLease(msgspec.Struct, frozen=True):
    """A process wants to run the consumer.

    Attributes:
        begins_after: the place of a new consumer.
        handled_id: the place that counts from now on, where the process keeps it itself.
    """

    holder: str
    begins_after: EntryId
    handled_id: EntryId | None = None


class CommitOffset(msgspec.Struct, frozen=True):
    """The consumer has come so far.

    Attributes:
        lease: of the process that says so; None sets the place by hand, and ends the lease.
        failed: all entries that are set aside; None leaves them as they are.
        is_release: the process ends, and frees the name.
    """

    handled_id: EntryId
    lease: str | None = None
    failed: Failed | None = None
    is_release: bool = False

    @property
    def is_alone(self) -> bool:
        """Whether a process only moves on, which may be forgotten: it tells the next master."""
        return self.lease is not None and self.failed is None and not self.is_release


class DeleteConsumer(msgspec.Struct, frozen=True):
    """The consumer is to be forgotten."""


Wish = AcquireLease | CommitOffset | DeleteConsumer


class DeniedReason(StrEnum):
    UNKNOWN = "unknown-consumer"
    HELD = "consumer-held"
    OVER = "lease-over"
    TOO_MANY = "too-many-consumers"
    BEYOND = "unknown-id"
    """The place is behind the end of the log."""


class Denied(msgspec.Struct, frozen=True):
    """Nothing was changed. `holder`: who has the name, heard so many ticks ago."""

    reason: DeniedReason
    holder: str = ""
    silent: Tick = Tick(0)


Outcome = Consumer | Denied | None
"""None is a consumer that was deleted."""


class CommandContext(msgspec.Struct, frozen=True):
    """When a wish comes.

    Attributes:
        last_id: the last entry that is committed.
        old_id: a consumer whose next entry stands before it may go where there are too many.
    """

    now: Tick
    epoch: Epoch
    last_id: EntryId
    old_id: EntryId = NO_ENTRY


# --- the master's -----------------------------------------------------------------------------

Answer = tuple[int, Outcome]
"""With the number of the request that gets it."""


@dataclass(slots=True)
class ConsumerOffsets:
    """The consumers of one reign.

    Attributes:
        logged: what the newest batch of the log says of all.
        began: when this master began: all holders count as heard then.
        newer: what no batch has yet. Who waits for that, and for `riding`, stands in the list
            beside it.
        riding: what the running batch brings.
        unanswered: who waits for what is written, until a majority has it.
    """

    logged: Consumers
    began: Tick
    newer: dict[str, Consumer | None] = field(default_factory=dict)
    _newer_waits: list[Answer] = field(default_factory=list)
    riding: Changes = field(default_factory=dict)
    _riding_waits: list[Answer] = field(default_factory=list)
    unanswered: list[tuple[Rank, Answer]] = field(default_factory=list)
    _heard: dict[str, Tick] = field(default_factory=dict)
    _leases: int = 0
    _written_at: Tick = Tick(0)
    _due_at: Tick = Tick(0)
    _pause: Tick = STORED_EVERY

    def get(self, name: str) -> Consumer | None:
        """Return a consumer as this master knows it; None where there is none."""
        for known in (self.newer, self.riding):
            if name in known:
                return known[name]
        return self.logged.get(name)

    def all(self) -> Consumers:
        """Return all of them, by name."""
        known = {**self.logged, **self.riding, **self.newer}
        return {name: one for name in sorted(known) if (one := known[name]) is not None}

    def silent(self, name: str, now: Tick) -> Tick:
        """Return how long ago the holder of a name was heard."""
        return Tick(now - self._heard.get(name, self.began))

    def _is_held(self, name: str, one: Consumer, now: Tick) -> bool:
        return bool(one.holder) and self.silent(name, now) < HELD_FOR

    # --- wishes ---------------------------------------------------------------------------

    def ask(self, request: int, name: str, wish: Wish, at: CommandContext) -> list[Answer]:
        """Change a consumer; return the answer, if it is not one that `committed` gives."""
        found = self.get(name)
        changed: Outcome
        match wish:
            case AcquireLease():
                changed = self._lease(name, found, wish, at)
            case CommitOffset(lease=None):
                changed = self._set(found, wish)
            case CommitOffset():
                changed = self._move(name, found, wish, at)
            case _:
                changed = Denied(DeniedReason.UNKNOWN) if found is None else None
        if isinstance(changed, Consumer):
            changed = self._refusal(name, found, changed, at) or changed
        is_place_alone = isinstance(wish, CommitOffset) and wish.is_alone
        if isinstance(changed, Denied) or (is_place_alone and changed == found):
            return [(request, changed)]
        if not self.newer:
            self._due_at = Tick(max(self._written_at + self._pause, at.now + STORED_EVERY))
        self.newer[name] = changed
        if is_place_alone:
            return [(request, changed)]
        self._newer_waits.append((request, changed))  # †
        return []

    def _lease(
        self, name: str, found: Consumer | None, wish: AcquireLease, at: CommandContext
    ) -> Consumer | Denied:
        if found is not None and found.holder != wish.holder and self._is_held(name, found, at.now):
            return Denied(DeniedReason.HELD, found.holder, self.silent(name, at.now))
        self._heard[name] = at.now
        found = found or Consumer(wish.begins_after)
        handled_id = found.handled_id if wish.handled_id is None else wish.handled_id
        lease = self._new_lease(at.epoch)
        return structs.replace(found, handled_id=handled_id, lease=lease, holder=wish.holder)

    def _new_lease(self, epoch: Epoch) -> str:
        """Return a number that no other lease has, nor one of another master †."""
        self._leases += 1
        return f"{epoch}-{self._leases}"

    @staticmethod
    def _set(found: Consumer | None, wish: CommitOffset) -> Consumer:
        """Set a place by hand; what is set aside stays so †."""
        failed = found.failed if found else {}
        return Consumer(wish.handled_id, failed=failed if wish.failed is None else wish.failed)

    def _move(
        self, name: str, found: Consumer | None, wish: CommitOffset, at: CommandContext
    ) -> Consumer | Denied:
        """Let the holder of the newest lease move its place, forward only †."""
        if found is None or found.lease != wish.lease:
            return Denied(DeniedReason.OVER, found.holder if found else "")
        self._heard[name] = at.now
        if wish.handled_id < found.handled_id:
            return found  # it comes late †
        moved = structs.replace(found, handled_id=wish.handled_id)
        if wish.is_release:
            moved = structs.replace(moved, lease="", holder="")
        elif wish.failed is not None:  # sent twice, the first one must not come behind the next †
            moved = structs.replace(moved, lease=self._new_lease(at.epoch))
        return moved if wish.failed is None else structs.replace(moved, failed=wish.failed)

    def _refusal(
        self, name: str, found: Consumer | None, changed: Consumer, at: CommandContext
    ) -> Denied | None:
        """Return why a place, one more consumer, or more failed entries of one, are not taken.

        The consumer whose next entry has waited for longest makes room, if that is old and nobody
        has its name.
        """
        has_moved = found is None or changed.handled_id != found.handled_id
        if has_moved and changed.handled_id > at.last_id:
            return Denied(DeniedReason.BEYOND)
        if found is not None and len(changed.failed) <= len(found.failed):
            return None
        known, oldest = dict(self.all()), None
        if found is None and len(known) >= CONSUMERS_MAX:
            idle = (one for one in known if not self._is_held(one, known[one], at.now))
            oldest = min(idle, key=lambda one: known[one].handled_id, default=None)
            if oldest is None or known.pop(oldest).handled_id + 1 >= at.old_id:
                return Denied(DeniedReason.TOO_MANY)
        if len(_encode({**known, name: changed})) > BYTES_MAX:
            return Denied(DeniedReason.TOO_MANY)
        if oldest is not None:
            self.newer[oldest] = None
        return None

    def end_leases(self, *, before: Epoch) -> None:
        """End the leases of earlier masters: the log may lack what their holders handled †."""
        for name, one in self.all().items():
            if one.lease and int(one.lease.partition("-")[0]) < before:
                self.newer[name] = structs.replace(one, lease="", holder="")

    # --- into the log ---------------------------------------------------------------------

    def is_due(self, now: Tick) -> bool:
        """Whether a batch without entries is to bring what no other one did."""
        return bool(self.newer) and (bool(self._newer_waits) or now >= self._due_at)

    def take(self, now: Tick, *, has_entries: bool) -> Changes:
        """Return what the next batch brings."""
        is_early = now < self._written_at + STORED_EVERY
        if not self.newer or (has_entries and is_early and not self._newer_waits):
            return NO_CHANGES
        if has_entries:
            self._pause = STORED_EVERY
        elif not self._newer_waits:
            self._pause = Tick(min(2 * self._pause, STORED_EVERY_MAX))
        self._written_at = now
        self.riding, self.newer = self.newer, {}
        self._riding_waits, self._newer_waits = self._newer_waits, []
        return self.riding

    def refused(self) -> None:
        """Let a later batch bring what the running one did not."""
        self.newer = {**self.riding, **self.newer}
        self._newer_waits = self._riding_waits + self._newer_waits
        self.riding, self._riding_waits = {}, []

    def written(self, rank: Rank) -> None:
        """Take word that the running batch is on disk, and where it stands in the log."""
        self.unanswered += [(rank, one) for one in self._riding_waits]
        self.riding, self._riding_waits = {}, []

    def committed(self, held: Rank) -> Iterator[Answer]:
        """Yield the answers of what is committed, by how far a majority holds the log."""
        while self.unanswered and self.unanswered[0][0] <= held:
            yield self.unanswered.pop(0)[1]

    def give_up(self) -> list[int]:
        """Return the requests that wait, and get no answer from this master."""
        waits = [one for _, one in self.unanswered] + self._riding_waits + self._newer_waits
        self.unanswered, self._riding_waits, self._newer_waits = [], [], []
        return [request for request, _ in waits]
