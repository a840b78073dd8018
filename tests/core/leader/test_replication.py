"""The leader's links: handshake, log matching, truncation and timeouts (rules R2 to R4, R11)."""

from __future__ import annotations

import pickle
from typing import Literal

import pytest

from replog.core import effects as do
from replog.core import events as ev
from replog.core.effects import RefusalReason, Refused, Stored
from replog.core.events import LinkId
from replog.core.failure_detector import PeerHealth
from replog.core.leader.progress import (
    FRAME_BYTES_MIN,
    SEND_WINDOW_BYTES_DEFAULT,
    SEND_WINDOW_BYTES_MAX,
    LinkState,
)
from replog.core.messages import (
    Acknowledgement,
    Heartbeat,
    LogReport,
    Refusal,
    RefusalKind,
    StreamStart,
)
from replog.core.types import GENESIS, EntryId, Epoch, Tick
from tests.core.harness.disk import Batch, chain
from tests.core.harness.lone_follower import is_closed, log_lines, sent
from tests.core.harness.stepped_world import (
    LOG,
    Action,
    SteppedWorld,
    deliver_first_message,
    hello,
    refusal,
    serving_world,
)

# --- R2, R11: links and health --------------------------------------------------------------


@pytest.mark.parametrize("node", ["s1", "m"])
def test_a_node_is_linked_once(node: str) -> None:
    world = serving_world()
    world.cut(2)
    effects = deliver_first_message(world, 1, hello(node, epoch=1))
    (answer,) = sent(effects)
    assert isinstance(answer, Refusal)
    assert answer.kind is RefusalKind.SAME_NODE
    assert is_closed(effects)


def test_refused_follower_is_logged_once_across_redials() -> None:
    world = serving_world()
    world.cut(2)
    lines = []
    for turn in range(30):
        lines += log_lines(deliver_first_message(world, 1, hello("s1", epoch=1)))
        lines += log_lines(world.master.step(ev.Ticked(Tick(turn * 10))))
    assert len([line for line in lines if "s2" in line]) == 2, lines


def test_a_quorum_out_of_reach_refuses_before_storing_and_recovers() -> None:
    world = serving_world(quorum=True)
    world.cut(1)
    world.cut(2)
    refused = world.outcome(world.append("x"))
    assert refusal(refused) is RefusalReason.NO_QUORUM
    assert isinstance(refused, Refused)
    assert refused.detail == (
        "1 of 3 nodes are reachable, 2 are required, and nothing was stored; start the missing "
        "nodes (http://s1, http://s2) or fix the network. Appends then resume automatically"
    )
    assert not world.nodes[0].jobs
    world.dial(1)
    world.settle()
    request = world.append("x", w=2)
    world.settle()
    assert isinstance(world.outcome(request), Stored)


def test_stopping_leader_does_not_log_the_loss_of_its_quorum() -> None:
    """Nodes are often stopped together, and a "read-only" warning would look like a fault."""
    world = serving_world(quorum=True)
    world.step(0, ev.StopRequested())
    world.cut(1)
    world.cut(2)
    lines_before = len(world.nodes[0].log_lines)
    world.tick()
    assert not any("read-only" in line for line in world.nodes[0].log_lines[lines_before:])
    assert refusal(world.outcome(world.append("x"))) is RefusalReason.STOPPING


def test_a_paused_secondary_is_declared_down_by_ticks() -> None:
    world = serving_world(1)
    for _ in range(5):
        world.step(0, ev.Ticked(Tick(world.master.state.now + 100)))
    assert world.master.leader.replicas.peers[0].link is None
    assert world.master.leader.replicas.count_active_nodes() == 1


def test_silent_new_link_times_out_even_if_the_follower_was_already_unhealthy() -> None:
    """The follower's host lost power after connecting, so the link stays open and silent."""
    world = SteppedWorld(1)
    world.begin()
    world.master.step(ev.Ticked(Tick(world.master.state.now + 600)))
    (peer,) = world.master.leader.replicas.peers
    assert peer.health.state is PeerHealth.UNHEALTHY
    world.master.step(ev.LinkOpened(LinkId(7), peer.index))
    world.master.step(ev.Ticked(Tick(world.master.state.now + 499)))
    assert peer.link == LinkId(7), "a new link gets the full timeout"
    effects = world.master.step(ev.Ticked(Tick(world.master.state.now + 1)))
    assert do.CloseLink(LinkId(7), "the secondary has sent nothing for 5 s") in effects
    assert peer.link is None


def test_send_result_from_before_a_new_report_is_ignored() -> None:
    world = serving_world(1, slow_reads=True)
    world.settle()
    for text in "abc":
        world.append(text, w=1)
        world.act(Action("disk", 0))
        world.act(Action("disk", 0))
    (link,) = world.wires
    old = world.nodes[0].read_jobs.popleft()
    assert isinstance(old, do.SendBatches)
    world.step(0, ev.Received(link, LogReport(GENESIS, EntryId(0))))
    two = world.nodes[0].disk.log[1]
    stale = ev.BatchesSent(link, two.head, 100, EntryId(0), after=world.nodes[0].disk.log[0].head)
    world.step(0, stale)
    assert world.master.leader.replicas.peers[0].sent_head == GENESIS


# --- R3: rejoin -----------------------------------------------------------------------------


def secondary_with(log: list[Batch], *, commit_id: int) -> SteppedWorld:
    """Return a serving world whose follower held `log`. The leader holds four entries."""
    world = SteppedWorld(1)
    world.hold(0, LOG)
    world.hold(1, log, commit_id=commit_id)
    world.begin()
    world.unreachable = {1}
    world.dial_all()
    world.settle()
    world.append("e", w=1)
    world.settle()
    world.unreachable = set()
    world.dial_all()
    world.settle()
    return world


@pytest.mark.parametrize("shared", range(5))
@pytest.mark.parametrize("beyond", [0, 1, 2, 7])
def test_exactly_the_divergent_tail_is_truncated(shared: int, beyond: int) -> None:
    after = LOG[shared - 1].head if shared else GENESIS
    own = chain(after, 1, *(f"own {number}" for number in range(beyond)))
    world = secondary_with(LOG[:shared] + own, commit_id=shared)
    world.check_at_rest()
    cut = [line for line in world.nodes[1].log_lines if "truncated the log" in line]
    assert len(cut) == (1 if beyond else 0)
    if beyond:
        assert f"after {shared} (" in cut[0]


@pytest.mark.parametrize("kind", ["note", "log"])
def test_divergent_committed_entry_stops_the_link_without_truncation(
    kind: Literal["note", "log"],
) -> None:
    own = chain(LOG[1].head, 1, "own 3", "own 4")
    world = SteppedWorld(1)
    world.hold(0, LOG)
    world.hold(1, LOG[:2] + own, commit_id=3 if kind == "note" else 4)
    world.restart(0)
    world.nodes[1].core = world.nodes[1].new_core(min, now=world.now)  # It serves a diverged log.
    world.dial_all()
    world.settle()
    assert world.master.leader.replicas.peers[0].display_state is LinkState.DIVERGED
    assert world.nodes[1].disk.log == LOG[:2] + own
    detail = world.master.leader.replicas.peers[0].last_error
    assert str(own[-1].head) in detail
    assert str(LOG[-1].head) in detail


def test_stream_starts_only_at_a_matched_head() -> None:
    world = secondary_with(LOG[:3], commit_id=3)
    starts = [line for line in world.nodes[0].log_lines if "rejoined from entry 3" in line]
    assert starts
    assert StreamStart(LOG[2].head).after == LOG[2].head


# --- R4: the window -------------------------------------------------------------------------


@pytest.mark.parametrize("rest", [0, 1, FRAME_BYTES_MIN - 1])
def test_a_full_window_waits_for_an_acknowledgement(rest: int) -> None:
    """A nearly full window waits too, because a small frame is not worth sending."""
    world = serving_world(1, slow_reads=True)
    world.settle()
    for text in "ab":
        world.append(text, w=1)
        world.act(Action("disk", 0))
        world.act(Action("disk", 0))
    (link,) = world.wires
    first = world.nodes[0].disk.log[0].head
    world.nodes[0].read_jobs.clear()
    full = ev.BatchesSent(link, first, SEND_WINDOW_BYTES_DEFAULT - rest, EntryId(0), GENESIS)
    assert not any(isinstance(effect, do.SendBatches) for effect in world.master.step(full))
    effects = world.master.step(ev.Received(link, Acknowledgement(first)))
    (send,) = [effect for effect in effects if isinstance(effect, do.SendBatches)]
    assert send.after == first


@pytest.mark.parametrize("delay_s", [0.0, 0.5, 2.0, 100.0])
def test_a_window_grows_with_the_delay_of_its_secondary(delay_s: float) -> None:
    """Otherwise a delay would limit throughput. The window still has an upper bound."""
    world = serving_world(1, slow_reads=True)
    world.settle()
    (link,) = world.wires
    world.step(0, ev.Received(link, Heartbeat(Epoch(1), delay_s=delay_s)))
    for text in "ab":
        world.append(text, w=1)
        world.act(Action("disk", 0))
        world.act(Action("disk", 0))
    first = world.nodes[0].disk.log[0].head
    world.nodes[0].read_jobs.clear()
    window = min(int(SEND_WINDOW_BYTES_DEFAULT * (1 + 2 * delay_s)), SEND_WINDOW_BYTES_MAX)
    for size, is_room in ((window - FRAME_BYTES_MIN, True), (window - FRAME_BYTES_MIN + 1, False)):
        there = pickle.loads(pickle.dumps(world))
        effects = there.master.step(ev.BatchesSent(link, first, size, EntryId(0), GENESIS))
        assert any(isinstance(effect, do.SendBatches) for effect in effects) is is_room


def test_frames_are_read_one_at_a_time() -> None:
    """Two concurrent reads from the same position would send every batch twice."""
    world = serving_world(1, slow_reads=True)
    world.settle()
    for text in "abc":
        world.append(text, w=1)
        world.act(Action("disk", 0))
        world.act(Action("disk", 0))
    reading = [job for job in world.nodes[0].read_jobs if isinstance(job, do.SendBatches)]
    assert [job.after for job in reading] == [GENESIS]
    world.settle()
    world.check_at_rest()


# --- rare events on a link ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "state"),
    [
        (RefusalKind.DIVERGED, LinkState.DIVERGED),
        (RefusalKind.OTHER_LOG, LinkState.DIVERGED),
        (RefusalKind.SAME_NODE, LinkState.REFUSED),
    ],
)
def test_followers_own_refusal_does_not_supersede_the_leader(
    kind: RefusalKind, state: LinkState
) -> None:
    """Only a newer epoch supersedes a leader, and the other followers continue."""
    world = serving_world()
    (link, _) = world.wires
    world.step(0, ev.Received(link, Refusal(kind, "why")))
    first, second = world.master.leader.replicas.peers
    assert (first.display_state, first.last_error, first.link) == (state, "why", None)
    assert second.display_state is LinkState.STREAMING
    request = world.append("x", w=2)
    world.settle()
    assert world.outcome(request) == Stored(EntryId(1), EntryId(1), 2, 3)


def test_displayed_state_follows_the_link_until_a_refusal() -> None:
    world = SteppedWorld(1)
    world.begin()
    (peer,) = world.master.leader.replicas.peers
    shown = [peer.display_state]
    world.dial(1)
    shown.append(peer.display_state)
    world.settle()
    shown.append(peer.display_state)
    world.step(0, ev.Received(LinkId(1), Refusal(RefusalKind.DIVERGED, "why")))
    shown.append(peer.display_state)
    world.dial(1)
    shown.append(peer.display_state)
    world.settle()
    shown.append(peer.display_state)
    assert shown == ["down", "greeting", "streaming", "diverged", "diverged", "streaming"]


def test_lookup_for_an_earlier_report_does_not_match_the_next() -> None:
    """The follower's log has changed since, so a stream from its old head would not fit."""
    world = SteppedWorld(1, slow_reads=True)
    world.hold(0, LOG)
    world.hold(1, LOG[:3])
    world.begin()
    world.dial_all()
    while not world.nodes[0].read_jobs:
        world.act(next(iter(world.internal())))
    (link,) = world.wires
    (peer,) = world.master.leader.replicas.peers
    heads = (LOG[2].head, LOG[1].head)
    assert world.nodes[0].read_jobs[0] == do.FindHeads(link, heads[:1])
    effects = world.master.step(ev.Received(link, LogReport(heads[1], EntryId(0))))
    assert effects == [do.FindHeads(link, heads[1:])]
    assert world.master.step(ev.HeadsFound(link, heads[:1], (True,))) == []
    assert (peer.state, peer.intact_match_id) == (LinkState.PROBING, 0)
    effects = world.master.step(ev.HeadsFound(link, heads[1:], (True,)))
    assert StreamStart(heads[1]) in sent(effects)
    assert peer.intact_match_id == 2
