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

    silent_since: Tick
    state: Health = Health.SUSPECTED
    ever_heard: bool = False

    def contact(self, now: Tick) -> bool:
        """Record that the peer was heard from. Return whether its health changed."""
        self.silent_since = now
        self.ever_heard = True
        return self.state is not Health.HEALTHY and self._become(Health.HEALTHY)

    def link_lost(self) -> bool:
        """Record that the connection closed. Return whether the health changed."""
        return self.state is Health.HEALTHY and self._become(Health.SUSPECTED)

    def tick(self, now: Tick) -> bool:
        """Apply the timeouts. Return whether the health changed."""
        silence = now - self.silent_since
        if silence >= UNHEALTHY_AFTER:
            return self._become(Health.UNHEALTHY)
        return silence >= SUSPECTED_AFTER and self.link_lost()  # same effect as a lost link

    def _become(self, state: Health) -> bool:
        before, self.state = self.state, state
        return before is not state
