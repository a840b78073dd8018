"""The programs that use replog's Python API: `python clients.py PROGRAM [ARGUMENT...]`.

This script runs with the checkout that is being timed, so it imports nothing from `benchmarks`.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import islice
from uuid import uuid4

from replog import Client, Entry, Producer


def append(client: Client) -> None:
    for line in sys.stdin:
        client.append(line.rstrip())


def append_many(client: Client) -> None:
    while lines := list(islice(sys.stdin, 1000)):
        client.append_many(line.rstrip() for line in lines)


def produce(client: Client) -> None:
    with Producer(client) as producer:
        for line in sys.stdin:
            producer.append(line.rstrip())


def read(client: Client, *where: str) -> None:
    for entry in client.read(where=list(where) or None):
        print(entry.id)


def read_details(client: Client) -> None:
    for entry in client.read(details=True):
        print(entry.id)


def count(client: Client, field: str) -> None:
    for value, number in client.count(field).groups:
        print(value, number)


def consume(client: Client) -> None:
    client.consume(uuid4().hex, lambda entry: print(entry.id), until_now=True)


def consume_exactly_once(client: Client, topic: str, batch_size: str) -> None:
    def store(entry: Entry, database: sqlite3.Connection) -> None:
        database.execute("INSERT INTO events VALUES (?)", [entry.message])
        print(entry.id)

    with closing(sqlite3.connect("model.db", check_same_thread=False)) as database:
        database.execute("CREATE TABLE events (message)")

        @contextmanager
        def transaction() -> Iterator[sqlite3.Connection]:
            with database:
                yield database

        client.consume_exactly_once(
            uuid4().hex,
            store,
            transaction=transaction,
            topic=topic,
            batch_size=int(batch_size),
            until_now=True,
        )


if __name__ == "__main__":
    with Client(os.environ["REPLOG_URL"]) as node_client:
        globals()[sys.argv[1]](node_client, *sys.argv[2:])
