"""The states that need an operator, and what the manual tells the operator to do in them.

PURE.

After the faults stop, the operator acts only if the disks are in one of these states, whatever the
nodes report. From any other state the cluster must recover by itself, and no node is restarted. No
entry may be lost because of the operator.
docs/internals/simulator.md gives the reason for each state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from replog.core.write_concern import majority
from replog.node.monitoring.status import Role
from tests.simulator import backups
from tests.simulator.clock import seconds
from tests.simulator.reader import find_trailers

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World

INTERVAL = seconds(12.0)


def keep_watching(world: World) -> None:
    """Look at the cluster periodically, but wait for hung disks, which may hold missing entries."""

    def look() -> None:
        if not world.is_operator_watching:
            return
        if not any(node.reader is not None and node.reader.hangs for node in world.nodes):
            _replace_incomparable_disks(world)
            (_help_voters if world.profile.has_failover else _help_fixed_master)(world)
        keep_watching(world)

    world.clock.after(INTERVAL, look)


def _replace_incomparable_disks(world: World) -> None:
    """Replace a disk that is damaged on both sides of a trim, and has later committed entries."""
    if not world.master.is_leading:
        return
    trimmed_id = world.master.directory.log.trimmer.trimmed_id
    for node in world.secondaries:
        if node.directory is None or not (log := node.directory.log).damage:
            continue
        committed_id = min(log.known_committed, log.last_valid_head.last_id)
        if log.damage[0].first_id <= trimmed_id < min(log.damage[0].last_id or 0, committed_id):
            world.faults.wipe(node)
            if node.process is None:  # Otherwise the cluster cannot tolerate the loss yet.
                world.count("operator: damaged log start")
                world.start(node)


def _help_fixed_master(world: World) -> None:
    master = world.master
    if not master.is_leading:
        return
    log, voter = master.directory.log, master.core.single_voter
    donors = [node for node in world.secondaries if node.directory is not None]
    is_incomplete = voter.incomplete_refusal() is not None
    has_lost_tail = is_incomplete and _has_unprovable_end(world, donors)
    is_superseded = bool(voter.superseded_reason) and _has_met_another_master(master, donors)
    intact_logs = [node.directory.log for node in donors if not node.directory.log.damage]
    highest = max(intact_logs, key=lambda log: log.durable.position, default=None)
    if is_incomplete and highest is not None and highest.first_id > log.durable.last_id + 1:
        world.count("operator: copy from before a trim")
        backups.restore_master(world, highest, donors)
    elif has_lost_tail or is_superseded:
        world.count(f"operator: {'lost tail' if has_lost_tail else 'superseded master'}")
        world.end_process(master, lost_power=False)
        world.restart_with_flags(master, takes_over=is_superseded, accepts_loss=has_lost_tail)


def _has_unprovable_end(world: World, donors: list[SimNode]) -> bool:
    """Whether the master's log may have been longer than any log that a secondary can supply."""
    log, logs = world.master.directory.log, [node.directory.log for node in donors]
    tails = [damage for damage in log.damage if damage.last_id is None]
    possible_ids = [max(tail.first_id, tail.max_possibly_acked_id) for tail in tails]
    possible_ids += [max(one.known_committed, one.last_valid_head.last_id) for one in logs]
    return max(possible_ids, default=0) > max(one.durable.last_id for one in (log, *logs))


def _has_met_another_master(master: SimNode, donors: list[SimNode]) -> bool:
    """Whether a disk has an epoch that the master's process neither opened nor outranks."""
    own, states = master.directory.state, [node.directory.state for node in (master, *donors)]
    return any(
        state.epoch >= own.epoch and state.epoch_owner != master.core.candidate_id
        for state in states
    )


def _help_voters(world: World) -> None:
    with_log = [node for node in world.nodes if node.core and node.core.state.log_id]
    if any(node.is_leading for node in world.nodes) or not with_log:
        if world.master.is_leading and world.master.core.single_voter is not None:
            _help_fixed_master(world)  # Before its first membership, a log has one voter.
        elif world.master.is_leading:
            _help_master_without_majority(world)
        return
    survivor = max(with_log, key=_recency)
    members = survivor.directory.log.members or world.membership.committed
    voter_ids = {world.first_master_id} if members is None else members.voters
    voters = [node for node in world.nodes if node.node_id in voter_ids and node.core]
    intact = [node for node in voters if not _has_lost_tail(node)]
    quorum = majority(len(voter_ids))
    able = [node for node in voters if _knows_voters(node)]
    voter_sets = [_stored_voters(node) for node in able]
    is_agreed = voter_sets.count(voter_ids) >= quorum or all(one <= voter_ids for one in voter_sets)
    is_unanimity_possible = len(able) == len(voter_ids) and is_agreed
    listed_urls = {member.peer_url for member in members.nodes} if members else set()
    moved = [node for node in voters if members and node.url not in listed_urls]
    if any(_recency(node) == _recency(survivor) for node in moved if node in intact):
        moved = []  # It dials the others, and can win their votes.
    if len(voters) >= quorum > len([node for node in intact if node not in moved]) and (
        moved and "operator: moved voter" not in world.counts
    ):
        world.count("operator: moved voter")
        for node in filter(lambda node: node.core.members, with_log):
            _restart_with_seeds(world, node, [other.url for other in moved if other is not node])
    elif len(voters) < quorum:
        world.count("operator: lost majority")
        verified = [node for node in with_log if world.checker.nodes[node.name].view.is_intact]
        survivor = max(verified or with_log, key=_recency)
        restart_as_master(world, survivor, takes_over=True, accepts_loss=False)
    elif len(intact) < quorum and not is_unanimity_possible:
        world.count("operator: lost tails")
        # Voters that have lost a change of the members cannot vote, even for --accept-loss.
        takes_over = survivor not in able or len(able) < quorum
        seed_urls = survivor.seed_urls
        survivor.seed_urls += tuple(node.url for node in moved if node is not survivor)
        restart_as_master(world, survivor, takes_over=takes_over, accepts_loss=True)
        survivor.seed_urls = seed_urls
    elif len(set(intact) - {survivor}) < quorum and _has_only_copy_of_damage(world, survivor):
        world.count("operator: corrupt only copy")
        restart_as_master(world, survivor, takes_over=False, accepts_loss=True)


def _help_master_without_majority(world: World) -> None:
    """Give up a corrupt range past the master's log, if its first commit waits for that voter."""
    leadership = world.master.rules.leadership
    voters = [node for node in world.nodes if node.node_id in leadership.voters and node.core]
    last_id = world.master.directory.log.head.last_id
    damaged = [
        node
        for node in voters
        if any((one.last_id or 0) > last_id for one in node.directory.log.damage)
    ]
    has_majority = len(voters) - len(damaged) >= majority(len(leadership.voters))
    if damaged and not (has_majority or leadership.knows_commit_index):
        world.count("operator: corrupt only copy")
        restart_as_master(world, damaged[0], takes_over=False, accepts_loss=True)


def _has_only_copy_of_damage(world: World, node: SimNode) -> bool:
    """Whether no other disk has anything after the batch that precedes a node's damage."""
    if not node.directory.log.damage:
        return False
    before = node.directory.log.damage[0].before
    for name, record in world.checker.nodes.items():
        view = record.view
        has_before = before.hash in view.hashes or before.last_id <= view.missing_id
        may_hide_more = not view.is_intact and any(
            find_trailers(file.durable, after_id=before.last_id - 1) for _, file in view.files()
        )
        if name != node.name and (may_hide_more or (has_before and view.hash != before.hash)):
            return False
    return True


def _recency(node: SimNode) -> tuple[int, int, int]:
    head, members = node.directory.log.last_valid_head, node.directory.log.members
    return head.epoch, head.last_id, members.sequence_number if members else 0


def _has_lost_tail(node: SimNode) -> bool:
    state, damage = node.directory.state, node.directory.log.damage
    return state.is_loss_unsettled or any(one.last_id is None for one in damage)


def _stored_voters(node: SimNode) -> frozenset[str]:
    members = node.directory.log.members
    return members.voters if members else frozenset()


def _knows_voters(node: SimNode) -> bool:
    """Whether a node still has the latest change of the members that it ever stored."""
    members, state = node.directory.log.members, node.directory.state
    number = members.sequence_number if members else 0
    return not state.is_loss_unsettled or number >= state.member_change_number


def _restart_with_seeds(world: World, node: SimNode, urls: list[str]) -> None:
    """Start a node once with `--role master --secondary URL` for each of `urls`, if any."""
    if urls:
        settings, node.role, node.seed_urls = (node.role, node.seed_urls), Role.MASTER, tuple(urls)
        world.end_process(node, lost_power=False)
        world.start(node)
        node.role, node.seed_urls = settings


def restart_as_master(world: World, node: SimNode, *, takes_over: bool, accepts_loss: bool) -> None:
    """Start a node once with `--role master` and the given flags."""
    role, node.role = node.role, Role.MASTER
    world.leases.excuse_granted()
    if takes_over and node.core.members is None:
        world.membership.restart_from(node)
    world.end_process(node, lost_power=False)
    world.restart_with_flags(node, takes_over=takes_over, accepts_loss=accepts_loss)
    node.role, node.takes_over = role, False
