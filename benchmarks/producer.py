"""Entries per second through a `Producer` of the Python client, at `w=majority`.

The client's CPU time is reported too, because it shares the machine with the nodes.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.nodes import running_cluster
from benchmarks.report import Summary, summarize, table
from replog.client import Client, Producer


@dataclass(frozen=True, slots=True)
class ProducerReport:
    """The results for rounds of `entries` entries.

    Attributes:
        client_cpu_us: The producing process's CPU time per entry.
    """

    entries: int
    message_bytes: int
    per_second: Summary
    client_cpu_us: Summary

    def text(self) -> str:
        rows = [
            ["entries/s", self.per_second.text()],
            ["CPU of the client, µs per entry", self.client_cpu_us.text(2)],
        ]
        title = (
            f"A producer, {self.entries:,} entries of {self.message_bytes} bytes per round, "
            "three nodes, failover, w=majority"
        )
        return table(title, ["", "median (spread)"], rows)


@dataclass(frozen=True, slots=True)
class ProducerRound:
    """The duration of one round. The CPU time is that of this process, which is otherwise idle."""

    elapsed_s: float
    cpu_s: float


def measure_producer(directory: Path, *, entries: int, rounds: int, message: str) -> ProducerReport:
    with running_cluster(directory) as cluster, Client(cluster.urls) as client:
        client.append(message)  # connect and discover the master first
        produce(client, entries // 4, message)
        results = [produce(client, entries, message) for _ in range(rounds)]
    return ProducerReport(
        entries=entries,
        message_bytes=len(message.encode()),
        per_second=summarize([entries / result.elapsed_s for result in results]),
        client_cpu_us=summarize([1e6 * result.cpu_s / entries for result in results]),
    )


def produce(client: Client, entries: int, message: str) -> ProducerRound:
    """Append, and wait until the last entry is acknowledged."""
    started, cpu_before = time.perf_counter(), time.process_time()
    with Producer(client) as producer:
        for _ in range(entries):
            producer.append(message)
    return ProducerRound(time.perf_counter() - started, time.process_time() - cpu_before)
