"""An outbox in a PostgreSQL database."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import msgspec
import psycopg
from psycopg import pq
from psycopg.conninfo import make_conninfo
from psycopg.sql import quote

from replog.tools.outbox.database import (
    COLUMNS,
    CONNECTION_AGE_S_MAX,
    LOCK_TIMEOUT_S,
    Database,
    DatabaseError,
    DatabaseUnavailableError,
    ResolvedTable,
    TableName,
    check_columns,
    describe_missing_index,
    missing_table_error,
)
from replog.tools.outbox.postgres_schema import read_postgres_schema
from replog.tools.outbox.postgres_url import PostgresUrl
from replog.tools.outbox.row_checks import CONSTRAINT_SUFFIX, POSTGRES_ROW_CHECK
from replog.tools.outbox.schema import TableSchema

_CONNECTION_DEFAULTS: Final = {
    "fallback_application_name": "replog outbox",
    "connect_timeout": "10",
    # Without TCP keepalives, the relay would wait for hours for a host that has vanished.
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "keepalives_count": "4",
    "tcp_user_timeout": "30000",
}

# libpq reports no error code for a failed connection, so the text has to decide.
_PERMANENT_FAILURE_PATTERN: Final = re.compile(
    r"authentication failed|password|does not exist|pg_hba|certificate|private key|SSL was required"
    r"|invalid|bad value|service file|definition of service"
)
_TEMPORARY_FAILURE_PATTERN: Final = re.compile(
    r"too many|connection slots|no more connections|database system is|accepting connections"
    r"|read-only|standby|Connection refused|closed the connection|time(d )?out|host name|resolve"
)

_Connection = psycopg.Connection[tuple[object, ...]]


class _PlanNode(msgspec.Struct):
    """A node in the JSON output of EXPLAIN ANALYZE."""

    kind: str = msgspec.field(name="Node Type")
    loops: int = msgspec.field(name="Actual Loops")
    rows_removed: float = msgspec.field(name="Rows Removed by Filter", default=0)
    role: str = msgspec.field(name="Parent Relationship", default="")
    children: tuple[_PlanNode, ...] = msgspec.field(name="Plans", default=())

    def table_scans(self) -> Iterator[_PlanNode]:
        """Yield the sequential scans that ran, except those of a policy's subqueries."""
        if self.kind == "Seq Scan" and self.loops:
            yield self
        for child in self.children:
            if child.role not in {"InitPlan", "SubPlan"}:
                yield from child.table_scans()


class PostgresDatabase(Database):
    """Keeps no session state, so it works through a connection pooler."""

    def __init__(self, url: PostgresUrl, name: TableName) -> None:
        self._conninfo = make_conninfo(
            "", **{**_CONNECTION_DEFAULTS, **url.settings, "client_encoding": "UTF8"}
        )
        if name.schema is None and url.schema is not None:
            name = replace(name, schema='"' + url.schema.replace('"', '""') + '"')
        self._name = name
        self._connection: _Connection | None = None
        self._renew_at = 0.0

    # --- the table ------------------------------------------------------------------------------

    def resolve_table(self) -> ResolvedTable:
        # Only the catalog is read, so this neither waits for a lock on the table nor holds one.
        self._renew_old_connection()
        [(is_read_only, server)] = self.execute(
            "SELECT current_setting('transaction_read_only') = 'on', "
            "concat_ws(':', inet_server_addr(), inet_server_port(), current_database())"
        )
        if is_read_only:
            raise DatabaseUnavailableError(
                f"{self._describe_database()} is read-only, and the relay needs the primary"
            )
        (oid, sql_name), *other_matches = self._find_tables().items()
        location = f"the table {sql_name} in {self._describe_database()}"
        self._check_columns_and_privileges(oid, location)
        warnings = [
            f"{self._name} means {sql_name}, so the rows of {other} are not relayed; to relay "
            f"those, use --table '{other}'"
            for _, other in other_matches
        ]
        if not self.execute(
            "SELECT 1 FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND "
            f"attnum = indkey[0] WHERE indrelid = {oid} AND attname = 'batch'"
        ):
            warnings.append(describe_missing_index(sql_name, f"CREATE INDEX ON {sql_name}"))
        return ResolvedTable(
            sql_name,
            location,
            identity=f"{server}:{oid}",
            warnings=tuple(warnings),
            visibility_problem=self._check_row_security(oid, sql_name),
        )

    def read_schema(self, sql_name: str) -> TableSchema:
        return read_postgres_schema(self, sql_name)

    def has_hidden_rows(self, sql_name: str) -> bool:
        # The text of a policy does not tell: `USING (current_user = 'relay')` hides nothing. The
        # plan of a sequential scan counts the rows that the policies removed.
        [(plans,)] = self.execute(
            "SET LOCAL enable_seqscan = on; SET LOCAL enable_indexscan = off; "
            "SET LOCAL enable_bitmapscan = off; SET LOCAL max_parallel_workers_per_gather = 0; "
            f"EXPLAIN (ANALYZE, TIMING OFF, FORMAT JSON) SELECT FROM {sql_name}"
        )
        assert isinstance(plans, list), plans
        scans = list(msgspec.convert(plans[0]["Plan"], _PlanNode).table_scans())
        # A policy that rules out a whole table or partition prevents its scan.
        [(is_fully_scanned,)] = self.execute(
            f"SELECT {len(scans)} >= greatest(1, count(*)) "
            f"FROM pg_partition_tree({quote(sql_name)}) WHERE isleaf"
        )
        return not is_fully_scanned or any(scan.rows_removed for scan in scans)

    def create_table(self) -> None:
        index, constraint = (
            re.sub(r'(?="?$)', suffix, self._name.table, count=1)
            for suffix in ("_batch", CONSTRAINT_SUFFIX)
        )
        # IF NOT EXISTS alone fails when several deployments create the table at the same moment.
        self.execute(
            "SELECT pg_advisory_xact_lock(hashtext('replog outbox'), 0); "
            f"CREATE TABLE IF NOT EXISTS {self._name} "
            "(id bigserial PRIMARY KEY, topic text, message text NOT NULL, batch text, "
            f"CONSTRAINT {constraint} CHECK ({POSTGRES_ROW_CHECK})); "
            f"CREATE INDEX IF NOT EXISTS {index} ON {self._name} (batch) WHERE batch IS NOT NULL"
        )

    def _find_tables(self) -> dict[int, str]:
        """Return the qualified names, by oid, of the tables that the name can mean.

        SQL folds `Outbox` to `outbox`, but an ORM creates it as `"Outbox"`, so both are tried. The
        table that SQL would choose comes first.
        """
        schema = self._name.schema
        table = self._name.table
        schemas = [""] if schema is None else [f"{schema}.", f"{_preserve_case(schema)}."]
        spellings = ", ".join(
            f"to_regclass({quote(prefix + spelling)})"
            for prefix in schemas
            for spelling in (table, _preserve_case(table))
        )
        if found := self._list_tables(
            f"pg_class.oid IN ({spellings})",
            order=f"array_position(ARRAY[{spellings}], pg_class.oid::regclass)",
        ):
            return found
        missing = f"the table {self._name} does not exist in {self._describe_database()}"
        if look_alikes := self._list_look_alikes(replace(self._name, is_default=False)):
            raise DatabaseError(
                f"{missing}, but {', '.join(look_alikes)} does; give --table that name, including "
                "any double quotes. To create a table in another schema, use --table SCHEMA.NAME"
            )
        # A shell would remove the double quotes of a name with capitals.
        names = [shlex.quote(other) for other in self._list_look_alikes(self._name)]
        raise missing_table_error(missing, self._name, names)

    def _list_look_alikes(self, name: TableName) -> list[str]:
        """Return the tables that resemble `name`, also in a schema that the user left open."""
        if name.schema is None:
            # The connection can choose a schema. So can a role that has its own, as when each
            # service has one, unless it was granted access to the other table.
            is_in_scope = (
                "nspname = ANY (current_schemas(false)) OR (SELECT CASE "
                "WHEN source = 'client' THEN false "
                "WHEN source IN ('user', 'database user') OR current_schema() = current_user "
                "THEN has_table_privilege(pg_class.oid, 'SELECT') "
                "ELSE true END FROM pg_settings WHERE name = 'search_path')"
            )
        else:
            is_in_scope = f"lower(nspname) = {_lowercase_literal(name.schema)}"
        condition = f"lower(relname) ~ {quote(name.look_alike_pattern)} AND ({is_in_scope})"
        return list(self._list_tables(condition).values())

    def _list_tables(self, condition: str, order: str = "nspname, relname") -> dict[int, str]:
        records = self.execute(
            "SELECT pg_class.oid, format('%I.%I', nspname, relname) FROM pg_class "
            "JOIN pg_namespace ON pg_namespace.oid = relnamespace "
            f"WHERE relkind IN ('r', 'p', 'v', 'm', 'f') AND {condition} ORDER BY {order}"
        )
        return {int(str(oid)): str(name) for oid, name in records}

    def _check_columns_and_privileges(self, oid: int, location: str) -> None:
        records = self.execute(
            "SELECT attname, typoutput = 'byteaout'::regproc, "
            "has_column_privilege(attrelid, attnum, 'SELECT') "
            "AND has_table_privilege(attrelid, 'DELETE') "
            "AND (attname <> 'batch' OR has_column_privilege(attrelid, attnum, 'UPDATE')) "
            "FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid "
            f"WHERE attrelid = {oid} AND attname IN {COLUMNS}"
        )
        check_columns(location, [column for column, _, _ in records])
        for column, is_bytea, is_permitted in records:
            if not is_permitted:
                raise DatabaseError(
                    f"permission denied for {location}; grant the relay's user SELECT, UPDATE and "
                    "DELETE on it"
                )
            if is_bytea and column in {"topic", "message"}:
                raise DatabaseError(
                    f"the column {column} of {location} has the type bytea, which the log would "
                    "store as hex digits; change the column's type to text"
                )

    def _check_row_security(self, oid: int, sql_name: str) -> str | None:
        """Return a `visibility_problem`, unless the catalog shows that every row is visible."""
        [(is_active, user)] = self.execute(
            f"SELECT row_security_active({oid}::oid), quote_ident(current_user)"
        )
        if not is_active:
            return None
        policies = self.execute(
            "SELECT polpermissive, pg_get_expr(polqual, polrelid) = 'true' FROM pg_policy "
            f"WHERE polrelid = {oid} AND polcmd IN ('*', 'r') AND polqual IS NOT NULL AND EXISTS "
            "(SELECT FROM unnest(polroles) AS role WHERE role = 0 OR pg_has_role(role, 'USAGE'))"
        )
        # A row is visible if any permissive policy and every restrictive policy allows it.
        permissive = [allows_all for is_permissive, allows_all in policies if is_permissive]
        restrictive = [allows_all for is_permissive, allows_all in policies if not is_permissive]
        if any(permissive) and all(restrictive):
            return None
        advice = (
            f"run CREATE POLICY relay ON {sql_name} TO {user} USING (true)"
            if all(restrictive)
            else f"exempt {user} from the restrictive policies"
        )
        return f"row-level security hides rows of {sql_name} from the relay; {advice}"

    # --- statements -----------------------------------------------------------------------------

    def execute(self, statement: str) -> Sequence[Sequence[object]]:
        connection = self._open()
        if connection.info.transaction_status == pq.TransactionStatus.IDLE:
            # Statements that are sent together form one transaction, which the settings cover.
            # At a stricter isolation level, two relays that delete one batch would get an error.
            statement = (
                "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; "
                f"SET LOCAL lock_timeout = {LOCK_TIMEOUT_S * 1000:.0f}; {statement}"
            )
        try:
            cursor = connection.execute(statement.encode())
            while cursor.nextset():
                pass
            return cursor.fetchall() if cursor.description else ()
        except psycopg.errors.LockNotAvailable as error:
            raise DatabaseUnavailableError(
                f"PostgreSQL: another transaction holds a lock on {self._name} or one of its "
                "rows; find that transaction in pg_stat_activity, and commit or end it"
            ) from error
        except psycopg.Error as error:
            is_temporary = isinstance(error, psycopg.OperationalError) or connection.closed
            kind = DatabaseUnavailableError if is_temporary else DatabaseError
            text = error.diag.message_primary or str(error).partition("\n")[0]
            raise kind(f"PostgreSQL: {text}") from error

    def begin_exclusive(self, sql_name: str) -> None:
        # A stricter isolation level would take its snapshot before the lock is granted, and miss
        # the claim of the relay that held it. A claim that a database crash undid would be sent
        # again under a new name, so the commit must be synchronous. The timeout frees the lock of
        # a relay that hangs.
        self.execute(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL synchronous_commit = on; "
            "SET LOCAL idle_in_transaction_session_timeout = '30s'; "
            f"SELECT pg_advisory_xact_lock({quote(sql_name)}::regclass::oid::bigint)"
        )

    # --- the connection -------------------------------------------------------------------------

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _open(self) -> _Connection:
        if self._connection is None:
            self._connection = self._connect()
        return self._connection

    def _renew_old_connection(self) -> None:
        if self._connection is not None and time.monotonic() >= self._renew_at:
            # A server at its connection limit refuses a new connection while the old one works.
            with suppress(DatabaseError):
                renewed = self._connect()
                self.close()
                self._connection = renewed

    def _connect(self) -> _Connection:
        self._renew_at = time.monotonic() + CONNECTION_AGE_S_MAX
        try:
            return psycopg.connect(self._conninfo, autocommit=True, prepare_threshold=None)
        except UnicodeError as error:
            raise DatabaseError(
                f"PostgreSQL: a host name or a setting is invalid: {error}"
            ) from error
        except psycopg.Error as error:
            raise self._translate_connection_error(error) from error

    def _translate_connection_error(self, error: psycopg.Error) -> DatabaseError:
        lines = str(error).splitlines() or [""]  # Each host and each TLS mode adds lines.
        for line in lines:
            if _PERMANENT_FAILURE_PATTERN.search(_unquoted(line)):
                return DatabaseError(f"PostgreSQL: {line.strip()}")
        text = f"PostgreSQL: {lines[0]}"
        if _TEMPORARY_FAILURE_PATTERN.search(_unquoted(str(error))):
            return DatabaseUnavailableError(text)
        # The text is unknown, or in another language. A server that accepts connections in general
        # has refused this user or this database, and waiting will not help.
        is_down = pq.PGconn.ping(self._conninfo.encode()) in {pq.Ping.NO_RESPONSE, pq.Ping.REJECT}
        return DatabaseUnavailableError(text) if is_down else DatabaseError(text)

    def _describe_database(self) -> str:
        info = self._open().info
        return f"the database {info.dbname} at {info.host}:{info.port} (user {info.user})"


def _preserve_case(identifier: str) -> str:
    return identifier if identifier.startswith('"') else f'"{identifier}"'


def _lowercase_literal(identifier: str) -> str:
    return quote(identifier.strip('"').lower())


def _unquoted(text: str) -> str:
    """Remove the quoted names of hosts, users and files, which may contain any word."""
    return re.sub(r"\"[^\"]*\"|'[^']*'", "", text)
