"""A single voter recovers the entries that its disk lost from its followers."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy

import pytest

from replog.core.effects import Stored
from replog.core.types import NodeId
from tests.core.harness.disk import Disk
from tests.core.harness.raft_node import FixedLeaderNode, Node
from tests.core.harness.raft_world import RaftWorld


def corrupt_tail(master: Node) -> None:
    master.lose_end(1)


def older_copy(master: Node) -> None:
    """Replace the data directory with an older copy."""
    disk = master.disk
    del disk.log[-2:]
    disk.committed, disk.synced, disk.epoch = disk.head.last_id, len(disk.log), disk.head.epoch


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("lose_data", [corrupt_tail, older_copy])
def test_single_voter_adopts_entries_from_a_follower(
    lose_data: Callable[[Node], None], nodes: int
) -> None:
    world = RaftWorld(3, nodes=nodes, late="c")  # c is down, so no membership is appended
    concern = 2
    world.run_until(lambda: world.master and world.master.core.leader.is_serving)
    for number in range(4):
        world.append("a", b"m%d" % number, concern=concern)
        world.run_until(lambda text=b"m%d" % number: world.outcomes[text])
    world.run(1.0)
    master, copy = world.nodes["a"], world.nodes["b"]
    world.stop("a", power=False)
    lose_data(master)
    world.visible_id["a"] = 0
    if nodes == 3:
        world.start("c")  # after a loss, the leader waits for all followers
    world.start("a")
    world.run(5.0)
    world.append("a", b"new", concern=concern)
    world.run_until(lambda: world.outcomes[b"new"])
    assert isinstance(world.outcomes[b"new"][-1], Stored)
    texts = [text for _, text, _ in master.disk.entries()]
    assert texts == [b"m0", b"m1", b"m2", b"m3", b"new"]
    world.run_until(lambda: texts == [text for _, text, _ in copy.disk.entries()])


class FixedLeaderWorld(RaftWorld):
    """A world whose first node is a fixed master."""

    def new_node(self, name: str, *, seed_urls: tuple[str, ...]) -> Node:
        kind = FixedLeaderNode if seed_urls else Node
        return kind(
            name, is_initial_leader=bool(seed_urls), seed_urls=seed_urls, disk=Disk(NodeId(name))
        )


def lose_data(world: RaftWorld, old: Disk | None) -> bool:
    """Make the leader lose entries that a running follower has. Return whether it could."""
    master, copies = world.nodes["a"], [one for one in world.nodes.values() if one.name != "a"]
    log = master.disk.log
    is_kept = any(
        one.core is not None and one.disk.synced >= len(log) and one.disk.log[: len(log)] == log
        for one in copies
    )
    if master.core is not None or master.disk.members is not None or not (log and is_kept):
        return False
    if old is not None:
        master.disk = old
        world._forget("a")
    else:
        world.lose_end("a", 1)
    for one in copies:  # as the error message advises
        if one.core is None:
            world.start(one.name)
    world.start("a")
    world.run(4.0)
    return True


@pytest.mark.parametrize("kind", [RaftWorld, FixedLeaderWorld])
@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize(
    "seeds", [range(3), pytest.param(range(3, 20), marks=pytest.mark.slow)], ids=str
)
def test_acknowledged_entries_survive_any_loss_of_a_single_voter(
    kind: type[RaftWorld], nodes: int, seeds: range
) -> None:
    for seed in seeds:
        world = kind(seed, nodes=nodes)
        rng, old = world.random, None
        for number in range(30):
            name = rng.choice([*world.nodes])
            node = world.nodes[name]
            match rng.randrange(10):
                case 0 | 1 if node.core is not None:
                    world.stop(name, power=rng.random() < 0.5)
                case 0 | 1 | 2 if node.core is None:
                    world.start(name)
                case 3 if world.nodes["a"].core is None and world.nodes["a"].disk.log:
                    old = deepcopy(world.nodes["a"].disk)
                case 4 if lose_data(world, old if rng.random() < 0.5 else None):
                    old = None
                case _:
                    concern, timeout = rng.choice((1, "all")), rng.choice((None, 50, 0))
                    world.append("a", b"%d" % number, concern=concern, timeout=timeout)
            world.run(rng.choice((0.01, 0.1, 1.0)))
        world.check_end()


@pytest.mark.parametrize(
    ("kind", "nodes"), [(RaftWorld, 2), (FixedLeaderWorld, 2), (FixedLeaderWorld, 3)]
)
def test_a_restart_adds_nothing_to_a_log_with_one_voter(kind: type[RaftWorld], nodes: int) -> None:
    """A fixed leader also never appends a membership."""
    world = kind(1, nodes=nodes)
    world.run_until(lambda: world.master and world.master.core.leader.is_serving)
    world.append("a", b"one", concern="all")
    world.run_until(lambda: world.outcomes[b"one"])
    master = world.nodes["a"]
    for _ in range(3):
        before = master.disk.head
        world.stop("a", power=False)
        world.start("a")
        assert world.master is master, "it is the master from the start"
        world.run(5.0)
        assert (master.disk.head, master.disk.members) == (before, None)
