"""Finds the problems in what the nodes report, and gives advice for each."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

import replog
from replog.admin.diagnostics.log_comparison import DIVERGED_LOG_ADVICE
from replog.admin.diagnostics.probing import (
    DEPOSED_STATUSES,
    HANDSHAKE_LINK_STATES,
    ProbedNode,
    choose_reference_node,
    fetch_membership,
    is_restored,
    list_consumers,
    reported_master_url,
)
from replog.admin.nodes.curl import curl_credentials, needs_inline_ca
from replog.admin.nodes.node_client import Endpoints
from replog.admin.nodes.node_health import (
    CLOSED_LINK_STATES,
    UNREACHABLE_LABEL,
    describe_voters,
    is_old_copy,
    node_state,
)
from replog.common.command_line import format_options, shell_command
from replog.common.exit_codes import CommandError
from replog.common.printing import format_count, format_duration
from replog.core.backup_names import BACKUP_CONSUMER_PREFIX
from replog.core.recovery_flags import describe_marker

EXAMPLES_PER_KIND = 3

_AWAITED_BACKUP = re.compile(rf"waits for the consumer ({BACKUP_CONSUMER_PREFIX}\S+),")
"""Finds the backup in the reason that `limit_log_start_to_consumers` gives for a pause."""

PROXY_CA_ADVICE = (
    "a proxy has another CA than the nodes, so run this command with the nodes' own URLs and CA, "
    "or on a node with --config. Without a proxy, check that this URL leads to this cluster"
)


_VERIFY_FIRST_ADVICE = "stop this node, and check its data directory with `replog verify`"
"""A running node may not know of corruption in a full segment, but a take-over finds it."""

_ADVICE_BY_STATUS = {
    "starting": "wait: the master checks its secondaries' logs before it accepts appends",
    "no-master": (
        "start the master. If the master is running, it does not know this node: add the node "
        "with --secondary or, with failover, with `replog members add`. If the master has lost its "
        "disk, run this command against a node that has the log. If no node has the log, see "
        "docs/operations/recovery.md#restore-a-backup"
    ),
    "no-quorum": "restart the unreachable nodes; appends resume automatically",
    "superseded": "stop both masters, check the correct one's data directory with "
    f"`replog verify`, and start that one with {describe_marker('take-over')}",
    "log-found-elsewhere": "a secondary has another log. After a restore, move that secondary's "
    "data directory away. If this master has lost its log instead, put its data directory back, or "
    "run: replog restore --from URL DATA_DIR",
    "disk-full": (
        "free disk space, or correct any other error that the node names, and the node resumes "
        "automatically. For other remedies, see "
        "docs/operations/troubleshooting.md#the-disk-is-full-507-disk-full"
    ),
    "stopping": "the node is shutting down: start it again",
}
_DOWN_ADVICE_BY_IS_MASTER = {
    True: "this node is the master: start it again on its data directory. Until then, reads "
    "continue and appends are rejected",
    False: "start the node again: it catches up automatically, and appends with w=all wait for it",
}
_DOWN_AFTER_RECOVERY_ADVICE = (
    "if this is one of the lost nodes of a --take-over or a restore, keep it stopped until you "
    "have moved its data directory away, or remove the node from the cluster. Otherwise start the "
    "node again"
)
_UNRESPONSIVE_ADVICE = (
    "the process exists but is paused (`kill -CONT PID` resumes it), stopping, or blocked on its "
    "disk. If this persists, kill the process with `kill -9 PID` and start it again"
)
_UNRESPONSIVE_AFTER_RECOVERY_ADVICE = (
    "But if the node has been in this state since before a --take-over or a restore, kill the "
    "process, and move the data directory away before you start the node"
)
_FOLLOWED_MASTER_ADVICE = (
    "this node is the master, and a secondary still hears from it: check the master's load, and "
    "whether a firewall blocks new connections"
)
_REJECTED_ADVICE = (
    "the node is running, but clients fail in the same way: correct its certificate or its token "
    "file, which the node reloads within 5 seconds"
)
_NOT_CONNECTED_TO_MASTER_ADVICE = (
    "the master cannot connect to this node: check the network, and the node's URL in `{}`"
)
_ISOLATED_VOTERS_ADVICE = (
    "start any stopped voters. Running voters do not reach each other: check the network, their "
    "tokens and certificates, and their URLs in `{}`"
)
_MOVED_VOTER_ADVICE = (
    "If a voter has moved to a new address, restart the other nodes once with --role master "
    "--secondary NEW_URL: see docs/operations/maintenance.md#move-a-node-that-the-majority-needs"
)
_LOST_MAJORITY_ADVICE = (
    "If the unreachable nodes are permanently lost, see "
    "docs/operations/recovery.md#recover-from-the-permanent-loss-of-a-majority"
)
_UNREACHABLE_PEER_ADVICE = (
    "make sure that every node can reach every other node at its --peer-url, or failover "
    "may not work"
)
_DAMAGE_ADVICE = (
    "check its disk, and start any stopped node: the damage is repaired from any node that has the "
    "entries. If none has them, copy the segment from a backup, which loses nothing: see "
    "docs/operations/corruption.md#repair-a-corrupt-segment\n  "
    "if the node's disk or data directory is gone, see "
    "docs/operations/recovery.md#replace-a-lost-disk"
)
_DIVERGED_DAMAGE_ADVICE = (
    "check its disk. Its log has also diverged from the master's, so follow the advice for that"
)
_ADVICE_BY_LINK_STATE = {
    "diverged": DIVERGED_LOG_ADVICE,
    "refused": "fix the cause; the master reconnects automatically",
}


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A problem on one node, with advice.

    Attributes:
        needs_no_action: the problem needs no action, or resolves automatically.
        kind: a plural noun phrase for problems that can be numerous, such as "stuck consumers".
        cause: tells apart the problems of one kind that need different remedies.
    """

    url: str
    text: str
    advice: str
    is_damage: bool = False
    needs_no_action: bool = False
    kind: str | None = None
    cause: str = ""


def summarise(findings: list[Diagnosis], advice: str) -> list[Diagnosis]:
    """Keep a few findings of each kind and node, and replace the rest with their count.

    The first finding of each cause is always kept.
    """
    groups: dict[tuple[str, str] | int, list[Diagnosis]] = {}
    for index, finding in enumerate(findings):
        key = index if finding.kind is None else (finding.url, finding.kind)
        groups.setdefault(key, []).append(finding)
    summary = []
    for group in groups.values():
        examples: dict[str, Diagnosis] = {}
        repeats = []
        for finding in group:
            if finding.cause in examples:
                repeats.append(finding)
            else:
                examples[finding.cause] = finding
        room = max(0, EXAMPLES_PER_KIND - len(examples))
        rest = repeats[room:]
        if len(rest) > 1:
            text = f"there are {len(rest):,} more {rest[0].kind}"
            rest = [replace(rest[0], text=text, advice=advice)]
        summary += [*examples.values(), *repeats[:room], *rest]
    return summary


def _log_position(node: ProbedNode) -> tuple[int, int]:
    """Return what elections compare. The node's own epoch says nothing about its log."""
    return node.health.last_epoch, node.health.last_id


def _causes(node: ProbedNode) -> tuple[str, ...]:
    """Return why a node is not ready, unless that is only a consequence of having no master."""
    return () if node.health.status_detail == "awaiting-log" else node.health.reasons


def diagnose_cluster(members: list[ProbedNode]) -> list[Diagnosis]:
    """Return the problems that the nodes report."""
    election_problem = (
        _diagnose_different_logs(members)
        or _diagnose_damaged_latest_log(members)
        or _diagnose_majority_data_loss(members)
        or _diagnose_missed_take_over(members)
        or _diagnose_no_master(members)
        or _diagnose_no_log(members)
    )
    # Advice to start or promote a node is wrong if the master is among the unchecked nodes.
    is_view_complete = not any(_may_be_unchecked_master(node, members) for node in members)
    if election_problem is not None and is_view_complete:
        explained_statuses = {"no-master", UNREACHABLE_LABEL}
        rest = [
            node
            for node in members
            if node.is_unresponsive or node.health.status not in explained_statuses
        ]
        return [election_problem, *_diagnose_nodes(rest)]
    moves = _find_moved_nodes(members)
    rest = [node for node in members if node.url not in {*moves, *moves.values()}]
    master = choose_reference_node(members)
    return [
        *(_diagnose_move(old_url, new_url, master) for old_url, new_url in moves.items()),
        *_diagnose_nodes(rest),
    ]


def _is_followed(node: ProbedNode, members: list[ProbedNode]) -> bool:
    """Return whether a secondary reports a working link to this node as its master."""
    masters = filter(None, (member.health.master for member in members))
    return any(master.url == node.url and master.health == "HEALTHY" for master in masters)


def _find_moved_nodes(members: list[ProbedNode]) -> dict[str, str]:
    """Return the new URL of each member that has moved, by its URL in the membership."""
    master = choose_reference_node(members)
    strays = [node for node in members if node_state(node.health) == "no-master"]
    down_urls = {node.url for node in members if not (node.is_reachable or node.is_rejected)}
    if not (master.is_master and master.health.voting and strays and down_urls):
        return {}
    membership = fetch_membership(master)
    new_urls = {}
    for node in strays:
        if row := membership.find(node.health.node_id):
            old_url = membership.distinct_url(row)
            if old_url in down_urls:
                new_urls[old_url] = node.url
    return new_urls


def _may_be_unchecked_master(node: ProbedNode, members: list[ProbedNode]) -> bool:
    if node.is_rejected or node.is_skipped:
        return True
    if node.is_healthy_for_peers and node.listed.master:
        return True
    return not node.is_reachable and _is_followed(node, members)


def _diagnose_move(old_url: str, new_url: str, master: ProbedNode) -> Diagnosis:
    text = f"this node has moved, and the membership still lists it as {old_url}"
    command = master.suggest("members", "add", new_url)
    return Diagnosis(new_url, text, f"add it at the URL that other nodes use for it: {command}")


def _diagnose_different_logs(members: list[ProbedNode]) -> Diagnosis | None:
    """Return advice if the running nodes have no master, and have different log ids.

    No log is the latest then. A take-over on the longest one could undo a restore or an erasure.
    """
    if not _have_different_logs(members) or any(node.is_master for node in members):
        return None
    stopped_urls = [node.url for node in members if not node.is_reachable]
    has_failover = any(node.health.voting is not None for node in members)
    if stopped_urls and not has_failover:
        return None  # The fixed master may only be stopped.
    advice = (
        "if a node kept its old log during a restore, repeat all steps of "
        "docs/operations/recovery.md#restore-a-backup\n  Otherwise stop each node that has the "
        "wrong log, move its directory away, start that node again, and repeat this command"
    )
    if stopped_urls:
        advice += f"\n  Start {' and '.join(stopped_urls)} only with the right log, or empty"
    text = "there is no master, and the nodes have different logs"
    return Diagnosis(choose_reference_node(members).url, text, advice)


def _have_different_logs(members: list[ProbedNode]) -> bool:
    log_ids = {node.health.first_log_id for node in members} - {None}
    return len(log_ids) > 1


def _diagnose_damaged_latest_log(members: list[ProbedNode]) -> Diagnosis | None:
    """Return advice if appends have stopped, and no running node is as up to date and intact.

    Only one node is named: the one on which `--accept-loss` gives up the fewest entries.
    """

    def rank(node: ProbedNode) -> tuple[tuple[int, int], bool, bool, int]:
        first_damaged_id = min((damage.first_id or 0 for damage in node.health.damage), default=0)
        return _log_position(node), not node.health.damage, node.is_master, first_damaged_id

    latest = max((node for node in members if node.is_reachable), key=rank)
    has_failover = latest.health.voting is not None
    may_lead = has_failover or latest.is_master
    has_active_master = any(node.is_active_master for node in members)
    if not (latest.health.damage and may_lead) or has_active_master:
        return None
    advice = (
        "repair the segment from a backup, which loses nothing, or keep the entries after the "
        "damage: see docs/operations/corruption.md#repair-a-corrupt-segment\n  "
        f"As a last resort, {_VERIFY_FIRST_ADVICE}. Then "
        f"start it with {describe_marker('accept-loss')}. That can give up all entries from the "
        "first damage on, even acknowledged ones, and reuses their ids, so first read "
        "docs/operations/corruption.md#give-up-entries-that-no-node-has"
    )
    if has_failover and not _have_different_logs(members):
        advice += "\n  Request --take-over in the same way if a majority is permanently lost"
    if stopped := [node for node in members if not node.is_reachable]:
        urls = " and ".join(node.url for node in stopped)
        commands = "".join(node.start_command for node in stopped)
        advice = f"start {urls}, which may have the damaged entries{commands}\n  {advice}"
    text = "appends have stopped: this node has the latest log, but that log is damaged"
    return Diagnosis(latest.url, text, advice)


def _diagnose_majority_data_loss(members: list[ProbedNode]) -> Diagnosis | None:
    """Return advice if all nodes are running, but most came back with empty disks."""
    with_log = [node for node in members if node.health.log_id is not None]
    may_have_master = any(node.is_master or not node.is_reachable for node in members)
    if not with_log or may_have_master:
        return None
    # An empty node may have copied the log before the master stepped down. It still has no vote.
    listed = fetch_membership(max(with_log, key=_log_position)).nodes
    voter_ids = {row.node_id for row in listed if row.vote}
    survivors = [node for node in with_log if not listed or node.node_id in voter_ids]
    last = max(with_log, key=lambda node: (_log_position(node), node in survivors))
    voting = last.health.voting
    required = len(members) if voting is None else min(voting.required or 0, len(members))
    if len(survivors) >= required:
        return None  # The nodes can elect a master.
    text = "this node has the latest log, but too many nodes have lost theirs to elect a master"
    others = [node.url for node in members if node is not last and voting is None]
    start = f"start it with {describe_marker('take-over')}"
    if others:
        start += f", and from now on with --role master{format_options(secondary=others)}"
    advice = (
        f"{_VERIFY_FIRST_ADVICE}. If the directory is ok, {start}; the others will then copy this "
        "node's log. Entries that only they had are lost, even if they were acknowledged, so first "
        "read docs/operations/recovery.md#recover-from-the-permanent-loss-of-a-majority"
    )
    return Diagnosis(last.url, text, advice)


def _diagnose_missed_take_over(members: list[ProbedNode]) -> Diagnosis | None:
    """Return advice if elections fail because voters' epochs are far ahead of their logs' epochs.

    Such voters assume that they missed a `--take-over`.
    """
    from replog.core.types import (
        # Imported late, because it loads msgspec, which would slow down `--help`.
        TAKE_OVER_EPOCH_STEP,
    )

    voters = [node for node in members if node.health.voting is not None]
    log_epochs = {node.url: node.health.log_epoch for node in voters}
    stuck = [
        node.url
        for node in voters
        if (node.health.epoch or 0) - log_epochs[node.url] >= TAKE_OVER_EPOCH_STEP
    ]
    if not stuck or any(node.is_master for node in members):
        return None
    best = max(voters, key=lambda node: (log_epochs[node.url], node.health.last_id))
    if best.health.voting is None or len(voters) - len(stuck) >= (best.health.voting.required or 0):
        return None
    text = (
        f"there is no master, and no vote from {' and '.join(stuck)}. A node does not vote while "
        f"its epoch is {TAKE_OVER_EPOCH_STEP} or more above the epoch of its last entry, which "
        "happens after a take-over or many failed elections"
    )
    advice = (
        f"if this lasts for a minute, {_VERIFY_FIRST_ADVICE}. This node has the latest log, so if "
        f"the directory is ok, start it with {describe_marker('take-over')}"
    )
    if unreachable_nodes := [node.url for node in members if not node.is_reachable]:
        advice = (
            f"start {' and '.join(unreachable_nodes)} and run this again, because a missing node "
            f"may have entries that the others lack. If that is impossible, and {advice}. Keep "
            "the missing nodes stopped until you have moved their data directories away"
        )
    return Diagnosis(best.url, text, advice)


def _diagnose_no_master(members: list[ProbedNode]) -> Diagnosis | None:
    """Return advice if failover is enabled and there is no master."""
    voters = [node for node in members if node.health.voting is not None]
    if not voters or any(node.is_master for node in members):
        return None
    url, voting = max(
        ((node.url, node.health.voting) for node in voters if node.health.voting is not None),
        key=lambda node: node[1].reachable,
    )
    missing = (voting.required or 0) - voting.reachable
    text = f"there is no master: {describe_voters(voting)}"
    if missing <= 0:
        reasons = [reason for node in voters for reason in _causes(node)[-1:]]
        advice = f"an election is in progress: try again shortly\n  {_MOVED_VOTER_ADVICE}"
        return Diagnosis(url, text, reasons[0] if reasons else advice)
    unreachable_nodes = [node for node in members if not node.is_reachable and node.listed.vote]
    urls = [node.url for node in unreachable_nodes]
    if len(urls) < missing:
        advice = _ISOLATED_VOTERS_ADVICE.format(voters[0].suggest("members"))
        return Diagnosis(url, text, f"{advice}\n  {_MOVED_VOTER_ADVICE}")
    nodes_to_start = " or ".join(urls) if missing == 1 else f"{missing} of {', '.join(urls)}"
    lines = "".join(node.start_command for node in unreachable_nodes)
    advice = f"start {nodes_to_start} again; reads continue meanwhile"
    if lines:  # The nodes of a local `replog up` have start commands, and do not move.
        return Diagnosis(url, text, advice + lines)
    return Diagnosis(url, text, f"{advice}\n  {_LOST_MAJORITY_ADVICE}\n  {_MOVED_VOTER_ADVICE}")


def _diagnose_no_log(members: list[ProbedNode]) -> Diagnosis | None:
    """Return advice if only empty nodes run, and they wait for others before they create a log."""
    missing = " and ".join(node.url for node in members if not node.is_reachable)
    has_master_or_log = any(node.is_master or node.health.log_id for node in members)
    if not missing or has_master_or_log:
        return None
    for node in members:
        if node.health.status == "no-master" and _causes(node):
            return Diagnosis(node.url, "this node has no log", "; ".join(node.health.reasons))
    advice = (
        f"start {missing}, which may have the only copy, and run this again. If every copy is "
        "lost, restore a backup. For an empty log instead, restart the node that has --role "
        "master without the lost nodes among its secondaries"
    )
    return Diagnosis(choose_reference_node(members).url, "no running node has a log", advice)


def _diagnose_nodes(members: list[ProbedNode]) -> list[Diagnosis]:
    master_urls = {reported_master_url(member) for member in members}
    closed_link_urls = {
        secondary.url
        for member in members
        for secondary in member.health.secondaries
        if secondary.link in CLOSED_LINK_STATES
    }
    lost = [
        member for member in members if not (member.is_reachable or member.is_healthy_for_peers)
    ]
    has_lost_master = any(member.url in master_urls for member in lost)
    findings: list[Diagnosis] = []
    for member in members:
        # Omit a node's "no-master" status if its cause, a failed master or a closed replication
        # link, is already reported.
        is_cause_reported = has_lost_master or member.url in closed_link_urls
        if member.health.status == "no-master" and is_cause_reported:
            continue
        findings += _diagnose_node(member, members, is_master=member.url in master_urls)
    masters = [member for member in members if member.is_master]
    findings += [
        Diagnosis(node.url, "this node is a second master", _second_master_advice(node, masters))
        for node in masters
        # With failover, the second master steps down automatically.
        if node is not choose_reference_node(masters) and node.health.voting is None
    ]
    return findings


def _second_master_advice(node: ProbedNode, masters: list[ProbedNode]) -> str:
    current = choose_reference_node(masters)
    if _have_different_logs([node, current]):
        # A take-over does not help, because no node follows the master of another log.
        return (
            f"{current.url} is the master of another log. After a restore, keep the restored log, "
            "and see docs/operations/troubleshooting.md#a-node-kept-its-old-log\n  Otherwise see "
            "docs/operations/troubleshooting.md#logs-have-diverged"
        )
    is_same_log = current.health.first_log_id == node.health.first_log_id
    is_successor = is_same_log and not current.is_deposed
    has_later_epoch = (current.health.epoch or 0) > (node.health.epoch or 0)
    if not (is_successor and has_later_epoch):
        return _ADVICE_BY_STATUS["superseded"]
    return (
        f"{current.url} has replaced this node. Stop this node, and move its directory away, which "
        "keeps any entries that only this node has. Then start this node as a secondary, and list "
        "this node in the master's --secondary"
    )


def _diagnose_node(
    member: ProbedNode, members: list[ProbedNode], *, is_master: bool
) -> Iterator[Diagnosis]:
    """Yield the problems of one node.

    `is_master` is the other nodes' view, because this node may be down.
    """
    url = member.url
    health = member.health
    if not member.is_reachable:
        yield _diagnose_unreached_node(member, members, is_master=is_master)
        return
    if health.status != "ok" and not health.damage:
        is_disconnected = health.status == "no-master" and health.voting is not None
        advice = _ADVICE_BY_STATUS.get(health.status, "check the node's log output")
        advice = "; ".join(_causes(member)) or (
            _NOT_CONNECTED_TO_MASTER_ADVICE.format(member.suggest("members"))
            if is_disconnected
            else advice
        )
        if health.status_detail == "copying":
            advice += ". Keep the other nodes running until this node has finished"
        yield Diagnosis(url, node_state(health), advice)
    is_diverged = any(
        secondary.url == url and secondary.link == "diverged"
        for node in members
        for secondary in node.health.secondaries
    )
    for damage in health.damage:
        yield Diagnosis(
            url,
            f"the log is damaged from entry {damage.first_id} on: {damage.segment} at byte "
            f"{damage.offset}: {damage.reason}",
            _DIVERGED_DAMAGE_ADVICE if is_diverged else _DAMAGE_ADVICE,
            is_damage=True,
            kind="damaged ranges",
        )
    # The reasons begin with the damage: one for each range, or one for all on a master.
    obstacles = health.reasons[1 if member.is_master else len(health.damage) :]
    if health.damage and obstacles and not is_diverged:
        yield Diagnosis(url, "the damage is not repaired yet", "\n  ".join(obstacles))
    if health.missing_id:
        yield Diagnosis(
            url,
            f"entries up to {health.missing_id} are missing on this node: reads begin with entry "
            f"{health.first_id}, and retries of the missing entries are not deduplicated",
            _missing_entries_advice(member, members),
            needs_no_action=True,
        )
    if health.trim_paused:
        yield _diagnose_paused_retention(member, health.trim_paused)
    if health.status not in DEPOSED_STATUSES:
        reachable = {node.url: node for node in members if node.is_reachable}
        damaged_urls = {node.url for node in members if node.health.damage}
        for secondary in health.secondaries:
            probed = reachable.get(secondary.url)
            if probed is None or not is_old_copy(health, probed.health):
                yield from _diagnose_secondary(secondary, probed, member, damaged_urls)


def _diagnose_unreached_node(
    member: ProbedNode, members: list[ProbedNode], *, is_master: bool
) -> Diagnosis:
    from replog.client.network.connections import is_unknown_ca

    url = member.url
    relayed = member.relayed
    if member.is_rejected:
        is_direct = any(
            node.is_reachable and node.health.url in {node.listed.url, node.listed.peer_url}
            for node in members
        )
        may_be_proxied = is_unknown_ca(member.reason) and not is_direct
        advice = PROXY_CA_ADVICE if may_be_proxied else _REJECTED_ADVICE
        return Diagnosis(url, f"cannot be used from here: {member.reason}", advice)
    text = f"cannot be reached from here: {member.reason}"
    remedy = f"run `{shell_command('doctor')}` on that node"
    if member.is_skipped:
        text = f"not checked: {member.reason}"
        remedy = f"run `{shell_command('doctor', url=url)}` on a trusted network, with REPLOG_TOKEN"
    if member.is_healthy_for_peers:
        advice = f"the cluster reports it as healthy. To check its log and setup too, {remedy}"
        return Diagnosis(url, text, advice, needs_no_action=True)
    if relayed is not None and relayed.status not in {None, "ok"}:
        advice = "; ".join(relayed.reasons or ()) or f"for details, {remedy}"
        text = f"{relayed.status}, according to the cluster ({text})"
        return Diagnosis(url, text, advice, is_damage=relayed.status == "damaged")
    if member.is_skipped:
        return Diagnosis(url, text, f"the cluster does not report it as healthy: {remedy}")
    advice = _DOWN_ADVICE_BY_IS_MASTER[is_master]
    may_be_lost = _may_predate_recovery(member, members)
    if member.is_unresponsive:
        advice = _UNRESPONSIVE_ADVICE
        if may_be_lost:
            advice += f". {_UNRESPONSIVE_AFTER_RECOVERY_ADVICE}"
    elif _is_followed(member, members):
        return Diagnosis(url, text, _FOLLOWED_MASTER_ADVICE)
    elif may_be_lost:
        advice = _DOWN_AFTER_RECOVERY_ADVICE
    return Diagnosis(url, f"unreachable: {member.reason}", advice + member.start_command)


def _may_predate_recovery(member: ProbedNode, members: list[ProbedNode]) -> bool:
    """Return whether this node's data may be from before a take-over or a restore."""
    has_returned = any(
        row.url == member.url and row.last_id is not None and row.link not in CLOSED_LINK_STATES
        for node in members
        for row in node.health.secondaries
    )
    if has_returned:
        return False
    if not member.listed.vote and _has_had_take_over(members):
        return True
    # A restored master knows a node only by its URL, until that node has joined the new log.
    return member.listed.node_id is None and any(map(is_restored, members))


def _has_had_take_over(members: list[ProbedNode]) -> bool:
    """Return whether the cluster has failover, and an epoch as high as a take-over makes it."""
    from replog.core.types import TAKE_OVER_EPOCH_STEP  # It is imported late, as above.

    epochs = (node.health.epoch or 0 for node in members if node.health.voting is not None)
    return max(epochs, default=0) >= TAKE_OVER_EPOCH_STEP


def _missing_entries_advice(member: ProbedNode, members: list[ProbedNode]) -> str:
    """Suggest a trim, which deletes on all nodes, only if no node may still have the entries."""
    first_id = member.health.first_id
    advice = "put their files back into segments/ and restart the node"
    if not any(node.is_active_master for node in members):  # A trim would be refused.
        return f"first follow the advice about the master. If they are still missing then, {advice}"
    for node in members:
        if node.is_reachable and node.health.last_id and node.health.first_id < first_id:
            return f"wait: this node copies the files that {node.url} has"
    if unreachable_urls := [node.url for node in members if not node.is_reachable]:
        return f"{advice}, or start {' and '.join(unreachable_urls)}, which may have them"
    trim = member.suggest("trim", to=first_id)
    return f"{advice}; the other nodes then copy them. To discard them instead: {trim}"


def _diagnose_paused_retention(member: ProbedNode, reason: str) -> Diagnosis:
    url = member.url
    code = member.health.trim_paused_code
    text = f"retention is paused: {reason}"
    if code == "segment-not-full":
        advice = "no action needed: entries are deleted once their file is complete"
        return Diagnosis(url, text, advice, needs_no_action=True)
    if code == "segment-not-expired":
        advice = (
            "only whole files are deleted. To remove these entries sooner, see "
            "docs/operations/retention.md#when-an-entry-expires"
        )
        return Diagnosis(url, reason, advice, needs_no_action=True)
    if code != "consumer":
        return Diagnosis(url, text, "fix the cause; the node retries every few seconds")
    if backup := _AWAITED_BACKUP.search(reason):
        deletion = offer_deletion(member, backup[1])
        advice = f"start or repair that backup, which can run even on full disks. {deletion}"
        return Diagnosis(url, text, advice)
    advice = _backup_prefix_advice(member) or (
        "start or repair that consumer or backup, which can run even on full disks. To give up its "
        "unprocessed entries instead, remove the consumer or backup from keep_for on all nodes"
    )
    return Diagnosis(url, text, advice)


def offer_deletion(member: ProbedNode, name: str) -> str:
    """Return the steps that retire the consumer or backup `name`."""
    command = member.suggest("consumers", "delete", name)
    if name in _names_in_keep_for(member):  # Retention would wait for the deleted consumer.
        steps = "remove it from keep_for on all nodes, restart them, and run"
    else:
        steps = "run"
    return f"If it is no longer needed, {steps}: {command}"


def _names_in_keep_for(member: ProbedNode) -> list[str]:
    return member.health.settings.get("keep_for", "").split(",")


def _backup_prefix_advice(member: ProbedNode) -> str | None:
    """Return the correction if `keep_for` names an existing backup without its prefix."""
    try:
        existing = {consumer.name for consumer in list_consumers(member)}
    except CommandError:
        return None
    corrections = [
        f"{BACKUP_CONSUMER_PREFIX}{name} instead of {name}"
        for name in _names_in_keep_for(member)
        if name not in existing and BACKUP_CONSUMER_PREFIX + name in existing
    ]
    if not corrections:
        return None
    return (
        f"if you mean the existing backup, write {' and '.join(corrections)} in keep_for on all "
        "nodes, and restart them"
    )


def _diagnose_secondary(
    secondary: replog.SecondaryStatus,
    probed: ProbedNode | None,
    master: ProbedNode,
    damaged_urls: set[str],
) -> Iterator[Diagnosis]:
    """Yield the problems that a master reports about one of its secondaries.

    `probed` is None if the secondary is unreachable from here.
    """
    url = secondary.url
    link = secondary.link or ""
    if link in _ADVICE_BY_LINK_STATE:
        problem = f": {secondary.problem.removeprefix(f'{link}: ')}" if secondary.problem else ""
        yield Diagnosis(
            url,
            f"its replication link to the master is {link}{problem}",
            _ADVICE_BY_LINK_STATE[link],
        )
    elif link != "streaming" and probed is not None:
        link_state = "still being set up" if link in HANDSHAKE_LINK_STATES else secondary.link
        text = f"the node responds, but its replication link to the master is {link_state}"
        advice = (
            "if this persists, check the network between the nodes, and the master's log output"
        )
        if damaged := sorted(damaged_urls & {url, master.url}):
            advice = f"the link waits for the repair of {' and '.join(damaged)}: see that advice"
        yield Diagnosis(url, text, advice)
    elif link == "streaming" and secondary.lag:
        advice = "it catches up automatically; run this command again to see the progress"
        if probed is not None and probed.health.status == "disk-full":
            advice = "it catches up once its disk has space"
        elif master.url in damaged_urls:
            advice = "it cannot catch up until the master's log is repaired"
        yield Diagnosis(
            url, f"{format_count(secondary.lag, 'entry')} behind", advice, needs_no_action=True
        )
    # A node dials the others only once it has an intact copy of the membership that lists them.
    state = None if probed is None else node_state(probed.health)
    if secondary.unreached and state not in {"copying", "disk-full", "damaged"}:
        text = f"this node cannot reach {', '.join(secondary.unreached)}"
        yield Diagnosis(url, text, _UNREACHABLE_PEER_ADVICE)
    if secondary.delay_s:
        advice = _delay_advice(master.endpoints, url if probed is None else probed.health.url)
        yield Diagnosis(
            url,
            f"replication is slowed by an injected delay of {format_duration(secondary.delay_s)}",
            advice,
        )


def _delay_advice(endpoints: Endpoints, url: str) -> str:
    """Return a curl command with this command's credentials, if curl can use them."""
    if needs_inline_ca(endpoints, url):
        return "to remove the delay, restart the node without the setting delay"
    words = ["curl", "-X", "PUT", "-d", """'{"seconds":0}'""", *curl_credentials(endpoints, url)]
    role = ", with the role admin" if endpoints.has_token else ""
    return f"to remove the delay{role}: {' '.join(words)} {url}/delay"
