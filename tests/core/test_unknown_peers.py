"""Links to a secondary that no master opened: bounded in number and time (P10, R2, R11).

PURE.
"""

from __future__ import annotations

from replog.core import effects as do
from replog.core import events as ev
from replog.core.events import LinkId
from replog.core.handshake import HANDSHAKES_MAX
from replog.core.messages import Fetch, Heartbeat, Welcome
from replog.core.types import GENESIS, EntryId, Epoch, LogId, NodeId, Tick, ticks
from tests.core.harness.lone_follower import LINK, LOG, Desk, sent
from tests.core.harness.world import World

STRANGER = LinkId(7)


def closed(effects: list[do.Effect]) -> list[LinkId]:
    return [effect.link for effect in effects if isinstance(effect, do.CloseLink)]


def at(desk: Desk, seconds: float) -> list[do.Effect]:
    return desk.step(ev.Ticked(Tick(ticks(seconds))))


def test_silent_unknown_peer_is_disconnected_and_the_leader_stays() -> None:
    desk = Desk(2)
    desk.stream()
    desk.step(ev.LinkOpened(STRANGER))
    for second in range(1, 10):
        desk.receive(Heartbeat(Epoch(1)))
        assert not closed(at(desk, second))
    desk.receive(Heartbeat(Epoch(1)))
    assert closed(at(desk, 10)) == [STRANGER]
    assert desk.core.state.leader_link == LINK
    assert not sent(desk.receive(Fetch(GENESIS, None), link=STRANGER))


def test_leader_may_delay_its_welcome_if_it_sends_heartbeats() -> None:
    desk = Desk(2)
    desk.step(ev.LinkOpened(LINK))
    for second in range(1, 60):
        desk.receive(Heartbeat(Epoch(0)))
        assert not closed(at(desk, second))


def test_peer_that_fetches_batches_may_be_idle_for_minutes() -> None:
    desk = Desk(2)
    desk.step(ev.LinkOpened(STRANGER))
    desk.receive(Fetch(GENESIS, None), link=STRANGER)
    assert not closed(at(desk, 599))
    assert closed(at(desk, 600)) == [STRANGER]


def test_longest_idle_unknown_peer_is_dropped_at_the_limit() -> None:
    desk = Desk(2)
    desk.stream()
    for number in range(HANDSHAKES_MAX):
        at(desk, number / 100)
        assert not closed(desk.step(ev.LinkOpened(LinkId(100 + number))))
    desk.receive(Fetch(GENESIS, None), link=LinkId(100))
    assert closed(desk.step(ev.LinkOpened(LinkId(500)))) == [101]
    newer = Welcome(LogId("log"), NodeId("n"), Epoch(2), "http://n", ())
    desk.receive(newer, link=LinkId(500))
    assert desk.core.state.leader_link == 500, "a master gets through"


def test_heartbeat_of_an_unknown_peer_does_not_move_the_commit_index() -> None:
    desk = Desk(2)
    desk.stream()
    desk.step(ev.LinkOpened(STRANGER))
    desk.receive(Heartbeat(Epoch(1), committed_id=EntryId(2), follower_tick=Tick(1)), link=STRANGER)
    assert desk.core.visible_id == 0


def test_follower_awaiting_its_welcome_receives_heartbeats() -> None:
    """Else it would take it for a stranger."""
    world = World(2)
    world.hold(1, LOG)
    world.nodes[1].disk.log_id = LogId("older")
    world.begin()
    world.run(4000, step=100)
    assert len(world.nodes[1].said) < 8, world.nodes[1].said
    assert len(world.nodes[0].said) < 8, world.nodes[0].said
