"""Which node a leader transfers its leadership to, and when."""

from __future__ import annotations

import pytest

from replog.core import effects as do
from replog.core import events as ev
from replog.core.consumers import AcquireLease
from replog.core.messages import Heartbeat, TimeoutNow
from tests.core.harness.lone_node import LoneNode, single_voter

TRANSFER = ev.LeaderTransferRequested()


@pytest.mark.parametrize(
    ("acknowledged", "requested", "transferee"),
    [("acde", None, "c"), ("ade", None, "d"), ("ace", "a", "a"), ("acd", "e", ""), ("ac", "d", "")],
)
def test_transferee_is_the_next_or_the_requested_voter_with_the_whole_log(
    acknowledged, requested, transferee
) -> None:
    node = LoneNode("abcd", "e").boot().lead()
    node.append()
    node.acknowledge(acknowledged)
    assert node.deliver(ev.LeaderTransferRequested(requested)).receivers(TimeoutNow) == transferee


def test_transferee_has_the_empty_batches_too() -> None:
    node = LoneNode().boot().lead()
    node.deliver(ev.TrimRequested(2))
    node.acknowledge("a")
    assert node.deliver(TRANSFER).receivers(TimeoutNow) == "a"


def test_transferee_is_not_a_silent_follower() -> None:
    node = LoneNode().boot().lead()
    node.deliver(ev.Ticked(200), ev.Received("to a", Heartbeat(2)), ev.Ticked(230))
    assert node.deliver(TRANSFER).receivers(TimeoutNow) == "a"


def test_transferee_is_not_a_slow_follower() -> None:
    node = LoneNode().boot().lead()
    node.append()
    node.acknowledge("a")
    node.tick(20)
    node.acknowledge("c")
    assert node.deliver(TRANSFER).receivers(TimeoutNow) == "a"


def test_transfer_keeps_its_transferee_and_holds_appends_until_it_is_aborted() -> None:
    node = LoneNode().boot().lead()
    node.append(1)
    node.acknowledge("a")
    node.deliver(TRANSFER)
    node.acknowledge("c")
    assert not node.append(2).of(do.Persist)
    node.read(is_linearizable=True)
    assert node.confirm("a").of(do.AnswerRead)[0].is_fresh_enough
    assert node.ticks_until(do.Persist) == 101
    assert node.history.receivers(TimeoutNow) == "a" * 100


def test_transfer_does_not_inherit_the_transferee_of_an_aborted_one() -> None:
    node = LoneNode().boot().lead()
    node.deliver(ev.LeaderTransferRequested("a"), ev.LinkClosed("to a", "gone"))
    node.tick(101)
    assert node.deliver(TRANSFER).receivers(TimeoutNow) == "c"


@pytest.mark.parametrize(
    "write", [LoneNode.append, lambda node: node.command(AcquireLease("h", 0))]
)
def test_transfer_waits_briefly_for_the_last_commit(write) -> None:
    node = LoneNode("abcde").boot().lead()
    write(node)
    node.acknowledge("a")
    assert not node.deliver(TRANSFER).of(TimeoutNow)
    assert node.ticks_until(TimeoutNow) == 10


def test_leader_that_is_asked_to_remove_itself_transfers_its_leadership() -> None:
    effects = LoneNode().boot().lead().deliver(ev.MemberChangeRequested(remove_node_id="b"))
    assert effects.receivers(TimeoutNow) == "c"


def test_single_voter_ignores_a_transfer() -> None:
    node = single_voter("", is_fixed=True)
    node.deliver(TRANSFER)
    assert node.append().outcomes
