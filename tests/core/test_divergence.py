"""R8: nodes that hold different entries under one id: who goes on, and who decides that.

PURE.
"""

from __future__ import annotations

from copy import copy

import pytest

from replog.core.effects import InDoubtReason, Pending, RefusalReason, Stored
from replog.core.progress import LinkState
from replog.core.single_voter import StartupPhase
from replog.core.types import EntryId, LogId, NodeId
from tests.core.harness import world as worlds
from tests.core.harness.disk import Disk, chain
from tests.core.harness.world import FIVE, TwoHistories, World, outcome_of_an_append

OTHERS = FIVE[:2] + chain(FIVE[1].head, 1, "x", "y")


def refused_for(world: World, reason: RefusalReason = RefusalReason.LOG_FOUND_ELSEWHERE) -> str:
    return worlds.refused_for(world, reason)


def two_histories(**settings: bool) -> TwoHistories:
    """Return a world whose master gave ids again that its secondary knows to be committed."""
    world = TwoHistories(1)
    world.hold(0, OTHERS, note=4)
    world.hold(1, FIVE, note=5)
    world.begin(**settings)
    return world


def started_alone() -> TwoHistories:
    """Return a world whose master is back from a backup, and who knows better is away."""
    world = TwoHistories(2)
    for number, length in enumerate((2, 5, 2)):
        world.hold(number, FIVE[:length], note=length)
    world.unreachable = {1}
    world.begin()
    world.run(300)
    return world


def test_a_master_that_gave_ids_again_takes_no_more_appends_and_names_both_ways_out() -> None:
    world = two_histories()
    world.run(300)
    detail = refused_for(world)
    assert "http://s1 knows entries up to 5 to be committed" in detail
    assert "different entries after entry 2" in detail
    assert "replog restore --from http://s1 DATA_DIR" in detail
    assert "--accept-loss" in detail


def test_so_does_one_that_learns_of_it_late_and_it_remembers_that() -> None:
    """Put back from a backup and started alone, as with its secondaries out of reach."""
    world = started_alone()
    assert isinstance(outcome_of_an_append(world), Stored)
    world.unreachable = set()
    world.run(600)
    assert "http://s1 knows entries up to 5" in refused_for(world)
    world.unreachable = {1}
    world.restart(0)
    world.run(300)
    detail = refused_for(world, RefusalReason.DAMAGED)
    assert "this log may lack entries, and http://s1 may hold them" in detail


def test_who_waits_for_other_nodes_is_told_that_the_entry_may_not_stay() -> None:
    """Those nodes follow another log, or another master: they will never have it."""
    world = started_alone()
    waiting = world.append("new", w=3)
    world.run(300)
    assert world.outcome(waiting) is None
    world.unreachable = set()
    world.run(300)
    outcome = world.outcome(waiting)
    assert isinstance(outcome, Pending)
    assert (outcome.first_id, outcome.doubt) == (3, InDoubtReason.DEPOSED)


def test_a_take_over_gives_up_nothing_that_somebody_knows_to_be_committed() -> None:
    """It lagged behind, and held an entry that its master lost in a power cut and replaced."""
    world = TwoHistories(1)
    world.hold(0, OTHERS[:3], note=2)
    world.hold(1, FIVE, note=5)
    world.nodes[0].disk.owner = NodeId("the old master")
    world.begin(take_over=True)
    world.run(600)
    assert "replog restore --from http://s1 DATA_DIR" in refused_for(world)
    assert world.nodes[0].shown == world.nodes[0].disk.note == 2, "the rest may not be committed"


@pytest.mark.parametrize("takes_over", [False, True])
def test_what_an_operator_decided_holds_across_restarts(*, takes_over: bool) -> None:
    world = TwoHistories(1)
    world.hold(0, OTHERS, note=4)
    world.hold(1, FIVE, note=5)
    if takes_over:
        world.nodes[0].disk.owner = world.nodes[1].disk.owner = NodeId("the old master")
    world.begin(take_over=takes_over, accept_loss=True)
    world.run(600)
    assert isinstance(outcome_of_an_append(world), Stored)
    world.restart(0)
    world.run(600)
    assert isinstance(outcome_of_an_append(world), Stored)
    assert world.master.replicas.peers[0].shown_state is LinkState.DIVERGED


def test_an_accepted_loss_is_no_news_from_who_was_away() -> None:
    """It lost the same entries, and still knows that they were committed."""
    world = World(2)
    for number, note in enumerate((2, 5, 2)):
        world.hold(number, FIVE[:2], note=note)
    world.unreachable = {1}
    world.begin(accept_loss=True)
    world.run(600)
    world.restart(0)
    world.run(600)
    assert world.master.reign.phase is StartupPhase.SERVING
    world.unreachable = set()
    world.run(600)
    assert isinstance(outcome_of_an_append(world), Stored)
    assert world.secondary(1).state.known_committed == 3, "it has heard what counts"


def test_what_a_log_told_that_was_another_one_is_forgotten_when_it_is_gone() -> None:
    """An operator empties the diverged node: its word must not stop its master later."""
    world = two_histories(accept_loss=True)
    world.run(600)
    assert world.master.replicas.peers[0].shown_state is LinkState.DIVERGED
    world.restart(0)
    world.nodes[1].disk = Disk(NodeId("new"))
    world.nodes[1].shown = EntryId(0)
    world.restart(1)
    world.run(300)
    world.cut(1)
    world.unreachable = {1}
    world.run(600)
    assert isinstance(outcome_of_an_append(world), Stored)
    assert not world.nodes[0].disk.is_loss_unsettled


def test_a_master_goes_on_by_itself_when_the_other_log_is_gone() -> None:
    world = two_histories()
    world.run(300)
    refused_for(world)
    world.nodes[1].disk = Disk(NodeId("new"))
    world.nodes[1].shown = EntryId(0)
    world.restart(1)
    world.run(300)
    assert isinstance(outcome_of_an_append(world), Stored)
    assert not world.nodes[0].disk.is_loss_unsettled


def test_a_backup_from_where_an_accepted_reign_began_does_not_settle_what_came_after() -> None:
    world = TwoHistories(1)
    for number in range(2):
        world.hold(number, FIVE[:2], note=2)
    world.begin(take_over=True)
    world.run(300)
    backup = copy(world.nodes[0].disk)
    backup.log = list(backup.log)
    for text in ("c", "d"):
        world.append(text, w=2)
        world.run(50)
    world.nodes[0].disk = backup
    world.unreachable = {1}
    world.restart(0)
    world.run(300)
    assert isinstance(outcome_of_an_append(world), Stored)
    world.unreachable = set()
    world.run(600)
    assert "different entries after entry 2" in refused_for(world)


@pytest.mark.parametrize("rotten", [2, 3])
def test_ids_given_twice_are_noticed_behind_damage_too(rotten: int) -> None:
    world = TwoHistories(1)
    world.hold(0, OTHERS, note=4)
    world.hold(1, FIVE, note=5)
    world.nodes[1].disk.rot(rotten, rotten)
    world.begin()
    world.run(600)
    assert "different entries after entry 2" in refused_for(world)


# --- another log ------------------------------------------------------------------------------


def new_log_beside_an_old_one() -> World:
    """Return a world whose master lost its disk, and began a log with a secondary that did too."""
    world = TwoHistories(2)
    world.hold(1, FIVE, note=5)
    world.nodes[1].disk.log_id = LogId("old")
    world.unreachable = {1}
    world.begin()
    assert isinstance(outcome_of_an_append(world), Stored)
    world.unreachable = set()
    world.run(300)
    assert "http://s1 holds a log already (old)" in refused_for(world)
    return world


def test_a_new_log_stays_refused_across_restarts_while_the_old_one_is_somewhere() -> None:
    world = new_log_beside_an_old_one()
    world.restart(0)
    world.run(600)
    assert "http://s1 holds a log already (old)" in refused_for(world)
    world.restart(0, accept_loss=True)
    world.run(600)
    assert isinstance(outcome_of_an_append(world), Stored)


def test_a_new_log_goes_on_when_the_old_one_was_given_up() -> None:
    world = new_log_beside_an_old_one()
    world.nodes[1].disk = Disk(NodeId("new"))
    world.nodes[1].shown = EntryId(0)
    world.restart(1)
    world.run(300)
    assert isinstance(outcome_of_an_append(world), Stored)


def test_an_operator_may_go_on_with_a_log_beside_another_one_for_good() -> None:
    """The refusal names that way out."""
    world = World(1)
    world.hold(0, FIVE[:3], note=3)
    world.hold(1, OTHERS[:2], note=2)
    world.nodes[0].disk.members, world.nodes[1].disk.log_id = (), LogId("another")
    world.begin()
    world.run(600)
    assert "start this node with --accept-loss" in refused_for(world)
    for flags in ({"accept_loss": True}, {}):
        world.restart(0, **flags)
        world.run(600)
        assert isinstance(outcome_of_an_append(world), Stored)
