"""The locks, types and settings of MySQL and MariaDB. Tests that take `outbox` also run on them."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from replog import Client
from replog.tools.outbox.database import DatabaseError
from replog.tools.outbox.limits import BatchLimits
from replog.tools.outbox.table import OutboxTable
from tests.support.mysql import MYSQLD
from tests.support.waiting import wait_until

pytestmark = pytest.mark.xdist_group("outbox")


@pytest.fixture
def outbox(mysql_outbox):
    return mysql_outbox


# --- locks --------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 5000])
@pytest.mark.parametrize(
    "change",
    [
        "COMMENT 'unchanged'",
        "MODIFY id serial",
        "DROP INDEX {table}_batch",
        "ADD day int DEFAULT 0, DROP PRIMARY KEY, ADD PRIMARY KEY (id, day)",
    ],
)
def test_no_statement_waits_for_an_uncommitted_row(outbox, count, change):
    outbox.execute(f"ALTER TABLE {outbox.name} {change}")
    with outbox.connect() as late, outbox.connect_as_relay() as database:
        late.execute("BEGIN")
        for _ in range(2):
            outbox.insert(*["committed"] * count)
            late.execute(outbox.insertion("late"))
        table = OutboxTable(database, database.resolve_table().sql_name)
        batch = table.claim(BatchLimits(10_000, 10**6, 10**6))
        table.split(batch, 1)
        table.undo_split(batch)
        table.delete(batch)
        late.execute("COMMIT")
    assert outbox.count() == 2


def test_three_relays_keep_the_order_of_each_writer_without_a_deadlock(outbox):
    sent = {writer: [f"{writer}{number}" for number in range(200)] for writer in "abcdef"}

    def write(messages):
        with outbox.connect() as connection:
            for message in messages:
                connection.execute("BEGIN")
                connection.execute(outbox.insertion(message))
                connection.execute("COMMIT")

    with outbox.relay(), outbox.relay(), outbox.relay(), ThreadPoolExecutor(len(sent)) as pool:
        wait_until(lambda: outbox.output().count("relaying from") == 3, "the relays have started")
        list(pool.map(write, sent.values()))
        outbox.wait_until_empty()
    stored = outbox.stored()
    assert {writer: [one for one in stored if one[0] == writer] for writer in sent} == sent
    assert "Deadlock" not in outbox.output()


# --- values -------------------------------------------------------------------------------------


@pytest.mark.parametrize("warnings_listed", [64, 0])
def test_value_that_the_server_truncates_is_an_error(mysql, outbox, warnings_listed):
    with (
        mysql.setting("max_error_count", warnings_listed),
        outbox.connect_as_relay() as database,
        pytest.raises(DatabaseError, match="max_allowed_packet"),
    ):
        database.execute("SELECT repeat('x', @@max_allowed_packet + 1)")


@pytest.mark.parametrize("kind", ["json", "longtext"])
def test_message_above_max_allowed_packet_is_never_lost(mysql, outbox, kind):
    message = json.dumps(["x" * 100] * 2000)
    outbox.execute(f"ALTER TABLE {outbox.name} MODIFY message {kind}")
    outbox.insert(message)
    with mysql.setting("max_allowed_packet", 65536):
        result = outbox.run("--until-empty")
    if MYSQLD and kind == "json":  # In the other cases, the server sends the whole value.
        assert (result.exit_code, outbox.count(), outbox.stored()) == (1, 1, [])
        assert "max_allowed_packet" in result.stderr
        outbox.drain()
    assert outbox.stored() == [message]


def test_json_column_is_relayed_with_a_warning_if_the_server_rewrites_it(outbox):
    message = '{"b":"😀","a":1}'
    outbox.execute("ALTER TABLE {table} MODIFY message json")
    outbox.insert(message)
    result = outbox.run("--until-empty")
    [stored] = outbox.stored()
    assert json.loads(stored) == json.loads(message)
    assert ("reorders keys" in result.stderr) == (stored != message) == bool(MYSQLD)


@pytest.mark.parametrize("kind", ["text", "longtext CHARSET latin1", "longtext CHARSET utf8mb3"])
def test_column_that_cannot_hold_every_message_is_relayed_with_a_warning(outbox, kind):
    outbox.execute(f"ALTER TABLE {outbox.name} MODIFY message {kind}")
    outbox.insert("café €")
    result = outbox.run("--until-empty")
    assert (result.exit_code, outbox.stored()) == (0, ["café €"])
    assert "longtext CHARACTER SET utf8mb4" in result.stderr


@pytest.mark.parametrize("collation", ["utf8mb4_unicode_ci", "utf8mb4_bin"])
def test_text_arrives_unchanged_whatever_the_collation(outbox, collation):
    outbox.execute(f"ALTER TABLE {outbox.name} CONVERT TO CHARSET utf8mb4 COLLATE {collation}")
    rows = [(f"{outbox.name}/{letter}", f"{letter} \0 \\ ' %s ") for letter in "eEé😀"]
    with outbox.connect() as connection:
        for row in rows:
            connection.execute(f"INSERT INTO {outbox.name} (topic, message) VALUES (%s, %s)", row)
    outbox.drain()
    with Client(outbox.node) as client:
        assert [(one.topic, one.message) for one in client.read(topic=f"{outbox.name}/*")] == rows


def test_binary_message_that_is_not_utf8_is_named_and_kept(outbox):
    outbox.execute("ALTER TABLE {table} MODIFY message longblob")
    outbox.execute("INSERT INTO {table} (message) VALUES (x'61ff')")
    result = outbox.run("--until-empty")
    assert (result.exit_code, outbox.count()) == (1, 1)
    assert "row 1 cannot be appended" in result.stderr


# --- names and settings -------------------------------------------------------------------------


def test_init_creates_no_table_beside_one_that_differs_only_in_case(mysql, outbox):
    [(ignores_case,)] = mysql.execute("SELECT @@lower_case_table_names")  # It does on macOS.
    outbox.execute("RENAME TABLE {table} TO Outbox")
    outbox.name = "outbox"
    result = outbox.run("--init")
    assert "created" not in result.stderr
    assert ("is ready" if ignores_case else "use --table Outbox") in result.stderr


def test_database_and_table_may_have_names_that_need_quotes(mysql, outbox):
    mysql.execute("CREATE DATABASE `ann's-``café`")
    outbox.database = f"{mysql.url.rpartition('/')[0]}/ann's-`caf%C3%A9"
    outbox.name = "order"
    assert outbox.run("--init").exit_code == 0
    mysql.execute("INSERT INTO `ann's-``café`.`order` (topic, message) VALUES ('order', 'event')")
    assert outbox.run("--until-empty").exit_code == 0
    assert outbox.stored() == ["event"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("autocommit", 0),
        ("binlog_format", "ROW"),
        ("completion_type", "RELEASE"),
        ("max_join_size", 1),
        ("sql_mode", "ANSI,NO_BACKSLASH_ESCAPES,PAD_CHAR_TO_FULL_LENGTH"),
        ("sql_safe_updates", 1),
        ("sql_select_limit", 1),
    ],
)
def test_unusual_default_of_the_server_does_no_harm(mysql, outbox, name, value):
    outbox.execute("ALTER TABLE {table} MODIFY batch char(32)")
    outbox.insert(*"abc")
    with mysql.setting(name, value):
        result = outbox.run("--until-empty")
    assert (result.exit_code, outbox.count(), outbox.stored()) == (0, 0, [*"abc"]), result.stderr


def test_error_of_a_full_disk_is_retried_and_loses_nothing(outbox, short_timeouts):
    outbox.insert("waits")
    outbox.execute(
        "CREATE TRIGGER {table}_full BEFORE UPDATE ON {table} FOR EACH ROW "
        "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = 'The table is full'"
    )
    assert "is full; retrying" in outbox.run("--until-empty").stderr
    outbox.execute("DROP TRIGGER {table}_full")
    outbox.drain()
    assert outbox.stored() == ["waits"]


def test_statement_based_binary_log_is_refused(mysql, outbox):
    with mysql.setting("binlog_format", "STATEMENT"):
        result = outbox.run("--init")
    assert result.exit_code == 1
    assert "ROW or MIXED" in result.stderr


def test_init_warns_of_commits_that_are_not_durable(mysql, outbox):
    with mysql.setting("innodb_flush_log_at_trx_commit", 2):
        result = outbox.run("--init")
    assert result.exit_code == 0
    assert "innodb_flush_log_at_trx_commit" in result.stderr
