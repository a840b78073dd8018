"""Consumer offsets, leases and failed entries, as the leader manages them.

A plain offset commit is acknowledged at once and stored soon after, because losing it only repeats
entries. Every other command is acknowledged once committed.

An offset that has passed only unselected entries is deferred: the leader keeps it in memory, and
stores it about once per segment. Losing it repeats no entry, and its holder sends it again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from hashlib import sha256

import msgspec
from msgspec import structs

from replog.core.backup_names import tracks_backup
from replog.core.consumers import (
    CONSUMERS_BYTES_MAX,
    CONSUMERS_MAX,
    FAILED_ENTRIES_MAX,
    LEASE_TIMEOUT,
    NO_CONSUMER_CHANGES,
    AcquireLease,
    AddFailedEntries,
    Caller,
    CommitOffset,
    ConsumerChanges,
    ConsumerCommand,
    ConsumerOutcome,
    Consumers,
    ConsumerState,
    DeleteConsumer,
    Denied,
    DeniedReason,
    FailedEntryAction,
    ResolveFailedEntry,
    SkipStuckEntry,
    bytes_by_owner,
    count_by_owner,
    json_size,
    only_consumers,
)
from replog.core.lineage import is_record_name, list_losses, record_name
from replog.core.types import (
    NO_ENTRY,
    NO_INCARNATION,
    EntryId,
    Epoch,
    Incarnation,
    LogId,
    Position,
    Tick,
    ticks,
)

_LOG_ID_DIGITS = 32

RESERVE_PERCENT = 25
"""How far the owners that did not fill a limit on consumers may exceed it together."""

OFFSET_FLUSH_INTERVAL = ticks(1.0)
OFFSET_FLUSH_INTERVAL_MAX = ticks(60.0)
"""The cap on the offset flush interval, which doubles at each flush while the log is idle."""

HOLDER_RETURN_TIMEOUT = ticks(60.0)
"""How long the retention of a new leader waits for holders to send their deferred offsets again."""

BatchSortKey = tuple[EntryId, int]
"""Orders batches by last entry id, then by position among the empty batches with that id."""

ConsumerResponse = tuple[int, ConsumerOutcome]
"""A request id and its outcome."""


class CommandContext(msgspec.Struct, frozen=True):
    """The leader's state when a command arrives.

    Attributes:
        last_id: the last committed entry.
        evictable_before_id: a consumer whose next entry is before this id may be evicted at
            `CONSUMERS_MAX`.
        stored_offset_min: the consumer's offset is deferred only while the log has at least this
            one. With a lower one, retention could delete or wait for entries that it has passed.
    """

    now: Tick
    epoch: Epoch
    last_id: EntryId
    evictable_before_id: EntryId = NO_ENTRY
    stored_offset_min: EntryId = NO_ENTRY


@dataclass(slots=True)
class ConsumerOffsets:
    """The leader's table of consumer offsets and leases, including changes not yet committed.

    A change moves from `pending` to `in_flight` to `stored_consumers`, and its response moves with
    it.

    Attributes:
        stored_consumers: all consumers and records of log ids, as of the newest batch in the log.
        leader_since: when the leadership began. Every holder counts as heard at that time.
        deferred: states that have only passed unselected entries, and wait for no batch. Each is
            newer than any pending, in-flight or stored state of its consumer.
        pending: changes that are in no batch yet.
        in_flight: changes in the batch that is being written.
        awaiting_commit: responses that wait for a majority to store their batch.
        is_loss_unstored: the changes of `record_loss` are not on disk yet.
    """

    stored_consumers: Consumers
    leader_since: Tick
    incarnation: Incarnation = NO_INCARNATION
    deferred: dict[str, ConsumerState] = field(default_factory=dict)
    pending: dict[str, ConsumerState | None] = field(default_factory=dict)
    _pending_responses: list[ConsumerResponse] = field(default_factory=list)
    in_flight: ConsumerChanges = field(default_factory=dict)
    _in_flight_responses: list[ConsumerResponse] = field(default_factory=list)
    awaiting_commit: list[tuple[BatchSortKey, ConsumerResponse]] = field(default_factory=list)
    _last_contact_at: dict[str, Tick] = field(default_factory=dict)
    is_loss_unstored: bool = False
    _lease_count: int = 0
    _written_at: Tick = Tick(0)
    _flush_due_at: Tick = Tick(0)
    _flush_interval: Tick = OFFSET_FLUSH_INTERVAL
    _silence_check_at: Tick = Tick(0)

    def get(self, name: str) -> ConsumerState | None:
        """Return the newest state of a consumer, stored or not."""
        return self.deferred.get(name) or self._get_undeferred(name)

    def _get_undeferred(self, name: str) -> ConsumerState | None:
        for changes in (self.pending, self.in_flight):
            if name in changes:
                return changes[name]
        return self.stored_consumers.get(name)

    def all(self) -> Consumers:
        """Return the newest state of every consumer, sorted by name."""
        records = {**self.stored_consumers, **self.in_flight, **self.pending, **self.deferred}
        return only_consumers(records)

    def losses(self, first_log_id: LogId) -> list[Position]:
        """Return the changes of the log's id, including one that is not stored yet."""
        records = {**self.stored_consumers, **self.in_flight, **self.pending}
        return list_losses(
            first_log_id, {name: one for name, one in records.items() if one is not None}
        )

    def holder_idle_ticks(self, name: str, now: Tick) -> Tick:
        """Return the ticks since the consumer's lease holder last contacted this leader."""
        return Tick(now - self._last_contact_at.get(name, self.leader_since))

    def _has_live_holder(self, name: str, consumer: ConsumerState, now: Tick) -> bool:
        return bool(consumer.holder) and self.holder_idle_ticks(name, now) < LEASE_TIMEOUT

    # --- commands -------------------------------------------------------------------------

    def apply(
        self, request: int, name: str, command: ConsumerCommand, context: CommandContext
    ) -> list[ConsumerResponse]:
        """Apply a command. Return its response, or nothing if that must wait for a commit."""
        current = self.get(name)
        outcome = self._evaluate_command(name, current, command, context)
        if isinstance(outcome, ConsumerState):
            outcome = (
                self._enforce_limits(name, current, outcome, command.caller, context) or outcome
            )
        if isinstance(outcome, Denied):
            return self._queue_behind_earlier_responses((request, outcome))
        if not (isinstance(command, CommitOffset) and command.can_acknowledge_early):
            self._schedule(name, outcome, context.now)
            self._pending_responses.append((request, outcome))
            return []
        assert current is not None, f"the missing consumer {name} had a valid lease"
        assert outcome is not None, f"a commit has deleted the consumer {name}"
        if outcome != current:
            if _passes_only_unselected(command, current, outcome):
                self.deferred[name] = outcome
            else:
                self._schedule(name, outcome, context.now)
        self._schedule_deferred_if_behind(name, context.stored_offset_min, context.now)
        return [(request, outcome)]

    def _schedule(self, name: str, consumer: ConsumerState | None, now: Tick) -> None:
        """Make a change pending, and start the flush timer unless it is running."""
        if not self.pending:
            earliest = max(self._written_at + self._flush_interval, now + OFFSET_FLUSH_INTERVAL)
            self._flush_due_at = Tick(earliest)
        self._set_pending(name, consumer)

    def _set_pending(self, name: str, consumer: ConsumerState | None) -> None:
        self.deferred.pop(name, None)
        self.pending[name] = consumer

    def _queue_behind_earlier_responses(self, response: ConsumerResponse) -> list[ConsumerResponse]:
        """Delay a response until the earlier consumer changes that it reflects are committed.

        Safety: a failover may undo those changes. A process would then have been told that its
        consumer was deleted, or is held by another process, although that never happened.
        """
        if waiting := self._pending_responses or self._in_flight_responses:
            waiting.append(response)
        elif self.awaiting_commit:
            self.awaiting_commit.append((self.awaiting_commit[-1][0], response))
        else:
            return [response]
        return []

    def _evaluate_command(
        self,
        name: str,
        current: ConsumerState | None,
        command: ConsumerCommand,
        context: CommandContext,
    ) -> ConsumerOutcome:
        if current is not None and not _is_permitted(command, current):
            return Denied(DeniedReason.NOT_OWNER)
        # Safety: retention waits for a backup, so a customer could otherwise fill every disk.
        is_reserved = command.caller.is_topic_restricted and tracks_backup(name)
        if is_reserved and not isinstance(command, DeleteConsumer):
            return Denied(DeniedReason.NOT_OWNER)
        match command:
            case AcquireLease():
                return self._acquire_lease(name, current, command, context)
            case CommitOffset(lease=None):
                return self._reset_offset(name, current, command, context)
            case CommitOffset():
                return self._commit_offset(name, current, command, context)
            case AddFailedEntries():
                return self._add_failed_entries(name, current, command, context)
            case ResolveFailedEntry():
                return _resolve_failed_entry(current, command)
            case SkipStuckEntry():
                return self._skip_stuck_entry(name, current, command.entry_id, context)
            case DeleteConsumer():
                return Denied(DeniedReason.UNKNOWN_CONSUMER) if current is None else None

    def _acquire_lease(
        self,
        name: str,
        current: ConsumerState | None,
        command: AcquireLease,
        context: CommandContext,
    ) -> ConsumerState | Denied:
        current = current or ConsumerState(command.initial_id)
        if current.holder != command.holder and self._has_live_holder(name, current, context.now):
            return Denied(
                DeniedReason.LEASE_HELD, current.holder, self.holder_idle_ticks(name, context.now)
            )
        if command.handled_id is not None and current.intact_id is not None:
            if command.handled_id > current.intact_id:
                return Denied(DeniedReason.OFFSET_BEYOND_END, intact_id=current.intact_id)
            current = structs.replace(current, intact_id=None)
        self._last_contact_at[name] = context.now
        return structs.replace(
            current,
            handled_id=current.handled_id if command.handled_id is None else command.handled_id,
            lease=self._new_lease(context.epoch),
            holder=command.holder,
            owner=current.owner or command.caller.name,
            actions=current.retries,
            stuck=None,
        )

    def _new_lease(self, epoch: Epoch) -> str:
        """Return a lease that no leader has issued before.

        Safety: a restored log uses epochs again. Without the incarnation, a holder from before
        the restore could match a new lease and move the offset past entries it never received.
        """
        self._lease_count += 1
        return f"{epoch}-{self._lease_count}-{self.incarnation}"

    def _reset_offset(
        self,
        name: str,
        current: ConsumerState | None,
        command: CommitOffset,
        context: CommandContext,
    ) -> ConsumerState:
        """Set the offset for an operator, and revoke the lease.

        Safety: the failed entries stay, because the new offset may still be past them. A live
        holder stays too, so that no standby starts while its handler is running.
        """
        current = current or ConsumerState(command.handled_id, owner=command.caller.name)
        failed = current.failed if command.failed is None else command.failed
        # A request that only lists entries has an older offset if the holder has just committed.
        passes_entries = command.handled_id > current.handled_id
        keeps_filters = (
            command.failed is not None and command.filters is None and not passes_entries
        )
        return structs.replace(
            current,
            handled_id=command.handled_id,
            lease="",
            holder=current.holder if self._has_live_holder(name, current, context.now) else "",
            failed=failed,
            stuck=None,
            external_id=None,
            filters=current.filters if keeps_filters else "",
            actions={
                entry_id: action
                for entry_id, action in current.retries.items()
                if entry_id in failed
            },
        )

    def _add_failed_entries(
        self,
        name: str,
        current: ConsumerState | None,
        command: AddFailedEntries,
        context: CommandContext,
    ) -> ConsumerState | Denied:
        """Extend the list by a reset, because the holder's next list would lack the new entries."""
        listed = current.failed if current else {}
        failed = dict(sorted((command.failed | listed).items()))
        if len(failed) > FAILED_ENTRIES_MAX:
            return Denied(DeniedReason.INVALID_FAILED_ENTRIES)
        if command.handled_id is not None:
            # Even an unchanged offset restarts the check for missed entries.
            reset = CommitOffset(
                command.handled_id, failed=failed, filters="", caller=command.caller
            )
            return self._reset_offset(name, current, reset, context)
        if current is None:
            return Denied(DeniedReason.UNKNOWN_CONSUMER)
        if failed == listed:
            return current  # The holder would take a reset without new entries for a replay.
        reset = CommitOffset(current.handled_id, failed=failed)
        return self._reset_offset(name, current, reset, context)

    def _skip_stuck_entry(
        self, name: str, current: ConsumerState | None, entry_id: EntryId, context: CommandContext
    ) -> ConsumerState | Denied:
        if current is None:
            return Denied(DeniedReason.UNKNOWN_CONSUMER)
        if current.stuck is None or current.stuck.id != entry_id:
            cause = f"it is not blocked at that entry, and its offset is {current.handled_id}"
            if entry_id in current.failed:
                cause = "that entry is already marked as failed"
        elif current.external_id is not None:
            cause = "it keeps its own checkpoint, which you must move in its database"
        elif current.handled_id + 1 < entry_id:
            cause = f"that would also skip entry {current.handled_id + 1}, which is not finished"
        elif len(current.failed) >= FAILED_ENTRIES_MAX:
            cause = "its list of failed entries is full. Retry or dismiss some of them"
        elif name not in self._last_contact_at and self._has_live_holder(
            name, current, context.now
        ):
            # Safety: the previous leader may have acknowledged the consumer's recovery without
            # storing it. The skip would then move the consumer back.
            cause = (
                "the master is new, and has not heard from the consumer yet. Try again in a few "
                "seconds"
            )
        else:
            failed = {**current.failed, entry_id: current.stuck.error}
            skip = CommitOffset(entry_id, failed=failed)
            skipped = self._reset_offset(name, current, skip, context)
            return structs.replace(skipped, filters=current.filters)
        return Denied(DeniedReason.SKIP_REFUSED, cause=cause)

    def _commit_offset(
        self,
        name: str,
        current: ConsumerState | None,
        command: CommitOffset,
        context: CommandContext,
    ) -> ConsumerState | Denied:
        """Renew the lease and move the offset, which never goes backwards under one lease."""
        if current is None or not current.lease or current.lease != command.lease:
            return Denied(DeniedReason.LEASE_INVALID, current.holder if current else "")
        self._last_contact_at[name] = context.now
        if command.handled_id < current.handled_id:
            return current  # This request is stale: a later one already advanced the offset.
        if command.handled_id > current.handled_id:
            # The holder has processed new entries, so a higher offset no longer names a lost one.
            current = structs.replace(current, intact_id=None)
            current = structs.replace(current, filters=command.filters or "")
        moved = structs.replace(
            _replace_failed_entries(current, command),
            handled_id=command.handled_id,
            owner=current.owner or command.caller.name,
            stuck=command.stuck,
            external_id=command.external_id,
        )
        if command.is_release:
            return structs.replace(moved, lease="", holder="")
        if command.failed is None:
            return moved
        # Safety: issue a new lease. Under the old one, a delayed duplicate of this request could
        # overwrite a later dead-letter list.
        return structs.replace(moved, lease=self._new_lease(context.epoch))

    def _enforce_limits(
        self,
        name: str,
        current: ConsumerState | None,
        changed: ConsumerState,
        caller: Caller,
        context: CommandContext,
    ) -> Denied | None:
        """Deny a change that names an id past the end of the log or exceeds a size limit.

        At `CONSUMERS_MAX`, a new consumer that cannot use the reserve evicts the idle one that is
        furthest behind, if that one's next entry is old and the caller could delete it. A backup's
        consumer is never evicted, because retention would then delete what the backup lacks.
        """
        has_moved = current is None or changed.handled_id != current.handled_id
        added = changed.failed.keys() - (current.failed if current else ())
        if any(entry_id > context.last_id for entry_id in added):
            return Denied(DeniedReason.INVALID_FAILED_ENTRIES)
        if has_moved and changed.handled_id > context.last_id:
            return Denied(DeniedReason.OFFSET_BEYOND_END)
        if current is not None and len(changed.failed) <= len(current.failed):
            return None
        known = dict(self.all())
        evicted = None
        if (
            current is None
            and len(known) >= CONSUMERS_MAX
            and not _may_use_reserve(count_by_owner(known), CONSUMERS_MAX, changed.owner, caller)
        ):
            idle = (
                other
                for other, consumer in known.items()
                if caller.may_change(consumer)
                and not tracks_backup(other)
                and not self._has_live_holder(other, consumer, context.now)
            )
            evicted = min(idle, key=lambda other: known[other].handled_id, default=None)
            if evicted is None or known.pop(evicted).handled_id + 1 >= context.evictable_before_id:
                return Denied(DeniedReason.TOO_MANY_CONSUMERS)
        known[name] = changed
        if json_size(known) > CONSUMERS_BYTES_MAX and not _may_use_reserve(
            bytes_by_owner(known), CONSUMERS_BYTES_MAX, changed.owner, caller
        ):
            return Denied(DeniedReason.TOO_MANY_CONSUMERS)
        if evicted is not None:
            self._set_pending(evicted, None)
        return None

    def revoke_leases(self, *, before: Epoch) -> None:
        """Revoke the leases of earlier epochs, after a forced promotion or an accepted loss.

        Safety: the ids that their holders have processed may now belong to other entries.
        """
        for name, consumer in self.all().items():
            if consumer.lease and int(consumer.lease.partition("-")[0]) < before:
                self._set_pending(name, structs.replace(consumer, lease=""))

    def record_loss(self, first_log_id: LogId, epoch: Epoch, last_id: EntryId) -> None:
        """Give the log a new id, because readers may have seen other entries after `last_id`.

        A plain id does not name its log, so each consumer also stores `last_id`. If this leader
        has adopted entries from a follower since an earlier call, the new id replaces that call's.

        Safety: the id depends on the random incarnation, because two nodes that take over without
        knowing of each other can open the same epoch.
        """
        for name in list(filter(is_record_name, self.pending)):
            del self.pending[name]
        digest = sha256(f"{self.incarnation} {epoch}".encode()).hexdigest()
        log_id = LogId(digest[:_LOG_ID_DIGITS])
        self.pending[record_name(first_log_id, epoch, log_id)] = ConsumerState(last_id)
        self.is_loss_unstored = True
        for name, consumer in self.all().items():
            marked = consumer.after_loss(last_id)
            if marked != consumer:
                self._set_pending(name, marked)

    # --- deferred offsets -----------------------------------------------------------------

    def _schedule_deferred_if_behind(self, name: str, offset_min: int, now: Tick) -> None:
        """Store the consumer's deferred offset, if the log would otherwise have a lower one."""
        undeferred = self._get_undeferred(name)
        if name in self.deferred and undeferred and undeferred.handled_id < offset_min:
            self._schedule(name, self.deferred[name], now)

    def prepare_trim(self, first_id: EntryId, now: Tick) -> None:
        """Put the deferred offsets that a trim needs into its batch.

        Safety: otherwise the next leader could tell a consumer that it has missed deleted entries.
        """
        for name in list(self.deferred):
            self._schedule_deferred_if_behind(name, first_id - 1, now)

    def schedule_silent_holders(self, now: Tick) -> None:
        """Store the deferred offsets that no process would send to the next leader."""
        if now < self._silence_check_at:
            return
        self._silence_check_at = Tick(now + OFFSET_FLUSH_INTERVAL)
        for name, consumer in list(self.deferred.items()):
            if not self._has_live_holder(name, consumer, now):
                self._schedule(name, consumer, now)

    def flush(self, now: Tick) -> None:
        """Make all offsets due for a batch now, including the deferred ones."""
        self.pending.update(self.deferred)
        self.deferred = {}
        self._flush_due_at = now

    def awaits_holder(self, first_id: EntryId, now: Tick) -> bool:
        """Return whether retention must postpone a trim to `first_id`, because this leader is new.

        The last leader may have crashed with a deferred offset. A process that restarts after the
        trim could then no longer find out that it has missed nothing.
        """
        if now - self.leader_since >= HOLDER_RETURN_TIMEOUT:
            return False
        unheard = (
            consumer for name, consumer in self.all().items() if name not in self._last_contact_at
        )
        return any(consumer.holder and consumer.handled_id + 1 < first_id for consumer in unheard)

    # --- storing changes ------------------------------------------------------------------

    def needs_metadata_batch(self, now: Tick) -> bool:
        """Return whether the pending changes must be written now, in a batch without entries.

        Safety: a new log id waits for a batch that is written anyway. Until the first batch, a
        follower that returns can still supply the entries that this log lacks.
        """
        has_changes = any(not is_record_name(name) for name in self.pending)
        return has_changes and (bool(self._pending_responses) or now >= self._flush_due_at)

    def take_changes(self, now: Tick, *, has_entries: bool) -> ConsumerChanges:
        """Return the consumer changes to write with the next batch, and mark them as in flight."""
        is_early = now < self._written_at + OFFSET_FLUSH_INTERVAL
        # Safety: after a crash, entries that were stored before the loss would look intact.
        is_urgent = bool(self._pending_responses) or self.is_loss_unstored
        if not self.pending or (has_entries and is_early and not is_urgent):
            return NO_CONSUMER_CHANGES
        if has_entries:
            self._flush_interval = OFFSET_FLUSH_INTERVAL
        elif not self._pending_responses:
            self._flush_interval = Tick(min(2 * self._flush_interval, OFFSET_FLUSH_INTERVAL_MAX))
        self._written_at = now
        self.in_flight = self.pending
        self.pending = {}
        self._in_flight_responses = self._pending_responses
        self._pending_responses = []
        return self.in_flight

    def handle_persist_refused(self) -> None:
        """Put the changes of a batch that the disk rejected back among the pending ones."""
        self.pending = {**self.in_flight, **self.pending}
        self._pending_responses = self._in_flight_responses + self._pending_responses
        self.in_flight = {}
        self._in_flight_responses = []

    def handle_persisted(self, rank: BatchSortKey) -> None:
        """Record that the batch in flight is on disk. `rank` is its position in the log."""
        self.awaiting_commit += [(rank, response) for response in self._in_flight_responses]
        self.is_loss_unstored = False
        self.in_flight = {}
        self._in_flight_responses = []

    def pop_committed_responses(self, quorum_match: BatchSortKey) -> Iterator[ConsumerResponse]:
        """Yield the responses whose batches a majority has stored."""
        while self.awaiting_commit and self.awaiting_commit[0][0] <= quorum_match:
            yield self.awaiting_commit.pop(0)[1]

    def pop_waiting_requests(self) -> list[int]:
        """Return and forget the waiting requests, which this leader will never answer."""
        waiting = [response for _, response in self.awaiting_commit]
        waiting += self._in_flight_responses + self._pending_responses
        self.awaiting_commit = []
        self._in_flight_responses = []
        self._pending_responses = []
        return [request for request, _ in waiting]


def _may_use_reserve(usage: Counter[str], limit: int, owner: str, caller: Caller) -> bool:
    """Return whether `owner` may go beyond a limit, so that another owner's leak cannot stop it.

    A topic-limited token must leave as much of the reserve as it owns. A second leak therefore
    takes at most half of it.
    """
    free = limit * (100 + RESERVE_PERCENT) // 100 - usage.total()
    must_leave = usage[owner] if caller.is_topic_restricted else 0
    return usage[owner] < max(usage.values()) and free > must_leave


def _is_permitted(command: ConsumerCommand, consumer: ConsumerState) -> bool:
    """Return whether the caller may run the command. Any caller may lease an unowned consumer."""
    is_leasing = isinstance(command, AcquireLease) or (
        isinstance(command, CommitOffset) and command.lease is not None
    )
    return command.caller.may_change(consumer) or (is_leasing and not consumer.owner)


def _passes_only_unselected(
    command: CommitOffset, current: ConsumerState, moved: ConsumerState
) -> bool:
    """Return whether losing this commit would only make a reader scan unselected entries again.

    The filters describe the entries that the offset has passed, so they are deferred with it.
    """
    if command.last_selected_id is None or command.last_selected_id > current.handled_id:
        return False
    return moved == structs.replace(current, handled_id=moved.handled_id, filters=moved.filters)


def _replace_failed_entries(consumer: ConsumerState, command: CommitOffset) -> ConsumerState:
    """Apply the lease holder's dead-letter list, except entries that an operator dismissed."""
    if command.failed is None:
        return consumer
    failed = {
        # A client without permission to read error messages sends them back empty. Keep the stored
        # message in that case.
        entry_id: error or consumer.failed.get(entry_id, "")
        for entry_id, error in command.failed.items()
        if consumer.actions.get(entry_id) is not FailedEntryAction.DISMISS
    }
    open_ids = failed.keys() - command.retried
    actions = {
        entry_id: action for entry_id, action in consumer.retries.items() if entry_id in open_ids
    }
    return structs.replace(consumer, failed=failed, actions=actions)


def _resolve_failed_entry(
    consumer: ConsumerState | None, command: ResolveFailedEntry
) -> ConsumerState | Denied:
    if consumer is None:
        return Denied(DeniedReason.UNKNOWN_CONSUMER)
    if command.entry_id not in consumer.failed:
        return Denied(DeniedReason.ENTRY_NOT_FAILED)
    failed = dict(consumer.failed)
    actions = {**consumer.actions, command.entry_id: command.action}
    if command.action is FailedEntryAction.DISMISS:
        del failed[command.entry_id]
        # The dismissal is recorded only to notify the lease holder, so drop it if there is none.
        if not consumer.lease:
            del actions[command.entry_id]
    return structs.replace(consumer, failed=failed, actions=actions)
