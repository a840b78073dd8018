"""Decides when a leader's disk is so much worse than the followers' that another node should lead.

A commit waits for the leader's own disk, so a bad one slows down the whole cluster. An election
needs several fsyncs in a row, though, and only adds an outage if the other disks are no better.
The leader therefore compares its disk with the time that the followers take to acknowledge a batch.
"""

from __future__ import annotations

from replog.core.election_causes import ElectionCause
from replog.core.leader.replication import Replicator
from replog.core.leader.view import LeaderView
from replog.core.state import RaftState
from replog.core.types import TAKE_OVER_EPOCH_STEP, Tick, ticks
from replog.core.write_concern import majority

SLOWER_FACTOR = 10
"""The leader's disk must take this many times as long as the followers' for a transfer to help."""

SLOW_BATCH_LATENCY = ticks(0.2)
"""A disk that takes this long for a batch is slow."""
SLOW_BATCHES_MIN = 3
"""A transfer needs this many slow batches in a row, which must span twice the stall timeout."""

NEW_LEADER_STALL_FACTOR = 3
"""A leader that has not committed a batch in its epoch waits this many stall timeouts."""
EPOCHS_PER_STALL_TIMEOUT_DOUBLING = 10
"""A new leader's stall timeout doubles each time this many epochs pass without a stored batch.

Otherwise nodes whose logs are all full would pass the leadership around until the epoch looks like
that of a take-over.
"""


class DiskMonitor:
    """Tracks how long one leader waits for its disk. Times are as coarse as the core's ticks."""

    def __init__(self, state: RaftState, replicas: Replicator, leader: LeaderView) -> None:
        self._state = state
        self._replicas = replicas
        self._leader = leader
        self._waiting_since: Tick | None = None
        """When a batch began to wait for the disk; None while the disk is idle."""
        self._progress_at = state.now
        self._slow_since = state.now
        self._slow_batches = 0
        """How many batches in a row were slow only on this disk. They began at `_slow_since`."""

    @property
    def _refuses_entries(self) -> bool:
        return bool(self._leader.disk_error or self._state.space_shortage)

    def tick(self) -> None:
        if not (self._state.is_persisting or self._refuses_entries):
            self._waiting_since = None
        elif self._waiting_since is None:
            self._waiting_since = self._state.now

    def record_progress(self) -> None:
        """Record a completed fsync. A batch may need several, or wait behind other files'."""
        self._progress_at = self._state.now

    def record_persisted(self) -> bool:
        """Record that a batch is durable. Return whether the disk is too slow to keep leading."""
        since = self._waiting_since
        self._waiting_since = None
        now = self._state.now
        if since is None or not self._is_slow_only_here(Tick(now - since)):
            self._slow_batches = 0
            return False
        if not self._slow_batches:
            self._slow_since = since
        self._slow_batches += 1
        has_lasted = now - self._slow_since >= 2 * self._state.timeouts.disk_stall
        if self._slow_batches < SLOW_BATCHES_MIN or not has_lasted:
            return False
        self._slow_batches = 0  # if the transfer fails, the next one needs new evidence
        return True

    def _is_slow_only_here(self, latency: Tick) -> bool:
        """Return whether `latency` is slow, and a majority would be fast without this node."""
        if latency < SLOW_BATCH_LATENCY:
            return False
        fast = [
            other
            for other in self._voter_latencies()
            if other < SLOW_BATCH_LATENCY and SLOWER_FACTOR * other <= latency
        ]
        return len(fast) >= majority(len(self._leader.voters))

    def _voter_latencies(self) -> list[Tick]:
        now = self._state.now
        voters = self._leader.voters
        peers = self._replicas.peers
        return [peer.latency(now) for peer in peers if peer.is_active and peer.node_id in voters]

    def is_blocked_for(self, duration: Tick) -> bool:
        """Return whether a batch has waited for the disk for at least `duration`."""
        since = self._waiting_since
        return since is not None and self._state.now - since >= duration

    @property
    def failure(self) -> ElectionCause | None:
        """Why the disk has stored nothing for so long that another node should lead, if it has."""
        timeout = self._stall_timeout
        if not self.is_blocked_for(timeout):
            return None
        if self._refuses_entries:
            return ElectionCause.DISK_FULL
        # The bound keeps one hang of a follower from excusing this disk for much longer.
        fastest = min((*self._voter_latencies(), self._state.timeouts.disk_stall))
        timeout = Tick(max(timeout, SLOWER_FACTOR * fastest))
        is_stalled = self.is_blocked_for(timeout) and self._state.now - self._progress_at >= timeout
        return ElectionCause.DISK_STALLED if is_stalled else None

    @property
    def _stall_timeout(self) -> Tick:
        state = self._state
        if self._leader.knows_commit_index:
            return state.timeouts.disk_stall
        epochs = min(self._leader.epoch - state.durable_head.epoch, TAKE_OVER_EPOCH_STEP)
        doublings = epochs // EPOCHS_PER_STALL_TIMEOUT_DOUBLING
        return Tick((NEW_LEADER_STALL_FACTOR * state.timeouts.disk_stall) << doublings)
