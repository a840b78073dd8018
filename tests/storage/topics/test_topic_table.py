"""The ranges of names, which let a query skip rows, neither hide a topic nor add one."""

import sqlite3

import pytest

from replog.storage.topics import topic_table
from replog.storage.topics.topic_table import TopicRow, TopicTable

COUNTS = {"a": 3, "b": 4, "b-1": 1, "b-2": 9, "c": 5, "😀": 6}


def put(table, counts):
    """Replace the rows of some topics. Each topic's last id equals its count."""
    table.take([*counts])
    table.put([TopicRow(name, count, count, piece=1) for name, count in counts.items()])


def names(rows):
    return [row.name for row in rows]


@pytest.fixture
def table(database, monkeypatch):
    """A table of `COUNTS`, in three ranges of two rows."""
    monkeypatch.setattr(topic_table, "RANGE_ROWS", 2)
    monkeypatch.setattr(topic_table, "ROWS_PER_SCAN", 2)
    table = TopicTable(database, checksum=0)
    put(table, COUNTS)
    assert table.split_grown_ranges()
    return table


def test_small_or_old_topic_does_not_hide_the_others_of_its_range(table):
    put(table, {"b-1": 2})
    assert names(table.by_name("", after="", first_id=9)) == ["b-2"]
    for _ in range(2):  # The first listing updates the largest count of each range.
        assert names(table.by_count("")) == ["b-2", "😀", "c", "b", "a", "b-1"]


def test_topics_of_many_ranges_are_listed_largest_first(table):
    put(table, {f"d-{number}": 7 * number % 31 for number in range(1, 31)})
    counts = [row.count for row in table.by_count("d-")]
    assert counts == [*range(30, 0, -1)]


def test_listing_by_count_is_complete_while_several_ranges_wait_for_a_split(table, monkeypatch):
    monkeypatch.setattr(topic_table, "SPLITS_PER_STEP", 1)
    added = dict.fromkeys(["a-1", "a-2", "c-1", "c-2"], 1)
    put(table, added)
    assert sorted(names(table.by_count(""))) == sorted(COUNTS | added)


def test_topic_can_return_after_the_first_range_became_empty(table):
    table.take(["a", "b"])
    table.merge_empty_ranges()
    put(table, {"a": 10})
    assert table.get("a").last_id == 10


def test_write_does_not_hide_the_loss_of_a_row_that_is_newer_than_the_last_split(database, table):
    put(table, {"c": 10})
    database.execute("DELETE FROM topics WHERE name = 'c'")
    put(table, {"c": 1})
    with pytest.raises(sqlite3.DatabaseError):
        table.split_grown_ranges()
