"""`python -m benchmarks.sizing` measures maintenance and steady load on a deployed cluster.

The three nodes come from `replog init` and `replog join`, so they use failover, TLS and tokens.
They start with an old log, and every append has a topic and an idempotency key.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx2
import uvloop

from benchmarks import nodes
from benchmarks.events import event_request, next_event, old_log
from benchmarks.load import Round, closed_loop
from benchmarks.peers.processes import cpu_s
from benchmarks.report import markdown_table, two_digits
from tests.support.cluster import Node, replog
from tests.support.connection import content_length, status_code
from tests.support.joined_cluster import JoinedCluster
from tests.support.waiting import wait_until

MILLIONS_PER_DAY = (1, 10, 100)
PEAK_CLIENTS = (1, 32, 256)
APPENDS_MIN = 2000
"""A steady load lasts until it has this many appends, so that one stall does not decide the p99."""
DEADLINE_S = 3600.0
_DAY_S = 86_400


# --- maintenance --------------------------------------------------------------------------------


def _wait_indexed(cluster: JoinedCluster, node: Node, entries: int) -> None:
    """Wait until the node finds the last entry of the old log by its topic."""
    path = f"/logs?topic={old_log(entries).entry(entries).topic}&last=1"

    def is_indexed() -> bool:
        if not node.is_running:
            raise SystemExit(f"node {node.name} exited{cluster.explain()}")
        try:
            response = cluster.request(node.name, "GET", path)
        except httpx2.TransportError:
            return False
        return response.is_success and [entry["id"] for entry in response.json()] == [entries]

    what = f"{node.name} has indexed the log"
    wait_until(is_indexed, what, deadline_s=DEADLINE_S, poll_interval_s=0.2)


def measure_maintenance(cluster: JoinedCluster, entries: int) -> dict[str, float]:
    """Return the seconds that each task takes on the otherwise idle cluster."""
    master = cluster.current_master()
    secondary = next(node for node in cluster.node.values() if node is not master)
    backup, restored = cluster.directory / "backup", cluster.directory / "restored"

    def restart_without(*patterns: str) -> float:
        secondary.end(signal.SIGTERM)
        for path in [path for pattern in patterns for path in secondary.data.glob(pattern)]:
            (shutil.rmtree if path.is_dir() else os.remove)(path)
        started = time.perf_counter()
        secondary.start()
        _wait_indexed(cluster, secondary, entries)
        return time.perf_counter() - started

    def run(*arguments: str | Path) -> float:
        started = time.perf_counter()
        done = replog(*arguments, settings=cluster.admin, timeout_s=DEADLINE_S)
        if done.returncode:
            raise SystemExit(f"replog {arguments[0]} failed: {done.stdout}{done.stderr}")
        return time.perf_counter() - started

    return {
        "Rebuild of the topic index": restart_without("topics.db*"),
        # Indexing the topics reads every segment, which also rebuilds that segment's index.
        "Rebuild of the topic and segment indexes": restart_without("topics.db*", "index"),
        "Catch-up of an empty node": restart_without("*"),
        "First backup": run("backup", backup, "--url", master.url),
        "Verification": run("verify", backup),
        "Restore": run("restore", "--from", backup, restored),
    }


def _log_bytes(node: Node) -> int:
    return sum(path.stat().st_size for path in node.segment_files())


def maintenance_table(cluster: JoinedCluster, entries: int) -> str:
    gigabytes = _log_bytes(cluster.current_master()) / 1e9
    rows = [
        [task, two_digits(1e6 * elapsed_s / entries), two_digits(elapsed_s / gigabytes)]
        for task, elapsed_s in measure_maintenance(cluster, entries).items()
    ]
    return markdown_table(["Task", "Seconds per million entries", "Seconds per GB"], rows)


# --- appends ------------------------------------------------------------------------------------


def application_requests(token: str) -> Iterator[bytes]:
    """Yield appends with new keys. As in the old log, half go to users and half to new orders."""
    users = old_log(1).users
    for number in itertools.count():
        key = os.urandom(16).hex().encode()
        if number % 6 == 0:
            order = b"order-" + key[:16]
        topic = order if number % 2 else b"user-%d" % (int(key, 16) % users)
        fields = b',"topic":"%b","key":"%b"' % (topic, key)
        yield event_request(next_event(), token=token, fields=fields)


async def append_steadily(
    cluster: JoinedCluster,
    node: Node,
    next_request: Callable[[], bytes],
    *,
    per_second: float,
    seconds: float,
    on_connected: Callable[[], None],
) -> Round:
    """Append at a fixed rate. If a client falls behind, its delay counts as latency."""
    clients = max(4, round(per_second / 20))
    streams = [
        await asyncio.open_connection(node.host, node.port, ssl=cluster.tls) for _ in range(clients)
    ]
    on_connected()
    result, start = Round(), time.perf_counter()

    async def append(first: int) -> None:
        reader, writer = streams[first]
        for number in range(first, math.ceil(per_second * seconds), clients):
            due_at = start + (number + 1) / per_second
            if (pause_s := due_at - time.perf_counter()) > 0:
                await asyncio.sleep(pause_s)
                due_at = time.perf_counter()  # The timer is accurate only to a millisecond.
            writer.write(next_request())
            head = await reader.readuntil(b"\r\n\r\n")
            body = await reader.readexactly(content_length(head))
            if status_code(head) != HTTPStatus.OK:
                raise SystemExit(f"an append failed with {head!r} {body!r}")
            result.latencies_s.append(time.perf_counter() - due_at)

    await asyncio.gather(*map(append, range(clients)))
    result.elapsed_s = time.perf_counter() - start
    for _, writer in streams:
        writer.close()
        await writer.wait_closed()
    return result


def idle_cores(pids: list[int], seconds: float) -> float:
    before_s = sum(cpu_s(pids).values())
    time.sleep(seconds)
    return (sum(cpu_s(pids).values()) - before_s) / seconds


def load_table(cluster: JoinedCluster, seconds: float) -> str:
    master, pids = cluster.current_master(), [node.pid for node in cluster.node.values()]
    token = cluster.create_token("shop", "append")["REPLOG_TOKEN"]
    next_request = application_requests(token).__next__

    def steady(*, per_second: float, seconds: float, **options):
        options |= {"per_second": per_second, "seconds": max(seconds, APPENDS_MIN / per_second)}
        return append_steadily(cluster, master, next_request, **options)

    def peak(**options):
        address = master.host, master.port
        return closed_loop(*address, next_request=next_request, tls=cluster.tls, **options)

    def row(title: str, load: Callable, **options: float) -> list[str]:
        bytes_before, cpu_before_s = _log_bytes(master), {}
        result = uvloop.run(
            load(seconds=seconds, on_connected=lambda: cpu_before_s.update(cpu_s(pids)), **options)
        )
        used_s = sum(cpu_s(pids).values()) - sum(cpu_before_s.values())
        if result.failures:
            raise SystemExit(f"appends failed, the first with {result.first_failure[:500]!r}")
        if cluster.current_master() is not master:
            raise SystemExit(nodes.MASTER_MOVED)
        return [
            title,
            two_digits(result.per_second),
            two_digits(used_s / result.elapsed_s),
            " / ".join(two_digits(result.percentile_ms(percent)) for percent in (50, 99)),
            two_digits((_log_bytes(master) - bytes_before) / 1e9 * _DAY_S / result.elapsed_s),
        ]

    uvloop.run(peak(clients=4, seconds=seconds / 10))  # This warms up the nodes.
    rows = [["Idle", "0", two_digits(idle_cores(pids, seconds)), "-", "0"]]
    rows += [
        row(f"{n} million a day", steady, per_second=n * 1e6 / _DAY_S) for n in MILLIONS_PER_DAY
    ]
    rows += [row(f"Peak, {count} in flight", peak, clients=count) for count in PEAK_CLIENTS]
    header = ["Load", "Appends/s", "CPU cores, all nodes", "p50 / p99, ms", "GB per day, each node"]
    return markdown_table(header, rows)


@contextmanager
def deployed_cluster(entries: int) -> Iterator[JoinedCluster]:
    """Yield a healthy cluster that has an old log of this length, with its topics indexed."""
    with (
        TemporaryDirectory(prefix="replog-sizing-") as directory,
        JoinedCluster(Path(directory)) as cluster,
    ):
        for node in cluster.node.values():
            node.options += nodes.EXTRA_OPTIONS
        old_log(entries).install(cluster.node.values())
        for node in cluster.node.values():
            _wait_indexed(cluster, node, entries)
            for path in node.segment_files():
                with path.open("rb") as file:
                    os.fsync(file)  # Otherwise the kernel would flush it during a measurement.
        cluster.wait_healthy()
        yield cluster


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sizing", description=__doc__)
    parser.add_argument("--entries", type=int, default=1_000_000, help="the old log's length")
    parser.add_argument("--seconds", type=float, default=30, help="each load's minimum duration")
    options = parser.parse_args(arguments)
    if options.entries < 1 or not 0 < options.seconds < math.inf:
        parser.error("--entries and --seconds must be positive numbers")
    with deployed_cluster(options.entries) as cluster:
        print(maintenance_table(cluster, options.entries), end="\n\n", flush=True)
        cluster.wait_healthy()
        print(load_table(cluster, options.seconds))


if __name__ == "__main__":
    main()
