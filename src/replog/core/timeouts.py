"""The limits for detecting failures, which all derive from the election timeout.

They only decide when a node gives up on another one. No safety rule depends on them, so the nodes
of a cluster may have different values. See rule R11 in docs/internals/protocol.md.
"""

from __future__ import annotations

import msgspec

from replog.core.types import TICK_S, Tick, ticks

ELECTION_TIMEOUT_S_DEFAULT = 1.6
"""Three heartbeats and a margin, so that an idle leader may pause for a second."""


class Timeouts(msgspec.Struct, frozen=True, kw_only=True):
    """The failure detection limits of one node.

    Attributes:
        election_range_s: the range of the randomised election timeout, counted from the leader's
            last message. It can be narrow, because simultaneous pre-votes are resolved by rank.
        is_raised: the election timeout is above the default. A follower then waits for all of it
            even if the leader's link has closed, because an outage can close links too.
        heartbeat_interval: the time between two heartbeats on a link.
        suspected_after: a peer that is silent for this long is suspected.
        unhealthy_after: a peer that is silent for this long is unhealthy, and its link is closed.
        check_quorum: a leader that has not heard from a majority for this long steps down.
        disk_stall: a leader whose disk makes no progress for this long transfers its leadership.
    """

    election_range_s: tuple[float, float]
    is_raised: bool
    heartbeat_interval: Tick
    suspected_after: Tick
    unhealthy_after: Tick
    check_quorum: Tick
    disk_stall: Tick

    @property
    def absent_after(self) -> Tick:
        """The time without a peer after which a node logs a warning. A restart takes less."""
        return Tick(2 * self.unhealthy_after)

    def describe_silence(self, peer: str) -> str:
        """Return the reason for closing the link of a silent `peer`, such as "the master"."""
        return f"{peer} has sent nothing for {self.unhealthy_after * TICK_S:.3g} s"


def derive_timeouts(election_timeout_s: float) -> Timeouts:
    """Return the default limits, scaled in proportion to `election_timeout_s`."""
    scale = election_timeout_s / ELECTION_TIMEOUT_S_DEFAULT
    return Timeouts(
        election_range_s=(election_timeout_s, 1.9 * scale),
        is_raised=scale > 1,
        # The interval never grows. Otherwise a follower that still has the default timeout would
        # take its leader for dead between two heartbeats, and lag would be measured less often.
        heartbeat_interval=ticks(0.5 * min(scale, 1)),
        suspected_after=ticks(2.0 * scale),
        unhealthy_after=ticks(5.0 * scale),
        check_quorum=ticks(2.0 * scale),
        disk_stall=ticks(3.2 * scale),
    )


DEFAULT_TIMEOUTS = derive_timeouts(ELECTION_TIMEOUT_S_DEFAULT)
