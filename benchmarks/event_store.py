"""Compare the command loop of docs/guides/event-store.md, and a rebuild, with a PostgreSQL table.

Both systems run as three nodes that confirm a write once two have fsynced it. They hold the same
events of about 300 bytes, and each aggregate's events are scattered over the whole log. The systems
take turns, and each figure is a median.
"""

from __future__ import annotations

import argparse
import json
import random
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from uuid import uuid4

import psycopg

from benchmarks.nodes import INDEXING_DEADLINE_S, benchmark_cluster
from benchmarks.peers import HOST, BenchmarkError, programs
from benchmarks.peers.clusters import Postgres
from benchmarks.report import markdown_table, two_digits
from replog import Client
from tests.support.cluster import responds
from tests.support.old_log import OldEntry, OldLog
from tests.support.waiting import wait_until

HISTORY_LENGTHS = (10, 100, 1000)
EVENTS_PER_TRANSACTION = 1000
REBUILDS_MAX = 7


def event(command_id: str) -> str:
    fields = {"command_id": command_id, "cents": 1, "at": "2026-01-01T00:00:00Z", "note": "n" * 200}
    return json.dumps(fields)


@dataclass(frozen=True, slots=True, kw_only=True)
class EventLog(OldLog):
    """A log in which each command has appended one event, to the next of `topics`."""

    topics: Sequence[str]

    def entry(self, entry_id: int) -> OldEntry:
        entry = OldLog.entry(self, entry_id)
        return replace(entry, message=event(entry.key), topic=self.topics[entry_id - 1])


def event_log(events: int, rounds: int) -> EventLog:
    """Return a log with an account of each length per round, among aggregates of 10 events."""
    topics = [
        f"account-{length}-{number}"
        for length in HISTORY_LENGTHS
        for number in range(rounds)
        for _ in range(length)
    ]
    others = range(events - len(topics))
    topics += [f"{'account' if number % 2 else 'order'}-{number // 20}" for number in others]
    random.Random(1).shuffle(topics)  # noqa: S311 - every run needs the same log
    return EventLog(entries=len(topics), segments=1, epochs=1, topics=topics)


@dataclass(frozen=True, slots=True)
class Transaction:
    """The topics and amounts that a rebuild stores together, and the position after them."""

    rows: list[tuple[str, int]]
    checkpoint: str | int


@dataclass(frozen=True, slots=True)
class LogStore:
    client: Client

    def command(self, topic: str) -> int:
        """Load an aggregate, append to it if it is unchanged, and return its earlier balance."""
        history = list(self.client.read(topic=topic, after=0, level="master"))
        cents = sum(entry.json()["cents"] for entry in history)
        self.client.append(event(uuid4().hex), topic=topic, expect=history[-1].id)
        return cents

    def replay(self) -> Iterator[Transaction]:
        entries = self.client.read(topic="account-*", after="")
        while page := list(islice(entries, EVENTS_PER_TRANSACTION)):
            rows = [(entry.topic, entry.json()["cents"]) for entry in page]
            yield Transaction(rows, page[-1].checkpoint)


@dataclass(frozen=True, slots=True)
class TableStore:
    """The same operations on a table, whose unique index on the version detects conflicts."""

    connection: psycopg.Connection

    def command(self, topic: str) -> int:
        select = "SELECT version, data FROM events WHERE topic = %s ORDER BY version"
        history = self.connection.execute(select, [topic]).fetchall()
        cents = sum(json.loads(data)["cents"] for _, data in history)
        insert = "INSERT INTO events (topic, version, data) VALUES (%s, %s, %s)"
        self.connection.execute(insert, [topic, history[-1][0] + 1, event(uuid4().hex)])
        return cents

    def replay(self) -> Iterator[Transaction]:
        select = (
            "SELECT id, topic, data FROM events WHERE id > %s AND topic LIKE 'account-%%' "
            "ORDER BY id LIMIT %s"
        )
        last_id = 0
        while page := self.connection.execute(select, [last_id, EVENTS_PER_TRANSACTION]).fetchall():
            last_id = page[-1][0]
            rows = [(topic, json.loads(data)["cents"]) for _, topic, data in page]
            yield Transaction(rows, last_id)


@contextmanager
def log_store(log: EventLog, directory: Path) -> Iterator[LogStore]:
    with benchmark_cluster(directory) as cluster:
        log.write(*(node.data for node in cluster.node.values()), voters=cluster.urls)
        cluster.start_all().wait_voting()
        wait_until(
            lambda: all(responds(f"{url}/topics?limit=1") for url in cluster.urls),
            "the nodes have indexed the topics",
            deadline_s=INDEXING_DEADLINE_S,
        )
        with Client(cluster.url(cluster.current_master())) as client:
            yield LogStore(client)


@contextmanager
def table_store(log: EventLog, cluster: Postgres) -> Iterator[TableStore]:
    with ExitStack() as stack:
        stack.callback(cluster.processes.stop)
        cluster.start()
        url = f"postgresql://bench@{HOST}:{cluster.leader_port()}/postgres"
        db = stack.enter_context(psycopg.connect(url, autocommit=True))
        db.execute("CREATE TABLE events (id bigserial, topic text, version int, data text)")
        with db.cursor().copy("COPY events (topic, version, data) FROM STDIN") as copy:
            for entry in log:
                copy.write_row((entry.topic, entry.id, entry.message))
        db.execute("ALTER TABLE events ADD PRIMARY KEY (id), ADD UNIQUE (topic, version)")
        db.execute("VACUUM ANALYZE events")
        yield TableStore(db)


def rebuild(store: LogStore | TableStore, directory: Path) -> int:
    """Build a new read model in SQLite, and return the sum of its balances."""
    add = (
        "INSERT INTO balances VALUES (?, ?) "
        "ON CONFLICT (topic) DO UPDATE SET cents = cents + excluded.cents"
    )
    with closing(sqlite3.connect(directory / f"{uuid4()}.db")) as db:
        db.executescript("""
            PRAGMA journal_mode = WAL;
            CREATE TABLE balances (topic PRIMARY KEY, cents);
            CREATE TABLE progress AS SELECT '' AS checkpoint;
        """)
        for transaction in store.replay():
            with db:
                db.executemany(add, transaction.rows)
                db.execute("UPDATE progress SET checkpoint = ?", [transaction.checkpoint])
        return db.execute("SELECT sum(cents) FROM balances").fetchone()[0]


def compare(title: str, rounds: Sequence[Sequence[Callable[[], int]]], expected: int) -> list[str]:
    """Time replog's and PostgreSQL's call of each round, and return a row of the table."""
    times_ms = [list[float](), list[float]()]
    for calls in rounds:
        for call, its_times_ms in zip(calls, times_ms, strict=True):
            started_s = time.perf_counter()
            if (result := call()) != expected:
                raise BenchmarkError(f"{title}: the sum is {result}, expected {expected}")
            its_times_ms.append(1000 * (time.perf_counter() - started_s))
    ours, theirs = map(median, times_ms)
    return [title, *map(two_digits, (ours, theirs, ours / theirs))]


def measure(log: EventLog, rounds: int, postgres: Postgres, directory: Path) -> Iterator[list[str]]:
    with table_store(log, postgres) as theirs, log_store(log, directory) as ours:
        count = sum(topic.startswith("account-") for topic in log.topics)
        rebuilds = [partial(rebuild, store, directory) for store in (ours, theirs)]
        title = f"Rebuild from {count:,} of {log.entries:,} events"
        yield compare(title, [rebuilds] * min(rounds, REBUILDS_MAX), count)
        for length in HISTORY_LENGTHS:
            commands = [
                [partial(store.command, f"account-{length}-{number}") for store in (ours, theirs)]
                for number in range(rounds)
            ]
            yield compare(f"Command on {length:,} events", commands, length)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.event_store", description=__doc__)
    parser.add_argument("--events", type=int, default=200_000, help="the minimum size of the log")
    parser.add_argument("--rounds", type=int, default=31, help="commands for each history length")
    parser.add_argument("--programs", type=Path, nargs="+", default=[], help="where PostgreSQL is")
    options = parser.parse_args(arguments)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    log = event_log(options.events, options.rounds)
    try:
        program = programs.find(programs.POSTGRES, programs.search_path(options.programs))
        with TemporaryDirectory(prefix="replog-event-store-") as name:
            directory = Path(name)
            directory.chmod(0o711)  # PostgreSQL may run as another user.
            postgres = Postgres(program, directory / "postgres")
            rows = list(measure(log, options.rounds, postgres, directory))
    except BenchmarkError as error:
        sys.exit(f"The comparison failed: {error}")
    print(markdown_table(["Work", "replog, ms", f"{postgres.label}, ms", "Ratio"], rows))


if __name__ == "__main__":
    main()
