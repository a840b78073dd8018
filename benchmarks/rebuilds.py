"""Rebuild a read model with `consume_exactly_once`, with and without batches.

The handler runs two statements for each event of about 300 bytes, and each commit is synced. The
batch sizes take turns, each run is a new process, and each figure is a median. The CPU time is that
of the consumer and the database, without the single node.
"""

from __future__ import annotations

import argparse
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from uuid import uuid4

from psycopg_pool import ConnectionPool

from benchmarks.machine import process_tree_cpu_s
from benchmarks.nodes import running_node
from benchmarks.report import markdown_table, two_digits
from replog import Client, Entry
from tests.support.mysql import MysqlConnection, MysqlServer
from tests.support.postgres import PostgresServer

DATABASES = ("SQLite", "PostgreSQL", "MariaDB")
ACCOUNTS = 1000
EVENTS_PER_APPEND = 1000
HEADER = ("Database", "`batch_size`", "Events/s", "CPU per event, µs", "Peak memory, MiB")


@dataclass(frozen=True, slots=True)
class ModelDatabase:
    kind: str
    address: str
    server_pid: int | None = None

    @contextmanager
    def connect(self) -> Iterator[Callable[[], AbstractContextManager]]:
        """Yield the argument `transaction`."""
        if self.kind == "SQLite":
            with closing(sqlite3.connect(self.address)) as db:
                yield lambda: db
        elif self.kind == "PostgreSQL":
            with ConnectionPool(self.address, min_size=1) as pool:
                yield pool.connection
        else:
            with MysqlConnection(self.address) as db:
                db.autocommit(value=False)
                yield partial(committing, db)

    def server_cpu_s(self) -> float:
        return 0.0 if self.server_pid is None else process_tree_cpu_s(self.server_pid)


@dataclass(frozen=True, slots=True)
class RebuildCost:
    elapsed_s: float
    cpu_s: float
    peak_mib: float


@contextmanager
def committing(db: MysqlConnection) -> Iterator[MysqlConnection]:
    try:
        yield db
        db.commit()
    except BaseException:
        db.rollback()
        raise


@contextmanager
def running_database(kind: str, directory: Path) -> Iterator[ModelDatabase]:
    if kind == "SQLite":
        yield ModelDatabase(kind, str(directory / "model.db"))
        return
    server = PostgresServer(fsync=True) if kind == "PostgreSQL" else MysqlServer()
    with server:
        yield ModelDatabase(kind, server.url, server.process.pid)


def append_events(url: str, count: int) -> None:
    with Client(url) as client:
        for first in range(0, count, EVENTS_PER_APPEND):
            numbers = range(first, min(first + EVENTS_PER_APPEND, count))
            events = [{"account": n % ACCOUNTS, "cents": 1, "note": "n" * 260} for n in numbers]
            client.append_many(events, topic="payments")


def rebuild(url: str, database: ModelDatabase, batch_size: int, events: int) -> RebuildCost:
    """Build the model from nothing, and exit unless it has each event once."""
    value = "?" if database.kind == "SQLite" else "%s"
    insert = f"INSERT INTO payments VALUES ({value}, {value})"  # noqa: S608
    update = f"UPDATE balances SET cents = cents + {value} WHERE id = {value}"  # noqa: S608

    def book(entry: Entry, db) -> None:
        event = entry.json()
        db.execute(insert, [entry.id, event["cents"]])
        db.execute(update, [event["cents"], event["account"]])

    with database.connect() as transaction, Client(url) as client:
        with transaction() as db:
            for table in ("payments", "balances"):
                db.execute(f"DROP TABLE IF EXISTS {table}")
                db.execute(f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, cents INTEGER)")
            accounts = ", ".join(f"({account}, 0)" for account in range(ACCOUNTS))
            db.execute(f"INSERT INTO balances VALUES {accounts}")  # noqa: S608
        cpu_before_s = time.process_time() + database.server_cpu_s()
        started_s = time.perf_counter()
        client.consume_exactly_once(
            uuid4().hex, book, transaction=transaction, batch_size=batch_size, until_now=True
        )
        elapsed_s = time.perf_counter() - started_s
        cpu_s = time.process_time() + database.server_cpu_s() - cpu_before_s
        with transaction() as db:
            [total] = db.execute("SELECT sum(cents) FROM balances").fetchone()
    if total != events:
        raise SystemExit(f"{database.kind} has booked {total} of {events} events")
    peak_kib = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    return RebuildCost(elapsed_s, cpu_s, peak_kib / 1024)


def measure(url: str, database: ModelDatabase, options: argparse.Namespace) -> Iterator[list[str]]:
    """Yield a row of the table for each batch size."""
    costs: dict[int, list[RebuildCost]] = {size: [] for size in options.batch_sizes}
    for _ in range(options.rounds):
        for size, runs in costs.items():
            with ProcessPoolExecutor(1, get_context("spawn")) as process:
                runs.append(process.submit(rebuild, url, database, size, options.events).result())
    for size, runs in costs.items():
        rate = options.events / median(run.elapsed_s for run in runs)
        cpu_us = 1e6 * median(run.cpu_s for run in runs) / options.events
        peak_mib = median(run.peak_mib for run in runs)
        yield [database.kind, str(size), two_digits(rate), two_digits(cpu_us), f"{peak_mib:.0f}"]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rebuilds", description=__doc__)
    parser.add_argument("--events", type=int, default=5000, help="the size of the log")
    parser.add_argument("--rounds", type=int, default=3, help="runs for each batch size")
    parser.add_argument("--batch-sizes", type=int, nargs="+", default=[1, 100])
    parser.add_argument("--databases", choices=DATABASES, nargs="+", default=DATABASES)
    options = parser.parse_args(arguments)
    if min(options.events, options.rounds, *options.batch_sizes) < 1:
        parser.error("--events, --rounds and --batch-sizes must be at least 1")
    rows = []
    with TemporaryDirectory(prefix="replog-rebuilds-") as name, running_node(Path(name)) as node:
        append_events(node.url, options.events)
        for kind in options.databases:
            with running_database(kind, Path(name)) as database:
                rows.extend(measure(node.url, database, options))
    print(markdown_table(HEADER, rows))


if __name__ == "__main__":
    main()
