"""An outbox in a MySQL or MariaDB database."""

from __future__ import annotations

import ssl
import struct
import time
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha224
from typing import Final

import pymysql

from replog.tools.outbox.database import (
    COLUMNS,
    CONNECTION_AGE_S_MAX,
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
from replog.tools.outbox.mysql_schema import read_mysql_schema
from replog.tools.outbox.mysql_url import MysqlUrl, TlsMode
from replog.tools.outbox.row_checks import CONSTRAINT_SUFFIX, MYSQL_ROW_CHECK
from replog.tools.outbox.schema import TableSchema

SILENCE_S_MAX: Final = 30
"""How long the relay waits for the server, and how long a relay that hangs keeps its lock."""

_IDENTIFIER_LENGTH_MAX: Final = 64

_NO_SUCH_TABLE: Final = 1146
_LOCK_WAIT_TIMEOUT: Final = 1205
_PACKET_OVERFLOWED: Final = 1301
_TEMPORARY_CODES: Final = {
    *(0, 1927, 2003, 2006, 2013, 4031),  # The connection is refused or lost.
    *(1040, 1203, 1226),  # There are too many connections.
    *(1047, 1053, 3032),  # The server is starting, stopping or offline.
    *(3, 1021, 1026, 1114, 1180),  # A write has failed, usually because the disk is full.
    *(1290, 1792, 1836),  # The server is read-only.
    *(1213, 1317, 1969, 3024),  # A deadlock, an operator or a time limit has ended the statement.
}
_GRANT_REMEDY: Final = (
    "create the table as a user who may, and grant the relay SELECT, UPDATE and DELETE on it"
)
_REMEDY_BY_CODE: Final = {
    1044: "check the database's name in the URL, and the user's privileges",
    1045: "check the password in the URL or in MYSQL_PWD, and whether the user needs TLS",
    1049: "create it, or correct its name in the URL",
    1142: _GRANT_REMEDY,
    1143: _GRANT_REMEDY,
    1665: "set binlog_format to ROW or MIXED",
    2026: "enable TLS on the server, or remove the TLS parameters from the URL",
}


class MysqlDatabase(Database):
    """Excludes other relays with `GET_LOCK`, so each needs its own session on the same server."""

    dialect = Dialect(
        # A cast would alter the invalid UTF-8 of a binary column.
        text="{column}",
        byte_length="octet_length({column})",
        # A scan, which the planner prefers for a small table, waits for every uncommitted insert.
        delete="DELETE {table} FROM {table} FORCE INDEX (PRIMARY) WHERE {condition}",
        needs_id_list=True,
    )

    def __init__(self, url: MysqlUrl, name: TableName) -> None:
        self._url = url
        self._name = name
        self._schema = name.schema.strip('"') if name.schema else url.database
        self._table = name.table.strip('"')
        self._sql_name = f"{_quote_name(self._schema)}.{_quote_name(self._table)}"
        self._location = (
            f"the table {self._table} in the database {self._schema} at {url.address} "
            f"(user {url.user})"
        )
        # A lock's name has at most 64 characters, and some servers ignore the case of a table's.
        self._lock_name = sha224(self._sql_name.lower().encode()).hexdigest()
        self._connection: pymysql.Connection | None = None
        self._renew_at = 0.0

    # --- the table ------------------------------------------------------------------------------

    def resolve_table(self) -> ResolvedTable:
        self._renew_old_connection()
        name = self._sql_name
        location = self._location
        # A former primary may never get another row, so no statement of the relay would fail.
        [(server, *read_only)] = self.execute(
            "SELECT concat_ws(':', @@hostname, @@port, @@server_id), "
            "@@read_only, @@innodb_read_only"
        )
        if set(read_only) - {0, "OFF"}:
            raise DatabaseUnavailableError(f"{location} is read-only; the relay needs the primary")
        check_columns(location, self._list_columns())
        indexes = self.execute(f"SHOW INDEX FROM {name} WHERE Seq_in_index = 1")
        indexed_columns = {str(column).lower() for _, _, _, _, column, *_ in indexes}
        # Without any index it may be a view, which EXPLAIN would refuse with an obscure error.
        # `read_schema` then reports the view or the missing primary key.
        if indexes:
            self._check_privileges()
        warnings: tuple[str, ...] = ()
        if "batch" not in indexed_columns:
            # The length lets the statement work for a column of the type text too.
            statement = f"ALTER TABLE {name} ADD INDEX"
            warnings = (describe_missing_index(name, statement, "(batch(31))"),)
        return ResolvedTable(name, location, str(server), warnings)

    def read_schema(self, sql_name: str) -> TableSchema:
        return read_mysql_schema(self, sql_name, schema=self._schema, table=self._table)

    def create_table(self) -> None:
        index = _quote_name(f"{self._table}_batch"[-_IDENTIFIER_LENGTH_MAX:])
        constraint = _quote_name(f"{self._table}{CONSTRAINT_SUFFIX}"[-_IDENTIFIER_LENGTH_MAX:])
        # The type text holds only 64 KB, and cannot be indexed in full.
        self.execute(
            f"CREATE TABLE IF NOT EXISTS {self._sql_name} (id bigint AUTO_INCREMENT PRIMARY KEY, "
            f"topic text, message longtext NOT NULL, batch varchar(32), INDEX {index} (batch), "
            f"CONSTRAINT {constraint} CHECK ({MYSQL_ROW_CHECK})) "
            "ENGINE=InnoDB CHARACTER SET utf8mb4"
        )

    def _list_columns(self) -> list[str]:
        try:
            columns = self.execute(f"SHOW COLUMNS FROM {self._sql_name}")
        except MissingTableError:
            prefix = "" if self._schema == self._url.database else f"{self._schema}."
            look_alikes = [
                f"{prefix}{other}"
                for (other,) in self.execute(f"SHOW TABLES FROM {_quote_name(self._schema)}")
                if self._name.resembles(str(other)) and other != self._table
            ]
            missing = f"{self._location} does not exist"
            raise missing_table_error(missing, self._name, look_alikes) from None
        return [str(column).lower() for column, *_ in columns]

    def _check_privileges(self) -> None:
        """EXPLAIN needs the privileges of its statement, but changes nothing."""
        self.execute(f"EXPLAIN SELECT {', '.join(COLUMNS)} FROM {self._sql_name} WHERE false")
        self.execute(f"EXPLAIN UPDATE {self._sql_name} SET batch = NULL WHERE false")
        self.execute(f"EXPLAIN DELETE FROM {self._sql_name} WHERE false")

    # --- statements -----------------------------------------------------------------------------

    def execute(self, statement: str) -> Sequence[Sequence[object]]:
        if self._connection is None:
            self._connection = self._connect()
        try:
            with self._connection.cursor() as cursor:
                cursor.execute(statement)
                rows = [tuple(map(_decode, row)) for row in cursor.fetchall()]
                if cursor.warning_count and statement.startswith("SELECT"):
                    cursor.execute("SHOW WARNINGS")
                    _refuse_truncated_result([code for _, code, _ in cursor.fetchall()])
                return rows
        except pymysql.Error as error:
            raise _translate(error) from error

    def begin_exclusive(self, sql_name: str) -> None:
        if self.execute(f"SELECT GET_LOCK('{self._lock_name}', {LOCK_TIMEOUT_S:.0f})") != [(1,)]:
            raise DatabaseUnavailableError(f"MySQL: another relay holds the lock of {sql_name}")
        self.execute("START TRANSACTION")

    def commit(self) -> None:
        self.execute("COMMIT")
        self.execute(f"DO RELEASE_LOCK('{self._lock_name}')")

    # --- the connection -------------------------------------------------------------------------

    def close(self) -> None:
        if self._connection is not None:
            with suppress(pymysql.Error):
                self._connection.close()
            self._connection = None

    def _renew_old_connection(self) -> None:
        if self._connection is not None and time.monotonic() >= self._renew_at:
            # A server at its connection limit refuses a new connection while the old one works.
            with suppress(DatabaseError):
                renewed = self._connect()
                self.close()
                self._connection = renewed

    def _connect(self) -> pymysql.Connection:
        url = self._url
        self._renew_at = time.monotonic() + CONNECTION_AGE_S_MAX
        try:
            connection = pymysql.connect(
                host=url.host,
                port=url.port,
                unix_socket=url.socket,
                user=url.user,
                password=url.password.encode(errors="surrogateescape"),  # Text would be Latin-1.
                database=url.database,
                ssl=url.tls,
                ssl_disabled=url.tls_mode is TlsMode.DISABLED,
                charset="utf8mb4",
                use_unicode=False,
                read_timeout=SILENCE_S_MAX,
                write_timeout=SILENCE_S_MAX,
                autocommit=True,
                init_command=_session_settings(),
            )
            # At the default level, the relay's gap locks would block the application's inserts.
            with connection.cursor() as cursor:
                cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
        except (pymysql.InternalError, struct.error) as error:
            raise DatabaseError(
                f"{url.address} does not respond like a MySQL server ({error}); check the port"
            ) from error
        except RuntimeError as error:  # The driver lacks a package, such as PyNaCl for ed25519.
            raise DatabaseError(
                f"MySQL: {error}; install that package, or give the user the default "
                "authentication plugin"
            ) from error
        except pymysql.Error as error:
            raise _translate(error) from error
        return connection


def _session_settings() -> str:
    """Return a statement that overrides each default of a server that could break the relay."""
    return (
        f"SET wait_timeout = {SILENCE_S_MAX}, lock_wait_timeout = {LOCK_TIMEOUT_S:.0f}, "
        f"innodb_lock_wait_timeout = {LOCK_TIMEOUT_S:.0f}, completion_type = 'NO_CHAIN', "
        "sql_mode = 'STRICT_ALL_TABLES', sql_safe_updates = 0, sql_big_selects = 1, "
        f"sql_select_limit = {2**64 - 1}, "
        # MySQL's greeting claims autocommit even if it is off, so the driver does not enable it.
        "autocommit = 1 "
        # MariaDB would turn 1,000 ids into a join, whose scan waits for open transactions.
        "/*M! , in_predicate_conversion_threshold = 0 */"
    )


def _quote_name(identifier: str) -> str:
    return f"`{identifier.replace('`', '``')}`"


def _decode(value: object) -> object:
    """Invalid UTF-8 must not fail the whole query: the relay reports the row that has it."""
    return value.decode(errors="surrogateescape") if isinstance(value, bytes) else value


def _refuse_truncated_result(warning_codes: Sequence[object]) -> None:
    """MySQL returns a JSON value that is too large as empty text, and only warns of it.

    The relay would append that text, and delete the event. A server whose `max_error_count` is 0
    lists no warnings, so any of its warnings may be this one.
    """
    if _PACKET_OVERFLOWED in warning_codes or not warning_codes:
        raise DatabaseError("MySQL: a message exceeds max_allowed_packet; raise that setting")


def _translate(error: pymysql.Error) -> DatabaseError:
    # The driver reports a wrong certificate with the code of a refused connection.
    if isinstance(cause := error.__context__, ssl.SSLCertVerificationError):
        return DatabaseError(
            f"MySQL: the server's certificate is refused ({cause.verify_message}); name its "
            "authority in ssl-ca, and if the certificate lacks the host's name, use "
            "ssl-mode=VERIFY_CA"
        )
    code = error.args[0]
    text = f"MySQL: {error.args[-1]}"
    if code == _LOCK_WAIT_TIMEOUT:
        return DatabaseUnavailableError(
            "MySQL: another session holds a lock on the table or one of its rows; find that "
            "session with SHOW PROCESSLIST, and commit or end it"
        )
    if code == _NO_SUCH_TABLE:
        return MissingTableError(text)
    if code in _REMEDY_BY_CODE:
        return DatabaseError(f"{text.rstrip('.')}; {_REMEDY_BY_CODE[code]}")
    return DatabaseUnavailableError(text) if code in _TEMPORARY_CODES else DatabaseError(text)
