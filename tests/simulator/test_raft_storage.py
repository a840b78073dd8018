"""Scripted scenarios for elected masters with real logs on simulated disks."""

from __future__ import annotations

import pytest

from tests.core.harness.raft_scenarios import bootstrap, lose_tails, with_unreplicated_tail
from tests.simulator.raft_storage import StoredWorld


def with_entries(world: StoredWorld, count: int = 12) -> StoredWorld:
    """Append entries that fill several segments on every node."""
    for number in range(count):
        world.append(world.master.name, b"%d" % number, concern="all")
        world.run(0.1)
    for node in world.nodes.values():
        node.note_durable()
    return world


@pytest.mark.parametrize("seed", range(2))
def test_logs_corrupted_at_different_offsets_repair_each_other_without_a_master(seed: int) -> None:
    world = with_entries(bootstrap(StoredWorld(seed)))
    for name, batches in zip("abc", (2, 4, 6), strict=True):
        world.stop(name, power=False)
        assert world.corrupt(name, batches)
    for name in world.nodes:
        world.start(name)
        world.scrub(name)
    world.run_until(lambda: all(node.core.state.repair.damage for node in world.nodes.values()))
    world.check_end()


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
