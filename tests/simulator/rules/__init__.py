"""Checks Raft's rules at every step, so that a history fails at the step that breaks one.

PURE.

A broken rule loses an entry only after several more coincidences, which few histories have. These
checks see what a process found on its disk, its events and its effects. They ask the core only
whether it leads.

    promises     what a process has stored, and that its messages agree with it
    elections    votes, campaigns and the right to lead
    leadership   commits, trims, membership changes, transfers and check quorum
    reads        the confirmations that linearizable reads and final refusals need
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replog.core.effects import Effect
from replog.core.events import Event
from tests.simulator.rules.elections import ElectionRules
from tests.simulator.rules.leadership import LeadershipRules
from tests.simulator.rules.promises import Promises
from tests.simulator.rules.reads import ReadRules

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode


class RuleChecker:
    """Checks the steps of one process. Create it once the data directory is open."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._promises = Promises(node)
        self._elections = ElectionRules(self._promises)
        self._reads = ReadRules(self._promises)
        self._leadership: LeadershipRules | None = None

    def check_step(self, event: Event | None, effects: list[Effect]) -> None:
        """Check a step before its effects are performed. The event of the first step is None."""
        promises, elections, reads = self._promises, self._elections, self._reads
        promises.observe(event)
        elections.observe(event)
        if not self._node.is_leading:
            self._leadership = None
        elif self._leadership is None:
            elections.check_right_to_lead()
            self._leadership = LeadershipRules(promises)
        leadership = self._leadership
        if leadership is not None:
            leadership.observe(event)
        reads.observe(event, leadership)
        for effect in effects:
            elections.check(effect, event)
            promises.check(effect, event)
            if leadership is not None:
                leadership.check(effect)
            reads.check(effect, leadership)
        elections.check_reaction(event, effects)
