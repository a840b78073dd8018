"""The actions that the simulator applies to a cluster, weighted by `profile.ACTIONS`.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.simulator import backups, takeovers, uncapped_faults
from tests.simulator.clock import seconds
from tests.simulator.keyed_appends import draw_write_options

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World

UNTRACED = frozenset({"append", "burst", "read", "retry", "receipt"})
"""The actions that the trace omits, because it shows the events that they cause."""


def act(world: World) -> None:
    """Perform one random action, chosen by the profile's weights."""
    [name] = world.random.choices(world.action_names, cum_weights=world.action_weights)
    node = world.random.choice(world.nodes)
    if name not in UNTRACED:
        world.add_trace(node, f"* {name}")
    HANDLERS[name](world, node)


def append(world: World, _: SimNode) -> None:
    """Send an append, usually without a key. Sometimes several race with one condition."""
    random = world.random
    clients = world.clients
    concern, timeout = draw_write_options(random)
    entries = random.choice((1, 1, 1, 2, 5))
    size = random.choice((1, 8, 8, 60, 400))
    kind = random.random()
    expect = draw_expected_id(world) if kind > 0.85 else None
    if kind < 0.6:
        clients.append(concern=concern, timeout=timeout, entries=entries, size=size)
    elif kind < 0.92:
        keyed_append = clients.keyed_appends.create(entries=entries, size=size, expect=expect)
        clients.keyed_appends.send(keyed_append, concern=concern, timeout=timeout)
    else:
        for _number in range(random.choice((1, 2, 3))):
            clients.append(concern=concern, timeout=timeout, size=size, expect=expect)


def draw_expected_id(world: World) -> int:
    """Return the last id that a client expects, which is usually one that it could have read."""
    committed = world.checker.committed_id
    return world.random.choice((committed, committed, committed, committed + 1, committed // 2))


def request_receipt(world: World, _: SimNode) -> None:
    random = world.random
    concern, timeout = draw_write_options(random)
    entry_id = random.randint(1, world.checker.committed_id + 2)
    world.clients.request_receipt(entry_id, concern=concern, timeout=timeout)


def read(world: World, node: SimNode) -> None:
    """Send a read. Half of the reads accept any state, and the others require freshness."""
    random = world.random
    if random.random() < 0.5:
        world.clients.read(node)
        return
    committed = world.checker.committed_id
    min_id = random.choice((0, committed, committed, committed + 1, committed + 3))
    is_linearizable = random.random() < 0.4
    max_lag = random.choice((0, 1, 5, 40, 300)) if random.random() < 0.5 else None
    timeout = random.choice((0, 3, 50, 500, None))
    if timeout is None and min_id > committed:
        timeout = 500
    world.clients.read(
        node, min_id=min_id, is_linearizable=is_linearizable, max_lag=max_lag, timeout=timeout
    )


def burst(world: World, node: SimNode) -> None:
    for _ in range(world.random.randint(2, 12)):
        append(world, node)


def restart(world: World, node: SimNode) -> None:
    down = [each for each in world.nodes if each.process is None]
    if down:
        world.start(world.random.choice(down))


def cut_connection(world: World, node: SimNode) -> None:
    if world.network.cut(world.master, world.random.choice(world.secondaries)):
        world.count("cut connection")


def pause(world: World, node: SimNode) -> None:
    pair = [world.master, world.random.choice(world.secondaries)]
    world.random.shuffle(pair)
    world.faults.pause(pair[0], pair[1])


def lose_power_in_sync(world: World, node: SimNode) -> None:
    """Cut the power during a sync, usually on the master, so that others may be ahead of it."""
    chosen = world.master if world.random.random() < 0.7 else node
    world.faults.lose_power_in_sync(chosen)


def fill_disk(world: World, node: SimNode) -> None:
    node.disk.is_full = True


def free_disk(world: World, node: SimNode) -> None:
    for each in world.nodes:
        each.disk.is_full = False


def fail_sync(world: World, node: SimNode) -> None:
    node.disk.syncs_to_fail = 1


def fail_write(world: World, node: SimNode) -> None:
    node.disk.writes_to_fail = 1


def corrupt_batch(world: World, node: SimNode) -> None:
    world.network.corrupts += 1


def duplicate_message(world: World, node: SimNode) -> None:
    world.network.duplicates += world.random.choice((1, 1, 5))


def isolate(world: World, node: SimNode) -> None:
    """Partition the master from all other nodes in both directions."""
    world.count("isolated master")
    for other in world.secondaries:
        world.network.pause(world.master.name, other.name)
        world.network.pause(other.name, world.master.name)


def slow_network(world: World, node: SimNode) -> None:
    world.count("slow network")
    world.network.latency = (seconds(0.05), seconds(0.8))


def resume(world: World, node: SimNode) -> None:
    world.network.latency = world.profile.latency
    world.network.resume()


def jump_clock(world: World, node: SimNode) -> None:
    world.count("wall clock jumped")
    node.clock_skew_ms += world.random.randint(-3_600_000, 3_600_000)


def scrub(world: World, node: SimNode) -> None:
    if node.reader is not None:
        world.deliver_soon(node, node.reader.scrub)


HANDLERS: dict[str, Callable[[World, SimNode], None]] = {
    "append": append,
    "burst": burst,
    "read": read,
    "retry": lambda world, node: world.clients.keyed_appends.retry(),
    "receipt": request_receipt,
    "abandon": lambda world, node: world.clients.abandon(),
    "kill": lambda world, node: world.faults.kill(node),
    "lose power": lambda world, node: world.faults.lose_power(node),
    "lose power everywhere": lambda world, node: world.faults.lose_power_everywhere(),
    "lose power in a sync": lose_power_in_sync,
    "stop": lambda world, node: world.faults.stop(node),
    "restart": restart,
    "cut connection": cut_connection,
    "pause": pause,
    "isolate master": isolate,
    "slow network": slow_network,
    "resume": resume,
    "wipe": lambda world, node: world.faults.wipe(node),
    "corrupt disk": lambda world, node: world.faults.corrupt(node),
    "lose tail": lambda world, node: world.faults.lose_tail(node),
    "lose oldest segments": lambda world, node: world.faults.lose_oldest_segments(node),
    "lose tail with a lagging secondary": lambda world, node: (
        world.faults.lose_tail_with_lagging_secondary()
    ),
    "take over": lambda world, node: takeovers.take_over(world),
    "fill disk": fill_disk,
    "free disk": free_disk,
    "fail sync": fail_sync,
    "fail write": fail_write,
    "die in a call": lambda world, node: world.faults.die_in_a_call(node),
    "write back": lambda world, node: node.disk.write_back(),
    "drop clean pages": lambda world, node: node.disk.drop_clean_pages(),
    "corrupt a batch": corrupt_batch,
    "duplicate a message": duplicate_message,
    "jump clock": jump_clock,
    "change delay": lambda world, node: world.faults.change_delay(node),
    "scrub": scrub,
    "back up": backups.back_up,
    "roll back to a backup": backups.roll_back,
    "restore from a secondary": backups.restore,
    "hang reads": backups.hang_reads,
    "corrupt any file": uncapped_faults.corrupt,
    "lose any tail": uncapped_faults.lose_tail,
    "ignore syncs": uncapped_faults.ignore_syncs,
    "lose writes": uncapped_faults.lose_writes,
    "wipe any": uncapped_faults.wipe,
}
