"""Decides whether a node may present its visible entries as the whole log.

PURE. A node that only lags may do so. A node that has lost entries may not, because a reader would
see entries disappear, and would take an outdated entry for the latest one.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from replog.core.raft import Raft
from replog.core.repair import CORRUPTION_ADVICE, describe_damage
from replog.core.types import NO_ENTRY, EntryId, MissingTail
from replog.node.monitoring.status import LOST_ENTRIES_REASON, NO_COMMIT_REASON, NO_LOG_REASON


@dataclass(frozen=True, slots=True)
class IncompleteLog:
    """Why the log may continue after the last entry that this node can serve.

    Attributes:
        is_damaged: this data directory once had the entries. Otherwise it has yet to copy them.
        intact_id: the last id that this node can serve.
        committed_id: the end of the committed log if this node knows it, or else 0.
    """

    reason: str
    is_damaged: bool
    intact_id: EntryId
    committed_id: EntryId = NO_ENTRY


class Completeness:
    """Tracks which entries one process lacks, from its start until it stops.

    Call `handle_visible` whenever entries become visible, and `update` periodically and before a
    link closes.

    Attributes:
        has_caught_up: since its start, this node has had everything that a master had committed.
    """

    def __init__(
        self,
        core: Raft,
        stored_tail: MissingTail | None,
        *,
        store_tail: Callable[[MissingTail | None], None],
    ) -> None:
        """Create this before the core starts, because the core may truncate a corrupt tail.

        Args:
            stored_tail: what an earlier process was still waiting for.
            store_tail: queues a write of that value, in order with the core's disk jobs.
        """
        self._core = core
        self._stored_tail = stored_tail
        self._store_tail = store_tail
        self.has_caught_up = False
        self._needs_first_commit_index = not core.state.intact_id
        self._awaited_tail = MissingTail(NO_ENTRY, is_damaged=False)
        """What this node needs before it serves reads, unless it catches up with a master first."""
        self._needs_confirmation = False
        """`_awaited_tail` may be too low, so the log is whole only once the node catches up."""
        if stored_tail is not None and (stored_tail.is_damaged or core.state.intact_id):
            self._awaited_tail = stored_tail
            is_restored = stored_tail.is_damaged and core.state.visible_id >= stored_tail.last_id
            self._needs_confirmation = not is_restored
        for damage in core.state.damage:
            if damage.last_id is None:  # Nothing tells how far the lost tail reached.
                last_id = max(self._awaited_tail.last_id, damage.max_possibly_acked_id)
                self._awaited_tail = MissingTail(last_id, is_damaged=True)
                self._needs_confirmation = True
        self._store_missing_tail()

    def incomplete_log(self) -> IncompleteLog | None:
        """Return why readers must not take the visible entries for the whole log, or None."""
        return _find_loss(self._core) or self.unfinished_copy()

    def unfinished_copy(self) -> IncompleteLog | None:
        """Return what a node that has not caught up since its start still has to copy.

        A node that starts empty may replace one that served the whole log.
        """
        self._update_caught_up()
        if self.has_caught_up:
            return None
        visible_id = self._core.state.visible_id
        through_id = self._awaited_tail.last_id
        if self._awaited_tail.is_damaged and visible_id < through_id:
            return IncompleteLog(
                LOST_ENTRIES_REASON, is_damaged=True, intact_id=visible_id, committed_id=through_id
            )
        if _lacks_log(self._core) and not (through_id and self._core.follower.has_leader):
            has_entries = self._core.state.durable_head.last_id > NO_ENTRY
            reason = NO_COMMIT_REASON if has_entries else NO_LOG_REASON
        elif visible_id < through_id:
            reason = (
                f"this node is still copying the log, and is at entry {visible_id} of {through_id}"
            )
        elif self._needs_confirmation:
            reason = "no master has confirmed yet that this node has copied the whole log"
        else:
            return None
        return IncompleteLog(reason, is_damaged=False, intact_id=visible_id)

    @property
    def awaits_heartbeat(self) -> bool:
        """Whether the node has nothing to copy as far as it knows, but has not caught up yet."""
        has_copied = self._core.state.visible_id >= self._awaited_tail.last_id
        is_unconfirmed = _lacks_log(self._core) or (self._needs_confirmation and has_copied)
        return is_unconfirmed and not self.has_caught_up

    def update(self) -> None:
        """Record the core's progress, and store what the log lacks if that has changed."""
        self._update_caught_up()
        self._store_missing_tail()

    def handle_visible(self) -> None:
        """Update at once while the node lacks entries, so that no stale record outlives that."""
        is_missing = self._stored_tail is not None or self._core.state.has_withdrawn_entries
        if is_missing or not self.has_caught_up:
            self.update()

    def _record_first_commit_index(self) -> None:
        """Keep the master's commit index, which the core forgets when the link closes.

        A later commit index would make the ordinary lag of a new node look like its first copy.
        """
        if self._needs_first_commit_index and not self._awaited_tail.last_id:
            state = self._core.state
            self._awaited_tail = MissingTail(state.leader_commit, is_damaged=False)
            self._needs_confirmation |= (
                state.is_leader_commit_provisional and state.leader_commit > 0
            )
            # Once a node knows that the log is empty, any entry that it lacks later is only lag.
            self._needs_first_commit_index = _lacks_log(self._core)

    def _update_caught_up(self) -> None:
        if not self.has_caught_up:
            self._record_first_commit_index()
            leader = self._core.leader
            lag = self._core.follower.reads.lag
            self.has_caught_up = lag is not None if leader is None else leader.is_serving

    def _store_missing_tail(self) -> None:
        """Record what the log lacks, which would otherwise look like lag after a restart.

        An empty node records this before it knows how much it must copy. A crash could otherwise
        keep its first entries, and lose the record.
        """
        state = self._core.state
        tail = None
        awaited = self._awaited_tail
        is_unknown = self._needs_first_commit_index and not awaited.last_id
        if not self.has_caught_up and state.applied_id < awaited.last_id:
            tail = awaited
        elif not self.has_caught_up and (self._needs_confirmation or is_unknown):
            tail = MissingTail(awaited.last_id, is_damaged=False)
        has_withdrawn = state.has_withdrawn_entries and self._core.leader is None
        if has_withdrawn and (tail is None or tail.last_id <= state.withdrawn_id):
            tail = MissingTail(state.withdrawn_id, is_damaged=True)
        if tail != self._stored_tail:
            self._stored_tail = tail
            self._store_tail(tail)


def _find_loss(core: Raft) -> IncompleteLog | None:
    """Return which entries are corrupt, or were lost or discarded and have not come back yet."""
    state = core.state
    if state.damage:
        reason = f"this node has {describe_damage(state.damage[0])}. {CORRUPTION_ADVICE}"
    elif _has_lost_entries(core):
        reason = LOST_ENTRIES_REASON
    else:
        return None
    committed_id = max(state.commit_index, state.committed_id)
    return IncompleteLog(
        reason,
        is_damaged=True,
        intact_id=state.visible_id,
        committed_id=committed_id if committed_id > state.visible_id else NO_ENTRY,
    )


def _has_lost_entries(core: Raft) -> bool:
    state = core.state
    if core.leader is None:
        return state.has_lost_tail or state.has_withdrawn_entries
    # An elected leader has every committed entry. A promoted secondary has lost none, and a
    # deposed leader must stay readable, so that an operator can compare the two logs.
    voter = core.single_voter
    return (
        voter is not None
        and voter.needs_all_reports
        and state.can_commit_alone
        and voter.deposed_refusal() is None
    )


def _lacks_log(core: Raft) -> bool:
    """Return whether a node has no entry to serve, and no evidence that the log is empty.

    A replacement for a lost node starts like this, and so does every node of a new cluster.
    """
    state = core.state
    if state.visible_id:
        return False
    if core.leader is not None:
        return not core.leader.is_serving
    # A node becomes a voter only after it has caught up.
    is_voter = core.members is not None and state.node_id in core.members.voters
    has_empty_log = is_voter and not (state.durable_head.last_id or state.lost_through_id)
    return core.follower.reads.lag is None and not has_empty_log
