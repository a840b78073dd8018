"""Faults that may destroy the last copy, under which only safety is checked.

PURE.

They hit any node at any time, and several can occur at once. They include lying disks, where a sync
or a write reports success without reaching the disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulator import operator
from tests.simulator.clock import seconds
from tests.simulator.invariants import SEGMENTS

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World

OTHER_FILES = ("/data/marks", "/data/node.json")


def corrupt(world: World, node: SimNode) -> None:
    """Flip bits in a segment or metadata file, even if it holds the only copy."""
    if node.process is not None:
        world.faults.kill(node)
    paths = [f"{SEGMENTS}/{name}" for name, _ in node.disk.cached_files(SEGMENTS)] * 3
    paths += [path for path in OTHER_FILES if node.disk.exists(path)]
    paths = [path for path in paths if node.disk.size(path)]
    for _ in range(world.random.choice((1, 1, 2, 5)) if paths else 0):
        path = world.random.choice(paths)
        offset = world.random.randrange(node.disk.size(path))
        node.disk.flip_bit(path, offset, world.random.randrange(8))
        world.count("corrupt any file")
    world.checker.mark_corrupt(node.name)


def lose_tail(world: World, node: SimNode) -> None:
    """Truncate one of the last two segments at a random offset, even in the only copy."""
    if node.process is not None:
        world.faults.kill(node)
    files = node.disk.cached_files(SEGMENTS)
    if files:
        name, inode = world.random.choice(files[-2:])
        node.disk.lose_end(SEGMENTS, name, world.random.randint(0, len(inode.cached)))
        world.count("lost any tail")
    world.checker.mark_corrupt(node.name)


def ignore_syncs(world: World, node: SimNode) -> None:
    """Make a disk ignore syncs and report success once, several times or permanently."""
    node.disk.syncs_to_ignore = world.random.choice((1, 3, 1000))
    world.checker.mark_corrupt(node.name)


def lose_writes(world: World, node: SimNode) -> None:
    node.disk.writes_to_lose = world.random.choice((1, 2, 5))
    world.checker.mark_corrupt(node.name)


def force_election(world: World, node: SimNode) -> None:
    """Restart any member with --take-over or --accept-loss, whatever the other nodes hold."""
    if node.core is not None and node.core.members is not None:
        takes_over = world.random.random() < 0.5
        # A real node refuses to take over with a damaged log, unless it may give up the damage.
        accepts_loss = not takes_over or world.checker.nodes[node.name].is_corrupt
        world.count("forced election")
        operator.restart_as_master(world, node, takes_over=takes_over, accepts_loss=accepts_loss)


def lose_committed_entries(world: World, _: SimNode) -> None:
    """Cut the end off every log, let the master accept that loss, and append at once."""
    master = world.master
    if not world.is_serving or master.core.members is None:
        return
    world.count("committed entries lost")
    for node in world.nodes:
        lose_tail(world, node)
    world.end_outages()
    if world.clock.wait_for(lambda: master.core and master.core.members, within=seconds(1.0)):
        operator.restart_as_master(world, master, takes_over=False, accepts_loss=True)
        world.clock.wait_for(lambda: world.is_serving, within=seconds(3.0))
        world.clients.append(concern="majority")


def wipe(world: World, node: SimNode) -> None:
    """Give any node an empty disk, even the master (R9)."""
    world.faults.install_empty_disk(node)
    world.count("wiped master" if node is world.master else "wiped disk")
