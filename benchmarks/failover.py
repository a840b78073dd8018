"""`python -m benchmarks.failover` measures how long appends pause when the master fails.

One client per node appends entries sequentially, each with its own key, and retries until it is
acknowledged. The master is killed, stopped, suspended, or partitioned from the other nodes while
clients can still reach it. The pause is the longest time between two acknowledgements at the other
nodes. It is also measured for a `replog.Client` at the failed node, which has to move to another
one. At the end, every entry must be in the log exactly once.
"""

from __future__ import annotations

import argparse
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from math import ceil
from pathlib import Path
from threading import Event, Thread

import httpx2

from benchmarks.nodes import benchmark_cluster
from replog import Client
from tests.support.cluster import UNUSED_TLS, Node, ProcessCluster, call, verify
from tests.support.network import Network, Proxy
from tests.support.proxy_routing import route
from tests.support.scenarios import wait_equal
from tests.support.waiting import wait_until

PARTITION = "PARTITION"

Append = Callable[[str], bool]
"""Appends a message with itself as the key, and returns whether that was acknowledged."""


@dataclass(frozen=True, slots=True)
class Pause:
    at_other_nodes_s: float
    at_failed_node_s: float


@contextmanager
def http_client(url: str) -> Iterator[Append]:
    def append(text: str) -> bool:
        headers = {"idempotency-key": text, "content-type": "text/plain"}
        try:
            return client.post(f"{url}/logs", content=text, headers=headers).status_code == 200
        except httpx2.TransportError:
            return False

    with httpx2.Client(timeout=10, trust_env=False, verify=UNUSED_TLS) as client:
        yield append


@contextmanager
def python_client(urls: Sequence[str]) -> Iterator[Append]:
    with Client(urls) as client:
        yield lambda text: not client.append(text, key=text).is_pending


class Appender(Thread):
    """A client that appends `name-0`, `name-1` and so on, until `stop` is set.

    Attributes:
        url: the node at which it starts.
        stored: the number of acknowledged appends. The last one was acknowledged at `stored_at`.
        refused: the number of attempts that were not acknowledged.
        longest_pause_s: the longest time between two acknowledgements since this was reset to 0.
            That pause ended at `resumed_at`.
    """

    def __init__(
        self, name: str, url: str, stop: Event, connection: AbstractContextManager[Append]
    ) -> None:
        super().__init__(name=name, daemon=True)
        self.url = url
        self.stop = stop
        self.connection = connection
        self.stored = self.refused = 0
        self.longest_pause_s = self.resumed_at = 0.0
        self.stored_at = time.monotonic()

    def run(self) -> None:
        with self.connection as append:
            while not self.stop.is_set():
                if append(f"{self.name}-{self.stored}"):
                    now = time.monotonic()
                    if now - self.stored_at > self.longest_pause_s:
                        self.longest_pause_s = now - self.stored_at
                        self.resumed_at = now
                    self.stored_at = now
                    self.stored += 1
                else:
                    self.refused += 1
                    self.stop.wait(0.02)


@contextmanager
def appending_at_master(cluster: ProcessCluster, name: str) -> Iterator[Appender]:
    """Run a Python client that knows every node, and starts at the master."""
    url = cluster.url(cluster.current_master())
    client = Appender(name, url, Event(), python_client([url, *cluster.urls]))
    client.start()
    try:
        yield client
    finally:
        client.stop.set()
        client.join()


def fail_master(
    cluster: ProcessCluster,
    clients: list[Appender],
    at_master: Appender,
    failure: str,
    proxies: Mapping[str, list[Proxy]],
) -> Pause:
    """Make the master fail, wait until the clients resume, and return their pauses."""
    master = cluster.node[cluster.current_master()]
    others = [client for client in clients if client.url != master.url]
    wait_for_appends([*others, at_master])  # including the node that failed last time
    for client in (*others, at_master):
        client.longest_pause_s = 0.0
    if failure == PARTITION:
        for proxy in proxies[master.name]:
            proxy.hold()
    else:
        master.send(signal.Signals[f"SIG{failure}"])
    wait_for_appends([*others, at_master])
    pause = Pause(max(client.longest_pause_s for client in others), at_master.longest_pause_s)
    if failure == PARTITION:
        [isolated] = [client for client in clients if client.url == master.url]
        refused = isolated.refused
        wait_until(lambda: isolated.refused > refused, "the old master refuses an append")
        assert isolated.stored_at < min(client.resumed_at for client in others), "two masters"
        for proxy in proxies[master.name]:
            proxy.pass_all()
    elif failure == "STOP":
        master.send(signal.SIGCONT)
    else:
        master.wait_for_exit()
        master.start()
    wait_until(lambda: is_healthy(master), "the old master is healthy again")
    return pause


def wait_for_appends(clients: list[Appender]) -> None:
    """Wait until each client has stored a few more entries."""
    before = [client.stored for client in clients]
    wait_until(
        lambda: all(
            client.stored > count + 5 for client, count in zip(clients, before, strict=True)
        ),
        "appends continue",
    )


def is_healthy(node: Node) -> bool:
    """Return whether the node responds and reports the status `ok`."""
    try:
        health = call("GET", f"{node.url}/health", timeout_s=2).json()
    except httpx2.TransportError:
        return False
    return health["status"] == "ok"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover", description=__doc__)
    parser.add_argument("--failures", type=int, default=100, help="how often the master fails")
    parser.add_argument(
        "--by",
        dest="failure",
        choices=("KILL", "TERM", "STOP", PARTITION),
        default="KILL",
        help="the signal that the master gets, or a network partition",
    )
    options = parser.parse_args(arguments)
    stop = Event()
    with (
        tempfile.TemporaryDirectory(prefix="replog-bench-") as name,
        Network() as network,
        benchmark_cluster(Path(name)) as cluster,
    ):
        proxies = route(cluster, network) if options.failure == PARTITION else {}
        cluster.start_all().wait_voting()
        clients = [
            Appender(f"c{number}", url, stop, http_client(url))
            for number, url in enumerate(cluster.urls)
        ]
        cluster.current_master()
        for client in clients:
            client.start()
        pauses = []
        python_clients = []
        for number in range(options.failures):
            with appending_at_master(cluster, f"p{number}") as at_master:
                pauses.append(fail_master(cluster, clients, at_master, options.failure, proxies))
            python_clients.append(at_master)
        clients += python_clients
        stop.set()
        for client in clients:
            client.join()
        check_exactly_once(cluster, clients)
    print(
        f"{options.failure}, {len(pauses)} times: appends resumed\n"
        f"  at the other nodes after {summarize([one.at_other_nodes_s for one in pauses])}\n"
        f"  at the failed node after {summarize([one.at_failed_node_s for one in pauses])}\n"
        f"{sum(client.stored for client in clients)} entries, 0 lost, 0 duplicated"
    )


def summarize(pauses_s: list[float]) -> str:
    ordered = sorted(pauses_s)
    median_s = ordered[len(ordered) // 2]
    p99_s = ordered[ceil(len(ordered) * 0.99) - 1]
    return f"{median_s:.2f} s (median), {p99_s:.2f} s (p99), {ordered[-1]:.2f} s (maximum)"


def check_exactly_once(cluster: ProcessCluster, clients: list[Appender]) -> None:
    """Check that each acknowledged entry is in the log exactly once."""
    wait_equal(cluster)
    entries = call("GET", f"{cluster.urls[0]}/logs", timeout_s=60).json()
    counts = Counter(entry["message"] for entry in entries)
    assert all(count == 1 for count in counts.values()), counts.most_common(3)
    acknowledged = {
        f"{client.name}-{number}" for client in clients for number in range(client.stored)
    }
    assert acknowledged <= counts.keys(), sorted(acknowledged - counts.keys())[:3]
    cluster.close()
    verify(cluster)


if __name__ == "__main__":
    main()
