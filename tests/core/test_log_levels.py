"""Restarts and planned handovers are information. A crashed master or a long absence is not."""

import pytest

from replog.core.effects import LogEvent, LogLevel, LogMessage
from replog.core.events import LinkOpened
from replog.core.raft import Raft
from replog.core.timeouts import DEFAULT_TIMEOUTS
from tests.core.harness.lone_node import LoneNode
from tests.core.harness.raft_world import RaftWorld
from tests.core.harness.stepped_world import serving_world

ABSENT_AFTER = DEFAULT_TIMEOUTS.absent_after


@pytest.fixture
def warnings(monkeypatch):
    """The warnings of all nodes."""
    found, step = [], Raft.step

    def record(core, event):
        effects = step(core, event)
        messages = (one for one in effects if isinstance(one, LogMessage))
        found.extend(one for one in messages if one.level is LogLevel.WARNING)
        return effects

    monkeypatch.setattr(Raft, "step", record)
    return found


@pytest.fixture
def world():
    world = RaftWorld(0)
    world.run(10.0)
    return world


def test_each_absence_of_a_secondary_is_one_warning_unless_it_is_short(world, warnings):
    for seconds, count in [(6.0, 0), (30.0, 1), (30.0, 2)]:
        world.stop("c", power=False)
        world.run(seconds)
        world.start("c")
        world.run(5.0)
        assert [one.event for one in warnings] == [LogEvent.PEER_HEALTH_CHANGED] * count


def test_election_after_a_crash_is_a_warning(world, warnings):
    world.stop("a", power=False)
    world.run(4.0)
    assert LogEvent.ELECTED in [one.event for one in warnings]


def test_silent_secondary_with_an_open_connection_is_a_warning(world, warnings):
    world.pause("c")
    world.run(3.0)
    assert [one.text for one in warnings] == ["c may be unreachable"]


def test_fixed_master_and_its_secondary_each_warn_once_if_they_stay_apart(warnings):
    world = serving_world(1)
    world.run(10)
    world.cut(1)
    world.settle()
    world.tick(ABSENT_AFTER // 2)
    assert warnings == []
    for _ in range(2):
        world.tick(ABSENT_AFTER)
    assert {one.event for one in warnings} == {LogEvent.PEER_HEALTH_CHANGED, LogEvent.LINK_LOST}
    assert len(warnings) == 2


@pytest.mark.parametrize(
    ("cause", "level"),
    [("shutdown", LogLevel.INFO), ("transfer", LogLevel.INFO), ("disk-full", LogLevel.WARNING)],
)
def test_stepping_down_is_a_warning_unless_it_was_planned(cause, level):
    node = LoneNode().boot().lead()
    node.deliver(LinkOpened("from a"))
    node.ask_for_vote("a", node.core.epoch + 1, cause=cause)
    messages = node.history.of(LogMessage)
    assert [one.level for one in messages if one.event is LogEvent.STEPPED_DOWN] == [level]
