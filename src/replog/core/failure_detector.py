"""A timeout-based failure detector for the peer on a link (R11)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from replog.core.types import Tick, ticks

HEARTBEAT_INTERVAL = ticks(0.5)
SUSPECTED_AFTER = ticks(2.0)
"""Four missed heartbeats, so that a pause of one second is not reported."""
UNHEALTHY_AFTER = ticks(5.0)
"""Ten missed heartbeats. The link is then closed, even if TCP considers it open."""


class Health(StrEnum):
    HEALTHY = "healthy"
    SUSPECTED = "suspected"
    UNHEALTHY = "unhealthy"


@dataclass(slots=True)
class FailureDetector:
    """The health of one peer over time.

    Attributes:
        silent_since: when the peer was last heard from, or when tracking began.
        ever_heard: whether the peer has been heard from at all.
    """

    last_contact_at: Tick
    state: Health = Health.SUSPECTED
    has_had_contact: bool = False

    def record_contact(self, now: Tick) -> bool:
        """Record that the peer was heard from. Return whether its health changed."""
        self.last_contact_at = now
        self.has_had_contact = True
        return self.state is not Health.HEALTHY and self._set_state(Health.HEALTHY)

    def record_link_loss(self) -> bool:
        """Record that the connection closed. Return whether the health changed."""
        return self.state is Health.HEALTHY and self._set_state(Health.SUSPECTED)

    def tick(self, now: Tick) -> bool:
        """Apply the timeouts. Return whether the health changed."""
        silence = now - self.last_contact_at
        if silence >= UNHEALTHY_AFTER:
            return self._set_state(Health.UNHEALTHY)
        return silence >= SUSPECTED_AFTER and self.record_link_loss()  # same effect as a lost link

    def _set_state(self, state: Health) -> bool:
        before, self.state = self.state, state
        return before is not state
