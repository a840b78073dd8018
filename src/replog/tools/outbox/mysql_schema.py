"""Reads the definition of an outbox table, and the settings it depends on, from MySQL."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from replog.tools.outbox.database import Database
from replog.tools.outbox.schema import (
    SAMPLE_BATCH_NAME,
    ColumnSchema,
    SchemaProblem,
    Severity,
    TableSchema,
    describe_batch_constraint,
)


@dataclass(frozen=True, slots=True)
class _Column:
    """`collation` is None unless the column holds text."""

    type_name: str
    collation: str | None
    is_nullable: bool
    has_default: bool

    def to_schema(self, *, has_suitable_type: bool) -> ColumnSchema:
        return ColumnSchema(self.type_name, has_suitable_type, self.is_nullable, self.has_default)


def read_mysql_schema(database: Database, sql_name: str, *, schema: str, table: str) -> TableSchema:
    columns = _read_columns(database, sql_name)
    is_integer = re.match(r"(big|medium|small|tiny)?int", columns["id"].type_name) is not None
    [(engine,)] = database.execute(
        "SELECT max(engine) FROM information_schema.tables "
        f"WHERE table_schema = {_quote_text(schema)} AND table_name = {_quote_text(table)}"
    )
    return TableSchema(
        id=columns["id"].to_schema(has_suitable_type=is_integer),
        batch=columns["batch"].to_schema(has_suitable_type=_holds_batch_name(columns["batch"])),
        advised_id_type="bigint AUTO_INCREMENT PRIMARY KEY",
        advised_batch_type="varchar(32)",
        may_generate_ids_elsewhere=False,
        other_problems=(
            *_check_table(database, sql_name, engine),
            *_check_foreign_keys(database, schema=schema, table=table),
            *_check_message(columns["message"]),
            *_check_settings(database),
        ),
    )


def _quote_text(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def _read_columns(database: Database, sql_name: str) -> dict[str, _Column]:
    records = database.execute(f"SHOW FULL COLUMNS FROM {sql_name}")
    columns = {}
    for name, type_name, collation, nullable, _, default, extra, *_ in records:
        columns[str(name).lower()] = _Column(
            str(type_name),
            None if collation is None else str(collation),
            is_nullable=nullable == "YES",
            has_default=default is not None or extra not in {"", "INVISIBLE"},
        )
    return columns


def _holds_batch_name(column: _Column) -> bool:
    if length := re.match(r"(?:char|varchar|varbinary)\((\d+)\)", column.type_name):
        return int(length[1]) >= len(SAMPLE_BATCH_NAME)
    return re.match(r"(tiny|medium|long)?(text|blob)", column.type_name) is not None


def _check_table(database: Database, sql_name: str, engine: object) -> Iterator[SchemaProblem]:
    if engine is None:
        yield SchemaProblem(Severity.FATAL, "it is a view; give --table the table itself")
        return
    if engine != "InnoDB":
        yield SchemaProblem(
            Severity.FATAL,
            f"its engine {engine} may keep the rows of a transaction that rolls back; run "
            f"ALTER TABLE {sql_name} ENGINE=InnoDB",
        )
    unique: dict[object, list[str]] = {}
    for _, _, index, _, column, *_ in database.execute(
        f"SHOW INDEX FROM {sql_name} WHERE NOT Non_unique"
    ):
        unique.setdefault(index, []).append(str(column).lower())
    if unique.get("PRIMARY", [""])[0] != "id":
        yield SchemaProblem(
            Severity.FATAL,
            "its primary key must begin with the column id; declare PRIMARY KEY (id)",
        )
    yield from (describe_batch_constraint(name) for name in unique if unique[name] == ["batch"])


def _check_foreign_keys(database: Database, *, schema: str, table: str) -> Iterator[SchemaProblem]:
    """The catalog lists only the keys of tables on which the user has a privilege."""
    for (constraint,) in database.execute(
        "SELECT constraint_name FROM information_schema.referential_constraints "
        f"WHERE constraint_schema = {_quote_text(schema)} "
        "AND unique_constraint_schema = constraint_schema "
        f"AND referenced_table_name = {_quote_text(table)} "
        "AND delete_rule IN ('RESTRICT', 'NO ACTION')"
    ):
        yield SchemaProblem(
            Severity.ERROR,
            f"the foreign key {constraint} keeps the relay from deleting its rows; drop that key",
        )


def _check_message(column: _Column) -> Iterator[SchemaProblem]:
    is_long = re.match(r"(medium|long)(text|blob)", column.type_name) is not None
    holds_unicode = column.collation is None or column.collation.startswith("utf8mb4")
    if column.type_name == "json":  # In MariaDB, that is an alias of longtext.
        yield SchemaProblem(
            Severity.WARNING,
            "its column message has the type json, so MySQL reorders keys and rounds numbers to "
            "about 17 digits; to keep the text, declare the column as longtext CHARACTER SET "
            "utf8mb4",
        )
    elif not is_long or not holds_unicode:
        yield SchemaProblem(
            Severity.WARNING,
            "its column message cannot hold every message, and a session that is not strict "
            "silently alters such a message; declare the column as longtext CHARACTER SET utf8mb4",
        )


def _check_settings(database: Database) -> Iterator[SchemaProblem]:
    if database.execute("SELECT @@innodb_flush_log_at_trx_commit")[0][0] in {0, 2}:
        yield SchemaProblem(
            Severity.WARNING,
            "a crash of its server can undo a claim, which duplicates rows; set "
            "innodb_flush_log_at_trx_commit to 1",
        )
    if database.execute("SHOW VARIABLES LIKE 'wsrep_on'") == [("wsrep_on", "ON")]:
        yield SchemaProblem(
            Severity.WARNING,
            "it is in a Galera cluster, whose nodes do not share the relay's lock; connect all "
            "relays and writers to one node",
        )
