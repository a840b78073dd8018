"""Checks that a majority serves promptly while a minority is down, slow or stale (P9).

PURE.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from msgspec import structs

from replog.core.effects import RefusalReason, Refused, Stored
from replog.core.events import (
    DelayChanged,
    LeaderTransferRequested,
    MemberChangeRequested,
    Received,
)
from replog.core.messages import VoteRequest
from replog.core.types import LogRecency, Tick
from tests.simulator.actions import isolate_master, trim
from tests.simulator.clock import UNITS_PER_SECOND, seconds
from tests.simulator.shell import SimNode
from tests.simulator.trace import describe_nodes
from tests.simulator.violation import raise_violation
from tests.simulator.world import World

COMMIT_TIME_MAX = seconds(0.1)
TRANSFER_TIME_MAX = seconds(1.5)
"""A master gives up a transfer after 1 s."""
ELECTION_TIME_MAX = seconds(3.0)
"""How long an election may take once the master is known to be lost, including a split vote."""
RECOVERY_TIME_MAX = seconds(30.0)
RETRY_INTERVAL = seconds(0.1)
MASTER_FAULTS = ("kill", "kill", "isolate", "isolate", "hang disk", "fill disk")
MINORITY_FAULTS = ("kill", "suspend", "hang disk", "fill disk", "partition one way", "isolate")


def check_majority_recovers(world: World) -> None:
    """Stop the faults, but keep as many nodes down as the remaining disks allow."""
    down: list[SimNode] = []
    for node in world.random.sample(world.nodes, len(world.nodes)):
        if _has_majority_without(world, [*down, node]):
            down.append(node)
    if down:
        world.count("availability: minority down")
        _keep_down(world, down)
        world.stop_faults()
        _require_append(world, RECOVERY_TIME_MAX, f"without {[node.name for node in down]}")
        world.kept_down.clear()


def _has_majority_without(world: World, down: list[SimNode]) -> bool:
    """Whether the other nodes with intact logs are a majority, whichever membership prevails."""
    if world.membership.committed is None or world.membership.is_moving:
        return False
    up = {n.node_id for n in world.membership.nodes if n not in down and _is_intact(world, n)}
    # In the worst case, the nodes that are not up get a vote, and no others do.
    others = {node.node_id for node in world.nodes} - up
    voter_sets = world.membership.possible_voters
    return all(2 * len(up & voters) > len(voters | others) for voters in voter_sets)


def _is_intact(world: World, node: SimNode) -> bool:
    """Whether a disk has repaired all that it has lost, and no longer records a lost tail."""
    if world.faults.has_unrepaired_loss() and any(one.node is node for one in world.faults.losses):
        return False
    world.checker.check_disk(node.name)
    if not world.checker.nodes[node.name].view.is_intact:
        return False  # A torn write can look like corruption, and then counts as a lost tail.
    files = dict(node.disk.durable_files("/data"))
    has_files = "node.json" in files and "marks" in files
    return has_files and not json.loads(files["node.json"].durable)["is_loss_unsettled"]


def check_availability(world: World) -> None:
    """Disturb a cluster that has recovered. Its disks and its network are fast from now on."""
    fast = dict.fromkeys(("latency", "write", "sync", "event", "read"), (1, 10))
    world.profile = replace(world.profile, **fast)
    world.network.latency = world.profile.latency
    for node in world.nodes:
        world.delays[node.name] = Tick(0)
        node.deliver(DelayChanged(Tick(0)))
        if node.reader is not None:
            node.reader.hangs_until = 0
    world.is_operator_watching = False
    world.run_for(seconds(2.5))  # The longest pause between two dials is 2 s.
    _check_prompt_responses(world, world.membership.voters, "in a healthy cluster")
    followers = [node for node in world.membership.voters if node is not world.master]
    minority = world.random.sample(followers, len(followers) // 2)
    if not minority:
        return
    if world.profile.is_election_history:
        world.random.choice((_check_disturbed_minority, _check_operations))(world, minority)
    [last_check] = world.random.choices((_check_failover, _check_removal), (4, 1))
    last_check(world, minority)


def _check_prompt_responses(world: World, nodes: list[SimNode], circumstance: str) -> None:
    """Check that no request waits for a timer, which would hide a message that was never sent."""
    clients, checker = world.clients, world.checker

    def require_soon(condition: Callable[[], object], problem: str) -> None:
        is_met = world.clock.wait_for(condition, within=COMMIT_TIME_MAX)
        _require(world, is_met, f"{problem} {circumstance}")

    _require_append(world, COMMIT_TIME_MAX, circumstance)
    records = [checker.nodes[node.name] for node in nodes]
    require_soon(
        lambda: all(one.visible_id == checker.committed_id for one in records),
        "a commit is not visible on every node",
    )
    # The second read of each node arrives while the first one is being confirmed.
    reads = [clients.read(node, is_linearizable=True, timeout=100) for node in nodes * 2]
    require_soon(
        lambda: all(read.answer and read.answer.is_fresh_enough for read in reads),
        "a linearizable read is delayed",
    )
    refused = clients.append(concern="majority", expect=0)
    require_soon(lambda: refused.outcome, "the refusal of a failed condition is delayed")
    reason = refused.outcome.reason if isinstance(refused.outcome, Refused) else None
    is_final = reason is RefusalReason.PRECONDITION_FAILED
    _require(world, is_final, f"a failed condition receives {refused.outcome}")
    request = world.leases.acquire()
    require_soon(lambda: world.leases.is_decided(request), "a lease request is delayed")


def _check_disturbed_minority(world: World, minority: list[SimNode]) -> None:
    master, random = world.master, world.random
    epoch, duration = master.core.epoch, random.randint(0, seconds(6.0))
    for node in minority:
        fault = random.choice(MINORITY_FAULTS)
        world.count(f"availability: {fault}")
        world.add_trace(node, f"* {fault}")
        match fault:
            case "kill":
                _keep_down(world, [node])
            case "suspend":
                node.suspend()
            case "hang disk":
                node.writer.hangs_until = world.clock.now + duration
            case "fill disk":
                node.disk.is_full = True
            case _:
                world.network.pause(master.name, node.name)
                for other in world.nodes if fault == "isolate" else ():
                    world.network.pause(node.name, other.name)
    world.clock.after(duration, world.kept_down.clear)
    world.clock.after(duration, world.end_outages)
    majority = [node for node in world.membership.voters if node not in minority]
    is_idle, end = random.random() < 0.3, world.clock.now + duration + seconds(2.5)
    while world.clock.now < end:
        world.run_for(end - world.clock.now if is_idle else seconds(1.0))
        _check_prompt_responses(world, majority, "while a minority is disturbed")
    _require(world, master.is_leading and master.core.epoch == epoch, "a minority deposed a master")


def _check_operations(world: World, minority: list[SimNode]) -> None:
    """Check that transfers and a trim take effect quickly, and that a failed transfer ends."""
    master, transferee, checker = world.master, minority[0], world.checker
    world.count("availability: operations")
    for node in (transferee, master):
        world.master.deliver(LeaderTransferRequested(node.node_id))
        world.run_for(COMMIT_TIME_MAX * 3)
        _require(world, node.is_leading, f"{node.name} does not take over")
    trim(world, checker.committed_id)  # This also repeats the requests that were lost.
    world.run_for(seconds(1.5))
    _require(world, transferee.directory.log.first_id > checker.trimmed_id, "a trim is not applied")
    world.network.pause(master.name, transferee.name)
    master.deliver(LeaderTransferRequested(transferee.node_id))
    _require_append(world, TRANSFER_TIME_MAX, "after a failed transfer")
    world.network.drop_messages_to(transferee)
    world.network.cut(master, transferee)


def _check_failover(world: World, minority: list[SimNode]) -> None:
    """Lose the master for good. The rest of the minority is down too, and one voter is stale."""
    stale, *down = minority
    world.network.pause(world.master.name, stale.name)
    _require_append(world, COMMIT_TIME_MAX + seconds(1.0), "without a stale voter")
    world.network.drop_messages_to(stale)
    world.network.resume()
    _keep_down(world, down)
    master, timeout = world.master, seconds(1.2 * max(world.election_timeouts_s.values()))
    fault = world.random.choice(MASTER_FAULTS)
    if fault == "kill":
        world.kept_down.add(master)
        world.faults.kill(master)
        timeout = 0  # The others know at once, because they cannot connect to it.
    elif fault == "isolate":
        isolate_master(world, master)
    else:  # The master must notice that its disk has failed, and hand over.
        timeout *= 2
        master.disk.is_full = fault == "fill disk"
        master.writer.hangs_until = 0 if master.disk.is_full else world.clock.now + 10 * timeout
    world.count(f"availability: {fault} master")
    for node in world.membership.nodes:
        if node.is_following:
            _keep_asking_for_votes(node)
    _require_append(world, timeout + ELECTION_TIME_MAX, "after the loss of the master")
    if fault == "isolate":
        world.run_for(timeout // 3)  # It must step down.


def _check_removal(world: World, minority: list[SimNode]) -> None:
    """Remove a voter while a minority is down, which must not cost the majority. Add it again."""
    world.count("availability: removal")
    world.kept_down.update(minority)
    for node in minority:
        world.faults.kill(node)
    world.run_for(COMMIT_TIME_MAX)
    master, membership = world.master, world.membership
    leaving = world.random.choice([node for node in membership.voters if node is not master])
    append = world.clients.append(concern="all")
    world.run_for(COMMIT_TIME_MAX)
    master.deliver(MemberChangeRequested(remove_node_id=leaving.node_id))
    world.run_for(seconds(0.5))
    _require_append(world, COMMIT_TIME_MAX, "after a removal was requested")
    if minority == [leaving]:
        is_stored = isinstance(append.outcome, Stored)
        _require(world, is_stored, "an append with w=all waits for a removed node")
    world.kept_down.clear()
    world.end_outages()
    is_removed = world.clock.wait_for(lambda: leaving not in membership.nodes, within=seconds(5.0))
    _require(world, is_removed, f"{leaving.name} is not removed")
    world.run_for(COMMIT_TIME_MAX)
    master.deliver(MemberChangeRequested(add_peer_url=leaving.url))
    is_promoted = world.clock.wait_for(lambda: leaving in membership.voters, within=seconds(8.0))
    _require(world, is_promoted, f"{leaving.name} does not get its vote back")


def _keep_asking_for_votes(node: SimNode) -> None:
    """Imitate candidates that can never win, and so must not hold back one that can."""
    epoch = node.core.epoch
    stale = VoteRequest(epoch, "stale/1", LogRecency(0, 0, 0), is_pre_vote=False)
    unreachable = VoteRequest(epoch + 1, "z/1", LogRecency(epoch, 10**6, 0), is_pre_vote=True)
    for request in (stale, structs.replace(stale, epoch=epoch + 1, is_pre_vote=True), unreachable):
        node.deliver(Received(-node.world.clients.next_number(), request))
    node.after(seconds(0.25), partial(_keep_asking_for_votes, node))


def _keep_down(world: World, nodes: list[SimNode]) -> None:
    world.kept_down.update(nodes)
    for node in nodes:
        world.end_process(node, lost_power=world.random.random() < 0.5)


def _require_append(world: World, limit: int, circumstance: str) -> None:
    """Check that a client gets an append stored in time. It retries at each new master."""
    deadline, master, append = world.clock.now + limit, None, None

    def is_stored() -> bool:
        return append is not None and isinstance(append.outcome, Stored)

    while world.clock.now < deadline:
        is_waiting = append is not None and append.request in world.clients.waiting
        if world.is_serving and not (is_waiting and master is world.master):
            master, append = world.master, world.clients.append(concern="majority")
        if world.clock.wait_for(is_stored, within=RETRY_INTERVAL):
            return
    problem = f"no append succeeds within {limit / UNITS_PER_SECOND} s {circumstance}"
    _require(world, is_stored(), problem)


def _require(world: World, condition: object, problem: str) -> None:
    if not condition:
        raise_violation("P9", problem + describe_nodes(world))
