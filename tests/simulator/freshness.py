"""Checks that each read is as fresh as its client requested (P4).

PURE.

The checker uses the simulator's time and trusts no node's clock.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field

from replog.core.effects import AnswerRead
from tests.simulator.clock import UNITS_PER_TICK
from tests.simulator.requests import Read
from tests.simulator.violation import raise_violation


@dataclass(slots=True)
class FreshnessChecker:
    """Records commit times and checks the freshness of responses against them.

    Attributes:
        drift: How far a node's clock rate may differ from the simulator's, per mille.
    """

    drift: int = 0
    _times: list[int] = field(default_factory=lambda: [-1])
    _ids: list[int] = field(default_factory=lambda: [0])

    def record_commit(self, committed_id: int, *, now: int) -> None:
        self._times.append(now)
        self._ids.append(committed_id)

    def contest_ended(self, *, since: int, now: int) -> None:
        """Record that two masters ran from `since` to `now`, one unaware of the other's commits.

        Followers of the stale master correctly report that they were caught up with it. Commits
        from that period therefore count as made at `now`.
        """
        first = bisect_left(self._times, since)
        self._times[first:] = [now] * (len(self._times) - first)

    def master_restored(self, *, to_id: int, now: int) -> None:
        """Record that the master, and nodes caught up with it, knew only the backup until now."""
        first = bisect_right(self._ids, to_id)
        self._times[first:] = [now] * (len(self._times) - first)

    def committed_at(self, now: int, *, ticks_ago: int) -> int:
        """Return the commit id of `ticks_ago` ticks ago, allowing for drift and one extra tick."""
        time = now - self._longest_real_duration((ticks_ago + 1) * UNITS_PER_TICK)
        return self._ids[max(bisect_right(self._times, time) - 1, 0)]

    def _longest_real_duration(self, units: int) -> int:
        """Return the longest real duration that a node may measure as `units`."""
        return units + units * self.drift // 990

    def check_response(
        self, read: Read, answer: AnswerRead, *, now: int, is_stopping: bool, tick_max: int
    ) -> None:
        """Check that a response meets the read's freshness requirement and timeout.

        Args:
            is_stopping: Whether the node is stopping or stepping down, or its disk has failed.
            tick_max: The longest time between two ticks of a node, in clock units.
        """
        visible_id = answer.committed_id
        if answer.lag is not None:
            required_id = self.committed_at(now, ticks_ago=answer.lag)
            if visible_id < required_id:
                raise_violation(
                    "P4",
                    f"{read} received {answer} at {now}, but id {required_id} was committed "
                    "before the "
                    "reported lag",
                )
        if read.timeout is not None and read.requires_freshness and not read.was_suspended:
            until = (
                read.sent_at
                + self._longest_real_duration((read.timeout + 2) * UNITS_PER_TICK)
                + tick_max
            )
            if now > until:
                raise_violation("P4", f"{read} received {answer} at {now}: after its timeout")
        if answer.is_fresh_enough:
            if visible_id < read.min_id:
                raise_violation("P4", f"{read} received {answer} at {now}")
            is_fresh = not read.is_linearizable or visible_id >= read.committed_id
            if not is_fresh:
                raise_violation(
                    "P4",
                    f"{read} received {answer} at {now}, which lacks entries committed before the "
                    "request",
                )
            if read.max_lag is not None:
                required_id = self.committed_at(now, ticks_ago=read.max_lag)
                if visible_id < required_id:
                    raise_violation(
                        "P4",
                        f"{read} received {answer} at {now}, but id {required_id} was committed "
                        "more "
                        "than max_lag ago",
                    )
            return
        if not read.requires_freshness:
            raise_violation(
                "P4", f"{read} received {answer} at {now}, but a plain read must never be refused"
            )
        if not read.is_linearizable and read.max_lag is None:
            waited = now - read.sent_at
            has_timed_out = (
                read.timeout is not None
                and self._longest_real_duration(waited) >= read.timeout * UNITS_PER_TICK
            )
            if not has_timed_out and not is_stopping:
                raise_violation("P4", f"{read} received {answer} at {now}: before its timeout")
