"""What a node lacks of its log, asked back from the nodes that are linked (R13).

PURE. Whoever is asked, the disk takes only bytes that close the chain.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from replog.core.effects import Effect, LogLevel, LogMessage, Repair, Send
from replog.core.events import DamageRepaired, LinkId, LogStartChanged, RepairFailed
from replog.core.messages import Batches, Damage, Fetch, FetchEnd
from replog.core.types import NO_ENTRY, EntryId, Head, Tick, ticks

DiskEvent = LogStartChanged | DamageRepaired | RepairFailed

ASK_AGAIN_AFTER = ticks(5.0)
"""How long nobody is asked again once no node could help."""

GO_ON_AFTER = ticks(0.2)
"""The pause before the next node is asked, or for the next segment: others have a turn."""


@dataclass(slots=True)
class LogRepair:
    """What one log lacks, of which one range at a time is asked for.

    Damaged ranges come first. What is missing before the first entry is no damage: the log serves
    and grows without it. It comes back a segment at a time, the last one first, so that whatever is
    there then is a log.

    Attributes:
        damage: in order of ids.
        missing: None where the log begins with entry 1.
        link: over which a range was asked for last.
        is_asking: it has not been answered by a `FetchEnd` yet.
        arrived: what came of the range, in order.
        is_storing: the disk puts it in its place.
        asks_beyond: nothing came that ends with the range: whatever comes after `_after` is asked
            for, which tells whether another history stands behind the range.
    """

    damage: list[Damage] = field(default_factory=list)
    missing: Damage | None = None
    link: LinkId | None = None
    is_asking: bool = False
    arrived: list[Batches] = field(default_factory=list)
    is_storing: bool = False
    asks_beyond: bool = False
    last_said: str = ""
    _wanted: Damage | None = None
    _is_beginning: bool = False
    _after: Head | None = None
    _has_grown: bool = False
    _untried: list[LinkId] = field(default_factory=list)
    _again_at: Tick = Tick(0)

    @property
    def damaged_from(self) -> EntryId | None:
        return self.damage[0].first_id if self.damage else None

    @property
    def missing_id(self) -> EntryId:
        """The last id that is missing before the first one; 0 where none is."""
        return NO_ENTRY if self.missing is None else EntryId(self.missing.last_id or NO_ENTRY)

    def found(self, damage: Damage, out: list[Effect]) -> bool:
        """Note a range; False where it was known."""
        ranges = merge_damage(self.damage, damage)
        if ranges is None:
            return False
        self.damage = ranges
        self._again_at = Tick(0)
        out.append(LogMessage(LogLevel.ERROR, describe_damage(damage)))
        return True

    def forget_from(self, head: Head) -> None:
        """The log was cut back to `head`: ranges beyond it are in the quarantine."""
        self.damage = [other for other in self.damage if other.before.last_id < head.last_id]

    def _moved(self, event: LogStartChanged, out: list[Effect]) -> None:
        """Note where the log begins now."""
        before, self.missing = self.missing_id, event.missing
        if event.missing is not None and self.missing_id > before:
            text = f"entries {event.missing.first_id} to {self.missing_id} are missing"
            text += ": the log goes on without them, and asks the other nodes for them"
            out.append(LogMessage(LogLevel.WARNING, text))
        elif self.missing_id < before and event.trimmed_id < before:
            text = f"entries {self.missing_id + 1} to {before} are here again"
            out.append(LogMessage(LogLevel.WARNING, text))

    # --- asking -------------------------------------------------------------------------

    def begin(self, link: LinkId, now: Tick, out: list[Effect]) -> None:
        """Ask a node that was just linked, whoever was asked before."""
        self._again_at = now
        self.tick((link,), now, out)

    def tick(self, links: Sequence[LinkId], now: Tick, out: list[Effect]) -> None:
        """Ask one of the nodes that can answer, each in its turn."""
        if self.is_storing:
            return
        self.is_asking &= self.link in links
        wanted = self.damage[0] if self.damage else self.missing
        if wanted is None or wanted.last_id is None:
            return  # behind an open end nothing closes the chain: a master's stream follows on it
        if self.is_asking or not links or now < self._again_at:
            return
        self._untried = [link for link in self._untried if link in links] or list(links)
        self.link = self._untried.pop(0)
        self._wanted, self._is_beginning = wanted, not self.damage
        self._after = None if self._is_beginning else wanted.before
        self.asks_beyond = False
        self.arrived.clear()
        self._ask(self.link, wanted, out)

    def _ask(self, link: LinkId, wanted: Damage, out: list[Effect]) -> None:
        self.is_asking, self._has_grown = True, False
        out.append(Send(link, Fetch(self._after, None if self.asks_beyond else wanted.last_id)))

    def heard(
        self, link: LinkId, message: Batches | FetchEnd, now: Tick, out: list[Effect]
    ) -> bool:
        """Take in an answer; False where it is one to something else."""
        wanted = self._wanted
        if link != self.link or not self.is_asking or wanted is None or wanted.last_id is None:
            return False
        end = message.head if isinstance(message, Batches) else message.after
        if end.last_id > wanted.last_id and not self.asks_beyond:
            return False
        if isinstance(message, Batches):
            if self._after not in {None, message.after}:
                return False
            self._after = message.head
            self._has_grown = True
            self.arrived.append(message)
        elif self.arrived and self.arrived[-1].head.last_id >= wanted.last_id:
            self.is_asking, self.is_storing = False, True
            out.append(Repair(wanted, tuple(self.arrived)))
            self.arrived.clear()
        elif self._has_grown or self._may_ask_beyond(message):
            self.asks_beyond = not self._has_grown
            self._ask(link, wanted, out)
        else:
            self._rest(now, "no linked node can give the damaged range now; trying on", out)
        return True

    def _may_ask_beyond(self, end: FetchEnd) -> bool:
        return end.found and not self.asks_beyond and not self._is_beginning

    def _rest(self, now: Tick, why: str, out: list[Effect]) -> None:
        """Ask the next node soon, or all of them later; say what is new about damage."""
        self.is_asking = self.is_storing = False
        self._again_at = Tick(now + (GO_ON_AFTER if self._untried else ASK_AGAIN_AFTER))
        if not (self._is_beginning or self._untried or why == self.last_said):
            self.last_said = why
            out.append(LogMessage(LogLevel.ERROR, why))

    def beyond(self, link: LinkId, committed_id: EntryId) -> Damage | None:
        """Return the first range where the master behind `link` ends before it does.

        `committed_id`: where the log of that master ends, which serves. It had nothing for the
        range, so what stands behind that was committed by nobody.
        """
        had_nothing = self.asks_beyond and link == self.link and not self.is_asking
        if not had_nothing or self.is_storing or self._wanted not in self.damage[:1]:
            return None
        last_id = self.damage[0].last_id
        return self.damage[0] if last_id is not None and last_id > committed_id else None

    # --- the disk -----------------------------------------------------------------------

    def told(self, event: DiskEvent, now: Tick, out: list[Effect]) -> bool:
        """Take in what the disk says of the beginning; False where it is of a damaged range."""
        if isinstance(event, LogStartChanged):
            self._moved(event, out)
            return True
        if not self._is_beginning or event.damage != self._wanted:
            return False
        if isinstance(event, RepairFailed):
            self._rest(now, event.reason, out)
        else:
            self.is_storing = False
            self._again_at = Tick(now + GO_ON_AFTER)
        return True

    def repaired(self, damage: Damage) -> None:
        self.is_storing = False
        self.last_said = ""
        self.damage = [other for other in self.damage if other.before != damage.before]

    def failed(self, now: Tick, reason: str, out: list[Effect]) -> None:
        self._rest(now, f"repair failed: {reason}; trying on", out)


# --- damage, said to people -------------------------------------------------------------------


def merge_damage(known: Sequence[Damage], found: Damage) -> list[Damage] | None:
    """Return the damaged ranges, in order of ids, with one more; None where it was known.

    What turns out to be longer than it was known to be takes the place of its parts: a
    repair of one of them cannot close the chain while the other is damaged.
    """
    if any((other.before, other.last_id) == (found.before, found.last_id) for other in known):
        return None
    apart = [other for other in known if not _is_part(other, found)]
    return sorted((*apart, found), key=lambda other: other.order)


def _is_part(one: Damage, whole: Damage) -> bool:
    is_begun = one.order >= whole.order
    return is_begun and (whole.last_id is None or one.first_id <= whole.last_id)


def describe_damage(damage: Damage) -> str:
    """Return one line that names a damaged range exactly (R13)."""
    last = "the end" if damage.last_id is None else f"entry {damage.last_id}"
    range_ = f"entry {damage.first_id} to {last}"
    if not damage.has_entries:
        range_ = f"before entry {damage.first_id}"
    return f"damage in segment {damage.segment} at byte {damage.offset}, {range_}: {damage.reason}"
