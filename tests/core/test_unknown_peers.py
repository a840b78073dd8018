"""Inbound links that no leader has welcomed are limited in number and time (rules R2 and R11)."""

from __future__ import annotations

from replog import __version__
from replog.core import effects as do
from replog.core import events as ev
from replog.core.events import LinkId
from replog.core.follower.handshake import HANDSHAKES_MAX
from replog.core.messages import Fetch, Heartbeat, Welcome
from replog.core.types import GENESIS, EntryId, Epoch, LogId, NodeId, Tick, ticks
from tests.core.harness.lone_follower import LINK, LOG, FollowerHarness, sent
from tests.core.harness.stepped_world import SteppedWorld

UNKNOWN_LINK = LinkId(7)


def closed(effects: list[do.Effect]) -> list[LinkId]:
    return [effect.link for effect in effects if isinstance(effect, do.CloseLink)]


def at(follower: FollowerHarness, seconds: float) -> list[do.Effect]:
    return follower.step(ev.Ticked(Tick(ticks(seconds))))


def test_silent_unknown_peer_is_disconnected_and_the_leader_stays() -> None:
    follower = FollowerHarness(2)
    follower.stream()
    follower.step(ev.LinkOpened(UNKNOWN_LINK))
    for second in range(1, 10):
        follower.receive(Heartbeat(Epoch(1)))
        assert not closed(at(follower, second))
    follower.receive(Heartbeat(Epoch(1)))
    assert closed(at(follower, 10)) == [UNKNOWN_LINK]
    assert follower.core.state.leader_link == LINK
    assert not sent(follower.receive(Fetch(GENESIS, None), link=UNKNOWN_LINK))


def test_leader_may_delay_its_welcome_if_it_sends_heartbeats() -> None:
    follower = FollowerHarness(2)
    follower.step(ev.LinkOpened(LINK))
    for second in range(1, 60):
        follower.receive(Heartbeat(Epoch(0)))
        assert not closed(at(follower, second))


def test_peer_that_fetches_batches_may_be_idle_for_minutes() -> None:
    follower = FollowerHarness(2)
    follower.step(ev.LinkOpened(UNKNOWN_LINK))
    follower.receive(Fetch(GENESIS, None), link=UNKNOWN_LINK)
    assert not closed(at(follower, 599))
    assert closed(at(follower, 600)) == [UNKNOWN_LINK]


def test_longest_idle_unknown_peer_is_dropped_at_the_limit() -> None:
    follower = FollowerHarness(2)
    follower.stream()
    for number in range(HANDSHAKES_MAX):
        at(follower, number / 100)
        assert not closed(follower.step(ev.LinkOpened(LinkId(100 + number))))
    follower.receive(Fetch(GENESIS, None), link=LinkId(100))
    assert closed(follower.step(ev.LinkOpened(LinkId(500)))) == [101]
    newer = Welcome(LogId("log"), NodeId("n"), Epoch(2), "http://n", (), release=__version__)
    follower.receive(newer, link=LinkId(500))
    assert follower.core.state.leader_link == 500, "a leader can still connect"


def test_heartbeat_of_an_unknown_peer_does_not_move_the_commit_index() -> None:
    follower = FollowerHarness(2)
    follower.stream()
    follower.step(ev.LinkOpened(UNKNOWN_LINK))
    follower.receive(
        Heartbeat(Epoch(1), committed_id=EntryId(2), follower_tick=Tick(1)), link=UNKNOWN_LINK
    )
    assert follower.core.visible_id == 0


def test_follower_awaiting_its_welcome_receives_heartbeats() -> None:
    """Otherwise the follower would close the link as idle."""
    world = SteppedWorld(2)
    world.hold(1, LOG)
    world.nodes[1].disk.log_id = LogId("older")
    world.begin()
    world.run(4000, step=100)
    assert len(world.nodes[1].log_lines) < 8, world.nodes[1].log_lines
    assert len(world.nodes[0].log_lines) < 8, world.nodes[0].log_lines
