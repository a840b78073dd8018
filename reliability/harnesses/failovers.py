"""Row 8: appends continue while a majority is healthy, under faults that random runs omit.

The nodes elect their master. Each case injects one fault while a client appends entries one at a
time and records the responses.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from math import inf
from pathlib import Path
from typing import Self

from reliability.harness import Counts, Harness, Mode, Violation, always
from replog import Client
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, call, replog, verify, wait_live
from tests.support.namespaces import Hosts
from tests.support.network import Network, Proxy
from tests.support.prerequisites import NAMESPACES
from tests.support.slow_disk import SlowDisk
from tests.support.small_disk import small_disk
from tests.support.waiting import wait_until

RESUME_TIMEOUT_S = 10.0
ENTRIES = 20
"""A number of entries that cannot fit into the last, partly used page of a full disk."""
OUTAGE_S = 66.0
"""An outage so long that TCP's retransmission interval grows to about a minute."""
TRANSFER_S = 16
"""The transfer time of the large batch, which far exceeds the election timeout."""


class Appender:
    """Appends entries one at a time, and records which were acknowledged and when the last was."""

    def __init__(self, cluster: ProcessCluster, resume_timeout_s: float) -> None:
        self._resume_timeout_s = resume_timeout_s
        self.acknowledged: list[str] = []
        self.last_at = time.monotonic()
        self._client = Client(cluster.urls, retry_for=120)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._append)

    def _append(self) -> None:
        while not self._stopping.is_set():
            message = f"entry {len(self.acknowledged)} ".ljust(1000, "x")
            self._client.append(message)
            self.acknowledged.append(message)
            self.last_at = time.monotonic()
            self._stopping.wait(0.02)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()
        self._client.close()

    def wait_for_progress(self, description: str) -> float:
        """Return how long it takes until more than `ENTRIES` further appends are acknowledged."""
        started_at, count = time.monotonic(), len(self.acknowledged)
        wait_until(
            lambda: len(self.acknowledged) > count + ENTRIES, f"appends continue: {description}"
        )
        took_s = self.last_at - started_at
        if took_s > self._resume_timeout_s:
            raise Violation(f"{description}: appends resumed only after {took_s:.1f} s")
        return took_s


@contextmanager
def appending(
    cluster: ProcessCluster, *, resume_timeout_s: float = RESUME_TIMEOUT_S
) -> Iterator[Appender]:
    """Yield a running client, and check the nodes' logs after the faults have ended."""
    with Appender(cluster, resume_timeout_s) as appender:
        yield appender
    wait_equal(cluster)
    with Client(cluster.urls) as client:
        messages = [entry.message for entry in client.read()]
    stored = [message for message in messages if message.startswith("entry ")]
    if stored != appender.acknowledged:
        raise Violation(
            f"the log's {len(stored)} entries differ from the {len(appender.acknowledged)} "
            "acknowledged ones"
        )
    for node in cluster.nodes:  # a clean stop would transfer leadership and extend the logs
        cluster.kill(node)
    verify(cluster)


def wait_equal(cluster: ProcessCluster, *, within_s: float = 60.0) -> None:
    def is_equal() -> bool:
        healths = [_health(cluster, node) for node in cluster.nodes]
        return len({one["head"] for one in healths}) == 1

    wait_until(is_equal, "all nodes are equal", deadline_s=within_s, explain=cluster.explain)


def _health(cluster: ProcessCluster, node: str) -> dict[str, object]:
    health: dict[str, object] = json.loads(call("GET", f"{cluster.url(node)}/health").content)
    return health


def outage_of_a_minute(cluster: ProcessCluster, stack: ExitStack) -> Counts:
    """Drop all packets between nodes for a minute, then kill the master as they resume."""
    hosts = stack.enter_context(Hosts(cluster))
    stack.callback(cluster.close)
    cluster.start_all().wait_voting()
    with appending(cluster) as appender:
        appender.wait_for_progress("before")
        master = cluster.current_master()
        hosts.partition(*cluster.nodes)
        time.sleep(OUTAGE_S)
        cluster.kill(master)
        hosts.heal()
        took_s = appender.wait_for_progress("after an outage of a minute, without the master")
        cluster.start(master)
        wait_live(cluster, master)
    return {f"resumed within {int(took_s) + 1} s": 1}


def slow_link(cluster: ProcessCluster, stack: ExitStack, *, rate: float) -> Counts:
    """Check that a large batch and a full catch-up over a slow link cause no election."""
    network = stack.enter_context(Network())
    proxies = {name: network.proxy(node.port) for name, node in cluster.node.items()}
    secondary_options = [word for name in (S1, S2) for word in ("--secondary", proxies[name].url)]
    other_options = cluster.master.options[len(secondary_options) :]
    cluster.master.options = (*secondary_options, "--peer-url", proxies[MASTER].url, *other_options)
    cluster.start_all().wait_voting()

    def throttle(proxy: Proxy) -> None:
        proxy.onward.bytes_per_s = proxy.back.bytes_per_s = rate

    for proxy in proxies.values():
        proxy.change(throttle)
    epoch = _health(cluster, MASTER)["epoch"]
    size = int(rate * TRANSFER_S)
    with appending(cluster), Client(cluster.urls, retry_for=300) as client:
        client.append_many(["x" * 500_000] * (size // 500_000))
        wait_equal(cluster, within_s=240.0)
        cluster.stop(S2)
        cluster.empty(S2)
        cluster.start(S2)
        wait_live(cluster, S2)
        wait_equal(cluster, within_s=240.0)
    if _highest_logged_epoch(cluster) != epoch:
        raise Violation(f"at {rate:.0f} bytes/s the master was replaced: {cluster.explain()}")
    return {"bytes over a slow link": size}


def _highest_logged_epoch(cluster: ProcessCluster) -> int:
    """Return the highest epoch in which a node logged that it is the master."""
    output = "".join(node.output() for node in cluster.node.values())
    return max(
        [int(rest.split(",")[0].split()[0]) for rest in output.split("the master in epoch ")[1:]],
        default=1,
    )


def hanging_disk(
    cluster: ProcessCluster, _: ExitStack, *, resume_timeout_s: float = RESUME_TIMEOUT_S
) -> Counts:
    """Make every sync on the master's disk hang."""
    disk = SlowDisk(cluster.master, cluster.master.data.parent / "slow")
    cluster.start_all().wait_voting()
    with appending(cluster, resume_timeout_s=resume_timeout_s) as appender:
        appender.wait_for_progress("before")
        disk.hold()
        took_s = appender.wait_for_progress("the master's disk hangs")
        disk.release()
    return {f"resumed within {int(took_s) + 1} s": 1}


def full_disk(cluster: ProcessCluster, stack: ExitStack) -> Counts:
    """Fill the master's disk but not the others."""
    disk = stack.enter_context(small_disk(cluster.master.data, size="8m"))
    stack.callback(cluster.close)
    cluster.start_all().wait_voting()
    with appending(cluster) as appender:
        appender.wait_for_progress("before")
        disk.fill(leave=0)
        took_s = appender.wait_for_progress("the master's disk is full")
        disk.free()
    return {f"resumed within {int(took_s) + 1} s": 1}


def partitioned_voters(cluster: ProcessCluster, stack: ExitStack) -> Counts:
    """Partition the two secondaries from each other, first at startup and then later."""
    hosts = stack.enter_context(Hosts(cluster))
    stack.callback(cluster.close)
    hosts.partition(S1, S2)
    cluster.start_all()

    def names_the_pair() -> bool:
        output = replog("doctor", "--url", cluster.url(MASTER)).stdout
        return f"{cluster.url(S1)}: this node cannot reach {cluster.url(S2)}" in output

    with appending(cluster) as appender:
        appender.wait_for_progress("two secondaries do not reach each other")
        wait_until(names_the_pair, "doctor names the pair", explain=cluster.explain)
        if _health(cluster, MASTER)["voting"] is not None:
            raise Violation("nodes that do not reach each other became voters")
        hosts.heal()
        cluster.wait_voting()
        hosts.partition(S1, S2)
        wait_until(names_the_pair, "doctor names the pair of voters", explain=cluster.explain)
        hosts.heal()
    return {"partitioned pairs": 2}


FAULTS: Mapping[str, Callable[[ProcessCluster, ExitStack], Counts]] = {
    "hanging disk": hanging_disk,
    "full disk": full_disk,
    "partitioned voters": partitioned_voters,
    "outage of a minute": outage_of_a_minute,
    **{f"{rate} Mbit/s": partial(slow_link, rate=rate * 125_000.0) for rate in (1, 2, 4, 8)},
}


def run_fault(case: int, directory: Path) -> Counts:
    """Inject one fault into three nodes that elect their master."""
    name = list(FAULTS)[case % len(FAULTS)]
    with ExitStack() as stack:
        cluster = stack.enter_context(ProcessCluster(directory, failover=True))
        return {**FAULTS[name](cluster, stack), name: 1}


def run_untimed(directory: Path) -> Counts:
    """Make the master's disk hang, and accept any delay until appends resume."""
    with ProcessCluster(directory, failover=True) as cluster, ExitStack() as stack:
        return hanging_disk(cluster, stack, resume_timeout_s=inf)


HARNESSES = (
    Harness(
        name="failovers",
        row=8,
        guarantee="appends continue while a majority is healthy",
        method=(
            "with failover: a one-minute outage, links of 1 to 8 Mbit/s, a hung or full disk on "
            "the master, and voters that cannot reach each other; appends must resume within "
            f"{RESUME_TIMEOUT_S:.0f} s"
        ),
        unit="faults",
        cases=3 * len(FAULTS),
        run=run_fault,
        quick=run_untimed,
        mode_of=always(Mode.FAILOVER),
        minutes=2,
        needs=(NAMESPACES,),
    ),
)
