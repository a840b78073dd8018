"""The baselines that are Python programs: `python baselines.py PROGRAM [ARGUMENT...]`.

Each program imports only what it needs, because the start-up is part of its time.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import sys
from contextlib import closing


def duckdb(query: str, output_format: str = "json") -> None:
    import duckdb

    duckdb.execute(f"COPY ({query}) TO '/dev/stdout' (FORMAT {output_format})")


def post(url: str) -> None:
    """Post each line of the input, without a signature or a retry."""
    from http.client import HTTPConnection
    from urllib.parse import urlsplit

    with closing(HTTPConnection(urlsplit(url).netloc)) as connection:
        for line in sys.stdin.buffer:
            connection.request("POST", "/", line)
            connection.getresponse().read()


def commit(path: str, statement: str, batch_size: str) -> None:
    """Run the statement in SQLite for each line of the input, and commit after each batch."""
    import sqlite3

    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE IF NOT EXISTS events (message)")
        for number, line in enumerate(sys.stdin, 1):
            database.execute(statement, [line.rstrip()])
            print(number)
            if number % int(batch_size) == 0:
                database.commit()
        database.commit()


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
