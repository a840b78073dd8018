"""Lost tails that hold membership records. Only a change of the members keeps a node from voting.

The batch that stores a consumer or a trim repeats the membership with a higher number.
"""

from __future__ import annotations

import pytest

from replog.core.effects import Stored
from replog.core.lineage import is_record_name
from tests.simulator.actions import trim
from tests.simulator.clock import seconds
from tests.simulator.operator import restart_as_master
from tests.simulator.scenarios import (
    append,
    cluster,
    fill_segment,
    kill_nodes,
    lose_entries_after,
    start_nodes,
    wait_until,
)

ONE_SEGMENT = {"segment_bytes_max": 100_000}
KEPT_ID = 3


def idle_cluster(**profile):
    """Return a cluster with the entries up to `KEPT_ID`, whose nodes only a test starts."""
    world = cluster(entries=KEPT_ID, **profile)
    world.kept_down.update(world.nodes)
    return world


def record_number(node):
    return node.directory.log.members.sequence_number


def run_consumer(world):
    """Store a consumer's lease and its offset, and wait until the durable marks cover them."""
    before = record_number(world.master)
    while record_number(world.master) < before + 2:
        world.leases.acquire()
        world.run_for(seconds(2.0))


def lose_tails(world, victims):
    """Restart all nodes, after the victims have lost everything that follows `KEPT_ID`."""
    latest = record_number(world.master)
    running = [node for node in world.nodes if node.process is not None]
    kill_nodes(world, running)
    for node in victims:
        lose_entries_after(world, node, KEPT_ID)
    start_nodes(world, running)
    wait_until(world, lambda: all(node.core for node in running))
    assert all(record_number(node) < latest for node in victims)


def has_new_log_id(world):
    return any(map(is_record_name, world.master.core.consumers))


def assert_no_master_is_elected(world):
    world.run_for(seconds(15.0))
    assert not any(node.is_leading for node in world.nodes)


@pytest.mark.parametrize("intact_index", range(3))
def test_intact_node_is_elected_by_nodes_that_lost_a_consumers_batches(intact_index):
    world = idle_cluster(**ONE_SEGMENT)
    last_id = append(world, "all").last_id
    run_consumer(world)
    intact = world.nodes[intact_index]
    consumers = dict(intact.core.consumers)

    lose_tails(world, [node for node in world.nodes if node is not intact])

    wait_until(world, lambda: world.master is intact and world.is_serving)
    assert append(world, "all").last_id == last_id + 1
    for name, consumer in consumers.items():
        assert intact.core.consumers[name].handled_id == consumer.handled_id


def test_nodes_that_all_lost_a_consumers_batches_give_up_an_entry_only_with_the_flag():
    world = idle_cluster(is_capped=False, **ONE_SEGMENT)
    append(world, "all")
    run_consumer(world)

    lose_tails(world, world.nodes)
    assert_no_master_is_elected(world)

    flagged = world.nodes[1]
    restart_as_master(world, flagged, takes_over=False, accepts_loss=True)
    wait_until(world, lambda: world.master is flagged and world.is_serving)
    assert append(world, "all").last_id == KEPT_ID + 1
    assert has_new_log_id(world)


def test_election_after_every_disk_lost_only_a_consumers_batches_counts_as_a_loss():
    """No entry is lost. The offset goes back, so its holder must not continue under its lease."""
    world = idle_cluster(is_capped=False, **ONE_SEGMENT)
    run_consumer(world)
    kept = dict(world.master.core.consumers)
    first_lost = len(world.faults.stored_batches(world.master))
    run_consumer(world)
    for node in world.nodes:
        node.directory.log.store_durable_mark()  # As at a clean stop, so that the loss shows.
    kill_nodes(world, world.nodes)
    for node in world.nodes:
        world.faults.truncate(node, [world.faults.stored_batches(node)[first_lost]])

    start_nodes(world, world.nodes)

    wait_until(world, lambda: world.is_serving and has_new_log_id(world))
    assert append(world, "all").last_id == KEPT_ID + 1
    assert any(consumer.lease for consumer in kept.values())
    for name, consumer in kept.items():
        stored = world.master.core.consumers[name]
        assert (stored.handled_id, stored.lease) == (consumer.handled_id, "")


def test_node_that_copied_a_consumers_batches_in_one_write_votes_after_losing_them():
    world = idle_cluster(**ONE_SEGMENT)
    intact, (lagging, other) = world.master, world.secondaries
    kill_nodes(world, [lagging])
    append(world, "majority")
    run_consumer(world)
    world.start(lagging)
    world.run_for(seconds(3.0))
    assert record_number(lagging) == record_number(intact)

    lose_tails(world, [lagging, other])

    wait_until(world, lambda: world.master is intact and world.is_serving)


def test_restart_before_the_loss_does_not_turn_a_consumers_batches_into_a_change():
    world = idle_cluster(**ONE_SEGMENT)
    append(world, "all")
    run_consumer(world)
    intact = world.master
    lose_tails(world, [])
    wait_until(world, lambda: world.is_serving)
    world.run_for(seconds(2.0))

    lose_tails(world, [node for node in world.nodes if node is not intact])

    wait_until(world, lambda: world.master is intact and world.is_serving)


def test_intact_node_is_elected_by_nodes_that_lost_a_trim():
    world = cluster(entries=0)
    world.kept_down.update(world.nodes)
    trimmed_id = fill_segment(world)
    for _ in range(KEPT_ID):
        append(world, "all")
    trim(world, trimmed_id + 1)
    world.run_for(seconds(2.0))
    intact, victims = world.master, world.secondaries

    lose_tails(world, victims)

    wait_until(world, lambda: world.master is intact and world.is_serving)
    assert isinstance(append(world, "all"), Stored)
    assert {node.directory.log.first_id for node in world.nodes} == {trimmed_id + 1}


@pytest.mark.parametrize("is_undone", [False, True], ids=["node added", "node added and removed"])
def test_nodes_that_lost_a_change_of_the_members_elect_no_master(is_undone):
    """The added node may have acknowledged entries that the founders have lost."""
    world = idle_cluster(is_capped=False, spares=1, **ONE_SEGMENT)
    founders = world.membership.nodes
    [spare] = [node for node in world.nodes if node not in founders]
    append(world, "all")
    world.membership.add()
    wait_until(world, lambda: spare in world.membership.voters)
    if is_undone:
        world.membership.remove(spare)
        wait_until(world, lambda: len(world.membership.committed.nodes) == len(founders))
    run_consumer(world)
    kill_nodes(world, [spare])

    lose_tails(world, founders)
    assert_no_master_is_elected(world)

    restart_as_master(world, founders[0], takes_over=False, accepts_loss=True)
    assert_no_master_is_elected(world)
