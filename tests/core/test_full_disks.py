"""An elected leader refuses entries, but still trims, while too many disks are full."""

from replog.core.effects import RefusalReason
from replog.core.events import DiskSpaceChanged, TrimRequested
from tests.core.harness.raft_world import RaftWorld


def cluster():
    """Return an established cluster, its master and its secondaries."""
    world = RaftWorld(0)
    world.run_until(lambda: world.master and len(world.master.core.voters) == 3)
    world.run(1)
    return world, world.master, [node for node in world.nodes.values() if node is not world.master]


def set_shortage(world, nodes, shortage="no space left"):
    for node in nodes:
        world.deliver(node, DiskSpaceChanged(shortage))


def test_leader_stays_and_commits_a_trim_when_all_disks_are_full():
    world, master, others = cluster()
    epoch = master.core.epoch
    set_shortage(world, [master, *others])
    world.run(10)
    assert (world.master, master.core.epoch) == (master, epoch)
    assert master.core.leader.append_refusal().reason is RefusalReason.DISK_FULL
    world.deliver(master, TrimRequested(1))
    world.run_until(lambda: master.core.state.retention.first_id == 1)


def test_full_leader_transfers_to_the_node_that_has_space():
    world, master, others = cluster()
    set_shortage(world, [master, others[0]])
    world.run_until(lambda: world.master not in {None, master})
    assert world.master is others[1]


def test_leader_refuses_entries_only_while_full_followers_prevent_a_majority():
    world, master, others = cluster()
    leader = master.core.leader
    set_shortage(world, others[:1])
    world.run(1)
    assert leader.append_refusal() is None
    set_shortage(world, others[1:])
    world.run_until(leader.append_refusal)
    assert leader.append_refusal().reason is RefusalReason.DISK_FULL
    set_shortage(world, others[:1], "")
    world.run_until(lambda: leader.append_refusal() is None)
