"""A response that a client takes as proof is true, even if it comes from a replaced leader."""

from __future__ import annotations

import pytest

from replog.core.consumers import AcquireLease, CommitOffset, ConsumerState, DeleteConsumer, Denied
from replog.core.effects import RefusalReason, Refused
from replog.core.events import (
    AckWaitRequested,
    AppendRequested,
    ConsumerRequested,
    RequestAbandoned,
    StopRequested,
)
from replog.core.timeouts import derive_timeouts
from replog.core.types import ticks
from tests.core.harness.raft_scenarios import bootstrap
from tests.core.harness.raft_world import DiskFault, RaftWorld

FINAL_REFUSALS = {
    RefusalReason.PRECONDITION_FAILED: lambda request: AppendRequested(request, (b"b",), expect=2),
    RefusalReason.KEY_REUSED: lambda request: AppendRequested(request, (b"b",), keys=("k",)),
    RefusalReason.BAD_WRITE_CONCERN: lambda request: AppendRequested(request, (b"b",), concern=4),
    RefusalReason.UNKNOWN_ID: lambda request: AckWaitRequested(request, 2, None, None),
}


class Cluster(RaftWorld):
    """Three nodes with one entry. `a` leads, and takes 25 s to notice that it is cut off."""

    def __init__(self) -> None:
        super().__init__(1, late="abc")
        self.responses = {}
        self.nodes["a"].timeouts = derive_timeouts(20.0)
        for name in self.nodes:
            self.start(name)
        bootstrap(self).run(1.0)
        self.append("a", b"first", keys=("k",))
        self.run(1.0)

    def ask(self, make_event) -> int:
        self.requests += 1
        self.responses[self.requests] = None
        self.deliver(self.nodes["a"], make_event(self.requests))
        return self.requests

    def command(self, command) -> int:
        return self.ask(lambda request: ConsumerRequested(request, "mailer", command))

    def response_to(self, request: int):
        self.run_until(lambda: self.responses[request] is not None)
        return self.responses[request]

    def check_answer(self, node, request, outcome) -> None:
        if request in self.responses:
            self.responses[request] = outcome
        else:
            super().check_answer(node, request, outcome)

    def consumer_answered(self, node, effect) -> None:
        self.responses[effect.request] = effect.outcome

    def replace_leader(self) -> None:
        self.cut("a", silently=1.0)
        self.run_until(lambda: self.master.name != "a" and self.master.core.leader.is_serving)
        assert self.nodes["a"].core.leader is not None


@pytest.mark.parametrize("reason", FINAL_REFUSALS)
def test_replaced_leader_sends_no_final_refusal(reason: RefusalReason) -> None:
    world = Cluster()
    world.replace_leader()
    refused = world.response_to(world.ask(FINAL_REFUSALS[reason]))
    assert refused.reason is RefusalReason.SUPERSEDED


def test_unconfirmed_refusal_ends_at_the_timeout_of_its_request() -> None:
    world = Cluster()
    world.replace_leader()
    request = world.ask(lambda request: AppendRequested(request, (b"b",), None, ticks(1), expect=2))
    world.run(2.5)
    assert world.responses[request].reason is RefusalReason.NOT_READY


def test_held_refusal_is_dropped_when_its_client_disconnects() -> None:
    world = Cluster()
    request = world.ask(FINAL_REFUSALS[RefusalReason.UNKNOWN_ID])
    world.deliver(world.master, RequestAbandoned(request))
    world.run(1.0)
    assert world.responses[request] is None


def test_entry_that_is_still_being_written_is_not_reported_as_unknown() -> None:
    world = Cluster()
    world.disk_faults = {"a": DiskFault.SLOW}
    world.append("a", b"second")
    refused = world.response_to(world.ask(FINAL_REFUSALS[RefusalReason.UNKNOWN_ID]))
    assert refused.reason is RefusalReason.NOT_READY


def test_only_a_confirmed_leader_denies_a_consumer_command() -> None:
    world = Cluster()
    assert isinstance(world.response_to(world.command(DeleteConsumer())), Denied)
    world.replace_leader()
    assert isinstance(world.response_to(world.command(DeleteConsumer())), Refused)


def test_denial_waits_until_the_change_that_caused_it_is_committed() -> None:
    world = Cluster()
    lease = world.response_to(world.command(AcquireLease("p", 0))).lease
    world.disk_faults = dict.fromkeys("bc", DiskFault.HUNG)
    world.command(DeleteConsumer())
    commit = world.command(CommitOffset(1, lease))
    world.run(1.0)
    assert world.responses[commit] is None
    world.disk_faults.clear()
    assert isinstance(world.response_to(commit), Denied)


def test_replaced_leader_stops_renewing_a_lease_before_it_can_expire() -> None:
    world = Cluster()
    lease = world.response_to(world.command(AcquireLease("p", 0))).lease
    assert isinstance(world.responses[world.command(CommitOffset(0, lease))], ConsumerState)
    world.replace_leader()
    world.run(2.0)
    assert isinstance(world.response_to(world.command(CommitOffset(0, lease))), Refused)


def test_stopping_leader_holds_no_refusal() -> None:
    world = Cluster()
    world.deliver(world.nodes["a"], StopRequested())
    request = world.ask(FINAL_REFUSALS[RefusalReason.UNKNOWN_ID])
    assert world.responses[request].reason is RefusalReason.STOPPING
