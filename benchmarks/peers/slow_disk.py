"""Simulates a slow disk with strace, and checks that the delay reaches a system's appends."""

from __future__ import annotations

import re
from collections import Counter

from benchmarks.peers import BenchmarkError
from benchmarks.peers.clusters import Cluster
from benchmarks.peers.load import measure

DELAY_MS = 2
_CHECK_S = 1.0
_TRACE = "syncs.trace"
_SYNCS = "fsync,fdatasync"
_THREAD_STARTS = "set_robust_list,sigaltstack"
"""Despite `--seccomp-bpf`, strace stops a new thread at every call until it makes a traced one.

A thread that never syncs would stay slow, so we also trace a call with which glibc or Go starts it.
"""

TRACED = (
    *("--seccomp-bpf", "-f", "-qq", "-y", "-z", "-A", "-o", _TRACE),
    *("-e", "signal=none", "-e", f"trace={_SYNCS},{_THREAD_STARTS}"),
)
"""With these options, strace records the syncs of all threads and child processes."""
DELAYED = (*TRACED, "-e", f"inject={_SYNCS}:delay_exit={1000 * DELAY_MS}")


def check_delay(cluster: Cluster) -> float:
    """Return the number of delayed syncs per append of one client, summed over all nodes.

    One client's appends cannot share a sync, so a majority needs at least two for each.

    Raises:
        BenchmarkError: A node syncs in another way, or appends do not wait for the delay.
    """
    port = cluster.leader_port()
    with (cluster.processes.directory / _TRACE).open() as trace:
        trace.read()  # the syncs of the startup do not count
        stored_before = cluster.stored(port)
        sample = measure(cluster, clients=1, seconds=_CHECK_S)
        appends = cluster.stored(port) - stored_before
        parent = re.escape(cluster.data_directory.name)
        by_node = Counter(re.findall(rf"sync\(.*/{parent}/([^/>]+)/.*\(DELAYED\)", trace.read()))
    if len(by_node) < 3 or by_node.total() < 2 * appends:
        raise BenchmarkError(
            f"{appends} appends caused only {by_node.total()} delayed syncs on {len(by_node)} of 3 "
            "nodes. The system may use O_SYNC, msync or io_uring, which are not delayed."
        )
    if sample.p50_ms < DELAY_MS:
        raise BenchmarkError(
            f"the median append took {sample.p50_ms:.2f} ms, so it did not wait for a delayed sync"
        )
    return by_node.total() / appends
