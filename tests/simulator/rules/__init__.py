"""Checks Raft's rules at every step, so that a history fails at the step that breaks one.

PURE.

A broken rule loses an entry only after several more coincidences, which few histories have. These
checks see what a process found on its disk, its events and its effects. They ask the core only for
its role, and whether it leads without an election.

    process      the state of a process, as its disk, events and effects show it
    promises     what a process must store, keep across a restart, and not yet trim
    elections    votes, campaigns and the right to lead
    leadership   commits, leases, membership changes, transfers and check quorum
    losses       the record of lost entries, as a new log id and in the consumers
    progress     what a process must have done by the time that its disk is idle
    single_voter the epochs and the recovery of a leader that was not elected
    reads        the confirmations that linearizable reads, lag and final refusals need
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replog.core.effects import Effect
from replog.core.events import BytesReceived, Event, Received, Ticked
from tests.simulator.rules.elections import ElectionRules
from tests.simulator.rules.leadership import LeadershipRules
from tests.simulator.rules.losses import LossRules
from tests.simulator.rules.process import ObservedProcess
from tests.simulator.rules.progress import ProgressRules
from tests.simulator.rules.promises import PromiseRules
from tests.simulator.rules.reads import ReadRules
from tests.simulator.rules.single_voter import SingleVoterRules
from tests.simulator.stranger import STRANGER_EPOCH

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode


class RuleChecker:
    """Checks the steps of one process. Create it once the data directory is open."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._process = process = ObservedProcess(node)
        self._promises = PromiseRules(process)
        self._elections = ElectionRules(process)
        self._reads = ReadRules(process)
        self._progress = ProgressRules(process)
        self.leadership: LeadershipRules | None = None
        self._single_voter: SingleVoterRules | None = None
        self._losses: LossRules | None = None

    def check_step(self, event: Event | None, effects: list[Effect]) -> None:
        """Check a step before its effects are performed. The event of the first step is None."""
        process, promises = self._process, self._promises
        elections, reads = self._elections, self._reads
        if type(event) is Ticked and not effects and not self._node.is_leading:
            process.now = event.now  # A quarter of all steps are such idle ticks.
            return
        if type(event) is Received and self._is_from_stranger(event):
            rule = "a node ignores the epoch of another log"
            process.require(self._node.core.epoch < STRANGER_EPOCH, rule, event)
            event = BytesReceived(event.link, 1)  # Its content must justify no effect.
        process.observe(event)
        promises.observe(event)
        elections.observe(event)
        self._progress.observe(event)
        # The effects of a leader's last step may still apply what it has committed.
        leadership = self.leadership
        if not self._node.is_leading:
            self.leadership = None
            if leadership is not None and leadership.is_unelected:
                process.record_single_voter_step_down()
        elif leadership is None:
            leadership = self.leadership = LeadershipRules(process)
            self._single_voter = SingleVoterRules(process) if leadership.is_unelected else None
            self._losses = LossRules(process, follows_loss=elections.follows_loss)
            elections.check_right_to_lead()
        single_voter = self._single_voter if self._node.core.single_voter else None
        if single_voter is not None:
            single_voter.observe(event)
        if self.leadership is not None:
            leadership.observe(event)
        reads.observe(event, self.leadership)
        for effect in effects:
            elections.check(effect, event)
            promises.check(effect, event, is_leader=leadership is not None)
            if leadership is not None:
                leadership.check(effect)
                self._losses.check(effect)
            if single_voter is not None:
                single_voter.check(effect)
            reads.check(effect, self.leadership)
            self._progress.record(effect)
            process.record(effect, event)
        elections.check_reaction(event)
        if single_voter is not None:
            single_voter.check_reaction()

    def _is_from_stranger(self, event: Received) -> bool:
        link = self._node.links.get(event.link)  # An injected message has no link.
        return link is not None and link.end.peer.host is self._node.world.stranger

    def check_idle(self) -> None:
        """Check a process that has no write or read in flight, and is not stopping."""
        self._progress.check_idle(self.leadership)
        if self.leadership is None:
            self._elections.check_idle()
        else:
            self.leadership.check_idle()
            self._reads.check_idle()
