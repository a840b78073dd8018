"""`python -m benchmarks.counts` compares the CPU time of counts with that of PostgreSQL's jsonb.

Both systems hold the same events in memory, and use one thread. PostgreSQL has no index. A first
count is the first one after the start of a node. The program fails unless both systems return the
same groups.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from http.client import HTTPConnection
from itertools import accumulate, product
from pathlib import Path
from random import Random
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import NamedTuple
from urllib.parse import quote, urlsplit

import psycopg

from benchmarks import field_index
from benchmarks.load import read_all
from benchmarks.machine import process_cpu_s
from benchmarks.nodes import linked_copy, running_node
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
_CURRENCIES = ("EUR", "USD", "GBP", "JPY", "CHF")
_HASH_FIELDS = [f"hash{number}" for number in range(8)]
_AGENT = "Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) Gecko/20100101 Firefox/146.0"

_POSTGRES_SETTINGS = (
    *("wal_level=minimal", "max_wal_senders=0", "shared_buffers=1GB", "work_mem=64MB"),
    *("max_parallel_workers_per_gather=0", "jit=off"),
    "enable_sort=off",  # Without statistics on the fields, it would often choose a slower plan.
)
_COUNT_TIMEOUT_S = 600
_APPEND_PAUSE_S = 0.005
_APPENDS_MIN = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditLog(OldLog):
    """Events of 400 to 1,000 bytes. The largest of 50 customers, `acme`, has 22% of them."""

    def entry(self, entry_id: int) -> OldEntry:
        base = OldLog.entry(self, entry_id)
        random = Random(entry_id)  # noqa: S311 - it only generates events
        [tenant] = random.choices(_TENANTS, cum_weights=_ZIPF_WEIGHTS)
        [action] = random.choices(_ACTIONS, cum_weights=_ZIPF_WEIGHTS[: len(_ACTIONS)])
        noun = action.partition(".")[0]
        at = datetime.fromisoformat(base.time) - timedelta(seconds=random.expovariate(1 / 600))
        changes = [
            {"field": f"line_{n}", "old": random.randbytes(10).hex(), "new": base.key[:20]}
            for n in range(random.randint(1, 8))
        ]
        event = {
            "id": base.key,
            "time": at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "action": action,
            "outcome": "failure" if random.random() < 0.15 else "success",
            "actor": {
                "id": base.user,
                "type": "user",
                "name": random.choice(_NAMES),
                "ip": f"192.0.2.{random.randrange(256)}",
            },
            "target": {"id": random.randbytes(8).hex(), "type": noun},
            "amount": random.randrange(1_000_000) / 100,
            "currency": random.choice(_CURRENCIES),
            "agent": _AGENT,
            "changes": changes,
        }
        message = json.dumps(event, separators=(",", ":"), ensure_ascii=False)
        return replace(base, message=message, topic=f"{tenant}/{noun}")


@dataclass(frozen=True, slots=True, kw_only=True)
class HashLog(OldLog):
    """Events with eight different hashes. In 200,000 events, their columns exceed the cache."""

    def entry(self, entry_id: int) -> OldEntry:
        event = {"action": _ACTIONS[entry_id % len(_ACTIONS)]}
        for name in _HASH_FIELDS:
            event[name] = sha256(f"{name}/{entry_id}".encode()).hexdigest()[:48]
        return replace(OldLog.entry(self, entry_id), message=json.dumps(event))


class Filter(NamedTuple):
    """Conditions, as the values of `where` and as SQL."""

    where: Sequence[str]
    sql: str


class Question(NamedTuple):
    """A count, as replog's query and as the SQL for its groups and its rows.

    Attributes:
        split: the key of a field at the top level.
    """

    title: str
    query: str
    key: str
    condition: str = "true"
    split: str | None = None
    sums_amounts: bool = False

    def narrowed(self, by: Filter) -> Question:
        where = "".join(f"&where={quote(text)}" for text in by.where)
        return self._replace(query=self.query + where, condition=f"{self.condition} AND {by.sql}")

    @property
    def path(self) -> str:
        split = "" if self.split is None else f"&split={self.split}"
        amounts = "&sum=amount" if self.sums_amounts else ""
        return f"/logs/counts?{self.query}{split}{amounts}"

    @property
    def sql(self) -> str:
        """It asks only for the innermost groups, which is less than replog returns."""
        split = "NULL::text" if self.split is None else f"doc->>'{self.split}'"
        amounts = "sum((doc->'amount')::numeric)" if self.sums_amounts else "NULL"
        columns = f"{self.key}, {split}, count(*), {amounts}"
        return f"SELECT {columns} FROM events WHERE {self.condition} GROUP BY 1, 2"  # noqa: S608


_DAYS = "per=day&zone=Europe/Berlin"
_STORED_DAY = "(stored AT TIME ZONE 'Europe/Berlin')::date"
_EVENT_TIME = "(doc->>'time')::timestamptz"
_EVENT_DAY = f"({_EVENT_TIME} AT TIME ZONE 'Europe/Berlin')::date"
_ACME = "topic LIKE 'acme/%'"
_TOTAL = "'total'::text"
_ALL_ACTIONS = Question("All actions", "field=action", "doc->>'action'")
DASHBOARD = (
    Question("A customer's total", "topic=acme/*", _TOTAL, _ACME),
    Question("Per day of storage", _DAYS, _STORED_DAY),
    Question("Per topic", "per=topic", "topic"),
    Question("A customer's actions", "topic=acme/*&field=action", "doc->>'action'", _ACME),
    _ALL_ACTIONS,
    Question("All 15,000 actors", "field=actor.id", "doc#>>'{actor,id}'"),
    Question("Per day of the event", f"field=time&{_DAYS}", _EVENT_DAY),
    Question(
        "Failed logins per day",
        f"where=action=user.login&where=outcome=failure&field=time&{_DAYS}",
        _EVENT_DAY,
        "doc->>'action' = 'user.login' AND doc->>'outcome' = 'failure'",
    ),
)


def _with_name(number: int) -> Filter:
    return Filter([f"actor.name={_NAMES[number]}"], f"doc#>>'{{actor,name}}' = '{_NAMES[number]}'")


def _in_half_year(number: int) -> Filter:
    start, stop = (f"2026-{month + number:02}-01T00:00:00Z" for month in (3, 9))
    sql = f"{_EVENT_TIME} <@ tstzrange('{start}', '{stop}')"
    return Filter([f"time>={start}", f"time<{stop}"], sql)


def _above_amount(number: int) -> Filter:
    amount = 5000 + 100 * number
    return Filter([f"amount>={amount}"], f"(doc->'amount')::numeric >= {amount}")


_FILTERS = {"value": _with_name, "range of times": _in_half_year, "range of amounts": _above_amount}
_ONE_ACTOR = Filter(["actor.id=7001"], "doc#>>'{actor,id}' = '7001'")
_LAST_WEEK = Filter(["time>=2026-12-20T00:00:00Z"], f"{_EVENT_TIME} >= '2026-12-20T00:00:00Z'")
QUESTIONS = (
    *DASHBOARD,
    _ALL_ACTIONS.narrowed(_ONE_ACTOR)._replace(title="One actor's actions"),
    _ALL_ACTIONS.narrowed(_LAST_WEEK)._replace(title="The last week's actions"),
)


class Cost(NamedTuple):
    """The time of some work and that of its baseline, in milliseconds."""

    ours: float
    baseline: float


type Costs = Iterator[tuple[str, Cost]]
"""The title and the cost of each row."""


def _timed[Result](pid: int, action: Callable[[], Result]) -> tuple[float, Result]:
    started_s = process_cpu_s(pid)
    result = action()
    return 1000 * (process_cpu_s(pid) - started_s), result


def _count(node: Node, question: Question) -> set[tuple[object, ...]]:
    """Return the innermost groups, in the form of the rows of `question.sql`."""
    response = call("GET", node.url + question.path, timeout_s=_COUNT_TIMEOUT_S)
    body = response.raise_for_status().json()
    chars = len("2026-12-27") if _DAYS in question.query else None
    groups = body["groups"]
    if question.key == _TOTAL and body["total"]:
        groups = [{"value": "total", "count": body["total"], "sum": body.get("sum")}]
    rows: set[tuple[object, ...]] = set()
    for group in groups:
        for inner in group.get("groups", [{**group, "value": None}]):
            amount = Decimal(inner["sum"]) if question.sums_amounts else None
            rows.add((str(group["value"])[:chars], inner["value"], inner["count"], amount))
    return rows


def compare(questions: Iterable[Question], node: Node, connection: psycopg.Connection) -> Cost:
    """Ask each question of both systems in turn. Raises: BenchmarkError, if the groups differ."""
    our_total_ms = their_total_ms = 0.0
    for question in questions:
        our_ms, ours = _timed(node.pid, partial(_count, node, question))
        select = partial(connection.execute, question.sql.encode())
        their_ms, cursor = _timed(connection.info.backend_pid, select)
        if ours != {(str(value), *rest) for value, *rest in cursor}:
            raise BenchmarkError(f"{question.title}: the counts differ")
        our_total_ms += our_ms
        their_total_ms += their_ms
    return Cost(our_total_ms, their_total_ms)


@contextmanager
def loaded(log: OldLog, directory: Path, program: programs.Program) -> Iterator[psycopg.Connection]:
    """Write `log` for a node, and yield a connection to PostgreSQL, which has it as `events`.

    Data that is already in `directory` is used again.
    """
    directory.mkdir(exist_ok=True)
    if not (directory / MASTER / "node.json").exists():  # This file is written last.
        log.write(directory / MASTER)
    server = Postgres(program, directory / "postgres")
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


@contextmanager
def _prepared_node(directory: Path, checkout: Path | None) -> Iterator[Node]:
    """Yield a node that has its indexes and its files in memory, but has counted nothing."""
    with running_node(directory, checkout=checkout) as node:
        for search in ("contains=absent", "where=id=absent"):
            call("GET", f"{node.url}/logs?{search}", timeout_s=_COUNT_TIMEOUT_S)
        field_index.wait_until_built(node)
        yield node


@dataclass(frozen=True, slots=True)
class Setup:
    """A log on disk and in PostgreSQL, and the other version that a round runs, if any."""

    log: OldLog
    directory: Path
    connection: psycopg.Connection
    checkout: Path | None


def first_count(question: Question, setup: Setup) -> Costs:
    with _prepared_node(setup.directory, setup.checkout) as node:
        yield f"First: {question.title}", compare([question], node, setup.connection)


def dashboards(setup: Setup) -> Costs:
    with _prepared_node(setup.directory, setup.checkout) as node:
        ask = partial(compare, node=node, connection=setup.connection)
        yield "Dashboard after a start", ask(DASHBOARD)
        # Another last id makes the node count its newest entries again, as an append does.
        last = f"&to={setup.log.entries - 1}"
        again = [question._replace(query=question.query + last) for question in DASHBOARD]
        again_ms, _ = _timed(node.pid, lambda: [_count(node, question) for question in again])
        yield "Dashboard again", Cost(again_ms, ask(DASHBOARD).baseline)
        yield from _with_new_filters("Dashboard", DASHBOARD, ask)
        if setup.checkout is None:
            with_sums = list(map(_with_sum_and_split, DASHBOARD))
            yield "With sums and splits, the first time", ask(with_sums)
            yield from _with_new_filters("With sums and splits", with_sums, ask)


def _with_sum_and_split(question: Question) -> Question:
    return question._replace(
        split=None if question.key == _TOTAL else "currency", sums_amounts=True
    )


def _with_new_filters(
    title: str, questions: Sequence[Question], ask: Callable[[Iterable[Question]], Cost]
) -> Costs:
    """Time the second filter on a field. The first one may have to decode that field."""
    for name, make_filter in _FILTERS.items():
        ask(question.narrowed(make_filter(0)) for question in questions)
        cost = ask(question.narrowed(make_filter(1)) for question in questions)
        yield f"{title}, new {name}", cost


def columns_beyond_the_cache(setup: Setup) -> Costs:
    def without_prefix(prefix: str) -> Iterator[Question]:
        for name in _HASH_FIELDS:
            sql = f"doc->>'{name}' NOT LIKE '{prefix}%'"
            yield _ALL_ACTIONS.narrowed(Filter([f"{name}!^={prefix}"], sql))

    with _prepared_node(setup.directory, setup.checkout) as node:
        compare(without_prefix("a"), node, setup.connection)
        yield "Columns beyond the cache", compare(without_prefix("b"), node, setup.connection)


def short_intervals(setup: Setup) -> Costs:
    """The baseline is a read of every entry with its time of storage."""
    with _prepared_node(setup.directory, setup.checkout) as node:
        read = partial(read_all, HOST, urlsplit(node.url).port, "/logs?with=time")
        for per in ("hour", "second"):
            url = f"{node.url}/logs/counts?per={per}"
            count_ms, _ = _timed(node.pid, partial(call, "GET", url, timeout_s=_COUNT_TIMEOUT_S))
            read_ms, _ = _timed(node.pid, read)
            yield f"Per {per} of three years, beside a read", Cost(count_ms, read_ms)


def appends_beside_counts(setup: Setup) -> Costs:
    """These are latencies. The baseline is the same client without counts."""
    with linked_copy(setup.directory) as copy, _prepared_node(copy, setup.checkout) as node:

        def count_dashboard(number: int) -> None:
            for make_filter, question in product((_with_name, _in_half_year), DASHBOARD):
                _count(node, question.narrowed(make_filter(number)))

        for number, title in enumerate(("first counts", "counts with new filters")):
            alone = _append_latencies_ms(node, is_done=lambda: True)
            with ThreadPoolExecutor(1) as pool:
                counting = pool.submit(count_dashboard, number)
                beside = _append_latencies_ms(node, is_done=counting.done)
                counting.result()
            for percent in (50, 99):
                cost = Cost(*(quantiles(one, n=100)[percent - 1] for one in (beside, alone)))
                yield f"Append beside {title}, p{percent}", cost


def _append_latencies_ms(node: Node, is_done: Callable[[], bool]) -> list[float]:
    latencies_ms: list[float] = []
    headers = {"content-type": "application/json"}
    with closing(HTTPConnection(urlsplit(node.url).netloc, timeout=_COUNT_TIMEOUT_S)) as connection:
        while len(latencies_ms) < _APPENDS_MIN or not is_done():
            started_s = time.perf_counter()
            connection.request("POST", "/logs", '{"message":"text"}', headers)
            response = connection.getresponse()
            body = response.read()
            latencies_ms.append(1000 * (time.perf_counter() - started_s))
            if response.status != HTTPStatus.OK:
                raise BenchmarkError(f"an append failed: {body!r}")
            time.sleep(_APPEND_PAUSE_S)
    return latencies_ms


type Workload = Callable[[Setup], Costs]


def workloads(entries: int) -> dict[str, tuple[OldLog, list[Workload]]]:
    """Return each log by the name of its directory, with the work on it."""
    end = datetime(2026, 12, 27, tzinfo=UTC)
    year = timedelta(days=365)
    audit = AuditLog(entries=entries, segments=1, users=15_000, is_busy=True, age=year, end=end)
    hashes = HashLog(entries=entries, segments=1, is_busy=True, end=end)
    firsts = [partial(first_count, question) for question in QUESTIONS]
    return {
        "audit": (audit, [*firsts, dashboards, appends_beside_counts]),
        "hashes": (hashes, [columns_beyond_the_cache]),
        "old": (OldLog(entries=entries, segments=1, end=end), [short_intervals]),
    }


def measure(workload: Workload, setup: Setup, rounds: int) -> Iterator[list[str]]:
    """Yield the rows of `workload`. This version and `setup.checkout` take turns."""
    costs: defaultdict[str, list[Cost]] = defaultdict(list)
    costs_before: defaultdict[str, list[Cost]] = defaultdict(list)
    for _ in range(rounds):
        for title, cost in workload(replace(setup, checkout=None)):
            costs[title].append(cost)
        for title, cost in workload(setup) if setup.checkout else ():
            costs_before[title].append(cost)
    for title, samples in costs.items():
        times = map(median, zip(*samples, strict=True))
        ratio = median(sample.ours / sample.baseline for sample in samples)
        row = [title, *map(two_digits, (*times, ratio))]
        if before := costs_before[title]:
            pairs = zip(samples, before, strict=True)
            row.append(f"{median(now.ours / then.ours for now, then in pairs):.2f}")
        elif setup.checkout:
            row.append("")
        yield row


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.counts", description=__doc__)
    add = parser.add_argument
    add("--entries", type=int, default=200_000, help="the log's length")
    add("--rounds", type=int, default=3, help="the table has the medians of this many rounds")
    add("--keep", type=Path, metavar="DIR", help="keep the data here, and use it again next time")
    add("--programs", nargs="+", type=Path, default=[], metavar="DIR", help="search before PATH")
    add("--before", type=Path, metavar="CHECKOUT", help="also time the counts of this version")
    options = parser.parse_args(arguments)
    if options.entries < 1000 or options.rounds < 1:
        parser.error("--entries must be at least 1000, and --rounds at least 1")
    if options.keep and not options.keep.is_dir():
        parser.error(f"{options.keep} is not a directory")
    if options.before and not (options.before / "src/replog").is_dir():
        parser.error(f"{options.before} is not a checkout of replog")
    rows: list[list[str]] = []
    try:
        program = programs.find(programs.POSTGRES, programs.search_path(options.programs))
        with TemporaryDirectory(prefix="replog-counts-") as temporary:
            Path(temporary).chmod(0o711)  # PostgreSQL may run as another user
            for name, (log, work) in workloads(options.entries).items():
                directory = Path(options.keep or temporary).absolute() / f"{log.entries}-{name}"
                with loaded(log, directory, program) as connection:
                    setup = Setup(log, directory, connection, options.before)
                    for workload in work:
                        rows += measure(workload, setup, options.rounds)
    except BenchmarkError as error:
        sys.exit(f"The comparison failed: {error}")
    header = ["Work", "replog, ms", f"PostgreSQL {program.version} or baseline, ms", "Ratio"]
    print(markdown_table([*header, "Now / before"] if options.before else header, rows))


if __name__ == "__main__":
    main()
