"""A timeout-based failure detector for the peer on a link.

See rule R11 in docs/internals/protocol.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from replog.core.timeouts import DEFAULT_TIMEOUTS, Timeouts
from replog.core.types import Tick


class PeerHealth(StrEnum):
    HEALTHY = "healthy"
    SUSPECTED = "suspected"
    UNHEALTHY = "unhealthy"


@dataclass(slots=True)
class FailureDetector:
    """Tracks whether one peer is healthy, suspected or unhealthy, from when it was last heard.

    Attributes:
        last_contact_at: when data last arrived from the peer, or when tracking began.
        has_had_contact: whether any data has arrived from the peer.
    """

    last_contact_at: Tick
    timeouts: Timeouts = DEFAULT_TIMEOUTS
    state: PeerHealth = PeerHealth.SUSPECTED
    has_had_contact: bool = False

    def record_contact(self, now: Tick) -> bool:
        """Record that data arrived from the peer. Return whether its health changed."""
        self.last_contact_at = now
        self.has_had_contact = True
        return self.state is not PeerHealth.HEALTHY and self._set_state(PeerHealth.HEALTHY)

    def record_link_loss(self) -> bool:
        """Record that the connection closed. Return whether the health changed."""
        return self.state is PeerHealth.HEALTHY and self._set_state(PeerHealth.SUSPECTED)

    def tick(self, now: Tick) -> bool:
        """Downgrade the peer's health if a timeout has passed. Return whether it changed."""
        silence = now - self.last_contact_at
        if silence >= self.timeouts.unhealthy_after:
            return self._set_state(PeerHealth.UNHEALTHY)
        # A silent peer becomes suspected, like one whose link closed.
        return silence >= self.timeouts.suspected_after and self.record_link_loss()

    def _set_state(self, state: PeerHealth) -> bool:
        before = self.state
        self.state = state
        return before is not state
