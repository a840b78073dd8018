"""What a relay does when the log, the application or another relay acts between two steps."""

from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from replog.client import (
    AppendedMany,
    InDoubtError,
    KeyReusedError,
    RequestError,
    TooLargeError,
    TrimmedError,
    UnknownIdError,
)
from replog.client.errors import Problem
from replog.tools.outbox.database import DatabaseError, DatabaseUnavailableError, TableName
from replog.tools.outbox.limits import BatchLimits
from replog.tools.outbox.monitor import RelayMonitor
from replog.tools.outbox.relay import Relay, WriteConcernPendingError
from replog.tools.outbox.sqlite import SqliteDatabase
from replog.tools.outbox.table import BadRowError, OutboxTable

pytestmark = pytest.mark.xdist_group("outbox")

LIMITS = BatchLimits(rows_max=8, body_bytes_max=5000, message_bytes_max=500)
PROBLEM = Problem("scripted", 400, "", "", is_retryable=False, url="http://node")
STORED = AppendedMany(
    1, 2, is_pending=False, is_replayed=False, held=3, nodes=3, key="key", required=3
)
PENDING = replace(STORED, is_pending=True, held=1)
MET = SimpleNamespace(is_met=True)
NOT_MET = SimpleNamespace(is_met=False, nodes=["master"], required=3)


class IdleError(Exception):
    """Ends a relay that has found its table empty."""


class StoppingMonitor(RelayMonitor):
    def record_backlog(self, backlog):
        if backlog is None:
            raise IdleError


class ScriptedLog:
    """A client whose calls return, raise or run the given outcomes in turn."""

    def __init__(self, *outcomes):
        self.outcomes = list(outcomes)
        self.calls = []
        self.keys = set()
        self.topics = []

    def append_many(self, messages, *, key, w, topics, timeout):
        self.topics += topics
        self.keys.add(key)
        return self._respond("".join(messages), w)

    def append(self, message, *, topic, **options):
        return self.append_many([message], topics=[topic], **options)

    def wait_for(self, appended, *, w, timeout):
        return self._respond("wait", w)

    def _respond(self, *call):
        self.calls.append(call)
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome() if callable(outcome) else outcome


@pytest.fixture
def database(tmp_path, monkeypatch):
    """A database whose table `outbox` has the rows a and b."""
    monkeypatch.setattr("replog.tools.outbox.relay.fetch_limits", lambda client: LIMITS)
    url = f"sqlite:{tmp_path / 'app.db'}"
    with closing(SqliteDatabase(url, TableName.parse("outbox"))) as database:
        database.create_table()
        database.execute("INSERT INTO outbox (id, message) VALUES (1, 'a'), (3, 'b')")
        yield database


@pytest.fixture
def table(database):
    return OutboxTable(database, "outbox")


def run_until_idle(database, log, w=None):
    with pytest.raises(IdleError):
        Relay(database, log, StoppingMonitor(print), w=w, until_empty=False).run()
    assert not log.outcomes


def run_until_empty(database, log):
    Relay(database, log, RelayMonitor(print), w=None, until_empty=True).run()


def run_before(monkeypatch, database, prefix, action):
    """Call `action` once, just before the first statement that starts with `prefix`."""
    execute = database.execute

    def intercept(statement):
        if statement.startswith(prefix):
            monkeypatch.setattr(database, "execute", execute)
            action()
        return execute(statement)

    monkeypatch.setattr(database, "execute", intercept)


# --- the log ------------------------------------------------------------------------------------


@pytest.mark.parametrize("w", [None, "all"])
def test_pending_batch_is_neither_deleted_nor_resent_until_its_write_concern_is_met(database, w):
    log = ScriptedLog(PENDING, NOT_MET, MET)
    run_until_idle(database, log, w)
    assert log.calls == [("ab", w), ("wait", w or 3), ("wait", w or 3)]


def test_until_empty_fails_at_a_pending_batch_and_keeps_its_rows(database, table):
    with pytest.raises(WriteConcernPendingError):
        run_until_empty(database, ScriptedLog(PENDING))
    assert table.measure_backlog().rows == 2


@pytest.mark.parametrize(
    "error", [UnknownIdError(PROBLEM), TrimmedError(PROBLEM), InDoubtError("a failover", None)]
)
def test_pending_batch_that_may_be_lost_is_resent_with_its_key(database, error):
    log = ScriptedLog(PENDING, error, STORED)
    run_until_idle(database, log)
    assert [call for call, _ in log.calls] == ["ab", "wait", "ab"]
    assert len(log.keys) == 1


def test_row_that_is_too_large_for_a_batch_keeps_its_key_topic_and_write_concern(database, table):
    database.execute("DELETE FROM outbox WHERE message = 'b'")
    database.execute("UPDATE outbox SET topic = 'acme/'")
    name = table.claim(LIMITS).name
    log = ScriptedLog(TooLargeError(PROBLEM), STORED)
    run_until_idle(database, log, "all")
    assert (log.calls, log.keys) == ([("a", "all")] * 2, {name})
    assert log.topics == ["acme/"] * 2


def test_removal_of_a_node_lowers_only_the_default_write_concern_to_all_other_nodes(database):
    too_few_nodes = RequestError(replace(PROBLEM, name="bad-write-concern"))
    with pytest.raises(RequestError):
        run_until_idle(database, ScriptedLog(PENDING, too_few_nodes, MET), w=3)
    log = ScriptedLog(PENDING, too_few_nodes, MET)
    run_until_idle(database, log)
    assert log.calls[-1] == ("wait", "all")


# --- the application ----------------------------------------------------------------------------


@pytest.mark.parametrize("statement", ["UPDATE", "COMMIT", "DELETE"])
def test_batch_is_sent_once_although_a_statement_fails(database, monkeypatch, statement):
    def fail():
        raise DatabaseUnavailableError("the database is locked")

    run_before(monkeypatch, database, statement, fail)
    log = ScriptedLog(STORED)
    run_until_empty(database, log)
    assert log.calls == [("ab", None)]


def test_new_rows_that_equal_the_last_batch_are_sent(database, table):
    def replace_rows():
        table.delete(table.read_claim())
        database.execute("INSERT INTO outbox (id, message) VALUES (1, 'a'), (3, 'b')")
        return STORED

    log = ScriptedLog(replace_rows, STORED)
    run_until_idle(database, log)
    assert len(log.keys) == 2


def test_row_that_changes_while_its_batch_is_pending_is_not_deleted(database):
    def edit():
        database.execute("UPDATE outbox SET message = 'edited' WHERE id = 1")
        return PENDING

    with pytest.raises(BadRowError, match="changed afterwards"):
        run_until_idle(database, ScriptedLog(edit, KeyReusedError(PROBLEM)))


def test_until_empty_relays_the_rows_of_a_file_that_was_just_restored(database, tmp_path):
    database.execute(f"VACUUM INTO '{tmp_path / 'restored.db'}'")
    database.execute("DELETE FROM outbox")
    monitor = RelayMonitor(print)
    monitor.record_backlog = lambda _: [
        path.replace(tmp_path / "app.db") for path in tmp_path.glob("restored.db")
    ]
    log = ScriptedLog(STORED)
    Relay(database, log, monitor, w=None, until_empty=True).run()
    assert log.calls == [("ab", None)]


def test_until_empty_fails_if_rows_are_hidden(database, monkeypatch):
    resolved = replace(database.resolve_table(), visibility_problem="rows are hidden")
    monkeypatch.setattr(database, "resolve_table", lambda: resolved)
    monkeypatch.setattr(database, "has_hidden_rows", lambda _: True)
    with pytest.raises(DatabaseError, match="hidden"):
        run_until_empty(database, ScriptedLog(STORED))


@pytest.mark.parametrize("command", ["UPDATE", "DELETE"])
def test_change_that_a_trigger_ignores_is_an_error(database, table, command):
    database.execute(f"CREATE TRIGGER t BEFORE {command} ON outbox BEGIN SELECT RAISE(IGNORE); END")
    with pytest.raises(DatabaseError, match=f"{command} .* had no effect"):
        table.delete(table.claim(LIMITS))


def test_row_without_a_message_is_not_sent(database):
    database.execute("CREATE TABLE lax AS SELECT id, topic, NULL AS message, batch FROM outbox")
    with pytest.raises(BadRowError, match="row 1 has no message"):
        OutboxTable(database, "lax").claim(LIMITS)


def test_rows_with_different_batch_names_are_not_sent_as_one_batch(database, table):
    database.execute("UPDATE outbox SET batch = printf('outbox-%024d', id)")
    with pytest.raises(BadRowError):
        table.claim(LIMITS)


# --- another relay ------------------------------------------------------------------------------


def test_batch_that_another_relay_has_split_and_stored_is_finished_in_parts(database, table):
    def split():
        table.split(table.read_claim(), 1)
        raise KeyReusedError(PROBLEM)

    log = ScriptedLog(split, STORED, STORED)
    run_until_idle(database, log)
    assert [call for call, _ in log.calls] == ["ab", "a", "b"]


def test_late_deletion_keeps_the_next_batch_although_it_has_the_same_ids(database, table):
    finished = table.claim(LIMITS)
    table.delete(finished)
    database.execute("INSERT INTO outbox (id, message) VALUES (1, 'new')")
    following = table.claim(LIMITS)
    table.delete(finished)
    assert table.read_claim() == following


def test_undone_split_claims_neither_a_late_row_nor_the_rest_of_a_finished_batch(database, table):
    whole = table.claim(LIMITS)
    table.split(whole, 1)
    database.execute("INSERT INTO outbox (id, message) VALUES (2, 'late')")
    table.undo_split(whole)
    assert table.read_claim() == whole
    table.split(whole, 1)
    table.delete(table.read_claim())
    table.undo_split(whole)
    assert table.read_claim() is None


# No server is marked slow here, because SQLite would block these writes even without the lock.
@pytest.mark.parametrize("outbox", ["sqlite", "postgres", "mysql"], indirect=True)
def test_no_relay_changes_a_claim_while_another_has_the_lock(outbox, short_timeouts):
    outbox.insert("a", "b")
    with outbox.connect_as_relay() as first, outbox.connect_as_relay() as second:
        table = OutboxTable(second, outbox.name)
        batch = table.claim(LIMITS)
        first.begin_exclusive(outbox.name)
        for change in (
            lambda: table.claim(LIMITS),
            lambda: table.split(batch, 1),
            lambda: table.undo_split(batch),
        ):
            with pytest.raises(DatabaseUnavailableError):
                change()
            second.close()
        first.commit()
        assert table.claim(LIMITS) == batch


@pytest.mark.parametrize("outbox", ["postgres"], indirect=True)
def test_claim_is_durable_and_sees_earlier_claims_whatever_the_defaults(outbox):
    defaults = "?options=-csynchronous_commit=off -cdefault_transaction_isolation=serializable"
    with outbox.connect_as_relay(defaults) as database:
        database.begin_exclusive(outbox.name)
        assert database.execute("SHOW synchronous_commit") == [("on",)]
        assert database.execute("SHOW transaction_isolation") == [("read committed",)]
