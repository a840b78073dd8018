"""An outbox in a SQLite database."""

from __future__ import annotations

import os
import re
import sqlite3
from collections.abc import Iterable, Sequence
from contextlib import closing
from operator import methodcaller
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, unquote

from replog.tools.outbox.database import (
    LOCK_TIMEOUT_S,
    Database,
    DatabaseError,
    DatabaseUnavailableError,
    Dialect,
    MissingTableError,
    ResolvedTable,
    TableName,
    check_columns,
    describe_missing_index,
    missing_table_error,
)
from replog.tools.outbox.row_checks import CONSTRAINT_SUFFIX, SQLITE_ROW_CHECK
from replog.tools.outbox.schema import TableSchema
from replog.tools.outbox.sqlite_schema import read_sqlite_schema

URL_PREFIX_PATTERN: Final = re.compile(r"(?:sqlite(?:\+\w+)?|file):")
_QUERY_PATTERN: Final = re.compile(r"\?(?=\w+=|$)")
"""The start of a URL's parameters. Any other question mark is part of the file name."""
_TEMPORARY_ERRORS: Final = ("SQLITE_BUSY", "SQLITE_LOCKED", "SQLITE_FULL", "SQLITE_PROTOCOL")


def parse_sqlite_url(url: str) -> Path:
    """Return the result of `sqlite_file_name` as an absolute path. Raises: ValueError."""
    return Path(sqlite_file_name(url)).absolute()


def sqlite_file_name(url: str) -> str:
    """Return the file of a URL that begins with `URL_PREFIX_PATTERN`. Parameters are ignored.

    SQLAlchemy and Django write `sqlite:///relative` and `sqlite:////absolute`. Prisma writes
    `file:relative` and `file:/absolute`.

    Raises:
        ValueError: the URL names no file. The text does not quote it, as it may have a password.
    """
    scheme, _, literal = url.partition(":")
    if literal.startswith("///"):
        literal = literal[2:] if scheme == "file" else literal[3:]
    path, *query = _QUERY_PATTERN.split(literal, maxsplit=1)
    parameters = dict(parse_qsl("".join(query)))
    if "uri" in parameters:  # SQLAlchemy passes such a path to SQLite as a `file:` URI.
        path = unquote(re.sub(r"^file:(//(?=/))?", "", path))
    # Libraries disagree about percent-encoding, and `sqlite:FILE` allows any file name.
    existing = next(filter(os.path.isfile, (path, unquote(path), literal)), None)
    is_memory = path in {"", ":memory:"} or parameters.get("mode") == "memory"
    if is_memory or (existing is None and path.startswith("//")):
        raise ValueError(
            "expected the path of a file, as in sqlite:app.db, sqlite:///app.db or "
            "sqlite:////var/lib/app.db"
        )
    return existing or path


class SqliteDatabase(Database):
    """Only `create_table` creates a missing file."""

    dialect = Dialect(byte_length="length(CAST({column} AS blob))")

    def __init__(self, url: str, name: TableName, *, pragmas: Sequence[str] = ()) -> None:
        """`pragmas` apply to each connection. Raises: ValueError: as in `parse_sqlite_url`."""
        self._pragmas = pragmas
        self._path = parse_sqlite_url(url)
        self._is_prisma_url = url.startswith("file:")
        self._name = name
        self._schema = "" if name.schema is None else f"{name.schema}."
        self._table = name.table.strip('"')
        self._create_index_sql = (
            f'CREATE INDEX IF NOT EXISTS {self._schema}"{self._table}_batch" ON {name.table}'
        )
        self._connection: sqlite3.Connection | None = None
        self._file_identity = ""

    def resolve_table(self) -> ResolvedTable:
        # A connection keeps reading its file after a restore has put another one at the same path.
        identity = self._read_file_identity()
        if identity != self._file_identity:
            self.close()
            self._file_identity = identity
        location = f"the table {self._name} in {self._path}"
        columns = self.execute(f'PRAGMA {self._schema}table_xinfo("{self._table}")')
        if not columns:
            look_alikes = self._list_look_alikes()
            raise missing_table_error(f"{location} does not exist", self._name, look_alikes)
        check_columns(location, [str(name).lower() for _, name, *_ in columns])
        if not os.access(self._path, os.W_OK):
            raise DatabaseError(f"the relay may not write to {self._path}; check its permissions")
        directory = self._path.resolve().parent
        if not os.access(directory, os.W_OK) and self.execute("PRAGMA journal_mode")[0][0] != "wal":
            raise DatabaseError(
                f"the relay may not create SQLite's journal in {directory}; check the directory's "
                "permissions"
            )
        indexes = self.execute(
            f"SELECT 1 FROM pragma_index_list('{self._table}') AS list, "
            "pragma_index_info(list.name) AS part WHERE seqno = 0 AND lower(part.name) = 'batch'"
        )
        warnings = () if indexes else (describe_missing_index(location, self._create_index_sql),)
        return ResolvedTable(str(self._name), location, identity, warnings)

    def _list_look_alikes(self) -> list[str]:
        tables = self.execute("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY name")
        # Another deployment may have just created the table itself.
        others = [str(name) for (name,) in tables if str(name).lower() != self._table.lower()]
        return [other for other in others if self._name.resembles(other)]

    def read_schema(self, sql_name: str) -> TableSchema:
        del sql_name  # The catalog needs the name without quotes.
        return read_sqlite_schema(self, self._table)

    def create_table(self) -> None:
        self._connect("rwc")
        self.execute("BEGIN IMMEDIATE")
        self.execute(
            f"CREATE TABLE IF NOT EXISTS {self._name} (id INTEGER PRIMARY KEY, topic text, "
            "message text NOT NULL, batch text, "
            f'CONSTRAINT "{self._table}{CONSTRAINT_SUFFIX}" CHECK ({SQLITE_ROW_CHECK}))'
        )
        self.execute(f"{self._create_index_sql} (batch) WHERE batch IS NOT NULL")
        self.execute("COMMIT")

    def execute(self, statement: str) -> Sequence[Sequence[object]]:
        connection = self._connect("rw")
        try:
            return connection.execute(statement).fetchall()
        except sqlite3.Error as error:
            raise self._translate(error) from error

    def execute_many(self, statement: str, rows: Iterable[Sequence[object]]) -> None:
        """Run a statement with each row as its parameters. Raises: DatabaseError."""
        connection = self._connect("rw")
        try:
            # While a traceback refers to an open cursor, `close` does not roll back.
            with closing(connection.cursor()) as cursor:
                cursor.executemany(statement, rows)
        except sqlite3.Error as error:
            raise self._translate(error) from error

    def begin_exclusive(self, sql_name: str) -> None:
        del sql_name  # SQLite locks the whole database.
        self.execute("BEGIN IMMEDIATE")

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _read_file_identity(self) -> str:
        try:
            status = self._path.stat()
        except FileNotFoundError as error:
            self.close()
            if self._is_prisma_url:
                # Prisma may resolve the path against its schema's directory. A file created here
                # would then be one that the application never uses.
                raise DatabaseError(
                    f"{self._path} does not exist; give the absolute path of the application's "
                    "database"
                ) from error
            if not self._path.parent.is_dir():
                raise DatabaseError(
                    f"the directory of {self._path} does not exist; an absolute path is written "
                    "sqlite:/var/app.db or sqlite:////var/app.db"
                ) from error
            raise MissingTableError(
                f"{self._path} does not exist; correct the path, or create the file with --init"
            ) from error
        except OSError as error:
            raise DatabaseError(f"{self._path}: {error.strerror}") from error
        return f"{status.st_dev}:{status.st_ino}"

    def _connect(self, mode: str) -> sqlite3.Connection:
        if self._connection is None:
            uri = f"{self._path.as_uri()}?mode={mode}"
            try:
                self._connection = sqlite3.connect(
                    uri, uri=True, isolation_level=None, timeout=LOCK_TIMEOUT_S
                )
            except sqlite3.Error as error:
                raise self._translate(error) from error
            # Invalid UTF-8 must not fail the whole query: the relay reports the row that has it.
            self._connection.text_factory = methodcaller("decode", "utf-8", "surrogateescape")
            for pragma in self._pragmas:
                self.execute(f"PRAGMA {pragma}")
        return self._connection

    def _translate(self, error: sqlite3.Error) -> DatabaseError:
        is_temporary = error.sqlite_errorname.startswith(_TEMPORARY_ERRORS)
        kind = DatabaseUnavailableError if is_temporary else DatabaseError
        return kind(f"{self._path}: {error}")
