"""Row 4: short writes that store only the first bytes of a batch, for every length.

RLIMIT_FSIZE is set on the running node. The write that reaches the limit is short, and the next one
fails with EFBIG. strace could only fake the return value.
"""

from __future__ import annotations

import resource
from collections import Counter
from pathlib import Path

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check
from reliability.harness import NOT_REACHED, Counts, Violation, mode_of
from reliability.recording import RecordingClient
from tests.support.cluster import Node
from tests.support.waiting import wait_until

VICTIMS = ("master", "secondary")
LENGTHS = 10
"""The number of write lengths that one case tries."""

BATCH_BYTES_MAX = 400
"""More than the size of a batch with one short message, so the longest writes succeed."""

CASES = len(VICTIMS) * BATCH_BYTES_MAX // LENGTHS
WHOLE_WRITES = "whole writes"
_FIRST_BYTES = 200_000
"""The size of the first entry, which makes the segment the only file near the limit."""


def run_case(case: int, directory: Path) -> Counts:
    """Cut one node's writes short at each of `LENGTHS` consecutive lengths."""
    group, victim_index = divmod(case, len(VICTIMS))
    counts: Counter[str] = Counter()
    with (
        HarnessCluster(directory, mode_of(case), has_small_segments=False) as cluster,
        cluster.record() as recording,
    ):
        cluster.start_all()
        client = RecordingClient(recording, 1, timeout_s=20)
        client.append(["x" * _FIRST_BYTES], w=3)
        for length in range(group * LENGTHS, (group + 1) * LENGTHS):
            roles = cluster.by_role()
            recording.writable_nodes = [cluster.url(roles[0])]
            node = cluster.node[roles[victim_index]]
            counts.update(_cut_short(node, VICTIMS[victim_index], length, client))
        client.close()
        counts.update(converge_and_check(cluster, recording))
    if counts[WHOLE_WRITES]:
        counts[NOT_REACHED] = 1
    return counts


def _cut_short(node: Node, role: str, length: int, client: RecordingClient) -> Counts:
    """Limit the node to writing `length` bytes of a batch, then lift the limit."""
    before = _segment(node)
    _limit(node, len(before) + length)
    concern, timeout = (1, None) if role == "master" else (3, 0.5)
    append = client.append([f"of which {length:03} bytes fit"], w=concern, timeout=timeout)
    is_complete = append.outcome == "ok"
    if not is_complete:
        wait_until(lambda: _segment(node) == before, "the partial write is rolled back")
        expected = "refused" if role == "master" else "pending"
        if append.outcome != expected:
            raise Violation(f"P3: with room for {length} bytes on {node.name}: {append}")
    elif len(_segment(node)) > len(before) + length:
        raise Violation(f"P2: {append} with room for {length} bytes on {node.name}")
    _limit(node, resource.RLIM_INFINITY)
    wait_until(
        lambda: _accepts_an_append(client), "appends are accepted again", explain=node.output
    )
    if not node.is_running:
        raise Violation(f"{node.name} exited after a short write\n{node.output()}")
    return {WHOLE_WRITES if is_complete else f"writes cut short on the {role}": 1}


def _accepts_an_append(client: RecordingClient) -> bool:
    message = f"taken at {client.recording.now():.6f}"
    return client.append([message], w=3, timeout=10).outcome == "ok"


def _limit(node: Node, size: int) -> None:
    resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))


def _segment(node: Node) -> bytes:
    [path] = node.segment_files()
    return path.read_bytes()
