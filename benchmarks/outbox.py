"""`python -m benchmarks.outbox` gives the relay's rate, CPU time, memory and idle cost."""

from __future__ import annotations

import argparse
import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import psycopg

from benchmarks.machine import process_cpu_s, process_tree_cpu_s
from benchmarks.nodes import running_node
from benchmarks.report import markdown_table, two_digits
from replog import Client
from tests.support.cluster import clean_environment, replog, resident_bytes
from tests.support.launching import ROOT
from tests.support.mysql import MysqlConnection, MysqlServer
from tests.support.postgres import PostgresServer

SOURCES = ("mysql", "postgres", "sqlite", "import")
MESSAGE = f'{{"note":"{"x" * 189}"}}'
INSERT_ROWS = 1000
SAMPLE_INTERVAL_S = 0.02


@dataclass(frozen=True)
class Source:
    """A command that moves rows to the log. `fill` gives it that many rows."""

    arguments: Sequence[str]
    fill: Callable[[int], object]
    server_pid: int | None = None

    def server_cpu_s(self) -> float:
        return 0.0 if self.server_pid is None else process_tree_cpu_s(self.server_pid)


@dataclass(frozen=True)
class Drain:
    rows_per_s: float
    command_us_per_row: float
    server_us_per_row: float
    memory_mb: float

    @property
    def cpu_us_per_row(self) -> float:
        return self.command_us_per_row + self.server_us_per_row


@dataclass(frozen=True)
class IdleCost:
    """Shares of one core."""

    relay_share: float
    server_share: float


def insert(connect: Callable, rows: int) -> None:
    with closing(connect()) as connection:
        for done in range(0, rows, INSERT_ROWS):
            values = ",".join([f"('orders', '{MESSAGE}')"] * min(INSERT_ROWS, rows - done))
            connection.execute(f"INSERT INTO replog_outbox (topic, message) VALUES {values}")  # noqa: S608
        connection.commit()


def open_source(name: str, directory: Path, node_url: str, stack: ExitStack) -> Source:
    if name == "import":
        path = directory / "events.jsonl"

        def write(rows: int) -> None:
            # The first line differs each time, because an import skips a file that it knows.
            path.write_text(f'{{"run":{time.time_ns()}}}\n' + f"{MESSAGE}\n" * (rows - 1))

        return Source(["import", str(path)], write)
    if name == "sqlite":
        url, pid = f"sqlite:{directory / 'app.db'}", None
        connect = partial(sqlite3.connect, directory / "app.db")
    else:
        server = stack.enter_context(MysqlServer() if name == "mysql" else PostgresServer())
        url, pid = server.url, server.process.pid
        connect = partial(MysqlConnection if name == "mysql" else psycopg.connect, url)
    replog("outbox", url, "--init", "--url", node_url).check_returncode()
    return Source(["outbox", url, "--until-empty"], partial(insert, connect), pid)


@contextmanager
def running(arguments: Sequence[str], node_url: str, checkout: Path) -> Iterator[subprocess.Popen]:
    command = [sys.executable, "-m", "replog", *arguments, "--url", node_url]
    with TemporaryDirectory() as state:
        settings = {"PYTHONPATH": str(checkout.resolve() / "src"), "XDG_STATE_HOME": state}
        streams = {"stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, env=clean_environment(settings), **streams) as process:  # noqa: S603
            try:
                yield process
            finally:
                process.kill()


def drain(source: Source, rows: int, node_url: str, checkout: Path) -> Drain:
    source.fill(rows)
    with Client(node_url) as client:
        start_id = client.append("start").id
        server_s = source.server_cpu_s()
        started = time.monotonic()
        memory_bytes = 0
        with running(source.arguments, node_url, checkout) as process:
            # The memory is sampled, because `ru_maxrss` starts at that of this process.
            while "VmRSS" in (status := Path(f"/proc/{process.pid}/status").read_text()):
                memory_bytes = max(memory_bytes, resident_bytes(status))
                time.sleep(SAMPLE_INTERVAL_S)
            _, exit_status, usage = os.wait4(process.pid, 0)
            seconds = time.monotonic() - started
            assert exit_status == 0, process.stderr.read()
        stored = client.append("end").id - start_id - 1
    assert stored == rows, f"the log has {stored} of {rows} rows"
    return Drain(
        rows_per_s=rows / seconds,
        command_us_per_row=(usage.ru_utime + usage.ru_stime) / rows * 1e6,
        server_us_per_row=(source.server_cpu_s() - server_s) / rows * 1e6,
        memory_mb=memory_bytes / 1e6,
    )


def measure_idle(source: Source, relay_pid: int, seconds: float) -> IdleCost:
    server_s = source.server_cpu_s()
    relay_s = process_cpu_s(relay_pid)
    time.sleep(seconds)
    return IdleCost(
        relay_share=(process_cpu_s(relay_pid) - relay_s) / seconds,
        server_share=(source.server_cpu_s() - server_s) / seconds,
    )


def describe_idle(source: Source, node_url: str, seconds: float) -> str:
    with running(source.arguments[:2], node_url, ROOT) as process:
        line = process.stderr.readline()
        assert "relaying from" in line, line
        idle = measure_idle(source, process.pid, seconds)
    return (
        f"the relay uses {idle.relay_share:.1%} of a core, and the server {idle.server_share:.1%}"
    )


def compare(ours: Sequence[Drain], theirs: Sequence[Drain]) -> str:
    def ratio(field: str) -> str:
        ratios = [getattr(a, field) / getattr(b, field) for a, b in zip(ours, theirs, strict=True)]
        return f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"

    return f"rate {ratio('rows_per_s')}, CPU time {ratio('cpu_us_per_row')}"


def report(drains: dict[str, list[Drain]]) -> None:
    columns = {
        "Rows/s": "rows_per_s",
        "Command's CPU, µs/row": "command_us_per_row",
        "Server's CPU, µs/row": "server_us_per_row",
        "Memory, MB": "memory_mb",
    }
    rows = [
        [name, *(two_digits(median(getattr(d, field) for d in runs)) for field in columns.values())]
        for name, runs in drains.items()
    ]
    print(markdown_table(["Source", *columns], rows))
    for ours, theirs in [("mysql", "postgres"), *((name, f"{name} before") for name in SOURCES)]:
        if ours in drains and theirs in drains:
            print(f"{ours} ÷ {theirs}: {compare(drains[ours], drains[theirs])}")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outbox", description=__doc__)
    parser.add_argument("--sources", nargs="+", choices=SOURCES, default=SOURCES)
    parser.add_argument("--rows", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--idle-seconds", type=float, default=10)
    parser.add_argument("--before", type=Path, help="a checkout to compare with, except on MySQL")
    options = parser.parse_args(arguments)
    if min(options.rows, options.rounds, options.idle_seconds) <= 0:
        parser.error("--rows, --rounds and --idle-seconds must be positive")
    if options.before and not (options.before / "src" / "replog").is_dir():
        parser.error(f"{options.before} has no src/replog")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        url = stack.enter_context(running_node(directory)).url
        turns = {}
        for name in options.sources:
            source = open_source(name, directory, url, stack)
            if source.server_pid:
                print(f"idle on {name}: {describe_idle(source, url, options.idle_seconds)}")
            turns[name] = partial(drain, source, options.rows, url, ROOT)
            if options.before and name != "mysql":
                turns[f"{name} before"] = partial(drain, source, options.rows, url, options.before)
        drains = {name: [] for name in turns}
        for number in range(options.rounds):
            for name in reversed(turns) if number % 2 else turns:
                drains[name].append(turns[name]())
    report(drains)


if __name__ == "__main__":
    main()
