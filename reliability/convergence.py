"""Ends a run: waits for the nodes to converge, stops them and records their disks."""

from __future__ import annotations

import json
import signal
from collections.abc import Collection
from pathlib import Path

import httpx2

from reliability.disks import read_disk
from reliability.harness import Counts, Violation
from reliability.history_check import assert_guarantees_hold, assert_no_defects
from reliability.recording import Recording, RecordingClient
from tests.support.cluster import Cluster, Node, ProcessCluster, call, verify
from tests.support.waiting import wait_until

CONVERGENCE_TIMEOUT_S = 60.0
"""The default time for the nodes to converge, with a wide margin for a busy machine."""


def converge_and_check(
    cluster: Cluster,
    recording: Recording,
    *,
    within_s: float = CONVERGENCE_TIMEOUT_S,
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
    record_disks(cluster, recording, "end")
    recording.close()
    checked_counts = assert_guarantees_hold(recording.path)
    verify(cluster)
    return {**recording.counts, **checked_counts}


def settle(
    cluster: Cluster, recording: Recording, *, within_s: float = CONVERGENCE_TIMEOUT_S
) -> None:
    """Wait until all nodes have the same log, then check that one more append reaches them all."""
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


def wait_equal(cluster: Cluster, *, within_s: float = CONVERGENCE_TIMEOUT_S) -> None:
    """Wait until every node is healthy and has committed the same complete log."""

    def is_equal() -> bool:
        heads = [_committed_head(cluster, node) for node in cluster.nodes]
        return heads[0] is not None and len(set(heads)) == 1

    wait_until(is_equal, "all nodes equal", deadline_s=within_s, explain=cluster.explain)


def _committed_head(cluster: Cluster, node: str) -> str | None:
    """Return a node's head hash if it is healthy and its whole log is committed, else None."""
    try:
        health = json.loads(call("GET", f"{cluster.url(node)}/health", timeout_s=5).content)
    except httpx2.TransportError:
        return None
    is_ready = health["status"] == "ok" and health["committed_id"] == health["last_id"]
    return str(health["head"]) if is_ready else None


def record_disks(
    cluster: Cluster, recording: Recording, snapshot: str, *, is_torn: bool = False
) -> None:
    """Record the contents of every node's disk. Every node must be down or suspended.

    Args:
        is_torn: Whether a log may end with a partly written batch.
    """
    with cluster.directories() as directories:
        for node, directory in directories.items():
            contents = read_disk(directory)
            if not (contents.is_intact or is_torn):
                raise Violation(f"P2: {node} converged, but its log fails verification")
            recording.disk(snapshot, cluster.url(node), contents.messages)


def snapshot_disks(cluster: ProcessCluster, recording: Recording, snapshot: str) -> None:
    """Record the contents of all disks in the middle of a run, with the nodes suspended.

    An append acknowledged at `w` must be on `w` disks now. This cannot be checked at the end, when
    all nodes are equal.
    """
    nodes = cluster.node.values()
    for node in nodes:
        node.send(signal.SIGSTOP)
    try:
        wait_until(lambda: all(map(_is_stopped, nodes)), "every node is stopped")
        record_disks(cluster, recording, snapshot, is_torn=True)
    finally:
        for node in nodes:
            node.send(signal.SIGCONT)


def _is_stopped(node: Node) -> bool:
    stat = Path(
        "/proc", str(node.pid), "stat"
    )  # macOS has no /proc, so assume that the node has stopped
    return not stat.exists() or stat.read_text().rpartition(")")[2].split()[0] == "T"
