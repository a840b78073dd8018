"""`python -m benchmarks.outbox_latency` compares the relay's poll intervals.

It gives the idle cost, and the time from a commit in PostgreSQL through three nodes to a webhook.
"""

from __future__ import annotations

import argparse
import json
import random
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import SimpleQueue
from statistics import median, quantiles
from tempfile import TemporaryDirectory

import psycopg

from benchmarks.nodes import benchmark_cluster
from benchmarks.outbox import MESSAGE, IdleCost, measure_idle, open_source, running
from benchmarks.report import markdown_table, two_digits
from tests.support.launching import ROOT
from tests.support.waiting import DEADLINE_S

INTERVALS = ("100ms", "10ms")
EVENTS_PER_S = 10


@dataclass(frozen=True)
class Arrival:
    topic: str
    at: float


@dataclass(frozen=True)
class Round:
    latencies_ms: list[float]
    idle: IdleCost


@contextmanager
def receiving(arrivals: SimpleQueue[Arrival]) -> Iterator[str]:
    """Run a receiver of webhooks, and yield its URL."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            entry = json.loads(self.rfile.read(int(self.headers["content-length"])))
            arrivals.put(Arrival(entry["topic"], time.monotonic()))
            self.send_response_only(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def time_events(
    database_url: str, arrivals: SimpleQueue[Arrival], count: int, seed: int
) -> list[float]:
    """Commit events, and return the milliseconds from each `INSERT` to its webhook.

    The gaps are random, because regular ones would meet the poll in the same phase each time.
    """
    gaps = random.Random(seed)  # noqa: S311
    statement = "INSERT INTO replog_outbox (topic, message) VALUES (%s, %s)"
    sent_at = {}
    with psycopg.connect(database_url, autocommit=True) as connection:
        for number in range(count):
            time.sleep(gaps.expovariate(EVENTS_PER_S))
            topic = f"order-{number}"
            sent_at[topic] = time.monotonic()
            connection.execute(statement, (topic, MESSAGE))
    arrived = [arrivals.get(timeout=DEADLINE_S) for _ in sent_at]
    assert [arrival.topic for arrival in arrived] == list(sent_at), arrived
    return [(arrival.at - sent_at[arrival.topic]) * 1000 for arrival in arrived]


def report(rounds: dict[str, list[Round]]) -> None:
    rows = []
    for interval, runs in rounds.items():
        latencies_ms = [latency for run in runs for latency in run.latencies_ms]
        p99_ms = quantiles(latencies_ms, n=100, method="inclusive")[-1]
        idle_share = median(run.idle.relay_share + run.idle.server_share for run in runs)
        figures = (median(latencies_ms), p99_ms, 100 * idle_share)
        rows.append([f"`{interval}`", *map(two_digits, figures)])
    header = ["`--poll-interval`", "Median, ms", "p99, ms", "Idle relay and server, % of a core"]
    print(markdown_table(header, rows))
    default, short = INTERVALS
    pairs = zip(rounds[short], rounds[default], strict=True)
    ratios = [median(fast.latencies_ms) / median(slow.latencies_ms) for fast, slow in pairs]
    print(f"{short} ÷ {default}: {median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.outbox_latency", description=__doc__
    )
    parser.add_argument("--events", type=int, default=100, help="for each interval and round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--idle-seconds", type=float, default=4)
    options = parser.parse_args(arguments)
    if options.events < 2 or min(options.rounds, options.idle_seconds) <= 0:
        parser.error("--events must be at least 2, and --rounds and --idle-seconds positive")
    rounds = {interval: [] for interval in INTERVALS}
    arrivals = SimpleQueue()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        cluster = stack.enter_context(benchmark_cluster(directory))
        cluster.start_all().wait_voting()
        urls = ",".join(cluster.urls)
        source = open_source("postgres", directory, urls, stack)
        database_url = source.arguments[1]
        receiver_url = stack.enter_context(receiving(arrivals))
        webhook = ["consume", "crm", "--order-per-topic", "--post", receiver_url]
        stack.enter_context(running(webhook, urls, ROOT))
        for number in range(options.rounds):
            for interval in reversed(INTERVALS) if number % 2 else INTERVALS:
                command = ["outbox", database_url, "--poll-interval", interval]
                with running(command, urls, ROOT) as relay:
                    time_events(database_url, arrivals, 1, seed=0)  # This opens the connections.
                    latencies_ms = time_events(database_url, arrivals, options.events, seed=number)
                    idle = measure_idle(source, relay.pid, options.idle_seconds)
                rounds[interval].append(Round(latencies_ms, idle))
    report(rounds)


if __name__ == "__main__":
    main()
