"""A healthy majority elects a leader quickly, and a healthy leader is not replaced.

The cores are real. Disks, links and time are simulated by `raft_world`.
"""

from __future__ import annotations

from statistics import median

import pytest
from msgspec import structs

from replog.core.effects import Send, Stored
from replog.core.election import RaftRole
from replog.core.events import LeaderTransferRequested, MemberChangeRequested, Ticked
from replog.core.messages import VoteResponse
from replog.core.types import TICK_S, ticks
from tests.core.harness.raft_node import Node
from tests.core.harness.raft_scenarios import bootstrap, voters
from tests.core.harness.raft_world import DiskFault, RaftWorld
from tests.support.variants import slow_except


def cluster(seed: int, nodes: int = 3) -> RaftWorld:
    """Return an idle cluster whose nodes redial as quickly as real ones."""
    world = RaftWorld(seed, nodes=nodes)
    world.redial = (10, 10)
    bootstrap(world).run(2.0)
    return world


def followers(world: RaftWorld) -> list[str]:
    return [name for name, node in world.nodes.items() if node is not world.master]


def highest_epoch(world: RaftWorld) -> int:
    return max(node.core.epoch if node.core else node.disk.epoch for node in world.nodes.values())


def await_successor(world: RaftWorld, old: Node, *, within_s: float) -> float:
    """Run until another node serves appends, and return how many seconds that took."""
    started_at = world.now
    world.run_until(
        lambda: world.master not in {None, old} and world.master.core.leader.is_serving,
        within_s=within_s,
    )
    return (world.now - started_at) * TICK_S


def transfer_leadership(world: RaftWorld, name: str) -> None:
    world.deliver(world.master, LeaderTransferRequested(transferee=name))
    world.run_until(lambda: world.master is world.nodes[name] and voters(world))
    world.run(2.0)


def restart_all(world: RaftWorld) -> None:
    for name, node in world.nodes.items():
        if node.core is not None:
            world.stop(name, power=False)
        world.start(name)


@pytest.mark.parametrize("seed", slow_except(range(12), 0, 1))
def test_a_healthy_majority_gets_a_leader_after_disk_faults_and_outages(seed: int) -> None:
    world = cluster(seed, nodes=3 if seed % 3 else 5)
    random, first, epoch = world.random, world.master, highest_epoch(world)

    world.disk_faults = {name: random.choice((*DiskFault, None)) for name in world.nodes}
    world.append(first.name, b"during the fault")
    if random.random() < 0.5:
        world.deliver(first, MemberChangeRequested(remove_node_id=random.choice(followers(world))))
    if random.random() < 0.5:
        world.stop(first.name, power=random.random() < 0.5)
    world.run(random.choice((5.0, 60.0)))
    assert highest_epoch(world) - epoch <= 15, "failed elections use few epochs"

    world.check_end()
    world.run(2.0)
    agreed = voters(world)
    for name in agreed:
        transfer_leadership(world, name)
        assert voters(world) == agreed, "a change does not outlive its leadership"

    if len(agreed) > 2:
        old = world.master
        world.slow_disk = ticks(random.choice((0.6, 1.2, 2.4)))
        world.disk_faults = dict.fromkeys(world.nodes, DiskFault.SLOW)
        world.stop(old.name, power=False)
        await_successor(world, old, within_s=5.0 + 8 * world.slow_disk * TICK_S)
    world.check_end()


@pytest.mark.slow
@pytest.mark.parametrize("fault", [DiskFault.HUNG, DiskFault.FULL, DiskFault.LOG_FULL])
def test_a_long_outage_uses_few_epochs(fault: DiskFault) -> None:
    world = cluster(1)
    old, epoch = world.master, highest_epoch(world)
    faulty = followers(world) if fault is DiskFault.LOG_FULL else followers(world)[:1]
    world.disk_faults = dict.fromkeys(faulty, fault)
    world.stop(old.name, power=False)
    world.run(15 * 60.0)
    assert highest_epoch(world) - epoch <= (40 if fault is DiskFault.LOG_FULL else 2)
    restart_all(world)
    world.check_end()


def test_a_candidate_waits_for_a_voter_whose_disk_is_slow() -> None:
    for seed in range(4):
        world = cluster(seed)
        old, epoch = world.master, highest_epoch(world)
        world.slow_disk = ticks(2.4)
        world.disk_faults = {followers(world)[0]: DiskFault.SLOW}
        world.stop(old.name, power=False)
        await_successor(world, old, within_s=15.0)
        assert highest_epoch(world) - epoch <= 2


def test_the_epoch_stays_when_a_hung_voter_of_an_older_release_grants_pre_votes() -> None:
    world = cluster(2)
    old, epoch, send = world.master, highest_epoch(world), world.send
    hung = followers(world)[0]

    def grant_pre_votes(node: Node, effect: Send) -> None:
        vote = effect.message
        if node.name == hung and isinstance(vote, VoteResponse) and vote.is_pre_vote:
            effect = Send(effect.link, structs.replace(vote, is_granted=True))
        send(node, effect)

    world.send, world.disk_faults = grant_pre_votes, {hung: DiskFault.HUNG}
    world.stop(old.name, power=False)
    world.run(60.0)
    assert highest_epoch(world) - epoch <= 2
    world.disk_faults.clear()
    await_successor(world, old, within_s=10.0)


def test_a_take_over_revives_a_cluster_whose_epoch_ran_away() -> None:
    world = cluster(4)
    for name, node in world.nodes.items():
        world.stop(name, power=False)
        node.disk.epoch = 1500
    restart_all(world)
    world.run(10.0)
    assert world.master is None
    world.stop("b", power=False)
    world.start("b", takes_over=True)
    world.run_until(lambda: voters(world) == "abc")
    world.check_end()


def test_a_join_ends_with_the_leadership_that_accepted_it() -> None:
    world = cluster(5)
    first = world.master.name
    world.add("d")
    world.deliver(world.master, MemberChangeRequested(add_peer_url="d"))
    transfer_leadership(world, followers(world)[0])
    world.start("d")
    transfer_leadership(world, first)
    assert len(world.master.core.members.nodes) == 3


def test_a_removal_waits_while_the_remaining_voters_have_no_majority() -> None:
    world = cluster(6)
    leaving, failed = followers(world)
    world.stop(failed, power=False)
    world.run(0.1)
    world.deliver(world.master, MemberChangeRequested(remove_node_id=leaving))
    world.run(5.0)
    world.append(world.master.name, b"stored", concern="majority")
    world.run_until(lambda: world.outcomes[b"stored"])
    assert isinstance(world.outcomes[b"stored"][0], Stored)
    world.start(failed)
    world.run_until(lambda: len(voters(world)) == 2)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize(("fault", "median_s"), [("kill", 0.5), ("hang", 2.0), ("partition", 2.0)])
def test_failover_is_quick_and_rarely_splits_the_vote(fault, median_s, nodes) -> None:
    """Simulated nodes check their timers about every 0.2 s, and real ones every 0.05 s."""
    pauses, epochs = [], 0
    for seed in range(15):
        world = cluster(seed, nodes)
        old, epoch = world.master, highest_epoch(world)
        if fault == "kill":
            world.stop(old.name, power=False)
        elif fault == "hang":
            world.pause(old.name)
        else:
            world.hang = ticks(1000.0)
            world.cut(old.name, silently=1.0)
        pauses.append(await_successor(world, old, within_s=5.0))
        epochs += highest_epoch(world) - epoch
    assert median(pauses) <= median_s
    assert epochs <= len(pauses) + 2


def slow_links(world: RaftWorld) -> None:
    world.latency = ticks(0.6)


def slow_disks(world: RaftWorld) -> None:
    world.disk_faults = dict.fromkeys(world.nodes, DiskFault.SLOW)


def short_pause_of_the_leader(world: RaftWorld) -> None:
    world.pause(world.master.name)
    world.run(0.6)
    world.wake(world.master.name)


def reset_of_the_leaders_connections(world: RaftWorld) -> None:
    for name, link in list(world.ends):
        if name == world.master.name:
            world.close(name, link, "reset by the network")


@pytest.mark.parametrize(
    "disturb",
    slow_except(
        [slow_links, slow_disks, short_pause_of_the_leader, reset_of_the_leaders_connections],
        slow_disks,
    ),
)
def test_a_live_leader_is_not_replaced(disturb) -> None:
    for seed in range(4):
        world = cluster(seed)
        leader, epoch = world.master, highest_epoch(world)
        for number in range(10):
            disturb(world)
            world.append(leader.name, b"%d" % number)
            world.run(3.0)
        assert (world.master, highest_epoch(world)) == (leader, epoch)


def test_a_follower_that_was_paused_reads_its_link_before_it_campaigns() -> None:
    world = cluster(8)
    core = world.nodes[followers(world)[0]].core
    core.step(Ticked(core.now + ticks(3.0)))
    assert core.role is RaftRole.FOLLOWER
    for _ in range(6):
        core.step(Ticked(core.now + ticks(0.1)))
    assert core.role is RaftRole.PRE_CANDIDATE
