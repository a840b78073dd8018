"""Ends a run: waits for the nodes to converge, stops them and records their disks."""

from __future__ import annotations

import json
import signal
from collections.abc import Collection
from pathlib import Path

import httpx2

from reliability.disks import held_on_disk
from reliability.harness import Counts, Violation
from reliability.history_check import assert_holds, assert_no_defects
from reliability.recording import Recording, RecordingClient
from tests.support.cluster import Cluster, Node, ProcessCluster, call, verify
from tests.support.waiting import wait_until

WITHIN_S = 60.0
"""Far beyond what nodes take to come right, on a machine that is busy with other things."""


def settle_and_judge(
    cluster: Cluster,
    recording: Recording,
    *,
    within_s: float = WITHIN_S,
    is_killed: bool = False,
    failed: Collection[str] = (),
) -> Counts:
    """Check a run after its faults have ended, and return its event counts.

    Every node must be running or starting, and no client may still append. The nodes must converge,
    accept an append at "all" and serve the log from the start. They are then stopped, their files
    are read and the recording is closed.

    Args:
        within_s: The time that the nodes have to converge.
        is_killed: Whether to stop the nodes with SIGKILL instead of SIGTERM.
        failed: The nodes whose disks were made to fail. Only they may have answered 500.

    Raises:
        AssertionError: A guarantee was violated, a client received a 500, or the nodes did not
            converge.
    """
    assert_no_defects(recording, [cluster.url(node) for node in failed])
    recording.fault("healed", within_s=within_s)
    settle(cluster, recording, within_s=within_s)
    for node in cluster.nodes:
        (cluster.kill if is_killed else cluster.stop)(node)
    note_disks(cluster, recording, "end")
    recording.close()
    judged = assert_holds(recording.path)
    verify(cluster)
    return {**recording.counts, **judged}


def settle(cluster: Cluster, recording: Recording, *, within_s: float = WITHIN_S) -> None:
    """Wait until all nodes show the same log, then append one entry and wait again."""
    client = RecordingClient(recording, 0, timeout_s=within_s)
    wait_equal(cluster, within_s=within_s)
    message = f"converged at {recording.now():.6f}"
    append = client.append([message], w=len(cluster.nodes))
    if append.outcome != "ok":
        raise Violation(f"an append failed after all faults ended: {append}\n{cluster.explain()}")
    wait_equal(cluster, within_s=within_s)
    for node in cluster.nodes:
        read = client.read(cluster.url(node))
        if not read.messages or read.messages[-1] != message:
            raise Violation(f"P5: {node} does not end with the entry {message!r}")
    client.close()


def wait_equal(cluster: Cluster, *, within_s: float = WITHIN_S) -> None:
    """Wait until every node is healthy and shows the same complete log."""

    def is_equal() -> bool:
        each = [_whole_head(cluster, node) for node in cluster.nodes]
        return each[0] is not None and len(set(each)) == 1

    wait_until(is_equal, "all nodes equal", deadline_s=within_s, explain=cluster.explain)


def _whole_head(cluster: Cluster, node: str) -> str | None:
    """Return the head hash of a node's log if the node is healthy and shows all of it."""
    try:
        health = json.loads(call("GET", f"{cluster.url(node)}/health", timeout_s=5).content)
    except httpx2.TransportError:
        return None
    is_whole = health["status"] == "ok" and health["committed_id"] == health["last_id"]
    return str(health["head"]) if is_whole else None


def note_disks(
    cluster: Cluster, recording: Recording, snapshot: str, *, is_torn: bool = False
) -> None:
    """Record the contents of every node's disk. No node may be running.

    Args:
        is_torn: the last thing that a node wrote may be there in part.
    """
    with cluster.directories() as directories:
        for node, directory in directories.items():
            held = held_on_disk(directory)
            if not (held.is_whole or is_torn):
                raise Violation(f"P2: {node} converged, but its log fails verification")
            recording.disk(snapshot, cluster.url(node), held.messages)


def look_at_disks(cluster: ProcessCluster, recording: Recording, snapshot: str) -> None:
    """Record the contents of all disks in the middle of a run, with the nodes suspended.

    An append acknowledged at `w` must be on `w` disks now. This cannot be checked at the end, when
    all nodes are equal.
    """
    nodes = cluster.node.values()
    for node in nodes:
        node.send(signal.SIGSTOP)
    try:
        wait_until(lambda: all(map(_is_stopped, nodes)), "every node is stopped")
        note_disks(cluster, recording, snapshot, is_torn=True)
    finally:
        for node in nodes:
            node.send(signal.SIGCONT)


def _is_stopped(node: Node) -> bool:
    stat = Path("/proc", str(node.pid), "stat")  # macOS has none, and stops at once
    return not stat.exists() or stat.read_text().rpartition(")")[2].split()[0] == "T"
