"""The actions that the simulator applies to a cluster, weighted by `profile.ACTIONS`.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from replog.core.election import RaftRole
from replog.core.events import LeaderTransferRequested, TrimRequested
from replog.core.types import EntryId
from tests.simulator import backups, takeovers, uncapped_faults
from tests.simulator.clock import seconds
from tests.simulator.invariants import SEGMENTS
from tests.simulator.keyed_appends import draw_write_options
from tests.simulator.payloads import unique_payloads

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World

UNTRACED = frozenset({"append", "burst", "read", "retry", "receipt", "race on topics"})
"""The actions that the trace omits, because it shows the events that they cause."""
TOPICS = ("order:1", "order:2", "stock", "price")


def act(world: World, handlers: dict[str, Callable[[World, SimNode], None]]) -> None:
    """Perform one random action, chosen by the profile's weights."""
    [name] = world.random.choices(world.action_names, cum_weights=world.action_weights)
    node = world.random.choice(world.nodes)
    if world.profile.has_failover and world.random.random() < 0.3:
        # The faults of masters and candidates matter most.
        active = [n for n in world.nodes if n.core and n.core.role is not RaftRole.FOLLOWER]
        node = world.random.choice(active or world.nodes)
    if name not in UNTRACED:
        world.add_trace(node, f"* {name}")
    handlers[name](world, node)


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


def race_on_topics(world: World, _: SimNode) -> None:
    """Send a few appends with conditions on several topics, and repeat those that have keys."""
    random, checker = world.random, world.checker
    for _number in range(random.randint(1, 3)):
        number = world.clients.next_number()
        topics = tuple(random.choices(TOPICS, k=random.randint(1, 2)))
        conditions = {
            topic: checker.keys.topic_end(topic, checker.committed_id) + (random.random() < 0.1)
            for topic in random.sample(TOPICS, random.randint(1, 3))
        }
        messages = unique_payloads(number, entries=len(topics), size=8)
        keys = (f"k{number}",) * len(topics) if random.random() < 0.5 else ()
        concern, timeout = draw_write_options(random)
        options = {"keys": keys, "topics": topics, "conditions": conditions}
        for _attempt in range(2 if keys else 1):
            world.clients.send(messages, concern=concern, timeout=timeout, **options)


def trim(world: World, to: int) -> None:
    """Ask the master to delete the segments before the one that holds `to`, as `Node.trim` does."""
    master = world.master
    if not master.is_leading:
        return
    log = master.directory.log
    first_id = log.trimmer.first_id_after_trim(EntryId(min(to, master.core.state.visible_id)))
    record = log.latest_membership_record
    if first_id > 1 and (record is None or record.first_id < first_id):
        world.count("trimmed")
        world.checker.record_trim(first_id - 1)
        world.deliver_soon(master, lambda: master.deliver(TrimRequested(first_id)))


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
    if world.network.cut(*_draw_pair(world)):
        world.count("cut connection")


def pause(world: World, node: SimNode) -> None:
    world.faults.pause(*_draw_pair(world))


def _draw_pair(world: World) -> list[SimNode]:
    """Return two nodes that have a link, in a random order."""
    pair = [world.master, world.random.choice(world.secondaries)]
    is_any_pair = world.profile.has_failover and world.random.random() < 0.4
    return world.random.sample(world.nodes if is_any_pair else pair, 2)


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


def isolate_master(world: World, _: SimNode) -> None:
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


def fail_reads(world: World, node: SimNode) -> None:
    """Let the reads fail on one node, or on all of them as if they shared their storage."""
    world.faults.fail_reads(*(world.nodes if world.random.random() < 0.5 else [node]))


def corrupt_running_node(world: World, node: SimNode) -> None:
    if node.process is not None:
        world.faults.corrupt(node, while_running=True)


def corrupt_uncommitted_batch(world: World, _: SimNode) -> None:
    """Corrupt the first of the batches that a master stores while it is cut off."""
    master, faults = world.master, world.faults
    if not world.is_serving or not world.membership.is_stable:
        return
    _cut_off_master(world)
    for _number in range(2):
        world.clients.append(concern="majority", node=master)
        world.run_for(seconds(0.05))
    if master.writer is not None:
        master.writer.note_durable()
    world.run_for(seconds(0.05))
    if not faults.can_lose_data(master):
        return
    faults.kill(master)
    master.disk.settle()
    committed_id = world.checker.committed_id
    batches = [one for one in faults.stored_batches(master) if one.last_id > committed_id]
    if batches and batches[0].is_marked:
        world.count("uncommitted batch corrupted")
        faults.corrupt_batch(master, batches[0])


def _cut_off_master(world: World) -> None:
    for other in world.secondaries:
        world.network.cut(world.master, other)
    isolate_master(world, world.master)


def lose_oldest_segments(world: World, node: SimNode) -> None:
    """Remove segments. Sometimes ask for the copies of an entry in them while they are missing."""
    world.faults.lose_oldest_segments(node)
    missing_id = world.checker.nodes[node.name].view.missing_id
    if missing_id > world.checker.trimmed_id and world.random.random() < 0.5:
        _let_node_find_damage(world, node)
        # The repair is so quick that a request at a random time would almost always miss it.
        world.clock.wait_for(lambda: _master_knows_of_loss(world, missing_id), within=seconds(2.0))
        concern = world.random.choice(("all", "majority"))
        world.clients.request_receipt(missing_id, concern=concern, timeout=3)


def _let_node_find_damage(world: World, node: SimNode) -> None:
    if node.process is None:
        world.start(node)
    for _ in node.disk.cached_files(SEGMENTS):
        scrub(world, node)


def _master_knows_of_loss(world: World, entry_id: int) -> bool:
    leader = world.master.core and world.master.core.leader
    return leader is not None and leader.replicas.missing_through_id >= entry_id


def interrupt_repair(world: World, node: SimNode) -> None:
    """Damage a log, and change the master or break its link while the repair is under way."""
    random = world.random
    random.choice((world.faults.corrupt, world.faults.lose_oldest_segments))(node)
    _let_node_find_damage(world, node)
    phase = random.choice(("is_fetching", "is_storing_repair"))
    if not world.clock.wait_for(
        lambda: node.core and getattr(node.core.state.repair, phase), within=seconds(1.0)
    ):
        return
    world.count("repair interrupted")
    if world.profile.has_failover and random.random() < 0.5:
        transfer_leadership(world, node)
    elif node is world.master or random.random() < 0.3:
        world.faults.kill(world.master)
    else:
        world.network.cut(world.master, node)


def end_outages(world: World, _: SimNode) -> None:
    """Wait for a master. Otherwise most of a history with failover would pass without one."""
    world.end_outages()
    world.clock.wait_for(lambda: world.is_serving, within=seconds(3.0))


def transfer_leadership(world: World, _: SimNode) -> None:
    master = world.master
    world.deliver_soon(master, lambda: master.deliver(LeaderTransferRequested()))


def ask_replaced_master(world: World, _: SimNode) -> None:
    """Cut off the master, append at its successor, and ask the old master about that append.

    Random faults rarely leave a replaced master in office for long enough to be asked.
    """
    clients = world.clients
    world.leases.acquire()
    world.run_for(seconds(0.05))
    old = world.master
    _cut_off_master(world)
    if not world.clock.wait_for(
        lambda: world.master is not old and world.is_serving, within=seconds(2.0)
    ):
        return
    for _number in range(2):
        append = clients.keyed_appends.create(entries=1, size=8, expect=world.checker.committed_id)
        clients.keyed_appends.send(append, concern="majority", timeout=None, node=world.master)
        world.run_for(seconds(0.1))
    if old.is_leading:
        world.count("replaced master asked")
        clients.keyed_appends.send(append, concern="majority", timeout=None, node=old)
        clients.read(old, is_linearizable=True, timeout=100)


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
    "isolate master": isolate_master,
    "slow network": slow_network,
    "resume": resume,
    "wipe": lambda world, node: world.faults.wipe(node),
    "corrupt disk": lambda world, node: world.faults.corrupt(node),
    "lose tail": lambda world, node: world.faults.lose_tail(node),
    "lose oldest segments": lose_oldest_segments,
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
    "fail reads": fail_reads,
    "corrupt a running node": corrupt_running_node,
    "corrupt an uncommitted batch": corrupt_uncommitted_batch,
    "interrupt a repair": interrupt_repair,
    "suspend": lambda world, node: world.faults.suspend(node),
    "race on topics": race_on_topics,
    "acquire a lease": lambda world, node: world.leases.acquire(),
    "trim": lambda world, node: trim(world, world.random.randint(0, world.checker.committed_id)),
    "end all outages": end_outages,
    "transfer the leadership": transfer_leadership,
    "ask a replaced master": ask_replaced_master,
    "add a node": lambda world, node: world.membership.add(),
    "remove a node": lambda world, node: world.membership.remove(node),
    "move a node": lambda world, node: world.membership.move(node),
    "swap two volumes": lambda world, node: world.membership.swap_volumes(),
    "wipe two": lambda world, node: world.faults.wipe(*world.random.sample(world.nodes, 2)),
    "lose all tails": lambda world, node: world.faults.lose_all_tails(),
    "lose the marks": lambda world, node: world.faults.lose_marks_of_single_voter(),
    "corrupt any file": uncapped_faults.corrupt,
    "lose any tail": uncapped_faults.lose_tail,
    "ignore syncs": uncapped_faults.ignore_syncs,
    "lose writes": uncapped_faults.lose_writes,
    "wipe any": uncapped_faults.wipe,
    "restart with a loss": uncapped_faults.restart_with_loss,
    "corrupt the tail while running": uncapped_faults.corrupt_running_tail,
    "lose the first membership": uncapped_faults.lose_first_membership,
    "promote any node": uncapped_faults.promote,
    "force an election": uncapped_faults.force_election,
    "lose committed entries": uncapped_faults.lose_committed_entries,
}
