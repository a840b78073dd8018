"""Measures how the cost of each path that reads the log grows with the log and its batches.

Every path runs on four logs: a small one and one ten times as long, each with batches of one entry
and with large batches. The cost is the CPU time of the node and of the command, so other load on
the machine matters little. Commands run in this process, which excludes their start-up.
"""

from __future__ import annotations

import asyncio
import http.client
import io
import json
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from functools import cached_property
from itertools import count, product
from pathlib import Path
from random import Random
from statistics import median
from unittest.mock import Mock

import replog
from benchmarks.large_log import DEADLINE_S, MESSAGE, fill, last_id, start
from benchmarks.nodes import benchmark_cluster
from benchmarks.report import table
from replog.cli.main import load_app
from replog.core.leader.append.deduplication import KeyWindow
from replog.core.types import EntryId
from replog.node.disk.directory import open_directory
from replog.node.monitoring.status import Role
from replog.storage.files import PosixFilesystem
from replog.storage.format.lines import format_time
from replog.tools.mirror.copier import Copier, FsyncRequirements
from tests.support.cluster import Node
from tests.tools.mirror.nats_servers import LOGIN, STREAM, NatsServers

REQUESTS_MAX = 100
"""A request is repeated this often, but at most once for every 100 entries of the log."""


def topic_of(entry_id: int) -> str:
    """Put 1 in 100 entries into `rare`, half into `busy`, and the others into small topics."""
    if entry_id % 100 == 1:
        return "rare"
    return f"order-{entry_id // 10}" if entry_id % 2 else "busy"


def key_of(entry_id: int) -> str:
    return f"key-{entry_id}"


class Workload:
    """A running node with a prepared log, and the operations that are measured on it.

    An operation returns the number of entries or requests that it has processed.
    """

    def __init__(self, node: Node, directory: Path, entries: int, batch_entries: int) -> None:
        self._node, self._directory = node, directory
        self._entries, self._batch_entries = entries, batch_entries
        self._repeats = min(REQUESTS_MAX, entries // 100)
        self._random = Random(0)  # noqa: S311 - it only picks entries
        self._paths = (str(directory / f"output-{number}") for number in count())
        self.cpu_s = 0.0
        """The CPU time of the latest operation."""

    @contextmanager
    def _timed(self, *, includes_client: bool = True) -> Iterator[None]:
        def cpu_s() -> float:
            # This is the id that clock_getcpuclockid(3) returns on Linux.
            node_s = time.clock_gettime(~self._node.pid << 3 | 2) if self._node.is_running else 0
            return node_s + (time.process_time() if includes_client else 0)

        before = cpu_s()
        yield
        self.cpu_s = cpu_s() - before

    def _send(self, requests: Sequence[tuple[str, bytes | None]], *, rounds: int = 3) -> bytes:
        """Send each target as a GET, or as a POST if it has a body. Return the last response.

        The cost is the median of `rounds`, which excludes background work and cold caches.
        """
        connection = http.client.HTTPConnection(
            self._node.host, self._node.port, timeout=DEADLINE_S
        )
        costs = []
        with closing(connection):
            for _ in range(rounds):
                with self._timed(includes_client=False):
                    for target, body in requests:
                        headers = {"Content-Type": "application/json"} if body else {}
                        connection.request("POST" if body else "GET", target, body, headers)
                        response = connection.getresponse()
                        data = response.read()
                        assert response.status == 200, (target, response.status, data[:300])
                costs.append(self.cpu_s)
        self.cpu_s = median(costs)
        return data

    def _run(self, *arguments: str) -> str:
        """Run a `replog` command, and return its standard output."""
        app = load_app(arguments[0])
        output, errors = io.StringIO(), io.StringIO()
        with redirect_stdout(output), redirect_stderr(errors), self._timed():
            status = app(arguments, prog_name="replog", standalone_mode=False)
        assert not status, (arguments, status, errors.getvalue())
        return output.getvalue()

    def _random_id(self) -> int:
        return self._random.randint(1, self._entries)

    # --- requests -------------------------------------------------------------------------

    def read(self, query: str) -> int:
        """Read all entries that match `query`, and return their number."""
        return self._send([(f"/logs?{query}", None)]).count(b'{"id":')

    def scan(self, query: str) -> int:
        """Search the whole log, and return the number of entries scanned."""
        self.read(query)
        return self._entries

    def get(self, template: str) -> int:
        """Repeat a request, with a random `{id}`, its `{time}` and a small `{topic}` near it."""
        ids = [self._random_id() for _ in range(self._repeats)]
        fields = (
            {"id": each, "time": format_time(each - 1).decode(), "topic": f"order-{each // 10}"}
            for each in ids
        )
        self._send([(template.format_map(each), None) for each in fields])
        return len(ids)

    def retry(self, entries: int) -> int:
        """Repeat recent appends of `entries` entries each, which the node must recognise."""
        oldest_id = KeyWindow().first_id(EntryId(self._entries))
        entries = min(entries, self._batch_entries)  # An append is never split across batches.
        first_ids = range(self._entries - entries + 1, oldest_id - 1, -entries)
        bodies = []
        for first_id in self._random.choices(first_ids, k=max(1, self._repeats // entries)):
            ids = range(first_id, first_id + entries)
            batch = [{"message": MESSAGE, "topic": topic_of(n), "key": key_of(n)} for n in ids]
            bodies.append(("/logs", json.dumps(batch).encode()))
        self._send(bodies)
        assert last_id(self._node) == self._entries, "a retry was stored again"
        return entries * len(bodies)

    # --- commands -------------------------------------------------------------------------
    # Each of these properties runs a timed command on first use. Later commands reuse its output.

    @cached_property
    def _signed(self) -> tuple[str, str]:
        """The directory and the verifier key of a notary that has signed the log."""
        directory = next(self._paths)
        output = self._run("notary", directory, "--url", self._node.url, "--once")
        return directory, output.split()[-1]

    @cached_property
    def _exported(self) -> str:
        directory = next(self._paths)
        self._run("export", directory, "--notary", self._signed[0], "--url", self._node.url)
        return directory

    @cached_property
    def _backed_up(self) -> str:
        directory = next(self._paths)
        self._run("backup", directory, "--url", self._node.url)
        return directory

    def sign(self) -> int:
        _ = self._signed
        return self._entries

    def sign_again(self) -> int:
        """Restart the notary on a log that it has signed, which checks all of its tiles."""
        self._run("notary", self._signed[0], "--url", self._node.url, "--once")
        return self._entries

    def prove(self) -> int:
        self._run(
            "prove", str(self._random_id()), "--notary", self._signed[0], "--url", self._node.url
        )
        return 1

    def export(self) -> int:
        _ = self._exported
        return self._entries

    def export_topic(self) -> int:
        source = "--notary", self._signed[0], "--url", self._node.url
        self._run("export", next(self._paths), "--topic", "rare", *source)
        return self._entries // 100

    def verify(self) -> int:
        self._run("verify", self._exported, "--key", self._signed[1])
        return self._entries

    def back_up(self) -> int:
        _ = self._backed_up
        return self._entries

    def back_up_again(self) -> int:
        directory = self._backed_up
        self._send([("/logs", b'{"message":"one more"}')], rounds=1)
        self._run("backup", directory, "--url", self._node.url)
        return 1

    def restore(self) -> int:
        self._run("restore", "--from", self._backed_up, next(self._paths))
        return self._entries

    def mirror(self) -> int:
        """Copy the log to a NATS server, whose CPU time is not counted. 0 means there is none."""

        async def copy(port: int) -> None:
            async with replog.AsyncClient(self._node.url) as client:
                requirements = FsyncRequirements(accepts_late_sync=True)
                servers = [f"nats://{LOGIN}@127.0.0.1:{port}"]
                copier = Copier(client, servers, STREAM, requirements, Mock())
                copying = asyncio.create_task(copier.run())
                async with asyncio.timeout(DEADLINE_S):
                    while copier.stored_id < self._entries and not copying.done():
                        await asyncio.wait([copying], timeout=0.02)
                if not copying.cancel():
                    copying.result()
                await asyncio.wait([copying])

        if not shutil.which("nats-server"):
            return 0
        with NatsServers(self._directory) as nats, self._timed():
            asyncio.run(copy(nats.ports[0]))
        return self._entries

    def load_keys(self) -> int:
        """Stop the node, then open its log and load the idempotency keys, as a master does."""
        self._node.end(signal.SIGTERM)
        data = str(self._node.data)
        with self._timed():
            opened = open_directory(PosixFilesystem(), data, role=Role.MASTER, take_over=False)
            window, end_id = KeyWindow(), opened.log.head.last_id
            keys = opened.log.keys.between(window.first_id(end_id), end_id)
            window.load(keys)
        opened.close()
        return len(keys)


PATHS: dict[str, tuple[str, Callable[[Workload], int]]] = {
    "topic": ("entry", lambda log: log.read("topic=busy")),
    "rare-topic": ("entry", lambda log: log.read("topic=rare")),
    "prefix": ("entry", lambda log: log.read("topic=order-*")),
    "with": ("entry", lambda log: log.read("with=time,by")),
    "search": ("entry", lambda log: log.scan("contains=absent")),
    "entry": ("request", lambda log: log.get("/logs/{id}")),
    "page": ("request", lambda log: log.get("/logs?from={id}&limit=10")),
    "since": ("request", lambda log: log.get("/logs?since={time}&limit=10")),
    "acks": ("request", lambda log: log.get("/logs/{id}/acks")),
    "small-topic": ("request", lambda log: log.get("/logs?topic={topic}")),
    "topic-tail": ("request", lambda log: log.get("/logs?topic=busy&last=10")),
    "prefix-page": ("request", lambda log: log.get("/logs?topic=order-*&from={id}&limit=10")),
    "long-poll": ("request", lambda log: log.get("/logs?topic=busy&from={id}&limit=10&wait=0.01")),
    "failed-entry": ("request", lambda log: log.get("/logs?topic=*&from={id}&limit=1&with=time")),
    "console": ("request", lambda log: log.get("/cluster?from={id}")),
    "topics": ("request", lambda log: log.get("/topics?after={topic}&limit=10")),
    "topics-by-count": ("request", lambda log: log.get("/topics?sort=count&limit=10")),
    "segments": ("request", lambda log: log.get("/segments")),
    "key-retry": ("request", lambda log: log.retry(1)),
    "batch-retry": ("entry", lambda log: log.retry(10_000)),
    "notary": ("entry", Workload.sign),
    "notary-again": ("entry", Workload.sign_again),
    "prove": ("command", Workload.prove),
    "export": ("entry", Workload.export),
    "export-topic": ("entry", Workload.export_topic),
    "verify": ("entry", Workload.verify),
    "mirror": ("entry", Workload.mirror),
    "backup": ("entry", Workload.back_up),
    "backup-again": ("command", Workload.back_up_again),
    "restore": ("entry", Workload.restore),
    "key-loading": ("key", Workload.load_keys),
}
"""The unit and the operation of each path. They run in this order, because some reuse the output
of earlier ones, and the last one stops the node."""


@dataclass(frozen=True, slots=True)
class ScalingReport:
    """The cost of each path on four logs.

    Attributes:
        logs: the batch size and the length of each log, in entries.
        cpu_us: for each path, the CPU time per unit on each of `logs`.
    """

    logs: list[tuple[int, int]]
    cpu_us: dict[str, list[float]]

    def text(self) -> str:
        def cells(name: str) -> list[str]:
            single, single_long, large, large_long = self.cpu_us[name]
            costs = (f"{cost:,.{1 if cost < 100 else 0}f}" for cost in self.cpu_us[name])
            growth = single_long / single, large_long / large, large_long / single_long
            return [f"{name}, per {PATHS[name][0]}", *costs, *(f"{each:.1f}" for each in growth)]

        large = f"{self.logs[-1][0]:,}"
        header = ["", *(f"{entries:,}/{batch:,}" for batch, entries in self.logs)]
        header += ["log ×10/1", f"log ×10/{large}", f"batch ×{large}"]
        title = "CPU µs on logs of entries/batch size, and their growth (1.0 is proportional)"
        return table(title, header, [*map(cells, self.cpu_us)])


def measure_scaling(
    directory: Path, *, entries: int, batch_entries: int, names: Sequence[str]
) -> ScalingReport:
    """Measure the named `PATHS`. This needs Linux, and the mirror needs `nats-server`."""
    names = [name for name in PATHS if name in names]
    measure_log(directory / "warm-up", 100, 1, names)  # Imports the modules of each command.
    report = ScalingReport([*product((1, batch_entries), (entries, 10 * entries))], {})
    for batch, length in report.logs:
        for name, cost in measure_log(directory / "log", length, batch, names).items():
            report.cpu_us.setdefault(name, []).append(cost)
    return report


def measure_log(
    directory: Path, entries: int, batch_entries: int, names: Sequence[str]
) -> dict[str, float]:
    """Return the CPU microseconds per unit for each of the named paths, on one new log."""
    with ExitStack() as cleanup:
        directory.mkdir()
        cleanup.callback(shutil.rmtree, directory)
        node = cleanup.enter_context(benchmark_cluster(directory, secondaries=0)).master
        start_filled(node, entries, batch_entries)
        workload, costs = Workload(node, directory, entries, batch_entries), {}
        for name in names:
            if units := PATHS[name][1](workload):
                costs[name] = 1e6 * workload.cpu_s / units
        return costs


def start_filled(node: Node, entries: int, batch_entries: int) -> None:
    """Start a node on a log with topics and keys, and wait until it has indexed the topics."""
    fill(
        node.data,
        entries=entries,
        batch_entries=batch_entries,
        message=MESSAGE,
        topic_of=topic_of,
        key_of=key_of,
    )
    start(node, until="/topics?limit=1")
