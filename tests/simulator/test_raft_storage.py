"""Runs the `raft_world` histories with real logs on simulated disks."""

from __future__ import annotations

import pytest

from tests.core.harness.raft_histories import check_history
from tests.core.harness.raft_scenarios import bootstrap, lose_tails, with_unreplicated_tail
from tests.simulator.raft_storage import StoredWorld


@pytest.mark.parametrize("seed", range(12))
def test_guarantees_hold_with_real_logs(seed: int) -> None:
    check_history(seed, StoredWorld)


@pytest.mark.parametrize("seed", range(2))
def test_logs_corrupted_at_different_offsets_repair_each_other_without_a_master(seed: int) -> None:
    world = bootstrap(StoredWorld(seed))
    for number in range(12):
        world.append(world.master.name, b"%d" % number, concern="all")
        world.run(0.5)
    for name, node in world.nodes.items():
        node.note_durable()
        world.stop(name, power=False)
    assert all(world.rot(name, batches) for name, batches in zip("abc", (2, 4, 6), strict=True))
    for name in world.nodes:
        world.start(name)
    assert all(node.core.follower.state.repair.damage for node in world.nodes.values())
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


@pytest.mark.slow
def test_guarantees_hold_with_real_logs_in_fifty_more_histories() -> None:
    for seed in range(100, 150):
        check_history(seed, StoredWorld)
