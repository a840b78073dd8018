"""Health of the other end of a link, from its signs of life (R11).

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from replog.core.types import Tick, ticks

HEARTBEAT_INTERVAL = ticks(0.5)
SUSPECTED_AFTER = ticks(2.0)
"""Four missed heartbeats: a hiccup of a second is not worth a word."""
UNHEALTHY_AFTER = ticks(5.0)
"""Ten missed heartbeats: the link is declared down, whatever TCP says of it."""


class Health(StrEnum):
    HEALTHY = "healthy"
    SUSPECTED = "suspected"
    UNHEALTHY = "unhealthy"


@dataclass(slots=True)
class FailureDetector:
    """The health of one peer over time.

    Attributes:
        silent_since: tick of the last sign of life, or of the start where there was none.
        ever_heard: False until the first sign of life.
    """

    silent_since: Tick
    state: Health = Health.SUSPECTED
    ever_heard: bool = False

    def contact(self, now: Tick) -> bool:
        """Note a sign of life; return whether the health changed."""
        self.silent_since = now
        self.ever_heard = True
        return self.state is not Health.HEALTHY and self._become(Health.HEALTHY)

    def link_lost(self) -> bool:
        """Note that the connection ended; return whether the health changed."""
        return self.state is Health.HEALTHY and self._become(Health.SUSPECTED)

    def tick(self, now: Tick) -> bool:
        """Let time pass; return whether the health changed."""
        silence = now - self.silent_since
        if silence >= UNHEALTHY_AFTER:
            return self._become(Health.UNHEALTHY)
        return silence >= SUSPECTED_AFTER and self.link_lost()  # either is a reason for doubt

    def _become(self, state: Health) -> bool:
        before, self.state = self.state, state
        return before is not state
