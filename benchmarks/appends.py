"""Append throughput and latency at `w=majority`, on three nodes with failover.

The rounds cycle through the client counts, so that a slow period affects all of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import uvloop

from benchmarks.events import next_request
from benchmarks.load import Round, closed_loop
from benchmarks.nodes import running_cluster
from benchmarks.report import Summary, summarize, table
from tests.support.cluster import ProcessCluster


@dataclass(frozen=True, slots=True)
class AppendResult:
    """The results for one number of clients."""

    clients: int
    per_second: Summary
    p50_ms: Summary
    p99_ms: Summary


@dataclass(frozen=True, slots=True)
class AppendReport:
    appends: list[AppendResult]
    entries: int
    memory_mb_before: dict[str, float]
    memory_mb_after: dict[str, float]

    def text(self) -> str:
        rows = [
            [
                str(result.clients),
                result.per_second.text(),
                result.p50_ms.text(2),
                result.p99_ms.text(2),
            ]
            for result in self.appends
        ]
        header = ["clients", "appends/s", "p50 ms", "p99 ms"]
        appends = table("Appends of 1 KB events, three nodes, failover, w=majority", header, rows)
        return appends + memory_table(
            f"Resident memory, MB, before and after these {self.entries:,} appends",
            self.memory_mb_before,
            self.memory_mb_after,
        )


def memory_table(title: str, before: dict[str, float], after: dict[str, float]) -> str:
    rows = [[node, f"{before[node]:.1f}", f"{after[node]:.1f}"] for node in before]
    return "\n" + table(title, ["node", "before", "after"], rows)


def memory_mb(cluster: ProcessCluster) -> dict[str, float]:
    return {name: cluster.node[name].memory_bytes() / 1e6 for name in cluster.nodes}


def measure_appends(
    directory: Path, *, clients: Sequence[int], rounds: int, seconds: float
) -> AppendReport:
    results: dict[int, list[Round]] = {count: [] for count in clients}
    with running_cluster(directory) as cluster:
        port = cluster.master.port
        before = memory_mb(cluster)

        def run_round(count: int, duration_s: float) -> Round:
            result = uvloop.run(
                closed_loop(
                    "127.0.0.1", port, clients=count, seconds=duration_s, next_request=next_request
                )
            )
            if result.failures or not result.latencies_s:
                raise SystemExit(
                    f"{result.failures} of the appends of {count} clients failed\n"
                    f"{cluster.explain()}"
                )
            return result

        for count in clients:
            run_round(count, seconds / 4)
        for _ in range(rounds):
            for count in clients:
                results[count].append(run_round(count, seconds))
        after = memory_mb(cluster)
    appends = [
        AppendResult(
            clients=count,
            per_second=summarize([result.per_second for result in count_rounds]),
            p50_ms=summarize([result.percentile_ms(50) for result in count_rounds]),
            p99_ms=summarize([result.percentile_ms(99) for result in count_rounds]),
        )
        for count, count_rounds in results.items()
    ]
    entries = sum(
        len(result.latencies_s) for count_rounds in results.values() for result in count_rounds
    )
    return AppendReport(appends, entries, before, after)
