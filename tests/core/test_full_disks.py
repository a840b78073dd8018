"""An elected leader refuses entries, but still trims, while too many disks are full."""

import pytest

from replog.core.consumers import AcquireLease
from replog.core.effects import RefusalReason
from replog.core.events import ConsumerRequested, DiskSpaceChanged, TrimRequested
from tests.core.harness.raft_world import RaftWorld


def cluster():
    """Return an established cluster, its master and its secondaries."""
    world = RaftWorld(0)
    world.run_until(lambda: world.master and len(world.master.core.voters) == 3)
    world.run(1)
    return world, world.master, [node for node in world.nodes.values() if node is not world.master]


def set_shortage(world, nodes, shortage="no space left", reserve_bytes=0):
    for node in nodes:
        world.deliver(node, DiskSpaceChanged(shortage, reserve_bytes))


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


@pytest.mark.parametrize("is_leader_full", [True, False], ids=["leader", "followers"])
@pytest.mark.parametrize(
    ("reserve_kib", "admitted"),
    [(256, {"awaited", "backup:nas", "other"}), (128, {"awaited", "backup:nas"}), (32, set())],
)
def test_consumers_leave_reserve_for_the_awaited_one_and_for_trims(
    is_leader_full, reserve_kib, admitted
):
    world, master, others = cluster()
    set_shortage(world, others[:1])  # A majority does not need this node.
    set_shortage(world, [master] if is_leader_full else others[1:], reserve_bytes=reserve_kib << 10)
    world.run_until(master.core.leader.append_refusal)
    for request, name in enumerate(("awaited", "backup:nas", "other")):
        command = AcquireLease("holder", 0)
        master.core.step(
            ConsumerRequested(request, name, command, holds_retention=name == "awaited")
        )
    assert set(master.core.leader.offsets.all()) == admitted
