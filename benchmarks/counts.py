"""`python -m benchmarks.counts` compares the CPU time of counts with that of PostgreSQL's jsonb.

Both systems hold the same audit events in memory, and use one thread. PostgreSQL has no index. Each
round restarts the node, so that its first count finds nothing in the cache. The program fails
unless both systems return the same groups.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import accumulate, product
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import psycopg

from benchmarks import field_index
from benchmarks.machine import process_cpu_s
from benchmarks.nodes import running_node
from benchmarks.peers import HOST, BenchmarkError, programs
from benchmarks.peers.clusters import Postgres
from benchmarks.report import markdown_table, two_digits
from tests.support.cluster import MASTER, Node, call
from tests.support.old_log import OldEntry, OldLog

_TENANTS = ["acme", *(f"tenant{number}" for number in range(49))]
_NOUNS = ("doc", "invoice", "role", "key", "team", "order")
_VERBS = ("view", "update", "create", "delete")
_ACTIONS = ["user.login", *map(".".join, product(_NOUNS, _VERBS))]
_ZIPF_WEIGHTS = list(accumulate(1 / rank for rank in range(1, len(_TENANTS) + 1)))
_NAMES = ("Zoë Müller", "Ann Lee", "Li Wei", "Sam Ortiz")
_AGENT = "Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) Gecko/20100101 Firefox/146.0"

_POSTGRES_SETTINGS = (
    *("wal_level=minimal", "max_wal_senders=0", "shared_buffers=1GB", "work_mem=64MB"),
    *("max_parallel_workers_per_gather=0", "jit=off"),
)
_COUNT_TIMEOUT_S = 600


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditLog(OldLog):
    """Events of 400 to 1,000 bytes. The largest of 50 customers, `acme`, has 22% of them."""

    def entry(self, entry_id: int) -> OldEntry:
        base = OldLog.entry(self, entry_id)
        random = Random(entry_id)  # noqa: S311 - it only generates events
        [tenant] = random.choices(_TENANTS, cum_weights=_ZIPF_WEIGHTS)
        [action] = random.choices(_ACTIONS, cum_weights=_ZIPF_WEIGHTS[: len(_ACTIONS)])
        noun = action.partition(".")[0]
        time = datetime.fromisoformat(base.time) - timedelta(seconds=random.expovariate(1 / 600))
        changes = [
            {"field": f"line_{n}", "old": random.randbytes(10).hex(), "new": base.key[:20]}
            for n in range(random.randint(1, 8))
        ]
        event = {
            "id": base.key,
            "time": time.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "action": action,
            "outcome": "failure" if random.random() < 0.15 else "success",
            "actor": {
                "id": base.user,
                "type": "user",
                "name": random.choice(_NAMES),
                "ip": f"192.0.2.{random.randrange(256)}",
            },
            "target": {"id": random.randbytes(8).hex(), "type": noun},
            "agent": _AGENT,
            "changes": changes,
        }
        message = json.dumps(event, separators=(",", ":"), ensure_ascii=False)
        return replace(base, message=message, topic=f"{tenant}/{noun}")


class Question(NamedTuple):
    """A count, as replog's query and as the SQL for its groups and its rows."""

    title: str
    query: str
    key: str
    condition: str = "true"


_DAYS = "per=day&zone=Europe/Berlin"
_STORED_DAY = "(stored AT TIME ZONE 'Europe/Berlin')::date"
_EVENT_DAY = "((doc->>'time')::timestamptz AT TIME ZONE 'Europe/Berlin')::date"
_ACME = "topic LIKE 'acme/%'"
QUESTIONS = (
    Question("A customer's total", "topic=acme/*", "'total'::text", _ACME),
    Question("Per day of storage", _DAYS, _STORED_DAY),
    Question("Per topic", "per=topic", "topic"),
    Question("A customer's actions", "topic=acme/*&field=action", "doc->>'action'", _ACME),
    Question("All actions", "field=action", "doc->>'action'"),
    Question("All 15,000 actors", "field=actor.id", "doc#>>'{actor,id}'"),
    Question("Per day of the event", f"field=time&{_DAYS}", _EVENT_DAY),
    Question(
        "Failed logins per day",
        f"where=action=user.login&where=outcome=failure&field=time&{_DAYS}",
        _EVENT_DAY,
        "doc->>'action' = 'user.login' AND doc->>'outcome' = 'failure'",
    ),
)


class Costs(NamedTuple):
    """The CPU time of one question in milliseconds."""

    first: float
    repeated: float
    postgres: float


def _timed[Result](pid: int, action: Callable[[], Result]) -> tuple[float, Result]:
    started_s = process_cpu_s(pid)
    result = action()
    return 1000 * (process_cpu_s(pid) - started_s), result


def _count(node: Node, query: str) -> dict[str, int]:
    url = f"{node.url}/logs/counts?{query}"
    body = call("GET", url, timeout_s=_COUNT_TIMEOUT_S).raise_for_status().json()
    chars = len("2026-12-27") if _DAYS in query else None
    groups = {str(group["value"])[:chars]: group["count"] for group in body["groups"]}
    return groups or {"total": body["total"]}


def compare(question: Question, node: Node, connection: psycopg.Connection, last_id: int) -> Costs:
    """Raises: BenchmarkError, if the groups differ."""
    select = f"SELECT {question.key}, count(*) FROM events WHERE {question.condition} GROUP BY 1"  # noqa: S608
    first_ms, ours = _timed(node.pid, lambda: _count(node, question.query))
    postgres_ms, rows = _timed(
        connection.info.backend_pid, lambda: connection.execute(select.encode()).fetchall()
    )
    # Another last id makes the node count its newest entries again, as an append does.
    repeated_ms, _ = _timed(node.pid, lambda: _count(node, f"{question.query}&to={last_id - 1}"))
    theirs = {str(value): count for value, count in rows}
    if not ours == theirs == _count(node, question.query):
        raise BenchmarkError(f"{question.title}: the counts differ")
    return Costs(first_ms, repeated_ms, postgres_ms)


@contextmanager
def _postgres(server: Postgres, log: AuditLog) -> Iterator[psycopg.Connection]:
    """Yield a connection to a server that has the table `events` in its buffers."""
    with ExitStack() as stack:
        stack.callback(server.processes.stop)
        server.start_primary(*_POSTGRES_SETTINGS)
        url = f"postgresql://bench@{HOST}:{server.leader_port()}/postgres"
        connection = stack.enter_context(psycopg.connect(url, autocommit=True))
        if connection.execute("SELECT to_regclass('events')").fetchone() == (None,):
            with connection.transaction():
                table = "CREATE TABLE events (topic text, stored timestamptz, doc jsonb)"
                with connection.execute(table).copy("COPY events FROM STDIN (FREEZE)") as copy:
                    for entry in log:
                        copy.write_row((entry.topic, entry.time, entry.message))
                connection.execute("ANALYZE events")
        connection.execute("SELECT count(*) FROM events")
        yield connection


def measure(
    directory: Path, log: AuditLog, program: programs.Program, rounds: int
) -> Iterator[list[str]]:
    """Yield a row for each question. Data that is already in `directory` is used again."""
    directory.mkdir(exist_ok=True)
    if not (directory / MASTER / "node.json").exists():  # This file is written last.
        log.write(directory / MASTER)
    costs: list[list[Costs]] = []
    with _postgres(Postgres(program, directory / "postgres"), log) as connection:
        for _ in range(rounds):
            with running_node(directory) as node:
                # These searches build the indexes, and bring the files into memory.
                for search in ("contains=absent", "where=id=absent"):
                    call("GET", f"{node.url}/logs?{search}", timeout_s=_COUNT_TIMEOUT_S)
                field_index.wait_until_built(node)
                costs.append([compare(one, node, connection, log.entries) for one in QUESTIONS])
    for question, *samples in zip(QUESTIONS, *costs, strict=True):
        times = map(median, zip(*samples, strict=True))
        first_ratio = median(sample.first / sample.postgres for sample in samples)
        repeated_ratio = median(sample.repeated / sample.postgres for sample in samples)
        yield [question.title, *map(two_digits, (*times, first_ratio, repeated_ratio))]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.counts", description=__doc__)
    add = parser.add_argument
    add("--entries", type=int, default=300_000, help="the log's length")
    add("--rounds", type=int, default=5, help="the table has the medians of this many rounds")
    add("--keep", type=Path, metavar="DIR", help="keep the data here, and use it again next time")
    add("--programs", nargs="+", type=Path, default=[], metavar="DIR", help="search before PATH")
    options = parser.parse_args(arguments)
    if options.entries < 1000 or options.rounds < 1:
        parser.error("--entries must be at least 1000, and --rounds at least 1")
    if options.keep and not options.keep.is_dir():
        parser.error(f"{options.keep} is not a directory")
    log = AuditLog(
        entries=options.entries,
        segments=1,
        users=15_000,
        is_busy=True,
        age=timedelta(days=365),
        end=datetime(2026, 12, 27, tzinfo=UTC),
    )
    try:
        program = programs.find(programs.POSTGRES, programs.search_path(options.programs))
        with TemporaryDirectory(prefix="replog-counts-") as temporary:
            Path(temporary).chmod(0o711)  # PostgreSQL may run as another user
            directory = Path(options.keep or temporary).absolute() / f"{log.entries}-audit"
            rows = list(measure(directory, log, program, options.rounds))
    except BenchmarkError as error:
        sys.exit(f"The comparison failed: {error}")
    header = ["Count", "First, ms", "Repeated, ms", f"PostgreSQL {program.version}, ms"]
    print(markdown_table([*header, "First / PostgreSQL", "Repeated / PostgreSQL"], rows))


if __name__ == "__main__":
    main()
