"""`python -m benchmarks.indexed_appends` measures what the field index adds to an append.

Each run starts the deployed cluster of `benchmarks.sizing`. In one run of each pair, every node is
first searched by a field, which makes it maintain the index.
"""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

import uvloop

from benchmarks import nodes
from benchmarks.load import closed_loop
from benchmarks.peers.processes import cpu_s
from benchmarks.report import markdown_table, two_digits
from benchmarks.sizing import application_requests, deployed_cluster
from tests.support.joined_cluster import JoinedCluster
from tests.support.waiting import wait_until

CLIENTS = 32
OLD_ENTRIES = 20_000
"""This fills a segment, which the first search needs to start the index."""
INDEX_DEADLINE_S = 600.0


@dataclass(frozen=True, slots=True)
class AppendCost:
    per_second: float
    cpu_us: float
    """The CPU time of all nodes for one append, including the indexing that follows the load."""


def _has_current_index(cluster: JoinedCluster, node: str) -> bool:
    text = cluster.request(node, "GET", "/metrics").text
    gauges = dict(re.findall(r"(?m)^replog_field_index_(\w+) (.+)", text))
    return float(gauges["entries"]) > 0 and float(gauges["pending_entries"]) == 0


def _wait_for_indexes(cluster: JoinedCluster) -> None:
    def are_current() -> bool:
        return all(_has_current_index(cluster, node) for node in cluster.node)

    wait_until(are_current, "the indexes are built", deadline_s=INDEX_DEADLINE_S, poll_interval_s=1)


def measure(seconds: float, *, has_index: bool) -> AppendCost:
    with deployed_cluster(OLD_ENTRIES) as cluster:
        if has_index:
            for node in cluster.node:
                cluster.request(node, "GET", "/logs?where=user.id=42").raise_for_status()
            _wait_for_indexes(cluster)
        master = cluster.current_master()
        pids = [node.pid for node in cluster.node.values()]
        token = cluster.create_token("shop", "append")["REPLOG_TOKEN"]
        cpu_before_s = {}
        load = closed_loop(
            master.host,
            master.port,
            next_request=application_requests(token).__next__,
            tls=cluster.tls,
            clients=CLIENTS,
            seconds=seconds,
            on_connected=lambda: cpu_before_s.update(cpu_s(pids)),
        )
        result = uvloop.run(load)
        if result.failures:
            raise SystemExit(f"appends failed, the first with {result.first_failure[:500]!r}")
        if cluster.current_master() is not master:
            raise SystemExit(nodes.MASTER_MOVED)
        if has_index:
            _wait_for_indexes(cluster)
        used_s = sum(cpu_s(pids).values()) - sum(cpu_before_s.values())
    return AppendCost(result.per_second, 1e6 * used_s / len(result.latencies_s))


def _row(title: str, costs: list[AppendCost]) -> list[str]:
    per_second = median(cost.per_second for cost in costs)
    cpu_us = median(cost.cpu_us for cost in costs)
    return [title, two_digits(per_second), two_digits(cpu_us)]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.indexed_appends", description=__doc__
    )
    parser.add_argument("--pairs", type=int, default=3, help="the number of pairs of runs")
    parser.add_argument("--seconds", type=float, default=30, help="the duration of each load")
    options = parser.parse_args(arguments)
    if options.pairs < 1 or not 0 < options.seconds < math.inf:
        parser.error("--pairs and --seconds must be positive numbers")
    plain = []
    indexed = []
    for _ in range(options.pairs):
        plain.append(measure(options.seconds, has_index=False))
        indexed.append(measure(options.seconds, has_index=True))
    header = ["Field index", "Appends/s", "CPU time per append, all nodes, µs"]
    print(markdown_table(header, [_row("None", plain), _row("On every node", indexed)]))


if __name__ == "__main__":
    main()
