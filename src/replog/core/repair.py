"""Fetches damaged or missing ranges of the log from connected nodes.

Any node may supply a range, because storage accepts only bytes that fit the hash chain.

See rule R13 in docs/internals/protocol.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from replog.core.effects import Effect, LogLevel, LogMessage, Repair, Send
from replog.core.events import LinkId
from replog.core.messages import Batches, Damage, Fetch, FetchEnd
from replog.core.types import NO_ENTRY, EntryId, Head, Tick, ticks

CORRUPTION_ADVICE = (
    "If no other node has the entries, copy the segment from a backup, which loses nothing: see "
    "docs/operations/corruption.md#repair-a-corrupt-segment"
)

REPAIR_RETRY_AFTER = ticks(5.0)
"""How long to wait after every connected node has failed to supply a range."""

REPAIR_FETCH_PAUSE = ticks(0.2)
"""The pause between two repair fetches, which leaves time for other work."""


@dataclass(slots=True)
class LogRepair:
    """Tracks the damaged and missing ranges of a log, and fetches one at a time.

    Damaged ranges come first. Segments missing before the log start are not damage: the log serves
    and grows without them. They are fetched newest first, so that the log never has a gap.

    Attributes:
        damage: the storage's latest list of damaged ranges, in log order.
        damage_version: the `DamageChanged.version` of that list.
        missing_range: the range missing before the log start, if any.
        fetch_link: the link of the last fetch.
        is_fetching: that fetch has not received its `FetchEnd` yet.
        fetched_batches: the batches received for the range, in order.
        is_storing_repair: a `Repair` effect is outstanding.
        is_fetch_unbounded: the peer has no batch that ends where the range does, so the fetch has
            no upper bound. The response shows whether the logs diverge there.
    """

    damage: tuple[Damage, ...] = ()
    damage_version: int = 0
    missing_range: Damage | None = None
    fetch_link: LinkId | None = None
    is_fetching: bool = False
    fetched_batches: list[Batches] = field(default_factory=list)
    is_storing_repair: bool = False
    is_fetch_unbounded: bool = False
    last_error: str = ""
    _storage_error: str = ""
    """Why a range was fetched but not stored in this round. It outranks a node that lacks it."""
    _target_range: Damage | None = None
    _is_restoring_log_start: bool = False
    _fetch_cursor: Head | None = None
    _has_received_batches: bool = False
    _untried_links: list[LinkId] = field(default_factory=list)
    _retry_at: Tick = Tick(0)

    @property
    def damaged_from(self) -> EntryId | None:
        return self.damage[0].first_id if self.damage else None

    @property
    def is_tail_next(self) -> bool:
        """Whether the first damaged range is the tail, which is truncated instead of fetched."""
        return bool(self.damage) and self.damage[0].last_id is None

    @property
    def missing_through_id(self) -> EntryId:
        """The last id in the oldest segment files that this node has lost; 0 if it lost none."""
        return (
            NO_ENTRY
            if self.missing_range is None
            else EntryId(self.missing_range.last_id or NO_ENTRY)
        )

    def set_damage(self, damage: tuple[Damage, ...], version: int, out: list[Effect]) -> bool:
        """Adopt the storage's list unless it is outdated, and return whether it differs."""
        if version < self.damage_version:
            return False
        before = self.damage
        self.damage = damage
        self.damage_version = version
        known = {(other.before, other.last_id) for other in before}
        for found in damage:
            if (found.before, found.last_id) not in known:
                self._retry_at = Tick(0)
                out.append(LogMessage(LogLevel.ERROR, describe_damage(found)))
        if not damage:
            self.last_error = ""
        return damage != before

    def is_repaired_since(self, before: Sequence[Damage]) -> bool:
        """Return whether the first range of an earlier list is gone, at least in part."""
        return bool(before) and (not self.damage or self.damage[0].sort_key > before[0].sort_key)

    def set_missing_range(self, missing: Damage | None, out: list[Effect]) -> None:
        """Record which entries are missing before the log start, and log any new loss."""
        before = self.missing_through_id
        self.missing_range = missing
        if missing is not None and self.missing_through_id > before:
            text = (
                f"entries {missing.first_id} to {self.missing_through_id} are missing: the node "
                "continues without them and requests them from the other nodes"
            )
            out.append(LogMessage(LogLevel.WARNING, text))

    # --- fetching -----------------------------------------------------------------------

    def fetch_now(self, link: LinkId, now: Tick, out: list[Effect]) -> None:
        """Start a fetch from a newly connected node without waiting for the retry delay."""
        self._retry_at = now
        self.tick((link,), now, out)

    def tick(self, links: Sequence[LinkId], now: Tick, out: list[Effect]) -> None:
        """Start a fetch if one is due, trying each of `links` in turn."""
        if self.is_storing_repair:
            return
        self.is_fetching &= self.fetch_link in links
        target = self.damage[0] if self.damage else self.missing_range
        if target is None or target.last_id is None:
            # A corrupt tail is not fetched, because no later hash could verify the replacement. It
            # is truncated and replicated again instead.
            return
        if self.is_fetching or not links or now < self._retry_at:
            return
        self._untried_links = [link for link in self._untried_links if link in links]
        if not self._untried_links:
            self._untried_links = list(links)
            self._storage_error = ""
        self.fetch_link = self._untried_links.pop(0)
        self._target_range = target
        self._is_restoring_log_start = not self.damage
        self._fetch_cursor = None if self._is_restoring_log_start else target.before
        self.is_fetch_unbounded = False
        self.fetched_batches.clear()
        self._fetch(self.fetch_link, target, out)

    def _fetch(self, link: LinkId, target: Damage, out: list[Effect]) -> None:
        self.is_fetching = True
        self._has_received_batches = False
        out.append(
            Send(
                link, Fetch(self._fetch_cursor, None if self.is_fetch_unbounded else target.last_id)
            )
        )

    def handle_fetch_response(
        self, link: LinkId, message: Batches | FetchEnd, now: Tick, out: list[Effect]
    ) -> bool:
        """Handle part of a fetch response. Return False if it does not belong to this repair."""
        target = self._target_range
        if (
            link != self.fetch_link
            or not self.is_fetching
            or target is None
            or target.last_id is None
        ):
            return False
        end = message.head if isinstance(message, Batches) else message.after
        if end.last_id > target.last_id and not self.is_fetch_unbounded:
            return False
        if isinstance(message, Batches):
            if self._fetch_cursor not in {None, message.after}:
                return False
            self._fetch_cursor = message.head
            self._has_received_batches = True
            self.fetched_batches.append(message)
        elif self.fetched_batches and self.fetched_batches[-1].head.last_id >= target.last_id:
            self.is_fetching = False
            self.is_storing_repair = True
            out.append(Repair(target, tuple(self.fetched_batches)))
            self.fetched_batches.clear()
        elif self._has_received_batches or self._can_fetch_unbounded(message):
            self.is_fetch_unbounded = not self._has_received_batches
            self._fetch(link, target, out)
        else:
            reason = "no connected node can supply the damaged range; retrying"
            self._back_off(now, self._storage_error or reason, out)
        return True

    def _can_fetch_unbounded(self, end: FetchEnd) -> bool:
        return end.is_found and not self.is_fetch_unbounded and not self._is_restoring_log_start

    def _back_off(self, now: Tick, reason: str, out: list[Effect]) -> None:
        """Schedule a retry of a failed fetch, and log the reason once all nodes have failed."""
        self.is_fetching = self.is_storing_repair = False
        self._retry_at = Tick(
            now + (REPAIR_FETCH_PAUSE if self._untried_links else REPAIR_RETRY_AFTER)
        )
        if not (self._is_restoring_log_start or self._untried_links or reason == self.last_error):
            self.last_error = reason
            out.append(LogMessage(LogLevel.ERROR, reason))

    def damage_past_leader_log(self, link: LinkId, committed_id: EntryId) -> Damage | None:
        """Return the first corrupt range if it extends past the end of the leader's log.

        `committed_id` is the end of that serving leader's log. The leader could not supply the
        range, so the entries after the range were never committed.
        """
        fetch_failed = self.is_fetch_unbounded and link == self.fetch_link and not self.is_fetching
        if not fetch_failed or self.is_storing_repair or self._target_range not in self.damage[:1]:
            return None
        last_id = self.damage[0].last_id
        return self.damage[0] if last_id is not None and last_id > committed_id else None

    # --- the disk -----------------------------------------------------------------------

    def handle_repair_stored(self, now: Tick) -> None:
        self.is_storing_repair = False
        self.last_error = ""
        self._storage_error = ""
        if self._is_restoring_log_start:
            self._retry_at = Tick(now + REPAIR_FETCH_PAUSE)

    def handle_repair_failed(self, now: Tick, reason: str, out: list[Effect]) -> None:
        self._storage_error = f"repair failed: {reason}; retrying"
        self._back_off(now, self._storage_error, out)

    def handle_write_delayed(self, reason: str) -> None:
        """Record a disk error that keeps a damaged tail from being truncated."""
        if self.is_tail_next:
            self.last_error = reason


def describe_damage(damage: Damage) -> str:
    """Return one line with the location and cause of a damaged range."""
    last = "the end" if damage.last_id is None else f"entry {damage.last_id}"
    where = f"entry {damage.first_id} to {last}"
    if not damage.has_entries:
        where = f"before entry {damage.first_id}"
    return f"damage in segment {damage.segment} at byte {damage.offset}, {where}: {damage.reason}"
