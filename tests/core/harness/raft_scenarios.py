"""Steps that several scripted scenarios of a `raft_world` cluster share."""

from __future__ import annotations

from tests.core.harness.raft_world import RaftWorld


def bootstrap(world: RaftWorld) -> RaftWorld:
    """Run until the first membership is stored on every node."""
    nodes = world.nodes.values()
    world.run_until(lambda: all(one.core and one.core.members and not one.jobs for one in nodes))
    return world


def voters(world: RaftWorld) -> str:
    """Return the voters' names, or "" while a membership change is in progress."""
    master = world.master
    if (
        master is None
        or master.core.members is None
        or not master.core.leader.can_change_membership
    ):
        return ""
    return "".join(sorted(master.core.members.voters))


def with_unreplicated_tail(world: RaftWorld) -> RaftWorld:
    """Append some entries, the last of which is only on the leader."""
    master = world.master.name
    for number in range(8):
        world.append(master, b"%d" % number, concern="all")
        world.run(0.1)
    world.cut(master, silently=1.0)
    world.append(master, b"unsure")
    world.run(0.1)
    world.heal()
    return world


def lose_tails(world: RaftWorld, lost: dict[str, int]) -> None:
    """Stop all nodes, and remove the given number of batches from some of their logs."""
    for name in world.nodes:
        world.stop(name, power=False)
    for name, batches in lost.items():
        world.lose_end(name, batches)
