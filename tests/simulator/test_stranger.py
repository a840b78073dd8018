"""A node with another log changes neither the epoch nor the master of a cluster."""

from dataclasses import replace

from replog.core.effects import Stored
from tests.simulator.clock import seconds
from tests.simulator.history import STRANGER_SEEDS, run
from tests.simulator.profile import quiet_profile
from tests.simulator.rng import FastRandom
from tests.simulator.scenarios import append, cluster, in_both_modes, start_nodes, wait_until
from tests.simulator.stranger import Stranger
from tests.simulator.world import World


def replace_with_stranger(world, node):
    world.kept_down.add(node)
    world.end_process(node, lost_power=False)
    world.stranger.url = node.url
    world.stranger.start()
    world.run_for(seconds(15.0))
    assert world.counts["node with another log answered"]
    assert world.counts["node with another log dialled"]


def test_elected_master_keeps_its_epoch_and_accepts_appends():
    world = cluster(entries=1)
    epoch = world.master.core.epoch
    replace_with_stranger(world, world.secondaries[0])
    assert isinstance(append(world, "majority"), Stored)
    assert world.master.core.epoch == epoch


@in_both_modes
def test_master_without_a_membership_serves_once_the_other_log_is_gone(has_failover):
    profile = replace(quiet_profile(has_failover=has_failover), waits_for_all_founders=False)
    world = World(FastRandom(0), profile)
    *others, last = world.nodes
    start_nodes(world, others)
    wait_until(world, lambda: world.is_serving)
    replace_with_stranger(world, last)
    assert world.master.is_leading
    world.stranger.url = Stranger.url
    world.start(last)
    wait_until(world, lambda: world.is_serving and last.core.follower.has_leader)
    assert isinstance(append(world, "all"), Stored)


def test_guarantees_hold_in_a_history_with_another_log():
    assert run(STRANGER_SEEDS[0], has_failover=True).counts["node with another log dialled"]
