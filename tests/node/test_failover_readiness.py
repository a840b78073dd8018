"""A node reports that failover works only once it votes in a committed membership."""

import pytest

from replog.node.monitoring.health import failover_readiness
from tests.core.harness.raft_world import RaftWorld


def ready_nodes(world):
    """Return the names of the nodes that have heard of a master and have nothing to wait for."""
    return "".join(
        name
        for name, node in world.nodes.items()
        if node.core
        and (node.core.leader or node.core.state.leader_link is not None)
        and not failover_readiness(node.core)
    )


def established_cluster(seed=0):
    world = RaftWorld(seed)
    world.run_until(lambda: ready_nodes(world) == "abc")
    return world


def test_no_node_is_ready_until_the_last_node_has_joined():
    world = RaftWorld(0, late="c")
    world.run(5)
    assert world.master.core.leader.is_serving
    assert ready_nodes(world) == ""
    world.start("c")
    world.run_until(lambda: ready_nodes(world) == "abc")


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("seed", range(3))
def test_cluster_fails_over_as_soon_as_any_node_is_ready(seed, nodes):
    world = RaftWorld(seed, nodes=nodes)
    world.run_until(lambda: ready_nodes(world))
    assert world.master.core.leader.committed_members is not None
    world.stop("a", power=True)
    world.run_until(lambda: len(ready_nodes(world)) == nodes - 1)


def test_secondary_that_has_an_uncommitted_membership_is_not_ready():
    world = RaftWorld(0, nodes=5)
    world.run_until(lambda: world.master and world.master.core.members)
    for name in "cde":
        world.pause(name)
    world.run(1)
    assert world.nodes["b"].core.members is not None
    assert ready_nodes(world) == ""
    world.wake("c")
    world.run_until(lambda: ready_nodes(world) == "abc")


def test_cluster_with_one_secondary_has_nothing_to_wait_for():
    world = RaftWorld(0, nodes=2)
    world.run(2)
    assert world.master.core.members is None
    assert ready_nodes(world) == "ab"


def test_restarted_nodes_are_ready_while_one_voter_stays_down():
    world = established_cluster()
    for name in "abc":
        world.stop(name, power=False)
    world.start("b")
    world.start("c")
    world.run_until(lambda: ready_nodes(world) == "bc")


def test_node_with_a_new_disk_is_ready_only_once_it_is_promoted():
    world = established_cluster()
    world.stop("c", power=False)
    world.wipe("c")
    world.start("c")
    world.run_until(lambda: "c" in ready_nodes(world))
    assert world.nodes["c"].disk.node_id in world.master.core.leader.committed_members.voters


def test_nodes_are_ready_after_a_take_over_although_the_others_are_lost():
    world = established_cluster()
    for name in "abc":
        world.stop(name, power=False)
    world.start("b", takes_over=True)
    world.run_until(lambda: ready_nodes(world) == "b")
    world.start("c")
    world.run_until(lambda: ready_nodes(world) == "bc")
    assert world.master.core.leader.committed_members.voters == {"b", "c"}


def test_restarted_voter_is_ready_while_a_replaced_node_is_still_a_learner():
    world = established_cluster()
    world.stop("c", power=False)
    world.wipe("c")
    world.start("c")
    world.run_until(lambda: len(world.master.core.leader.voters) == 2)
    world.stop("c", power=False)
    world.stop("b", power=False)
    world.start("b")
    world.run(10)
    assert len(world.master.core.leader.voters) == 2
    assert ready_nodes(world) == "ab"
