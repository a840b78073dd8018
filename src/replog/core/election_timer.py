"""When a node starts an election, and why."""

from __future__ import annotations

from collections.abc import Callable

from replog.core.election_causes import ElectionCause, parse_cause
from replog.core.failure_detector import FailureDetector
from replog.core.leader.progress import Remote
from replog.core.state import RaftState
from replog.core.types import (
    Tick,
    ticks,
)

FAST_ELECTION_TIMEOUT_S = (0.2, 1.0)
"""A shorter election timeout, used after startup, a lost leader link or a failed pre-vote.

The minimum gives a live leader the time to dial again.
"""
DEAD_LEADER_TIMEOUT_S = (0.0, 0.05)
"""The election timeout after the leader's connection has closed and reconnecting has failed."""

VOTE_TIMEOUT_S = (0.3, 0.8)
"""How long a candidate waits for votes, counted from when its own vote is durable."""
VOTE_BACKOFF_MAX = 8
"""The cap on the vote timeout's backoff factor, which doubles after each failed election."""


class ElectionTimer:
    """The election timeout of one node, which depends on how the node lost its leader.

    Attributes:
        cause: why this node campaigns, or would campaign: what it last learned about its leader.
        has_postponed_campaign: whether this node has already postponed its campaign for another
            candidate in this epoch.
    """

    cause = ElectionCause.NO_LEADER
    has_postponed_campaign = False
    _had_leader_link = False
    _lost_leader_url: str | None = None
    """The URL of the leader that just disconnected. A failed dial to it triggers an election."""
    _awaits_lost_leader = False
    """Whether the whole election timeout applies although the leader's link has closed."""
    _is_link_loss_expected = False
    """Whether the leader's link will close for a known reason, which is `cause`."""
    _deadline: Tick
    _campaign_started_at = Tick(0)
    _vote_backoff = 1

    def __init__(
        self,
        state: RaftState,
        leader_health: FailureDetector,
        uniform: Callable[[float, float], float],
    ) -> None:
        self._state = state
        self._leader_health = leader_health
        self._uniform = uniform
        self._election_timeout = self._random_timeout(state.timeouts.election_range_s)
        self.reset(FAST_ELECTION_TIMEOUT_S)

    @property
    def is_due(self) -> bool:
        """Whether the election timer has expired and the leader is disconnected or silent."""
        is_disconnected = self._state.leader_link is None and not self._awaits_lost_leader
        is_lost = is_disconnected or self._is_leader_silent
        return is_lost and self._state.now >= self._deadline

    @property
    def _is_leader_silent(self) -> bool:
        return self._state.now - self._leader_health.last_contact_at >= self._election_timeout

    @property
    def has_live_leader(self) -> bool:
        """Whether a message from another leader arrived within the minimum election timeout."""
        silence = self._state.now - self._leader_health.last_contact_at
        shortest_s, _ = self._state.timeouts.election_range_s
        return self._state.leader_link is not None and silence < ticks(shortest_s)

    def reset(self, seconds: tuple[float, float], *, factor: int = 1) -> None:
        """Restart the election timeout with a random duration from the range, times `factor`."""
        self._deadline = Tick(self._state.now + factor * self._random_timeout(seconds))

    def _random_timeout(self, seconds: tuple[float, float]) -> Tick:
        return ticks(self._uniform(*seconds))

    # --- losing the leader ------------------------------------------------------------------------

    def track_leader_link(self) -> None:
        """Restart the election timer if the link to the leader has opened or closed."""
        state = self._state
        is_linked = state.leader_link is not None
        if is_linked == self._had_leader_link:
            return
        self._had_leader_link = is_linked
        self._awaits_lost_leader = False
        if is_linked:
            self._election_timeout = self._random_timeout(self._state.timeouts.election_range_s)
            self._deadline = state.now
            self._lost_leader_url = None
            self.has_postponed_campaign = False
            self._vote_backoff = 1
            self.cause = ElectionCause.LEADER_SILENT
            self._is_link_loss_expected = False
        else:
            if not self._is_link_loss_expected:
                self._awaits_lost_leader = state.timeouts.is_raised
                if not self._is_leader_silent:
                    self.cause = ElectionCause.LEADER_DISCONNECTED
            self._lost_leader_url = state.leader_peer_url or state.leader_url
            self.reset(FAST_ELECTION_TIMEOUT_S)

    def handle_dial_failed(self, remote: Remote, *, is_refused: bool) -> None:
        """Start an election at once if the leader has disconnected and cannot be dialled either.

        A closed link alone may be a fault of the network, after which the leader dials again. With
        a raised election timeout, only a refused connection shows that the leader is gone.
        """
        self.track_leader_link()
        if self._lost_leader_url not in {remote.peer_url, remote.url}:
            return
        self._awaits_lost_leader &= not is_refused
        if not (self._awaits_lost_leader or self.has_postponed_campaign):
            self._lost_leader_url = None
            self.reset(DEAD_LEADER_TIMEOUT_S)

    def expect_link_loss(self, cause: ElectionCause) -> None:
        """Record why the leader is about to close its link."""
        self.track_leader_link()
        self.cause = cause
        self._is_link_loss_expected = True

    def handle_new_epoch(self, cause: str) -> None:
        """Forget the previous leader. `cause` is the candidate's reason, if it sent one."""
        self.cause = parse_cause(cause, default=self.cause)
        self._is_link_loss_expected = True
        self.track_leader_link()
        self._lost_leader_url = None
        self.has_postponed_campaign = False
        self._awaits_lost_leader = False

    def handle_process_pause(self) -> None:
        """Wait one more heartbeat interval before starting an election.

        This process was paused, so the leader's silence proves nothing: its messages may still be
        unread.
        """
        self._deadline = Tick(self._state.now + self._state.timeouts.heartbeat_interval)

    # --- campaigning ------------------------------------------------------------------------------

    def postpone_campaign(self) -> None:
        self.track_leader_link()
        self.has_postponed_campaign = True
        self.reset(VOTE_TIMEOUT_S)

    def start_campaign(self) -> None:
        self._campaign_started_at = self._state.now

    def wait_for_votes(self) -> None:
        self.reset(VOTE_TIMEOUT_S, factor=self._vote_backoff)

    def allow_for_slow_disks(self) -> None:
        """Extend the wait for votes by twice the time that storing this node's own vote took.

        A voter may need two writes, for the epoch and for its vote. If its disk is as slow as this
        one, giving up earlier would discard votes that are about to arrive.
        """
        state = self._state
        write_time = min(state.now - self._campaign_started_at, state.timeouts.disk_stall)
        self._deadline = Tick(self._deadline + 2 * write_time)

    def back_off(self) -> None:
        self._vote_backoff = min(2 * self._vote_backoff, VOTE_BACKOFF_MAX)

    def reset_backoff(self) -> None:
        self._vote_backoff = 1
