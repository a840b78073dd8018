"""What `OutboxTable` asks of its database."""

from contextlib import closing

import pytest

from replog.outbox.sqlite import SqliteDatabase
from replog.outbox.table import OutboxTable


@pytest.fixture
def table(tmp_path):
    with closing(SqliteDatabase(f"sqlite:{tmp_path / 'app.db'}")) as database:
        database.create_table("outbox")
        yield OutboxTable(database, "outbox")


def test_poll_of_an_empty_table_is_one_read(table, monkeypatch):
    statements, execute = [], table.database.execute
    monkeypatch.setattr(table.database, "execute", lambda s: statements.append(s) or execute(s))
    assert table.claim() is None
    assert [statement.split()[0] for statement in statements] == ["SELECT"]


def test_claimed_rows_are_found_without_a_scan_of_the_backlog(table):
    [plan] = table.database.execute("EXPLAIN QUERY PLAN SELECT * FROM outbox WHERE batch NOT NULL")
    assert "INDEX outbox_batch" in plan[-1]


@pytest.mark.parametrize(("size", "rows", "claimed"), [(1, 1001, 1000), (200_000, 3, 2)])
def test_batch_is_limited_in_rows_and_bytes(table, size, rows, claimed):
    values = ",".join([f"('{'x' * size}')"] * rows)
    table.database.execute(f"INSERT INTO outbox (message) VALUES {values}")
    assert [row.id for row in table.claim().rows] == [*range(1, claimed + 1)]
