"""How `OutboxTable` chooses a batch."""

from contextlib import closing

import pytest

from replog.tools.outbox.database import TableName
from replog.tools.outbox.limits import ROW_OVERHEAD_BYTES, BatchLimits
from replog.tools.outbox.sqlite import SqliteDatabase
from replog.tools.outbox.table import OutboxTable


@pytest.fixture
def database(tmp_path):
    url = f"sqlite:{tmp_path / 'app.db'}"
    with closing(SqliteDatabase(url, TableName.parse("outbox"))) as database:
        database.create_table()
        yield database


def test_claimed_rows_are_found_without_a_scan_of_the_backlog(database):
    [plan] = database.execute("EXPLAIN QUERY PLAN SELECT * FROM outbox WHERE batch NOT NULL")
    assert "INDEX outbox_batch" in plan[-1]


@pytest.mark.parametrize(
    ("sizes", "claimed"),
    [
        ([0] * 101, 100),
        ([0] * 32, 32),
        ([100 - ROW_OVERHEAD_BYTES] * 51, 50),
        ([1, 1, 501], 2),
        ([9000, 1], 1),
    ],
)
def test_batch_stays_within_the_limits_but_has_at_least_one_row(database, sizes, claimed):
    values = ",".join(f"('{'x' * size}')" for size in sizes)
    database.execute(f"INSERT INTO outbox (message) VALUES {values}")
    limits = BatchLimits(rows_max=100, body_bytes_max=5000, message_bytes_max=500)
    batch = OutboxTable(database, "outbox").claim(limits)
    assert [row.id for row in batch.rows] == [*range(1, claimed + 1)]


def test_split_does_nothing_after_another_relay_has_split_the_batch(database):
    database.execute("INSERT INTO outbox (message) VALUES " + ",".join(["('x')"] * 8))
    table = OutboxTable(database, "outbox")
    refused = table.claim(BatchLimits(rows_max=8, body_bytes_max=5000, message_bytes_max=500))
    table.split(refused, 4)
    table.split(refused, 2)
    assert table.read_claim().rows == refused.rows[:4]


def test_row_that_commits_late_between_the_rows_of_a_batch_is_kept(database):
    database.execute("INSERT INTO outbox (id, message) VALUES (1, 'a'), (3, 'c')")
    table = OutboxTable(database, "outbox")
    batch = table.claim(BatchLimits(rows_max=8, body_bytes_max=5000, message_bytes_max=500))
    database.execute("INSERT INTO outbox (id, message) VALUES (2, 'b')")
    table.delete(batch)
    assert not table.is_empty()


def test_batch_is_in_id_order_whatever_order_the_database_returns(database):
    database.execute("INSERT INTO outbox (message) VALUES ('a'), ('b')")
    database.execute("PRAGMA reverse_unordered_selects = ON")
    limits = BatchLimits(rows_max=8, body_bytes_max=5000, message_bytes_max=500)
    assert [row.id for row in OutboxTable(database, "outbox").claim(limits).rows] == [1, 2]
