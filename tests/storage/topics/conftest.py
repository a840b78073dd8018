"""Fixtures for the tables of the topic index."""

import sqlite3
from contextlib import closing

import pytest

from replog.storage.topics import topic_index


@pytest.fixture
def database():
    """An empty topic index in memory."""
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(topic_index._SCHEMA)
        yield database
