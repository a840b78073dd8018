"""Faults that may destroy the last copy, under which only safety is checked.

PURE.

They hit any node at any time, and several can occur at once. They include lying disks, where a sync
or a write reports success without reaching the disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replog.node.monitoring.status import Role
from tests.simulator import operator
from tests.simulator.clock import seconds
from tests.simulator.images import durable_copy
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


def restart_with_loss(world: World, _: SimNode) -> None:
    """Restart the master without its latest entries or epochs, while secondaries may be silent."""
    master, random = world.master, world.random
    copy = durable_copy(master.disk.root)
    for _number in range(random.randint(1, 3)):
        world.faults.partition_from_master(random.choice(world.secondaries))
        if random.random() < 0.3:
            _restart(world, master)
        world.clients.append(concern=1, node=master)
        world.run_for(seconds(0.1))
        world.network.resume()
    world.count("master restarted with a loss")
    lose_tail(world, master)
    if random.random() < 0.6:
        master.disk.replace(copy)
    _restart(world, master, accepts_loss=random.random() < 0.1)


def corrupt_running_tail(world: World, node: SimNode) -> None:
    """Corrupt the last batch of a running node, and let a read find that."""
    if node.process is not None and (batches := world.faults.stored_batches(node)):
        world.faults.corrupt_batch(node, batches[-1])
        world.clients.read(node)


def lose_first_membership(world: World, _: SimNode) -> None:
    """Let the first master restart as the only voter, after it has made the others voters."""
    master, membership = world.master, world.membership
    has_rival = any(node.role is Role.MASTER for node in world.secondaries)
    if membership.committed or has_rival or not world.is_serving or master.core.is_fixed_leader:
        return
    copy = durable_copy(master.disk.root)
    world.network.severed.clear()
    world.end_outages()
    if world.clock.wait_for(lambda: membership.committed, within=seconds(3.0)):
        world.count("first membership lost")
        world.faults.lose_power_everywhere()
        master.disk.replace(copy)
        world.checker.mark_corrupt(master.name)
        for node in world.nodes:
            world.start(node)


def promote(world: World, node: SimNode) -> None:
    """Restart a secondary with --take-over. The old master usually stays configured as a master.

    The secondary becomes a fixed master. `force_election` covers the logs with a membership.
    """
    may_have_membership = world.profile.has_failover and not world.network.severed
    if node.directory is None or node.directory.state.has_failover or may_have_membership:
        return
    world.count("any node promoted")
    if world.random.random() < 0.4:
        world.master.role = Role.SECONDARY
    world.master, node.role = node, Role.MASTER
    node.seed_urls = tuple(other.url for other in world.secondaries)
    accepts_loss = world.checker.nodes[node.name].is_corrupt or world.random.random() < 0.3
    _restart(world, node, takes_over=True, accepts_loss=accepts_loss)


def _restart(
    world: World, node: SimNode, *, takes_over: bool = False, accepts_loss: bool = False
) -> None:
    """Restart a master, and let it wait for secondaries that may be unreachable."""
    world.faults.kill(node)
    for other in world.secondaries:
        if world.random.random() < 0.3:
            world.faults.partition_from_master(other)
    node.takes_over = takes_over
    world.start(node, accept_loss=accepts_loss)
    world.clock.wait_for(lambda: world.is_serving, within=seconds(3.0))


def wipe(world: World, node: SimNode) -> None:
    """Give any node an empty disk, even the master (R9)."""
    world.faults.install_empty_disk(node)
    world.count("wiped master" if node is world.master else "wiped disk")
