"""`python -m benchmarks.workloads` measures reads, streams, bulk appends and degraded clusters.

Each result is the median of several rounds after a warm-up. Cases that are compared take turns.
"""

from __future__ import annotations

import argparse
import itertools
import random
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import uvloop

from benchmarks.events import dumped_events, events, next_request, old_log
from benchmarks.large_log import DEADLINE_S, MESSAGE, fill, last_id, start
from benchmarks.load import closed_loop
from benchmarks.nodes import benchmark_cluster, check_master_unchanged, running_cluster
from benchmarks.report import summarize, table
from benchmarks.subscriber_load import SubscriberLoad
from benchmarks.subscribers import append_paced, percentile
from replog import Client
from tests.support.cluster import S1, S2, Node, call, wait_live
from tests.support.waiting import wait_until

CLIENTS = 32
BATCH_ENTRIES = 1_000

Samples = Iterator[tuple[str, float]]
"""The description and the value of each measurement. A description repeats in every round."""


def random_reads(directory: Path, options: argparse.Namespace) -> Samples:
    entries = options.entries // 100
    ids = random.Random(1).choices(range(1, entries + 1), k=20_000)  # noqa: S311 - repeatable
    paths = {"reads by id": "/logs/{}", "pages of 100": "/logs?from={}&limit=100"}
    with benchmark_cluster(directory, secondaries=0) as cluster:
        old_log(entries).write(cluster.master.data)
        start(cluster.master, until="/topics?limit=1")
        for _, (name, path) in itertools.product(range(options.rounds), paths.items()):
            template = f"GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n"
            requests = itertools.cycle([template.format(entry_id).encode() for entry_id in ids])
            rate = _per_second(cluster.master, requests.__next__, seconds=options.seconds)
            yield f"{name} among {entries:,} entries, requests/s", rate


def stream_delay(directory: Path, options: argparse.Namespace) -> Samples:
    """Measure the time from sending an append until a subscriber of a secondary receives it."""
    with running_cluster(directory) as cluster:
        port = cluster.master.port
        uvloop.run(append_paced(port, rate=100, seconds=options.seconds / 4))
        for _ in range(options.rounds):
            with SubscriberLoad(cluster.node[S1].port, 1) as subscriber:
                appends = uvloop.run(append_paced(port, rate=100, seconds=2 * options.seconds))
                (arrivals,) = subscriber.collect(last_id=max(appends.sent_at))
            delays_us = sorted(
                1e6 * (arrival.at - appends.sent_at[entry_id])
                for arrival in arrivals
                for entry_id in arrival.ids
            )
            if len(delays_us) != len(appends.sent_at):
                raise SystemExit(f"{len(delays_us)} of {len(appends.sent_at)} entries arrived")
            for percent in (50, 99):
                yield f"append to subscriber, p{percent} µs", percentile(delays_us, percent)


def dumped_bulk(directory: Path, options: argparse.Namespace) -> Samples:
    """Measure `append_many` with the usual events, and with events that `json.dumps` wrote."""
    sources = {"compact ASCII": map(bytes.decode, events()), "json.dumps": dumped_events()}
    batches = {name: [*itertools.islice(one, BATCH_ENTRIES)] for name, one in sources.items()}
    with running_cluster(directory) as cluster, Client(cluster.master.url, token="") as client:

        def per_second(batch: list[str], seconds: float) -> float:
            started, entries = time.perf_counter(), 0
            while (elapsed_s := time.perf_counter() - started) < seconds:
                client.append_many(batch, w="majority")
                entries += len(batch)
            return entries / elapsed_s

        for _, (name, batch) in itertools.product(range(options.rounds), batches.items()):
            per_second(batch, options.seconds / 4)
            yield f"{name} events in bulk, entries/s", per_second(batch, options.seconds)


def stopped_secondary(directory: Path, options: argparse.Namespace) -> Samples:
    with running_cluster(directory) as cluster:
        for _ in range(options.rounds):
            rate = _per_second(cluster.master, next_request, seconds=options.seconds)
            yield "all nodes up, appends/s", rate
            cluster.stop(S2)
            rate = _per_second(cluster.master, next_request, seconds=options.seconds)
            yield "one secondary stopped, appends/s", rate
            cluster.start(S2)
            wait_live(cluster, S2)
            # An append at w=all returns only when the secondary has caught up.
            response = call("POST", f"{cluster.master.url}/logs?w=all", body='{"message":""}')
            if response.status_code != 200:
                raise SystemExit(f"the secondary did not catch up: {response.text}")


def long_log(directory: Path, options: argparse.Namespace) -> Samples:
    """Measure appends to a long log, and to one with a thousandth of its entries."""
    with ExitStack() as stack:
        clusters = {}
        for entries in (options.entries // 1_000, options.entries):
            (directory / str(entries)).mkdir()
            cluster = stack.enter_context(benchmark_cluster(directory / str(entries)))
            fill(cluster.master.data, entries=entries, batch_entries=BATCH_ENTRIES, message=MESSAGE)
            start(cluster.master, until="/livez")
            for name in (S1, S2):
                _catch_up(cluster.node[name], entries)
            cluster.wait_voting()
            clusters[entries] = cluster
        for _, (entries, cluster) in itertools.product(range(options.rounds), clusters.items()):
            rate = _per_second(cluster.master, next_request, seconds=options.seconds)
            check_master_unchanged(cluster)
            yield f"log of {entries:,} entries, appends/s", rate


def _catch_up(node: Node, entries: int) -> None:
    node.start()
    wait_until(lambda: last_id(node) == entries, f"{node.name} catches up", deadline_s=DEADLINE_S)


def _per_second(node: Node, request: Callable[[], bytes], *, seconds: float) -> float:
    """Send requests for a warm-up and then for `seconds`, and return the rate."""
    for duration_s in (seconds / 4, seconds):
        result = uvloop.run(
            closed_loop(
                "127.0.0.1",
                node.port,
                clients=CLIENTS,
                seconds=duration_s,
                next_request=request,
            )
        )
        if result.failures:
            raise SystemExit(f"requests failed, the first with {result.first_failure[:500]!r}")
    return result.per_second


WORKLOADS = {
    "random-reads": random_reads,
    "stream-delay": stream_delay,
    "dumped-bulk": dumped_bulk,
    "stopped-secondary": stopped_secondary,
    "long-log": long_log,
}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.workloads", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS), help="default: all")
    add("--rounds", type=int, default=3, help="default: %(default)s")
    add("--seconds", type=float, default=2.5, help="per measurement (default: %(default)s)")
    add("--entries", type=int, default=10_000_000, help="in the long log; reads use a hundredth")
    options = parser.parse_args(arguments)
    if options.rounds < 1 or not options.seconds > 0 or options.entries < 1_000:
        parser.error("--rounds and --seconds must be positive, and --entries at least 1000")
    for name in options.only:
        samples = defaultdict(list)
        with tempfile.TemporaryDirectory(prefix="replog-workloads-") as directory:
            for description, value in WORKLOADS[name](Path(directory), options):
                samples[description].append(value)
        rows = [[description, summarize(values).text()] for description, values in samples.items()]
        print(table(name, ["", "median (range)"], rows), flush=True)


if __name__ == "__main__":
    main()
