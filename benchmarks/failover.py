"""`python -m benchmarks.failover` measures how long appends pause when the master fails.

One client per node appends entries sequentially, each with its own key, and retries until it gets a
response. The master is killed, stopped, suspended, or partitioned from the other nodes while
clients can still reach it. The pause is the longest time between two responses at the other nodes.
At the end, every entry must be in the log exactly once.
"""

from __future__ import annotations

import argparse
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from math import ceil
from pathlib import Path
from threading import Event, Thread

import httpx2

from benchmarks.nodes import measured_nodes
from tests.support.cluster import UNUSED_TLS, Node, ProcessCluster, call, verify
from tests.support.network import Network, Proxy
from tests.support.routed import route
from tests.support.stories import wait_equal
from tests.support.waiting import wait_until

PARTITION = "PARTITION"


class Client(Thread):
    """Appends `name-0`, `name-1` … at one node.

    Attributes:
        stored: how many appends were answered as stored, the last one at `stored_at`.
        refused: how many answers said something else.
        longest_s: the longest time between two appends stored, since it was set to 0; it ended at
            `went_on_at`.
    """

    def __init__(self, name: str, url: str, stop: Event) -> None:
        super().__init__(name=name, daemon=True)
        self.url = url
        self.stop = stop
        self.stored = self.refused = 0
        self.longest_s = self.went_on_at = 0.0
        self.stored_at = time.monotonic()

    def run(self) -> None:
        with httpx2.Client(timeout=10, trust_env=False, verify=UNUSED_TLS) as client:
            while not self.stop.is_set():
                text = f"{self.name}-{self.stored}"
                headers = {"idempotency-key": text, "content-type": "text/plain"}
                try:
                    answer = client.post(f"{self.url}/logs", content=text, headers=headers)
                except httpx2.TransportError:
                    self.stop.wait(0.02)
                    continue
                if answer.status_code == 200:
                    now = time.monotonic()
                    if now - self.stored_at > self.longest_s:
                        self.longest_s, self.went_on_at = now - self.stored_at, now
                    self.stored_at = now
                    self.stored += 1
                else:
                    self.refused += 1
                    self.stop.wait(0.02)


def master_of(cluster: ProcessCluster) -> Node | None:
    """Return the node that accepts appends, or None."""
    for node in cluster.node.values():
        try:
            health = call("GET", f"{node.url}/health", timeout_s=2).json()
        except httpx2.TransportError:
            continue
        if health["role"] == "master" and health["status"] == "ok":
            return node
    return None


def fall(
    cluster: ProcessCluster, clients: list[Client], how: str, around: Mapping[str, list[Proxy]]
) -> float:
    """Make the master fail, wait until the others resume, and return the longest pause."""
    wait_until(lambda: master_of(cluster) is not None, "there is a master")
    master = master_of(cluster)
    assert master is not None, "it has just answered"
    others = [client for client in clients if client.url != master.url]
    go_on(others)  # including the node that failed last time
    for client in others:
        client.longest_s = 0.0
    if how == PARTITION:
        for proxy in around[master.name]:
            proxy.hold()
    else:
        master.send(signal.Signals[f"SIG{how}"])
    go_on(others)
    pause = max(client.longest_s for client in others)
    if how == PARTITION:
        [left] = [client for client in clients if client.url == master.url]
        refused = left.refused
        wait_until(lambda: left.refused > refused, "the old master refuses an append")
        assert left.stored_at < min(client.went_on_at for client in others), "two masters"
        for proxy in around[master.name]:
            proxy.pass_all()
    elif how == "STOP":
        master.send(signal.SIGCONT)
    else:
        master.wait_ended()
        master.start()
    wait_until(lambda: is_level(master), "it is a secondary again")
    return pause


def go_on(clients: list[Client]) -> None:
    """Wait until each client has received a few more responses."""
    before = [client.stored for client in clients]
    wait_until(
        lambda: all(one.stored > was + 5 for one, was in zip(clients, before, strict=True)),
        "appends go on",
    )


def is_level(node: Node) -> bool:
    """Whether a node follows the master again."""
    try:
        health = call("GET", f"{node.url}/health", timeout_s=2).json()
    except httpx2.TransportError:
        return False
    return health["status"] == "ok"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover", description=__doc__)
    parser.add_argument("--falls", type=int, default=100)
    parser.add_argument("--by", choices=("KILL", "TERM", "STOP", PARTITION), default="KILL")
    given = parser.parse_args(arguments)
    stop = Event()
    with (
        tempfile.TemporaryDirectory(prefix="replog-bench-") as name,
        Network() as network,
        measured_nodes(Path(name), failover=True) as cluster,
    ):
        around = route(cluster, network) if given.by == PARTITION else {}
        cluster.start_all().wait_voting()
        clients = [Client(f"c{at}", url, stop) for at, url in enumerate(cluster.urls)]
        wait_until(lambda: master_of(cluster) is not None, "there is a master")
        for client in clients:
            client.start()
        pauses = sorted(fall(cluster, clients, given.by, around) for _ in range(given.falls))
        stop.set()
        for client in clients:
            client.join()
        check(cluster, clients)
    print(
        f"{given.by}, {len(pauses)} times: appends went on after "
        f"{pauses[len(pauses) // 2]:.2f} s (median), {pauses[ceil(len(pauses) * 0.99) - 1]:.2f} s "
        f"(99 of 100), {pauses[-1]:.2f} s at the most; "
        f"{sum(client.stored for client in clients)} entries, 0 lost, 0 twice"
    )


def check(cluster: ProcessCluster, clients: list[Client]) -> None:
    """Check that each acknowledged entry is in the log exactly once."""
    wait_equal(cluster)
    entries = call("GET", f"{cluster.urls[0]}/logs", timeout_s=60).json()
    counted = Counter(entry["message"] for entry in entries)
    assert all(count == 1 for count in counted.values()), counted.most_common(3)
    wanted = {f"{client.name}-{at}" for client in clients for at in range(client.stored)}
    assert wanted <= counted.keys(), sorted(wanted - counted.keys())[:3]
    cluster.close()
    verify(cluster)


if __name__ == "__main__":
    main()
