"""What the survey times, and the result that each command must give.

Each command is a line of Bash that runs in an empty directory. Its parent has the files of `inputs`
and of `SETUP`. `$REPLOG_URL` is the node, `$POSTGRES` the database, and `$RECEIVER` takes webhooks.
"""

# ruff: noqa: S608 - the queries are constants

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from benchmarks.survey.inputs import Event

SHELL_FUNCTIONS = r"""
replog() { "$PYTHON" -m replog "$@"; }
client() { "$PYTHON" "$SURVEY/clients.py" "$@"; }
baseline() { "$PYTHON" "$SURVEY/baselines.py" "$@"; }
api() { curl -gsSf --noproxy '*' -H 'Accept: application/x-ndjson' "$REPLOG_URL/$1" "${@:2}"; }
psql() { "$PSQL" -XqAt -v ON_ERROR_STOP=1 "$POSTGRES" "$@"; }
sql() { psql -c "$1"; }
"""

SETUP = """
grep '"org": "org-00' events.jsonl > backlog.jsonl
replog backup backup
replog notary notary --once
replog export export --notary notary
"""
"""Runs once, on the node with the events. The backlog is the part that slow features work on."""

LOAD_POSTGRES = r"""
sql 'CREATE TABLE events (event jsonb); CREATE TABLE copies (event jsonb)'
sql 'CREATE TABLE sheet (at timestamptz, org text, email text, action text, amount numeric, n text)'
sql "COPY events FROM STDIN (FORMAT csv, QUOTE e'\x01', DELIMITER e'\x02')" < events.jsonl
sql "CREATE INDEX ON events ((event->>'org')); CREATE INDEX ON events ((event->>'email'))"
sql 'VACUUM ANALYZE'
"""

LINES = "wc -l < output"

Expected = Callable[[Sequence[Event]], int]


@dataclass(frozen=True, slots=True)
class Task:
    """A command to time, which must exit with `status`.

    Attributes:
        check: prints the number of results. The command's output is in the file `output`.
        prepare: runs before the command, and is not timed.
    """

    command: str
    check: str | None = LINES
    prepare: str = ""
    status: int = 0
    needs_empty_log: bool = False


@dataclass(frozen=True, slots=True)
class Baseline:
    """Another program that does the same work, or the least that the work needs."""

    name: str
    task: Task


@dataclass(frozen=True, slots=True)
class Feature:
    """One row of the table. `expected` computes the number of results from the events."""

    name: str
    interface: str
    task: Task
    baseline: Baseline
    expected: Expected = len
    uses_node: bool = True


CURL = "curl"
PYTHON = "Python"
COMMAND = "Command"


def _matching(test: Callable[[Event], bool]) -> Expected:
    return lambda events: sum(map(test, events))


def _distinct(field: Callable[[Event], str]) -> Expected:
    return lambda events: len(set(map(field, events)))


def _postgres(query: str) -> Baseline:
    return Baseline("PostgreSQL", Task(f'sql "{query}"'))


def _duckdb(query: str) -> Baseline:
    return Baseline("DuckDB", Task(f'baseline duckdb "{query}"'))


_EVENTS = "'../events.jsonl'"
_IN_BACKLOG = _matching(lambda event: event.org.startswith("org-00"))
_OF_USER = _matching(lambda event: event.email == "user42@acme.example")
_CP = Baseline("`cp`", Task("cp --reflink=never ../events.jsonl copy", check="wc -l < copy"))
_SHA256 = Baseline("SHA-256", Task("openssl sha256 ../events.jsonl", check=None))
_JQ_USER = Baseline("jq", Task(f"""jq -c 'select(.email == "user42@acme.example")' {_EVENTS}"""))
_RIPGREP_USER = Baseline("ripgrep", Task(f"rg -iF user42@acme.example {_EVENTS}"))

# --- appends ------------------------------------------------------------------------------------


def _append(command: str, prepare: str = "") -> Task:
    return Task(command, "api 'logs?last=1' | jq .id", prepare, needs_empty_log=True)


def _copy(table: str, options: str, path: str) -> Baseline:
    command = f'sql "COPY {table} FROM STDIN (FORMAT csv, {options})" < {path}'
    task = Task(command, f"sql 'SELECT count(*) FROM {table}'", f"sql 'TRUNCATE {table}'")
    return Baseline("PostgreSQL", task)


_COPY = _copy("copies", r"QUOTE e'\x01', DELIMITER e'\x02'", _EVENTS)
_INSERTS = Task(
    "psql -f inserts.sql",
    check="sql 'SELECT count(*) FROM copies'",
    prepare="sql 'TRUNCATE copies'\n"
    "sed \"s/.*/INSERT INTO copies VALUES ('&');/\" ../backlog.jsonl > inserts.sql",
)
_POST_PARTS = """
for part in x??; do api {} -H 'Content-Type: application/x-ndjson' --data-binary @$part; done
"""
_FILL_OUTBOX = (
    "replog outbox sqlite:app.db --init\n"
    f"baseline commit app.db 'INSERT INTO replog_outbox (message) VALUES (?)' 10000 < {_EVENTS}"
)
_IMPORT = "replog import --time at --topic '{org}'"

_APPENDS = (
    Feature(
        "Append one at a time",
        PYTHON,
        _append("client append < ../backlog.jsonl"),
        Baseline("PostgreSQL", _INSERTS),
        _IN_BACKLOG,
    ),
    Feature(
        "Append batches",
        CURL,
        _append(
            _POST_PARTS.format("logs"),
            prepare=f"""sed 's/.*/{{"message":&}}/' {_EVENTS} | split -l 5000""",
        ),
        _COPY,
    ),
    Feature("Append batches", PYTHON, _append(f"client append_many < {_EVENTS}"), _COPY),
    Feature("Append batches", COMMAND, _append(f"replog append - < {_EVENTS}"), _COPY),
    Feature("Append with a `Producer`", PYTHON, _append(f"client produce < {_EVENTS}"), _COPY),
    Feature(
        "Ingest",
        CURL,
        _append(_POST_PARTS.format("ingest/audit"), prepare=f"split -l 5000 {_EVENTS}"),
        _COPY,
    ),
    Feature("Import JSON Lines", COMMAND, _append(f"{_IMPORT} {_EVENTS}"), _COPY),
    Feature(
        "Import CSV",
        COMMAND,
        _append(f"{_IMPORT} ../events.csv"),
        _copy("sheet", "HEADER", "../events.csv"),
    ),
    Feature(
        "Relay a SQLite outbox",
        COMMAND,
        _append("replog outbox sqlite:app.db --until-empty", prepare=_FILL_OUTBOX),
        _COPY,
    ),
)

# --- reads --------------------------------------------------------------------------------------

_SELECT = _postgres("SELECT * FROM events")
_SELECT_TOPIC = _postgres("SELECT * FROM events WHERE event->>'org' = 'org-042'")
_SELECT_TOPICS = _postgres("SELECT DISTINCT event->>'org' FROM events")
_OF_TOPIC = _matching(lambda event: event.org == "org-042")
_TOPICS = _distinct(lambda event: event.org)
_CSV_ROWS = "tail -n +2 output | wc -l"


def _duckdb_csv(columns: str) -> Baseline:
    query = f"SELECT {columns} FROM read_ndjson_objects({_EVENTS})"
    return Baseline("DuckDB", Task(f'baseline duckdb "{query}" csv', _CSV_ROWS))


_READS = (
    Feature("Read all", CURL, Task("api logs"), _CP),
    Feature("Read all", PYTHON, Task("client read"), _SELECT),
    Feature("Read all", COMMAND, Task("replog get"), _SELECT),
    Feature("Read with metadata", CURL, Task("api 'logs?with=all'"), _CP),
    Feature("Read with metadata", PYTHON, Task("client read_details"), _SELECT),
    Feature("Read with metadata", COMMAND, Task("replog get --json"), _SELECT),
    Feature(
        "Read stack traces",
        COMMAND,
        Task(
            "replog get",
            prepare="replog import --format jsonl ../traces.jsonl",
            needs_empty_log=True,
        ),
        Baseline("jq", Task("jq . ../traces.jsonl")),
    ),
    Feature("Read as CSV", COMMAND, Task("replog get -o csv", _CSV_ROWS), _duckdb_csv("json")),
    Feature(
        "Read as CSV with three columns",
        COMMAND,
        Task("replog get -o csv --column email --column amount --column user.id", _CSV_ROWS),
        _duckdb_csv("json_extract_string(json, ['email', 'amount', '/user/id']), json"),
    ),
    Feature("Read a topic", CURL, Task("api 'logs?topic=org-042'"), _SELECT_TOPIC, _OF_TOPIC),
    Feature("Read a topic", COMMAND, Task("replog get --topic org-042"), _SELECT_TOPIC, _OF_TOPIC),
    Feature("List topics", COMMAND, Task("replog topics --json"), _SELECT_TOPICS, _TOPICS),
)

# --- searches and counts ------------------------------------------------------------------------


def _search(name: str, query: str, baseline: Baseline, test: Callable[[Event], bool]) -> Feature:
    return Feature(name, CURL, Task(f"api 'logs?{query}'"), baseline, _matching(test))


def _duckdb_where(condition: str) -> Baseline:
    return _duckdb(f"SELECT json FROM read_ndjson_objects({_EVENTS}) WHERE {condition}")


def _count_again(interface: str, command: str, check: str) -> Feature:
    """A node caches counts, so only a repeated count can be timed in rounds."""
    return Feature(
        "Repeat a count by a field",
        interface,
        Task(command, check, prepare=command),
        _postgres("SELECT event->>'action', count(*) FROM events GROUP BY 1"),
        _distinct(lambda event: event.action),
    )


_USER = "email=user42@acme.example"
_SELECT_USER = _postgres("SELECT * FROM events WHERE event->>'email' = 'user42@acme.example'")
_GROUPS = "jq '.groups | length' output"

_SEARCHES = (
    Feature("Search with `=`", CURL, Task(f"api 'logs?where={_USER}'"), _SELECT_USER, _OF_USER),
    Feature("Search with `=`", PYTHON, Task(f"client read {_USER}"), _JQ_USER, _OF_USER),
    Feature("Search with `=`", COMMAND, Task(f"replog get --where {_USER}"), _JQ_USER, _OF_USER),
    _search(
        "Search with `!=`",
        "where=action!=view",
        _duckdb_where("(json->>'action') != 'view'"),
        lambda event: event.action != "view",
    ),
    _search(
        "Search a range of numbers",
        "where=amount>=990",
        _duckdb_where("(json->>'amount')::double >= 990"),
        lambda event: event.amount >= 990,
    ),
    _search(
        "Search a day of event time",
        "where=at>=2026-01-01&where=at<2026-01-02",
        _duckdb_where("(json->>'at')::timestamp < '2026-01-02'"),
        lambda event: event.at < "2026-01-02",
    ),
    _search(
        "Search a prefix",
        "where=email^=user42",
        _duckdb_where("starts_with(json->>'email', 'user42')"),
        lambda event: event.email.startswith("user42"),
    ),
    _search(
        "Search a text",
        "contains=user42@",
        Baseline("ripgrep", Task(f"rg -F user42@ {_EVENTS}")),
        lambda event: "user42@" in event.email,
    ),
    _search(
        "Search a text in any case",
        "contains=R%C3%9CCKBUCHUNG&case=ignore",
        Baseline("ripgrep", Task(f"rg -iF RÜCKBUCHUNG {_EVENTS}")),
        lambda event: "rückbuchung" in event.note.lower(),
    ),
    _search(
        "Search two words",
        "words=user42@+refund",
        Baseline("ripgrep", Task(f"rg -F user42@ {_EVENTS} | rg -F refund")),
        lambda event: "user42@" in event.email and "refund" in event.message,
    ),
    Feature(
        "Search a backup",
        COMMAND,
        Task(f"replog get --backup ../backup --where {_USER}"),
        _JQ_USER,
        _OF_USER,
        uses_node=False,
    ),
    Feature(
        "Repeat a count by topic",
        CURL,
        Task("api 'logs/counts?per=topic'", _GROUPS, prepare="api 'logs/counts?per=topic'"),
        _postgres("SELECT event->>'org', count(*) FROM events GROUP BY 1"),
        _TOPICS,
    ),
    _count_again(CURL, "api 'logs/counts?field=action'", _GROUPS),
    _count_again(PYTHON, "client count action", LINES),
    _count_again(COMMAND, "replog count action --json", _GROUPS),
)

# --- proofs, backups and erasures ---------------------------------------------------------------


def _offline(name: str, task: Task, baseline: Baseline, expected: Expected = len) -> Feature:
    return Feature(name, COMMAND, task, baseline, expected, uses_node=False)


_STORED_ENTRIES = """cat new/segments/* | grep -c '^{"id"'"""
_ERASED_ENTRIES = "cat new/segments/* | grep -c '^{.id.*erased'"
_ERASE = "replog erase ../backup new --contains user42@acme.example"

_ARCHIVES = (
    Feature(
        "Sign the log",
        COMMAND,
        Task("replog notary new --once", "sed -n 2p new/checkpoint"),
        _SHA256,
    ),
    Feature(
        "Export with proofs",
        COMMAND,
        Task("replog export new --notary ../notary", "wc -l < new/entries.jsonl"),
        _SHA256,
    ),
    _offline(
        "Verify an export",
        Task('replog verify ../export --key "$(cat ../notary/verifier-key)"', check=None),
        _SHA256,
    ),
    Feature("Back up", COMMAND, Task("replog backup new", _STORED_ENTRIES), _CP),
    _offline("Verify a backup", Task("replog verify ../backup", check=None), _SHA256),
    _offline("Restore", Task("replog restore new --from ../backup", _STORED_ENTRIES), _CP),
    _offline(
        "Erase by id",
        Task("replog erase ../backup new --id 43", _ERASED_ENTRIES),
        Baseline(_CP.name, replace(_CP.task, check=None)),
        lambda _: 1,
    ),
    _offline("Preview an erasure by text", Task(_ERASE, status=2), _RIPGREP_USER, _OF_USER),
    _offline(
        "Erase by text",
        Task(
            f'{_ERASE} --confirm "$(cat code)"',
            _ERASED_ENTRIES,
            prepare=rf"{_ERASE} 2>&1 | grep -oP -m 1 -- '--confirm \K\w+' > code",
        ),
        _RIPGREP_USER,
        _OF_USER,
    ),
    _offline(
        "Search for leftovers",
        Task("replog leftovers ../backup --contains user42@acme.example", check=None, status=7),
        _RIPGREP_USER,
        _OF_USER,
    ),
)

# --- consumers ----------------------------------------------------------------------------------

_CONSUME = "replog consume \"run-$$\" --until-now --topic 'org-00*'"
_RECEIVED = "curl -sSf --noproxy '*' \"$RECEIVER\""


def _commits(batch_size: int, path: str) -> Baseline:
    command = f"baseline commit model.db 'INSERT INTO events VALUES (?)' {batch_size} < {path}"
    return Baseline("SQLite", Task(command))


_CONSUMERS = (
    Feature("Consume", PYTHON, Task("client consume"), _SELECT),
    Feature(
        "Consume with a program",
        COMMAND,
        Task(f"{_CONSUME} -- echo"),
        Baseline("`xargs`", Task(r"xargs -d '\n' -n 1 echo < ../backlog.jsonl")),
        _IN_BACKLOG,
    ),
    Feature(
        "Consume with webhooks",
        COMMAND,
        Task(f'REPLOG_WEBHOOK_SECRET=whsec_c3VydmV5 {_CONSUME} --post "$RECEIVER"', _RECEIVED),
        Baseline("`http.client`", Task('baseline post "$RECEIVER" < ../backlog.jsonl', _RECEIVED)),
        _IN_BACKLOG,
    ),
    Feature(
        "Consume exactly once",
        PYTHON,
        Task("client consume_exactly_once 'org-00*' 1"),
        _commits(1, "../backlog.jsonl"),
        _IN_BACKLOG,
    ),
    Feature(
        "Consume exactly once in batches",
        PYTHON,
        Task("client consume_exactly_once 'org-*' 500"),
        _commits(500, _EVENTS),
    ),
)

FEATURES = (*_APPENDS, *_READS, *_SEARCHES, *_ARCHIVES, *_CONSUMERS)
"""Consumers come last, because their offsets add batches to the log."""
