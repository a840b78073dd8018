"""Scripted scenarios for elected masters with real logs on simulated disks."""

from __future__ import annotations

import pytest

from tests.core.harness.raft_scenarios import bootstrap, lose_tails, with_unreplicated_tail
from tests.core.harness.raft_world import DiskFault
from tests.simulator.raft_storage import StoredWorld
from tests.simulator.stored_node import StoredNode


def with_entries(world: StoredWorld, count: int = 12) -> StoredWorld:
    """Append entries that fill several segments on every node."""
    for number in range(count):
        world.append(world.master.name, b"%d" % number, concern="all")
        world.run(0.1)
    for node in world.nodes.values():
        node.note_durable()
    return world


def followers(world: StoredWorld) -> list[StoredNode]:
    return [node for node in world.nodes.values() if node is not world.master]


def damage_entry(world: StoredWorld, node: StoredNode, entry_id: int) -> None:
    """Corrupt an entry of a running node, and wait until the node knows."""
    batch = next(one for one in node.disk.log if one.head.last_id == entry_id)
    node.disk.corrupt(batch, world.random)
    world.scrub(node.name)
    world.run_until(lambda: node.core.state.repair.damage)


@pytest.mark.parametrize("seed", range(2))
def test_logs_corrupted_at_different_offsets_repair_each_other_without_a_master(seed: int) -> None:
    world = with_entries(bootstrap(StoredWorld(seed)))
    for name, batches in zip("abc", (2, 4, 6), strict=True):
        world.stop(name, power=False)
        assert world.corrupt(name, batches)
    for name in world.nodes:
        world.start(name)
        world.scrub(name)
    assert all(node.directory.log.damage for node in world.nodes.values())
    world.check_end()


def test_no_node_campaigns_if_every_copy_of_an_entry_is_corrupt() -> None:
    world = with_entries(bootstrap(StoredWorld(0)))
    epoch = world.master.core.epoch
    for name in world.nodes:
        world.stop(name, power=False)
        assert world.corrupt(name, 6)
    for name in world.nodes:
        world.start(name)
        world.scrub(name)
    world.run(10.0)
    assert all(node.core.state.repair.damage for node in world.nodes.values())
    assert {node.core.epoch for node in world.nodes.values()} == {epoch}


@pytest.mark.parametrize("seed", range(5))
def test_cluster_continues_with_the_longest_log_when_all_logs_lose_their_tails(seed: int) -> None:
    world = with_unreplicated_tail(bootstrap(StoredWorld(seed)))
    master = world.master.name
    for node in world.nodes.values():
        node.note_durable()
    lose_tails(world, {name: 1 if name == master else 3 for name in world.nodes})
    for name in world.nodes:
        world.start(name)
    assert all(node.core.follower.state.has_lost_tail for node in world.nodes.values())
    world.run_until(lambda: world.master is not None)
    assert world.master.name == master
    world.check_end()


def test_follower_that_missed_a_trim_deletes_its_damage_in_the_trimmed_segments() -> None:
    world = with_entries(bootstrap(StoredWorld(1)))
    damaged, other = followers(world)
    world.cut(damaged.name, silently=0.0)
    damage_entry(world, damaged, 2)
    world.trim(world.master, 10)
    world.run_until(lambda: other.disk.trimmed_id > 2)  # No node can supply the entry any more.
    world.check_end()
    assert not world.counts["LogTruncated"], "it keeps the rest of its log"


def test_damaged_follower_that_discards_acknowledged_entries_records_a_lost_tail() -> None:
    """Otherwise it could elect the third node, which lacks a committed entry."""
    world = with_entries(bootstrap(StoredWorld(1)))
    master, (damaged, slow) = world.master, followers(world)
    last_id = len(world.truth)
    while not master.disk.log[-1].data.count(b'"seal":true'):
        last_id += 1
        world.append(master.name, b"filler %d" % last_id, concern="all")
        world.run(0.1)
    world.disk_faults[slow.name] = DiskFault.HUNG
    world.append(master.name, b"opens a segment", concern="majority")
    world.run_until(lambda: world.outcomes[b"opens a segment"])
    world.cut(damaged.name, silently=0.0)
    assert damaged.core.state.commit_index == last_id, "it has not heard of the commit"
    world.disk_faults.clear()
    damage_entry(world, damaged, 2)
    world.trim(master, last_id + 1)
    world.run_until(lambda: master.disk.trimmed_id == last_id)
    world.heal()
    world.run_until(lambda: not damaged.disk.log)
    assert damaged.disk.has_lost_tail
    world.check_end()
    world.run_until(lambda: not damaged.disk.has_lost_tail)
