"""How long a call is retried, and how long it pauses between attempts.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from replog.client.transport import Transport

BACKOFF_S_MIN = 0.05
BACKOFF_S_MAX = 2.0
RATE_LIMIT_PAUSE_S_MAX = 30.0
"""A longer wait for a rate limit is split, because the operator may raise the limit meanwhile."""
MAJORITY_WAIT_S_MIN = 30.0
"""The minimum time for which an append without a `timeout` is retried while the master waits for a
majority."""
TRIMMED_WAIT_S = 30.0
"""How long a call that otherwise retries forever waits for a node that is down, if all other nodes
have deleted the entries that it needs. That node may still have them, but it may never return."""


# --- backoff ------------------------------------------------------------------------------------


def always_waiting() -> float:
    """The `caller_wait_s` of an ordinary call, whose caller waits from its start."""
    return inf


class RetryBudget:
    """Decides how long a call retries, and how long it pauses between rounds over the nodes.

    Pauses double from 50 ms to 2 s. Jitter shortens each by up to half, so that clients do not all
    return at once. `retry_for_s` counts from the first failure since the last progress, so waiting
    for a response does not use it up.

    Args:
        within_s: the time left until the call's deadline, or None if it has no deadline.
        caller_wait_s: returns how long a caller has been waiting for the result, or -inf if none
            is. A limit applies only once a caller has waited that long, so background work does
            not fail while there is nobody to tell.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        retry_for_s: float | None,
        within_s: float | None = None,
        caller_wait_s: Callable[[], float] = always_waiting,
    ) -> None:
        self.retry_for_s = retry_for_s
        self._within_s = within_s
        self._started_at = transport.clock()
        self._caller_wait_s = caller_wait_s
        self._clock = transport.clock
        self._jitter = transport.jitter
        self._failing_since: float | None = None
        self._trimmed_since = inf
        self._rounds = 0

    def extend(self, retry_for_s: float) -> None:
        """Retry for `retry_for_s` after a failure, even beyond the call's deadline."""
        self.retry_for_s = retry_for_s
        self._within_s = None

    def record_contact(self) -> None:
        """Restart the retry period, because a node responded."""
        self._failing_since = None

    def extend_while_awaiting_majority(self) -> None:
        """Extend the budget, because a node has the append and is waiting for a majority.

        The wait may last until the call's deadline. A call without a deadline keeps a limit of at
        least `MAJORITY_WAIT_S_MIN`, because the majority may never return.
        """
        if self._within_s is not None:
            self.retry_for_s = None
        elif self.retry_for_s is not None:
            self.retry_for_s = max(self.retry_for_s, MAJORITY_WAIT_S_MIN)

    def reset(self) -> None:
        """Restart the retry period and the backoff, because a request succeeded."""
        self._failing_since = None
        self._rounds = 0

    def rate_limit_pause_s(self, after_s: float, *, may_retry: bool) -> float | None:
        """Return the pause for a rate limit, or None if the caller cannot wait for `after_s`.

        The node is healthy and will accept the append, so the wait does not use up `retry_for_s`.
        """
        self.reset()
        limit_s = self._within_s if may_retry else 0.0
        waited_s = min(self._caller_wait_s(), self._clock() - self._started_at)
        if limit_s is not None and waited_s + after_s >= limit_s:
            return None
        return min(after_s, RATE_LIMIT_PAUSE_S_MAX)

    def next_backoff_s(self, *, at_least_s: float = 0.0, is_gone: bool = False) -> float | None:
        """Return the pause after a failed round, or None to give up.

        The last round starts when the time is up, so that it finds a node that returned during the
        last pause. `is_gone` means that no reachable node will ever have the entries.
        """
        now = self._clock()
        if self._failing_since is None:
            self._failing_since = now
        pause_s = min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2.0 ** min(self._rounds, 10))
        pause_s = max(at_least_s, pause_s * (1 - self._jitter() / 2))
        self._rounds += 1
        waited_s = self._caller_wait_s()
        remaining_s = inf
        self._trimmed_since = min(self._trimmed_since, now) if is_gone else inf
        for limit_s, since in (
            (self._within_s, self._started_at),
            (self.retry_for_s, self._failing_since),
            (TRIMMED_WAIT_S if self.retry_for_s is None else None, self._trimmed_since),
        ):
            if limit_s is not None:
                remaining_s = min(remaining_s, max(since, now - waited_s) + limit_s - now)
        return min(pause_s, remaining_s) if remaining_s > 0 else None
