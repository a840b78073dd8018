"""Measures bulk appends, replays and disk use. `bulk_clients` has the clients."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from dataclasses import dataclass

from benchmarks.peers import ROOT, BenchmarkError
from benchmarks.peers.bulk_clients import METHODS, Work
from benchmarks.peers.clusters import CATCH_UP_S, Cluster
from benchmarks.peers.processes import cpu_s

CLIENT_TIMEOUT_S = 600.0


@dataclass(frozen=True, slots=True)
class BulkSample:
    """The result of one measurement. The CPU times are per entry, and cover all three nodes."""

    per_second: float
    client_cpu_us: float
    server_cpu_us: float


def fill(cluster: Cluster, entries: int) -> float:
    """Store the entries that replays read in an empty cluster. Return its disk bytes per entry."""
    measure_bulk(cluster, cluster.bulk_methods[0], entries)
    cluster.settle()
    return cluster.disk_bytes() / entries


def measure_bulk(cluster: Cluster, method: str, entries: int) -> BulkSample:
    """Append or replay `entries` entries at the leader, from a new process.

    Raises:
        BenchmarkError: The client failed, or the cluster did not store exactly its appends.
    """
    port = cluster.leader_port()
    stored_before = cluster.stored(port)
    pids = cluster.processes.pids()
    cpu_before_s = sum(cpu_s(pids, with_exited_children=True).values())
    times = _run_client(method, port, entries)
    time.sleep(CATCH_UP_S)
    # PostgreSQL serves the client from a new process, which has exited by now.
    used_s = sum(cpu_s(pids, with_exited_children=True).values()) - cpu_before_s
    stored = cluster.stored(port) - stored_before
    confirmed = entries if METHODS[method].work is Work.APPEND else 0
    if stored != confirmed:
        raise BenchmarkError(f"{confirmed} appends were confirmed, but {stored} were stored")
    return BulkSample(
        entries / times["elapsed_s"], 1e6 * times["cpu_s"] / entries, 1e6 * used_s / entries
    )


def _run_client(method: str, port: int, entries: int) -> dict[str, float]:
    module = "benchmarks.peers.bulk_clients"
    try:
        process = subprocess.run(
            [sys.executable, "-m", module, method, str(port), str(entries)],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=CLIENT_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise BenchmarkError(f"{method} did not finish in {CLIENT_TIMEOUT_S:g} s") from error
    if process.returncode:
        raise BenchmarkError(f"{method} failed: {process.stderr.strip()[-1000:]}")
    return json.loads(process.stdout)
