"""`python -m benchmarks.old_log` compares reads of an old log with those of a PostgreSQL table.

One node of each system holds the same events, and answers through its Python client. Every round
reads something else. The program fails unless both systems return the same rows.

The main case is a busy log, whose batches have mixed sizes. The second is a log of single appends.

A second table shows what the first build of the field index costs, and how it affects appends.
A third shows what a search within a topic or prefix costs, and a fourth one by the events' time.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from heapq import nsmallest
from itertools import islice
from operator import attrgetter
from pathlib import Path
from random import Random
from statistics import median
from tempfile import TemporaryDirectory

import psycopg

from benchmarks import event_times, field_index, topic_search
from benchmarks.events import old_log
from benchmarks.machine import process_cpu_s
from benchmarks.nodes import linked_copy, running_node
from benchmarks.peers import HOST, BenchmarkError, programs
from benchmarks.peers.clusters import Postgres
from benchmarks.report import markdown_table, two_digits
from replog import Client, Entry
from tests.support.cluster import MASTER, Node
from tests.support.old_log import OldEntry, OldLog

LOOKUP_ROUNDS = 21
SCAN_ROUNDS = 3
BUSY = "busy"
SINGLE = "single"
_PAGE_ROWS = 2000
"""This is about the size of the pages that replog's client requests."""
_FIRST_ENTRIES = 1000
"""The lowest user ids among this many entries have two digits."""

_TABLE = """
CREATE TABLE events (id bigint, time timestamptz, topic text, author text, key text, message text)
"""
_USER_ID = "(message::json #>> '{user,id}')"
_INDEXES = f"""
ALTER TABLE events ADD PRIMARY KEY (id);
CREATE INDEX ON events (topic, id);
CREATE INDEX ON events (time);
CREATE INDEX ON events ({_USER_ID});
ANALYZE events
"""
_SELECT = "SELECT id, time, topic, author, message FROM events WHERE "
_row_of = attrgetter("id", "time", "topic", "by", "message")


# --- the reads ----------------------------------------------------------------------------------


def _random_entries(log: OldLog, random: Random, count: int) -> Iterable[OldEntry]:
    # The entries with even ids belong to users, whose topics span the whole log.
    return map(log.entry, random.sample(range(2, log.entries + 1, 2), count))


def _entries_of_lowest_users(log: OldLog, _: Random, count: int) -> Iterable[OldEntry]:
    """Choose the same users in any long log. Their short ids are the slowest to search for."""
    return nsmallest(count, islice(log, _FIRST_ENTRIES), key=attrgetter("user"))


@dataclass(frozen=True, slots=True)
class Read:
    """One read in both systems. Each system's result must include the entry that it is given."""

    title: str
    rounds: int
    replog: Callable[[Client, OldEntry], Iterable[Entry]]
    postgres: Callable[[psycopg.Cursor, OldEntry], Iterable[tuple]]
    choose: Callable[[OldLog, Random, int], Iterable[OldEntry]] = _random_entries


def _select(cursor: psycopg.Cursor, condition: str, *values: object) -> list[tuple]:
    return cursor.execute(f"{_SELECT}{condition} ORDER BY id", values).fetchall()


def _select_all(cursor: psycopg.Cursor) -> Iterator[tuple]:
    query, last_id = f"{_SELECT}id > %s ORDER BY id LIMIT {_PAGE_ROWS}", 0
    while rows := cursor.execute(query, [last_id]).fetchall():
        yield from rows
        last_id = rows[-1][0]


def _day(entry: OldEntry) -> dict[str, datetime]:
    midnight = datetime.fromisoformat(f"{entry.time[:10]}T00:00Z")
    return {"since": midnight, "until": midnight + timedelta(days=1)}


def _request(entry: OldEntry) -> str:
    return f"r{entry.id:09}"


READS = (
    Read(
        "One entry by id",
        LOOKUP_ROUNDS,
        lambda client, entry: [client.get(entry.id, details=True)],
        lambda cursor, entry: _select(cursor, "id = %s", entry.id),
    ),
    Read(
        "One topic",
        LOOKUP_ROUNDS,
        lambda client, entry: client.read(topic=entry.topic, details=True),
        lambda cursor, entry: _select(cursor, "topic = %s", entry.topic),
    ),
    Read(
        "One day",
        LOOKUP_ROUNDS,
        lambda client, entry: client.read(**_day(entry), details=True),
        lambda cursor, entry: _select(cursor, "time >= %s AND time < %s", *_day(entry).values()),
    ),
    Read(
        "Search by `user.id`, which PostgreSQL indexes",
        SCAN_ROUNDS,
        lambda client, entry: client.read(where={"user.id": entry.user}, details=True),
        lambda cursor, entry: _select(cursor, f"{_USER_ID} = %s", str(entry.user)),
        _entries_of_lowest_users,
    ),
    Read(
        "Search by `request`, which PostgreSQL does not index",
        SCAN_ROUNDS,
        lambda client, entry: client.read(where={"request": _request(entry)}, details=True),
        # With LIKE, PostgreSQL parses only the messages that contain the value, as replog does.
        lambda cursor, entry: _select(
            cursor,
            "message LIKE %s AND message::json ->> 'request' = %s",
            f"%{_request(entry)}%",
            _request(entry),
        ),
    ),
    Read(
        "Replay",
        SCAN_ROUNDS,
        lambda client, _: client.read(details=True),
        lambda cursor, _: _select_all(cursor),
    ),
)


@dataclass(frozen=True, slots=True)
class Answer:
    """The time that one read took, and the number and the hash of its rows."""

    elapsed_s: float
    rows: int
    digest: int
    node_cpu_s: float = 0.0


def _consume(read: Callable[[], Iterable[tuple]]) -> Answer:
    rows, digest, started = 0, 0, time.perf_counter()
    for row in read():
        rows, digest = rows + 1, hash((digest, row))
    return Answer(time.perf_counter() - started, rows, digest)


def _read_from_replog(read: Read, client: Client, entry: OldEntry, node_pid: int) -> Answer:
    started_s = process_cpu_s(node_pid)
    answer = _consume(lambda: map(_row_of, read.replog(client, entry)))
    return replace(answer, node_cpu_s=process_cpu_s(node_pid) - started_s)


def compare(
    read: Read, client: Client, cursor: psycopg.Cursor, entry: OldEntry, node_pid: int
) -> tuple[Answer, Answer]:
    """Return replog's answer and PostgreSQL's.

    Raises:
        BenchmarkError: The rows or their order differ, or there are no rows.
    """
    ours = _read_from_replog(read, client, entry, node_pid)
    theirs = _consume(lambda: read.postgres(cursor, entry))
    if ours.digest != theirs.digest or not ours.rows:
        raise BenchmarkError(
            f"{read.title}: the results for entry {entry.id} differ or are empty "
            f"({ours.rows} rows from replog, and {theirs.rows} from PostgreSQL)"
        )
    return ours, theirs


# --- the two systems ----------------------------------------------------------------------------


def _prepare(directory: Path, log: OldLog) -> None:
    """Write the log and its topic and segment indexes, unless an earlier run has done that."""
    if not (directory / MASTER / "node.json").exists():  # This file is written last.
        log.write(directory / MASTER)
    with running_node(directory) as node, Client(node.url, token="") as client:
        list(client.read(contains="absent"))  # A search builds the missing segment indexes.


@contextmanager
def _postgres(server: Postgres, log: OldLog) -> Iterator[psycopg.Cursor]:
    """Yield a cursor on a server that has the table `events`."""
    with ExitStack() as stack:
        stack.callback(server.processes.stop)
        # These settings only make loading faster.
        server.start_primary("wal_level=minimal", "max_wal_senders=0")
        url = f"postgresql://bench@{HOST}:{server.leader_port()}/postgres"
        connection = stack.enter_context(psycopg.connect(url, autocommit=True))
        if connection.execute("SELECT to_regclass('events')").fetchone() == (None,):
            with connection.transaction():
                cursor = connection.execute(_TABLE)
                with cursor.copy("COPY events FROM STDIN (FREEZE)") as copy:
                    for one in log:
                        copy.write_row((one.id, one.time, one.topic, one.by, one.key, one.message))
                connection.execute(_INDEXES)
        yield connection.cursor(binary=True)


def _load_into_page_cache(directory: Path) -> None:
    buffer = bytearray(1 << 20)
    for path in filter(Path.is_file, directory.rglob("*")):
        # The running servers create and delete temporary files.
        with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass


@contextmanager
def _other_version(directory: Path, checkout: Path) -> Iterator[Node]:
    """Yield a node of another version, on a copy of the log. It may rebuild the indexes."""
    with linked_copy(directory) as copy:
        with running_node(copy, checkout=checkout):
            pass
        with running_node(copy, checkout=checkout) as node:
            yield node


def _measure_reads(
    log: OldLog, cursor: psycopg.Cursor, node: Node, other: Node | None
) -> Iterator[list[str]]:
    random = Random(1)  # noqa: S311 - it only picks entries
    with Client(node.url, token="") as client, Client((other or node).url, token="") as its_client:
        client.status()
        its_client.status()
        for read in READS:
            ours, theirs, before = list[Answer](), list[Answer](), list[Answer]()
            for entry in read.choose(log, random, read.rounds):
                our_answer, their_answer = compare(read, client, cursor, entry, node.pid)
                ours.append(our_answer)
                theirs.append(their_answer)
                if other is not None:
                    before.append(_read_from_replog(read, its_client, entry, other.pid))
                    if before[-1].digest != our_answer.digest:
                        raise BenchmarkError(f"{read.title}: the versions differ for {entry.id}")
            found = two_digits(median(answer.rows for answer in ours)).removesuffix(".0")
            row = [read.title, _title(log), found, _duration(ours), _duration(theirs)]
            if before:
                row += _duration(before), f"{_cpu_time(ours)} / {_cpu_time(before)}"
            yield row


def measure(
    directory: Path, log: OldLog, program: programs.Program, before: Path | None
) -> tuple[list[list[str]], dict[str, str], list[list[str]]]:
    """Return the measurements of one log: its reads, its field index and its topic searches.

    Data that is already in `directory` is used again.
    """
    directory.mkdir(exist_ok=True)
    _prepare(directory, log)
    with ExitStack() as stack:
        cursor = stack.enter_context(_postgres(Postgres(program, directory / "postgres"), log))
        other = before and stack.enter_context(_other_version(directory, before))
        _load_into_page_cache(directory)
        measurements = field_index.first_build(directory)
        with running_node(directory) as node:
            field_index.wait_until_built(node)
            # The build takes minutes, during which the kernel may evict pages that are not in use.
            _load_into_page_cache(directory)
            rows = [*_measure_reads(log, cursor, node, other)]
            nodes = [node, other] if other else [node]
            searches = [*topic_search.measure(log, _title(log), nodes)]
    measurements |= field_index.build_beside_trickle(directory)
    measurements |= field_index.appends_during_build(directory)
    return rows, measurements, searches


def _title(log: OldLog) -> str:
    return f"{log.entries:,}, {BUSY if log.is_busy else SINGLE}"


def _duration(answers: Sequence[Answer]) -> str:
    return two_digits(1000 * median(answer.elapsed_s for answer in answers))


def _cpu_time(answers: Sequence[Answer]) -> str:
    return two_digits(1000 * median(answer.node_cpu_s for answer in answers))


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.old_log", description=__doc__)
    add = parser.add_argument
    add("--entries", type=int, nargs="+", default=[300_000, 3_000_000], help="each log's length")
    add("--logs", nargs="+", choices=[BUSY, SINGLE], default=[BUSY, SINGLE], help="their kinds")
    add("--keep", type=Path, metavar="DIR", help="keep the data here, and use it again next time")
    add("--programs", nargs="+", type=Path, default=[], metavar="DIR", help="search before PATH")
    add("--before", type=Path, metavar="CHECKOUT", help="also time the reads of this version")
    options = parser.parse_args(arguments)
    if min(options.entries) < 2 * LOOKUP_ROUNDS:
        parser.error(f"--entries must be at least {2 * LOOKUP_ROUNDS}")
    if options.keep and not options.keep.is_dir():
        parser.error(f"{options.keep} is not a directory")
    if options.before and not (options.before / "src/replog").is_dir():
        parser.error(f"{options.before} is not a checkout of replog")
    logs = {
        f"{count}-{kind}": old_log(count, is_busy=kind == BUSY)
        for count in options.entries
        for kind in options.logs
    }
    try:
        program = programs.find(programs.POSTGRES, programs.search_path(options.programs))
        with TemporaryDirectory(prefix="replog-old-log-") as temporary:
            Path(temporary).chmod(0o711)  # PostgreSQL may run as another user
            parent = Path(options.keep or temporary).absolute()
            results = [
                measure(parent / name, log, program, options.before) for name, log in logs.items()
            ]
            timed_log = old_log(min(options.entries))
            directory = parent / f"{timed_log.entries}-timed"
            days = [*event_times.measure(directory, timed_log, options.before)]
    except BenchmarkError as error:
        sys.exit(f"The comparison failed: {error}")
    header = ["Read", "Log", "Returned", "replog, ms", f"PostgreSQL {program.version}, ms"]
    header += ["Before, ms", "Node's CPU now / before, ms"] if options.before else []
    reads, measurements, searches = zip(*results, strict=True)
    print(markdown_table(header, (row for rows in zip(*reads, strict=True) for row in rows)))
    header = ["Field index", *map(_title, logs.values())]
    print()
    rows = ([name, *(one[name] for one in measurements)] for name in measurements[0])
    print(markdown_table(header, rows))
    print()
    header = topic_search.header(has_other=options.before is not None)
    print(markdown_table(header, (row for rows in searches for row in rows)))
    print()
    print(markdown_table(event_times.header(has_other=options.before is not None), days))


if __name__ == "__main__":
    main()
