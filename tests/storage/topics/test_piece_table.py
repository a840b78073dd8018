"""Each read of a piece returns exactly the requested rows, or notices corruption by itself."""

import sqlite3

import pytest

from replog.storage.topics.piece_table import PieceTable

PIECE = 11
TOPICS = {"a": [11], "c": [12, 13], "e": [14, 15], "g": [16]}


def add_piece(database, topics, seed):
    table = PieceTable(database, checksum=0)
    table.add(PIECE, topics, befores={"c": 1}, seed=seed, pause=lambda: None)
    return table


@pytest.fixture
def table(database):
    return add_piece(database, TOPICS, seed=1)


@pytest.mark.parametrize(
    ("low", "high", "count", "expected"),
    [(b"b", b"f", None, [b"c", b"e"]), (b"b", b"z", 1, [b"c"]), (b"c", b"z", 1, [b"c"])],
)
def test_neighbours_that_prove_a_read_are_not_returned(table, low, high, count, expected):
    assert [row.name for row in table.rows(PIECE, low, high, count=count)] == expected


@pytest.mark.parametrize(
    "harm",
    [
        "DELETE FROM piece_ids",
        "UPDATE piece_ids SET before = 0",
        "UPDATE piece_ids SET entries = NULL",
        "UPDATE piece_ids SET entries = (SELECT entries FROM piece_ids WHERE topic = 'e')",
    ],
    ids=["missing row", "lost link", "lost ids", "ids of another topic"],
)
def test_corrupt_row_fails_a_read_by_name_and_a_read_by_range(database, table, harm):
    database.execute(f"{harm} WHERE topic = 'c'")
    with pytest.raises(sqlite3.DatabaseError):
        table.row(PIECE, "c", with_ids=True)
    with pytest.raises(sqlite3.DatabaseError):
        table.rows(PIECE, b"b", b"d", with_ids=True)


def test_missing_piece_is_noticed_when_the_table_is_opened(database, table):
    database.execute("DELETE FROM piece_starts")
    with pytest.raises(sqlite3.DatabaseError):
        PieceTable(database, table.checksum)


def test_intact_row_of_another_version_of_the_piece_is_refused(database, table):
    database.executescript("DELETE FROM piece_ids; DELETE FROM piece_starts")
    add_piece(database, TOPICS | {"a": [16], "g": [11]}, seed=2)
    with pytest.raises(sqlite3.DatabaseError):
        table.row(PIECE, "a", with_ids=True)


def test_rows_that_reappear_after_their_piece_was_deleted_are_not_used(database, table):
    table.take_oldest(len(TOPICS))
    add_piece(database, TOPICS, seed=1)
    assert table.rows(PIECE, b"a", b"z") == []
    with pytest.raises(sqlite3.DatabaseError):
        table.row(PIECE, "a")
