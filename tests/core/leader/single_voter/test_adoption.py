"""A restarted leader adopts its followers' extra batches before its own first batch (rule R8)."""

from __future__ import annotations

import pytest

from replog.core import events as ev
from replog.core.effects import FindHeads, Refused, Send, Stored
from replog.core.events import LinkId, PeerIndex
from replog.core.leader.progress import LinkState
from replog.core.leader.single_voter.startup import StartupPhase
from replog.core.messages import Fetch, FetchEnd
from replog.core.types import EntryId, Tick
from tests.core.harness.disk import damage_found
from tests.core.harness.stepped_world import FIVE, Action, SteppedWorld, Wire, lagging_master


def test_report_during_an_adoption_is_matched_again_after_the_log_grows() -> None:
    world = lagging_master(1, 3, 3, commit_id=1, slow_reads=True)
    world.unreachable = {2}
    world.dial_all()
    while world.master.state.durable_head.last_id < 2 and not world.master.state.is_persisting:
        world.act(next(iter(world.internal())))
    # The second follower reports while the first one's batches are being written.
    world.unreachable = set()
    world.dial(2)
    moves = [m for m in world.internal() if m != Action("disk", 0)]
    while moves:
        world.act(moves[0])
        moves = [m for m in world.internal() if m != Action("disk", 0)]
    world.settle()
    world.check_at_rest()
    assert [node.disk.head.last_id for node in world.nodes] == [3, 3, 3]


def test_adopted_entries_become_visible_on_streaming_followers() -> None:
    world = lagging_master(1, 1, 3)
    world.dial_all()
    world.settle()
    world.check_at_rest()


def test_longer_log_that_arrives_late_is_adopted_before_the_first_batch() -> None:
    world = lagging_master(1, 1, 3)
    world.unreachable = {2}
    world.dial_all()
    world.settle()
    assert world.master.single_voter.phase is StartupPhase.SERVING
    world.unreachable = set()
    world.dial_all()
    world.settle()
    world.check_at_rest()
    assert world.nodes[0].disk.head == FIVE[2].head


def test_uncommitted_longer_log_is_truncated_after_the_first_batch() -> None:
    world = lagging_master(1, 1, 3)
    world.unreachable = {2}
    world.dial_all()
    world.settle()
    world.append("new", w=1)
    world.settle()
    world.unreachable = set()
    world.dial_all()
    world.settle()
    world.check_at_rest()
    assert [b.messages for b in world.nodes[2].disk.log] == [(b"a",), (b"new",)]


def test_longer_log_is_truncated_while_the_first_batch_is_being_written() -> None:
    """The ids are already assigned, so adopting would store two batches under one id."""
    world = lagging_master(1, 1, 3)
    world.unreachable = {2}
    world.dial_all()
    world.settle()
    request = world.append("new", w=1)
    world.unreachable = set()
    world.dial(2)
    while moves := [move for move in world.internal() if move != Action("disk", 0)]:
        world.act(moves[0])
    assert world.nodes[0].jobs, "the first batch is still being written"
    assert world.nodes[2].disk.head == FIVE[0].head
    world.settle()
    assert world.outcome(request) is not None
    assert not any("this master lost" in line for line in world.nodes[0].log_lines)
    world.check_at_rest()
    assert [b.messages for b in world.nodes[0].disk.log] == [(b"a",), (b"new",)]


def test_an_append_waits_for_the_adoption_and_gets_the_id_after_it() -> None:
    world = lagging_master(1, 3)
    request = world.append("new")
    world.dial_all()
    world.settle()
    assert world.outcome(request) == Stored(EntryId(4), EntryId(4), 2, 2)
    world.check_at_rest()


def test_adoption_resumes_from_the_same_head_after_a_full_disk() -> None:
    world = lagging_master(1, 5)
    world.nodes[0].disk.is_full = True
    world.dial_all()
    world.settle(moves_max=100)
    assert world.nodes[0].disk.head.last_id == 1
    log_lines = len(world.nodes[0].log_lines)
    world.run(300)
    new = world.nodes[0].log_lines[log_lines:]
    assert len([line for line in new if line.startswith("read-only: ")]) <= 1, new
    assert len(new) < 5, new
    world.nodes[0].disk.is_full = False
    world.run(200)
    world.check_at_rest()
    assert world.nodes[0].disk.head == FIVE[4].head


def test_a_donor_whose_link_is_replaced_is_asked_again() -> None:
    """A new connection may replace the old one without a `LinkClosed` event."""
    world = lagging_master(1, 3)
    world.dial_all()
    while "this master lost" not in " ".join(world.nodes[0].log_lines):
        world.act(next(iter(world.internal())))
    (old,) = world.wires
    world.wires.clear()
    world.next_link += 1
    world.step(1, ev.LinkClosed(old, "gone"))
    new = LinkId(world.next_link)
    world.wires[new] = Wire(1)
    world.step(1, ev.LinkOpened(new))
    world.step(0, ev.LinkOpened(new, PeerIndex(0)))
    world.settle()
    world.check_at_rest()
    assert world.nodes[0].disk.head == FIVE[2].head


def test_most_up_to_date_of_several_longer_logs_is_adopted() -> None:
    world = lagging_master(1, 3, 5)
    world.dial_all()
    world.settle()
    adopted = [line for line in world.nodes[0].log_lines if "this master lost" in line]
    assert adopted
    assert all(line.startswith("http://s2 ") for line in adopted)
    world.check_at_rest()


@pytest.mark.parametrize("commit_id", [1, 3])
def test_longer_log_damaged_after_the_leaders_head_does_not_block_forever(commit_id: int) -> None:
    """The intact part is adopted, and the unreadable rest does not block the leader."""
    world = lagging_master(1, 5, commit_id=commit_id)
    world.dial_all()
    bad = world.nodes[1].disk.corrupt(4, None)
    world.step(1, damage_found(bad))
    world.run(600)
    assert world.nodes[0].disk.head == FIVE[2].head
    request = world.append("new", w=1)
    world.settle()
    assert isinstance(world.outcome(request), Stored)


def test_donor_that_supplies_nothing_is_skipped_for_a_while() -> None:
    world = lagging_master(1, 3)
    world.dial_all()
    while "this master lost" not in " ".join(world.nodes[0].log_lines):
        world.act(next(iter(world.internal())))
    (link,) = world.wires
    end = FetchEnd(FIVE[0].head, is_found=True)
    effects = world.master.step(ev.Received(link, end))
    assert not any(isinstance(effect, Send) for effect in effects)
    looked = world.master.step(ev.HeadsFound(link, (FIVE[2].head,), (False,)))
    requested = [e.message for e in looked if isinstance(e, Send)]
    assert not any(isinstance(message, Fetch) for message in requested)


@pytest.mark.parametrize("quorum", [False, True])
def test_longer_log_that_cannot_be_fetched_is_truncated_by_the_first_batch(*, quorum: bool) -> None:
    """The follower counts for the quorum. Otherwise no first batch could ever be written."""
    world = lagging_master(1, 3, quorum=quorum)
    world.master.leader.replicas.peers[0].donor_backoff_until = Tick(1_000_000)
    world.run(300)
    assert world.master.single_voter.phase is StartupPhase.SERVING
    world.append("new", w=1)
    world.settle()
    world.check_at_rest()
    assert [batch.messages for batch in world.nodes[1].disk.log] == [(b"a",), (b"new",)]


@pytest.mark.parametrize("epoch", [1, 5])
def test_adoption_stays_possible_after_the_disk_refuses_the_first_batch(epoch: int) -> None:
    """Otherwise acknowledged ids would be reused once the disk has space again."""
    world = SteppedWorld(1)
    world.hold(0, FIVE[:2])
    world.hold(1, FIVE, commit_id=5, epoch=epoch)
    world.unreachable = {1}
    world.begin()
    world.run(300)
    world.nodes[0].disk.is_full = True
    refused = world.append("x", w=1)
    world.settle()
    assert isinstance(world.outcome(refused), Refused)
    world.nodes[0].disk.is_full = False
    world.unreachable = set()
    world.run(600)
    stored = world.append("y", w=2)
    world.run(300)
    outcome = world.outcome(stored)
    assert isinstance(outcome, Stored)
    assert outcome.first_id == 6


def test_follower_is_streamed_to_if_the_log_reaches_its_head_during_the_search() -> None:
    """The other follower supplied the same batches, so nothing is truncated."""
    world = SteppedWorld(2)
    for number, length in enumerate((3, 5, 5)):
        world.hold(number, FIVE[:length], commit_id=0)
    world.begin()
    world.dial_all()
    first, second = world.master.leader.replicas.peers
    while second.match_search is None:
        world.act(next(iter(world.internal())))
    link = second.link
    while world.master.state.durable_head != FIVE[4].head or first.state is not LinkState.STREAMING:
        quick = [each for each in world.internal() if (each.kind, each.index) != ("up", link)]
        if not quick:
            world.tick(10)
            continue
        world.act(quick[0])
    world.settle()
    assert second.state is LinkState.STREAMING
    assert not [line for line in world.nodes[2].log_lines if "truncated the log" in line]


def test_match_search_restarts_if_the_leaders_log_has_grown() -> None:
    """A late lookup result from the shorter log must not cause a truncation."""
    world = SteppedWorld(2, slow_reads=True)
    for number, length in enumerate((3, 4, 5)):
        world.hold(number, FIVE[:length], commit_id=0)
    world.begin()
    world.dial_all()
    first, second = world.master.leader.replicas.peers
    reading = world.nodes[0].read_jobs
    late: list[ev.Event] = []
    while not late:
        world.act(next(iter(world.internal())))
        requested = reading[0] if reading else None
        if (
            isinstance(requested, FindHeads)
            and requested.link == second.link
            and len(requested.heads) > 1
        ):
            reading.popleft()
            late.append(ev.HeadsFound(requested.link, requested.heads, (True, False)))
    while world.master.state.durable_head != FIVE[3].head or first.state is not LinkState.STREAMING:
        actions = list(world.internal())
        if actions:
            world.act(actions[0])
        else:
            world.tick(10)
    world.step(0, *late)
    world.run(600)
    assert [len(node.disk.log) for node in world.nodes] == [5, 5, 5]
    assert not [line for line in world.nodes[2].log_lines if "truncated the log" in line]
