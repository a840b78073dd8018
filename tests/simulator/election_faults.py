"""The faults of election histories, and the targeted faults that recovery histories also have.

PURE.

A fault at a random time rarely hits the few milliseconds in which a rule matters. These histories
therefore also have *targeted faults*, which hit a node right after a *trigger*: for example, after
it has voted, won or changed the membership.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from replog import __version__
from replog.core.effects import Effect, Persist, PersistBatches, Send, StoreEpoch, TruncateLog
from replog.core.events import LeaderTransferRequested, LinkOpened, Received
from replog.core.messages import (
    CaughtUp,
    Fetch,
    LeaderCheck,
    LogReport,
    StreamStart,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
    Welcome,
)
from replog.core.types import LogRecency
from tests.simulator.actions import trim
from tests.simulator.clock import seconds
from tests.simulator.uncapped_faults import wipe

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World


def delay_promotions(world: World) -> None:
    """Prolong the states that otherwise last only moments: a single voter, or non-voters.

    A node gets no vote while another one cannot reach it.
    """
    network, founders = world.network, world.membership.nodes
    if not world.profile.starts_after_bootstrap:
        world.count("lasting single voter")
        network.sever(founders[1].name, founders[2].name)
        if world.profile.is_election_history:
            world.clock.after(_duration(world) + seconds(1.0), network.severed.clear)
    elif world.profile.is_election_history and world.random.random() < 0.5:
        for spare in (node for node in world.nodes if node not in founders):
            world.count("lasting non-voter")
            network.sever(spare.name, founders[-1].name)
            world.membership.add()
            world.run_for(seconds(0.2))


def inject_targeted_fault(world: World, node: SimNode, effects: list[Effect]) -> None:
    """Sometimes follow a step with a fault, and with requests that arrive during that fault."""
    rates, random = world.profile.targeted_fault_rates, world.random
    for trigger in map(_trigger, effects):
        if trigger in rates and random.random() < rates[trigger]:
            world.count(f"targeted fault: {trigger}")
            world.clock.after(
                0, partial(_act_unless_over, random.choice(TARGETED_FAULTS), world, node)
            )
            for action in (send_requests, send_requests, imitate_former_members):
                delay = random.randint(0, 500)
                world.clock.after(delay, partial(_act_unless_over, action, world, node))
            return


def _act_unless_over(action, world: World, node: SimNode) -> None:
    if not world.have_faults_stopped:
        world.add_trace(node, f"* {action.__name__}")
        action(world, node)


def _trigger(effect: Effect) -> str | None:
    match effect:
        case StoreEpoch():
            return "epoch"
        case Send(_, VoteResponse(is_granted=True, is_pre_vote=False)):
            return "vote"
        case Send(_, TimeoutNow()):
            return "transfer"
        case Send(_, LogReport()):
            return "report"
        case Send(_, StreamStart()):
            return "rejoin"
        case Send(_, Fetch()):
            return "fetch"
        case PersistBatches():
            return "batch"
        case TruncateLog():
            return "truncation"
        case Persist(messages=(), members=members):
            return "membership" if members else "no-op"
    return None


def _duration(world: World) -> int:
    return world.random.randint(0, seconds(world.random.choice((0.3, 1.5, 4.0))))


def _others(world: World, node: SimNode) -> list[SimNode]:
    return [other for other in world.nodes if other is not node]


def restart_at_once(world: World, node: SimNode) -> None:
    world.end_process(node, lost_power=world.random.random() < 0.5)
    world.start_later(node, within=100)


def delay_messages(world: World, node: SimNode) -> None:
    """Hold most of what a node sends or receives, on each link for a different time."""
    for other in _others(world, node):
        for pair in ((node.name, other.name), (other.name, node.name)):
            if world.random.random() < 0.5:
                world.network.pause_for(_duration(world), *pair)


def hang_disk(world: World, node: SimNode) -> None:
    if node.writer is not None:
        node.writer.hangs_until = world.clock.now + _duration(world)


def read_while_disk_hangs(world: World, node: SimNode) -> None:
    """A master whose disk hangs can confirm its leadership, but cannot commit."""
    hang_disk(world, node)
    for delay in (seconds(0.05), seconds(0.2)):
        world.clock.after(delay, partial(_act_unless_over, send_requests, world, node))


def fill_disk(world: World, node: SimNode) -> None:
    node.disk.is_full = True
    world.clock.after(_duration(world), partial(setattr, node.disk, "is_full", False))


def interrupt_write(world: World, node: SimNode) -> None:
    """Break a node's links while its disk hangs in a write, which may then be refused."""
    duration = 2 * _duration(world)
    if node.writer is not None:
        node.writer.hangs_until = world.clock.now + duration
    if world.random.random() < 0.5:
        world.clock.after(duration, partial(_act_unless_over, fill_disk, world, node))
    world.clients.append(concern="majority")
    # If no node can reach another one, no successor is elected meanwhile.
    for one in world.nodes if world.random.random() < 0.3 else [node]:
        world.clock.after(seconds(0.02), partial(_act_unless_over, cut_off, world, one))


def hang_disk_and_reconnect(world: World, node: SimNode) -> None:
    hang_disk(world, node)
    other = world.random.choice(_others(world, node)) if node is world.master else world.master
    world.network.cut(node, other)


def fail_reads(world: World, node: SimNode) -> None:
    if "fail reads" in world.profile.actions:
        world.faults.fail_reads(node)


def hang_other_disks(world: World, node: SimNode) -> None:
    for other in _others(world, node):
        hang_disk(world, other)


def cut_off(world: World, node: SimNode) -> None:
    """Break a node's links. A master continues to store entries that no other voter has."""
    duration, voters = _duration(world), world.membership.voters
    if world.random.random() < 0.7:
        others = [other for other in voters if other is not node]
    else:
        others = _others(world, node)
    for other in others:
        world.network.cut(node, other)
        world.network.pause_for(duration, node.name, other.name)
        world.network.pause_for(duration, other.name, node.name)
    world.clients.append(concern="majority", entries=3, node=node)


def wipe_and_cut_off(world: World, node: SimNode) -> None:
    """Let an empty node wait, so that a master may dial it before it reaches any other node."""
    cut_off(world, node)
    wipe(world, node)


def lose_all_tails_soon(world: World, node: SimNode) -> None:
    """Let no voter trust its log, while one node alone has stored the latest membership."""
    if "lose all tails" in world.profile.actions:
        cut_off(world, node)
        world.clock.after(seconds(0.05), partial(_act_unless_over, _lose_all_tails, world, node))


def _lose_all_tails(world: World, _: SimNode) -> None:
    world.faults.lose_all_tails()


def start_rival_campaigns(world: World, _: SimNode) -> None:
    """Transfer the leadership to several nodes at once, which then campaign in one epoch."""
    master = world.master
    for node in world.random.sample(world.secondaries, 2):
        event = LeaderTransferRequested(node.node_id)
        world.deliver_soon(master, partial(master.deliver, event))


def send_requests(world: World, node: SimNode) -> None:
    """Ask for what a master must not do too early: reads, a trim or a membership change."""
    random = world.random
    for reader in random.sample(world.nodes, random.randint(1, len(world.nodes))):
        world.clients.read(reader, is_linearizable=True, timeout=300)
    match random.randrange(6):
        case 0:
            world.membership.add()
        case 1:
            world.membership.remove(random.choice(world.nodes))
        case 2 | 3:
            trim(world, world.checker.committed_id)
        case 4:
            world.clients.append(concern="majority", expect=0, node=node)


def imitate_former_members(world: World, node: SimNode) -> None:
    """Imitate former members that still campaign or lead, with logs that resemble the node's.

    They never collect their votes. So they are harmless, whatever they claim.
    """
    random = world.random
    for number in range(6):
        if node.core is None or node.is_suspended or len(node.core.voters) < 2:
            return
        head, members = node.core.state.durable_head, node.core.members
        fields = head.epoch, head.last_id, members.sequence_number
        recency = LogRecency(*(max(0, one + random.choice((-1, 0, 0, 1))) for one in fields))
        step_max = 0 if node.is_leading else 1  # A higher epoch would depose a master.
        epoch = node.core.epoch + random.choice((-1, 0, 0, 0, 0, 0, 0, step_max))
        former, log_id = f"former/{number}", node.core.state.log_id
        messages = (
            VoteRequest(epoch, former, recency, is_pre_vote=False),
            VoteRequest(epoch + 1, former, recency, is_pre_vote=True),
            Welcome(log_id, former, node.core.epoch - 1, "http://former", (), release=__version__),
            *(TimeoutNow(epoch), CaughtUp(epoch), LeaderCheck(epoch, 1)),
        )
        [message] = random.choices(messages, (6, 6, 1, 1, 1, 1))
        link = -world.clients.next_number()
        node.after(0, partial(node.deliver, LinkOpened(link)))
        node.after(0, partial(node.deliver, Received(link, message)))


TARGETED_FAULTS = (
    restart_at_once,
    delay_messages,
    read_while_disk_hangs,
    hang_disk_and_reconnect,
    hang_other_disks,
    cut_off,
    fill_disk,
    fail_reads,
    interrupt_write,
    lose_all_tails_soon,
)
HANDLERS = {
    "cut off": cut_off,
    "wipe and cut off": wipe_and_cut_off,
    "delay messages": delay_messages,
    "hang disk": hang_disk,
    "interrupt a write": interrupt_write,
    "start rival campaigns": start_rival_campaigns,
    "send requests": send_requests,
    "imitate former members": imitate_former_members,
    "kill the master": lambda world, node: restart_at_once(world, world.master),
}
