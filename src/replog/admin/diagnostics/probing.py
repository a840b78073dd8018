"""Finds the nodes of a cluster, and queries each one for its state."""

from __future__ import annotations

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

import replog
from replog.admin.consumers.consumer_state import fetch_consumers
from replog.admin.nodes.node_client import (
    Endpoints,
    NodeClient,
    NodeSkippedError,
    NodeUnreachableError,
    last_known_master_url,
)
from replog.admin.nodes.node_finder import NodeFinder, is_rejection
from replog.admin.nodes.node_health import (
    NOT_CHECKED_LABEL,
    UNREACHABLE_LABEL,
    current_master,
    node_state,
)
from replog.admin.nodes.node_reports import (
    ClusterNode,
    ClusterReport,
    ListedMember,
    MemberList,
)
from replog.common.exit_codes import CommandError, OutcomeUnknownError
from replog.core.errors import StorageError
from replog.server.defaults import DEFAULT_DATA_DIR

if TYPE_CHECKING:
    from replog.admin.nodes.health_report import HealthReport

PROBE_TIMEOUT_S = 3.0
RECONNECT_WAIT_S = 3.0
"""A node dials a lost peer again within 2 s, and reports the result with its next heartbeat."""
RECONNECT_POLL_INTERVAL_S = 0.2
HANDSHAKE_LINK_STATES = frozenset({"greeting", "proving", "cutting"})
_CONNECTING_LINK_STATES = HANDSHAKE_LINK_STATES | {"down"}
_ACTIVE_STATUSES = frozenset({"ok", "no-quorum", "disk-full", "disk-hangs", "out-of-files"})
"""The statuses of a master that accepts appends, or will once a temporary problem is fixed."""

DEPOSED_STATUSES = frozenset({"log-found-elsewhere", "superseded"})
"""The statuses of a master that may have been replaced.

Its reports about secondaries are ignored, because they may hold the correct log.
"""


@dataclass(frozen=True, slots=True)
class ProbedNode:
    """The result of querying one node of the cluster for its health.

    Attributes:
        url: the node's client URL, as the other nodes report it.
        listed: what the membership says about it.
        health: the node's own report, or the other nodes' view if it is unreachable.
        reason: why the node is unreachable.
        is_unresponsive: the connection was accepted, but no response came.
        is_rejected: the node is running, but its certificate or this command's token was rejected.
        is_skipped: this command may not send its credentials to the node.
        is_healthy_for_peers: the node was not reached, but the other nodes report it as healthy.
        relayed: what such a node has reported to the given node, if anything.
        start_command: the command that restarts the node, on its own line; "" if unknown.
    """

    endpoints: Endpoints
    url: str
    listed: ListedMember
    health: HealthReport
    reason: str = ""
    is_unresponsive: bool = False
    is_rejected: bool = False
    is_skipped: bool = False
    is_healthy_for_peers: bool = False
    relayed: ClusterNode | None = None
    start_command: str = ""

    def connect(self) -> NodeClient:
        return self.endpoints.node(self.health.url, PROBE_TIMEOUT_S)

    def suggest(self, name: str, *arguments: object, **options: object) -> str:
        """Like `Endpoints.suggest`, for the URL at which this command has reached the node."""
        return self.endpoints.suggest(name, *arguments, at=self.health.url, **options)

    def add_connection_options(self, advice: str) -> str:
        """Complete the commands in this node's own advice, since it cannot know the user's options.

        A command with the URL of another node is kept, because `--config` cannot select that node.
        """
        command = r"\breplog (members add \S+|tokens revoke \w+|consumers)"
        end = rf"(?:(?=`)| --url {re.escape(self.url)}$)"
        return re.sub(command + end, lambda found: self.suggest(*found[1].split()), advice)

    @property
    def node_id(self) -> str | None:
        return self.health.node_id or self.listed.node_id

    @property
    def is_reachable(self) -> bool:
        return self.health.body != b"null"

    @property
    def is_master(self) -> bool:
        """Whether the node itself reports that it is the master."""
        return self.is_reachable and self.health.role == "master"

    @property
    def is_active_master(self) -> bool:
        return self.is_master and self.health.status in _ACTIVE_STATUSES

    @property
    def is_deposed(self) -> bool:
        return self.is_master and self.health.status in DEPOSED_STATUSES


def probe_settled_cluster(node: NodeClient) -> list[ProbedNode]:
    """Like `probe_cluster`, but wait briefly while running nodes are not connected to each other.

    That is normal just after a restart or a change of master.
    """
    deadline = time.monotonic() + RECONNECT_WAIT_S
    while _is_reconnecting(members := probe_cluster(node)) and time.monotonic() < deadline:
        time.sleep(RECONNECT_POLL_INTERVAL_S)
    return members


def _is_reconnecting(members: list[ProbedNode]) -> bool:
    statuses = {member.url: member.health.status for member in members if member.is_reachable}
    for member in members:
        for row in member.health.secondaries:
            if row.unreached or (row.link in _CONNECTING_LINK_STATES and row.url in statuses):
                return True
            # The node was queried just before the master connected to it, or is copying the log.
            if row.link == "streaming" and statuses.get(row.url) == "no-master":
                return True
    return False


def probe_cluster(node: NodeClient) -> list[ProbedNode]:
    """Return every node of the cluster, starting with the master if it is known.

    Raises:
        CommandError: the given node is unreachable.
    """
    report = node.health()
    finder = NodeFinder(node.endpoints, node.url, PROBE_TIMEOUT_S)
    first_node = _at_own_url(finder, _reached_node(finder, node.url, report))
    probe = partial(_probe_node, finder)
    master = reported_master_url(first_node)
    known: dict[str, ProbedNode] = {}
    if master is not None and master != first_node.url:
        known[master] = probe(master, role="master")
    known[first_node.url] = first_node
    urls = [secondary.url for member in known.values() for secondary in member.health.secondaries]
    if not any(member.is_master for member in known.values()):
        # Without a live master, use the stored membership, although it may be outdated.
        urls += first_node.health.members
    others = [url for url in dict.fromkeys(urls) if url not in known]
    with ThreadPoolExecutor(max_workers=16) as pool:
        known |= {
            member.url: member
            for member in pool.map(probe, others)
            # Skip the first node if the others know it under a different URL.
            if not _is_alias(member, first_node)
        }
    return _add_peer_reports(list(known.values()), node, report.first_log_id)


def _at_own_url(finder: NodeFinder, node: ProbedNode) -> ProbedNode:
    """Return the given node as reached at its own URL, if it has another one that works.

    A load balancer would pass later requests to other nodes, and so hide a diverged log.
    """
    url = finder.members.distinct_url(node.listed)
    if node.listed.node_id is None or node.url in {url, node.listed.peer_url}:
        return node
    direct = _probe_node(finder, url)
    return direct if direct.is_reachable and direct.node_id == node.node_id else node


def _is_alias(node: ProbedNode, reached: ProbedNode) -> bool:
    """Return whether `node` is another URL of `reached`, rather than one that it has moved from."""
    is_same = node.node_id is not None and node.node_id == reached.node_id
    may_have_moved = node_state(reached.health) == "no-master"
    return is_same and (node.is_reachable or node.is_skipped or not may_have_moved)


def _add_peer_reports(
    members: list[ProbedNode], via: NodeClient, log_id: str | None
) -> list[ProbedNode]:
    """Complete the nodes that were not reached with what the other nodes know about them."""
    if all(member.is_reachable for member in members):
        return members
    cluster = ClusterReport()
    with suppress(CommandError):
        cluster = via.fetch("/cluster?last=0", ClusterReport)
    secondaries = {row.url: row for member in members for row in member.health.secondaries}
    commands = start_commands(log_id)

    def complete(member: ProbedNode) -> ProbedNode:
        if member.is_reachable or member.is_unresponsive or member.is_rejected:
            return member
        urls = {member.url, member.listed.url, member.listed.peer_url}
        relayed = next((row for row in cluster.nodes if row.url in urls), ClusterNode(member.url))
        if (row := secondaries.get(member.url)) is not None:
            is_connected = (row.health, row.link) == ("HEALTHY", "streaming")
        else:
            is_connected = member.listed.health == "HEALTHY" and relayed.link in {None, "streaming"}
        if member.is_skipped and relayed.is_down and not is_connected:
            health = _assumed_health(member.url, member.health.role, UNREACHABLE_LABEL)
            reason = "it refuses the connections of other nodes"
            member = replace(member, health=health, reason=reason, is_skipped=False)
        return replace(
            member,
            is_healthy_for_peers=is_connected and relayed.status in {None, "ok"},
            relayed=relayed,
            start_command=commands.get(member.url, ""),
        )

    return list(map(complete, members))


def start_commands(log_id: str | None) -> dict[str, str]:
    """Return each node's start command by URL, if a local `replog up` created this log."""
    from replog.server.data_directories import stored_cluster_plan

    with suppress(OSError, StorageError):  # The directory is missing or unreadable.
        names = os.listdir(DEFAULT_DATA_DIR)
        nodes = stored_cluster_plan(DEFAULT_DATA_DIR, names, log_id=log_id) if log_id else ()
        return {node.url: f"\n    {node.shell_command()}" for node in nodes}
    return {}


def _reached_node(finder: NodeFinder, url: str, report: HealthReport) -> ProbedNode:
    listed = finder.members.find(report.node_id) or finder.member(url)
    return ProbedNode(finder.endpoints, url, listed, report)


def _assumed_health(url: str, role: str, status: str) -> HealthReport:
    """Return the report that stands for a node that was not reached."""
    from replog.admin.nodes.health_report import HealthReport

    return HealthReport(url=url, role=role, status=status)


def _probe_node(finder: NodeFinder, url: str, role: str = "secondary") -> ProbedNode:
    """Query the health of the node at `url`. `role` is reported if the node does not respond."""
    failed = partial(ProbedNode, finder.endpoints, url, finder.member(url))
    unreachable = _assumed_health(url, role, UNREACHABLE_LABEL)
    try:
        return _reached_node(finder, url, finder.fetch(url))
    except NodeSkippedError as error:
        unknown = _assumed_health(url, role, NOT_CHECKED_LABEL)
        return failed(unknown, reason=error.reason, is_skipped=True)
    except OutcomeUnknownError:
        reason = "it accepted the connection but did not respond"
        return failed(unreachable, reason=reason, is_unresponsive=True)
    except CommandError as error:
        reason = error.reason if isinstance(error, NodeUnreachableError) else str(error)
        return failed(unreachable, reason=reason, is_rejected=is_rejection(error))


def find_active_master(url: str) -> str | None:
    """Return the URL of an active master in the cluster of the node at `url`, if any."""
    try:
        with Endpoints(url).node(url, timeout_s=PROBE_TIMEOUT_S) as node:
            return next(
                (member.url for member in probe_cluster(node) if member.is_active_master), None
            )
    except CommandError:
        return None  # The caller's next request reports the error.


def choose_reference_node(members: list[ProbedNode]) -> ProbedNode:
    """Return the node to compare the others with: a master, or else the most up-to-date node.

    A replaced master ranks last, because its log would make the correct copies look wrong. For the
    same reason, a diverged secondary ranks below the others.
    """
    return max(
        members,
        key=lambda node: (
            node.is_reachable, not node.is_deposed, node.is_master,
            (node.health.epoch or 0) if node.is_master else 0,
            node_state(node.health) != "diverged", node.health.committed_id,
        ),
    )  # fmt: skip


def fetch_first_recent_id(member: ProbedNode, age: str) -> int | None:
    """Return the id before which all entries are older than `age`, or None if that is unknown.

    The token may not permit reads.
    """
    from replog.client.clients import run_blocking
    from replog.client.consumer.source import parse_start, resolve_start

    with suppress(CommandError), member.connect() as node:
        start = parse_start(age, "age")
        return run_blocking(resolve_start(node.client.calls.retrier, start, "age", None))
    return None


def is_restored(member: ProbedNode) -> bool:
    """Return whether the log is known to be a restored one."""
    from replog.admin.nodes.origins import fetch_origins  # It would slow down `replog --help`.

    if not member.is_master:
        return False  # The request would wait for a master, and delay the report of an outage.
    try:
        with member.connect() as node:
            log = fetch_origins(node)
    except CommandError, replog.ClientError:
        return False
    oldest_log_id = next(iter(log.origins), log.log_id)
    return oldest_log_id != member.health.first_log_id  # A take-over keeps the first id.


def list_consumers(member: ProbedNode) -> list[replog.Consumer]:
    """Return the consumers at `member`. Raises: CommandError."""
    with member.connect() as node:
        return fetch_consumers(node)


def fetch_membership(member: ProbedNode) -> MemberList:
    """Return the membership at `member`, which is empty if the request fails."""
    return NodeFinder(member.endpoints, member.health.url, PROBE_TIMEOUT_S).members


def reported_master_url(member: ProbedNode) -> str | None:
    if member.is_master:
        return member.url
    if member.health.voting is not None:
        master = current_master(member.health)
        return None if master is None else master.url
    return last_known_master_url(member.health)
