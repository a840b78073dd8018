"""What the relay needs from a database. `sqlite.py`, `postgres.py` and `mysql.py` implement it."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from replog.core.errors import ReplogError
from replog.tools.outbox.schema import TableSchema

COLUMNS: Final = ("id", "topic", "message", "batch")
LOCK_TIMEOUT_S = 5.0
"""How long a statement waits for a lock before the relay reports it and tries again."""
CONNECTION_AGE_S_MAX: Final = 60.0
"""After this time the relay connects again. Otherwise, when a host name moves to a new server and
the old one keeps running, the relay would poll the old one's empty table forever."""

_IDENTIFIER: Final = r'[A-Za-z_][A-Za-z0-9_]*|"[A-Za-z0-9_-]+"'
_TABLE_NAME_PATTERN: Final = re.compile(rf"(?:({_IDENTIFIER})\.)?({_IDENTIFIER})")


class DatabaseError(ReplogError):
    """The database refused the connection or a statement. The text never has a password."""


class DatabaseUnavailableError(DatabaseError):
    """The database is unreachable, restarting, busy or locked, so a retry may succeed."""


class MissingTableError(DatabaseError):
    """The table does not exist, and nothing suggests that the user meant another one."""


@dataclass(frozen=True, slots=True)
class TableName:
    """The name of the outbox. Each part is an SQL identifier, which may be quoted.

    Attributes:
        is_default: the user gave no name, and so may not know what a framework calls the table.
    """

    schema: str | None
    table: str
    is_default: bool = False

    @classmethod
    def parse(cls, text: str) -> TableName:
        """Raise ValueError unless `text` is a name that is safe to put into a statement."""
        match = _TABLE_NAME_PATTERN.fullmatch(text)
        if match is None:
            raise ValueError(f"expected NAME or SCHEMA.NAME in letters, digits and _, got {text!r}")
        return cls(match[1], match[2])

    @property
    def look_alike_pattern(self) -> str:
        """A regular expression for the lower-case names that the user may have meant instead.

        Rails and Laravel use the plural, Prisma drops the underscore, and others add a prefix. A
        name that the user chose may well resemble that of another outbox, so only case is ignored.
        """
        name = self.table.strip('"').lower()
        return "replog_?outbox(es|s)?$" if self.is_default else f"^{name}$"

    def resembles(self, other: str) -> bool:
        return re.search(self.look_alike_pattern, other.lower()) is not None

    def __str__(self) -> str:
        return self.table if self.schema is None else f"{self.schema}.{self.table}"


DEFAULT_TABLE: Final = TableName(None, "replog_outbox", is_default=True)


@dataclass(frozen=True, slots=True)
class ResolvedTable:
    """The table that a `TableName` currently refers to.

    Attributes:
        sql_name: the name to use in statements.
        location: the table and its database, for the operator. It has no password.
        identity: changes when another database or table takes the place of this one.
        warnings: what the operator should know at startup, such as a missing index.
        visibility_problem: what to report if `Database.has_hidden_rows`; None if all are visible.
    """

    sql_name: str
    location: str
    identity: str
    warnings: tuple[str, ...]
    visibility_problem: str | None = None


@dataclass(frozen=True, slots=True)
class Dialect:
    """The only SQL of `OutboxTable` that differs between databases.

    Attributes:
        text: a column's value as text.
        byte_length: the size of that text.
        delete: deletes a batch's rows. The template ends in its WHERE clause, which is `condition`.
        needs_id_list: that condition must list each id, which is slower than giving their range.
    """

    text: str = "CAST({column} AS text)"
    byte_length: str = "octet_length(CAST({column} AS text))"
    delete: str = "DELETE FROM {table} WHERE {condition}"
    needs_id_list: bool = False


class Database(Protocol):
    """A connection to the database of one outbox, opened on first use and again after `close`."""

    dialect: Dialect = Dialect()

    def resolve_table(self) -> ResolvedTable:
        """Find the table, and check that the relay can use it, without taking a write lock.

        Without this check, a user who may not delete would append the first batch again and again.

        Raises:
            MissingTableError: `create_table` would help.
            DatabaseError: only a look-alike exists, or the columns or privileges are wrong.
        """

    def read_schema(self, sql_name: str) -> TableSchema:
        """Return the definition of a resolved table, without taking a write lock."""

    def has_hidden_rows(self, sql_name: str) -> bool:
        """Return whether a `visibility_problem` affects a row now. This may scan the table."""
        del sql_name  # Only PostgreSQL has row-level security.
        return False

    def create_table(self) -> None:
        """Create the table and its index. Call it only after a `MissingTableError`."""

    def execute(self, statement: str) -> Sequence[Sequence[object]]:
        """Run one statement and return its rows. Outside a transaction it commits at once.

        Raises:
            DatabaseError: the caller should `close`, which rolls back an open transaction.
        """

    def begin_exclusive(self, sql_name: str) -> None:
        """Begin a transaction that excludes other relays and sees all that they committed."""

    def commit(self) -> None:
        """Commit the transaction of `begin_exclusive`, and admit the next relay."""
        self.execute("COMMIT")

    def close(self) -> None: ...


def missing_table_error(missing: str, name: TableName, look_alikes: Sequence[str]) -> DatabaseError:
    """Return the error for a table that does not exist, as the text `missing` says.

    Beside a look-alike, `--init` would create a table to which nobody writes. The relay would then
    report no backlog while the application's events pile up.
    """
    if not look_alikes:
        return MissingTableError(f"{missing}; to create it, use --init")
    advice = " or ".join(f"--table {other}" for other in look_alikes)
    if name.is_default:
        advice += f". To create a second outbox, use --init --table {name.table}"
    return DatabaseError(f"{missing}, but a similar table does; use {advice}")


def check_columns(location: str, columns: Collection[object]) -> None:
    """Raise DatabaseError unless `columns` includes all of `COLUMNS`."""
    if missing := [column for column in COLUMNS if column not in columns]:
        raise DatabaseError(
            f"{location} has no column {' or '.join(missing)}; the relay needs the columns id, "
            "topic, message and batch"
        )


def describe_missing_index(
    location: str, statement: str, key: str = "(batch) WHERE batch IS NOT NULL"
) -> str:
    """Without the index, each claim scans the whole backlog."""
    return (
        f"{location} has no index on the column batch, so a large backlog drains slowly; run "
        f"{statement} {key}"
    )
