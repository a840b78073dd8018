"""Reads the definition of an outbox table from a SQLite database, without a write lock."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace

from replog.tools.outbox.database import Database, DatabaseError, DatabaseUnavailableError
from replog.tools.outbox.schema import (
    SAMPLE_BATCH_NAME,
    ColumnSchema,
    SchemaProblem,
    Severity,
    TableSchema,
    describe_batch_constraint,
)


def read_sqlite_schema(database: Database, table: str) -> TableSchema:
    """`table` is a validated name, without a schema or quotes."""
    # Only INTEGER PRIMARY KEY is generated. Every other primary key has an index of its own.
    is_row_id = database.execute(
        f"SELECT 1 FROM pragma_table_info('{table}') WHERE lower(name) = 'id' AND pk "
        f"AND NOT EXISTS (SELECT 1 FROM pragma_index_list('{table}') WHERE origin = 'pk')"
    )
    view_or_triggers = database.execute(
        f"SELECT 1 FROM sqlite_master WHERE tbl_name = '{table}' COLLATE NOCASE "
        "AND (type = 'view' OR type = 'trigger' AND sql LIKE '%AFTER%INSERT%UPDATE%')"
    )
    id_column = _read_column(database, table, "id")
    # A view's computed column has no declared type.
    is_integer = re.search(r"(?i)int|serial|num|dec|long|^(any)?$", id_column.type_name)
    return TableSchema(
        id=replace(
            id_column,
            has_suitable_type=is_integer is not None,
            has_default=id_column.has_default or bool(is_row_id),
        ),
        batch=_read_column(database, table, "batch"),
        advised_id_type="INTEGER PRIMARY KEY",
        may_generate_ids_elsewhere=bool(view_or_triggers),
        other_problems=(*_compile_changes(database, table), *_claim_in_a_copy(database, table)),
    )


def _read_column(database: Database, table: str, name: str) -> ColumnSchema:
    [(type_name, is_nullable, has_default)] = database.execute(
        "SELECT type, NOT \"notnull\", hidden OR upper(dflt_value) <> 'NULL' "
        f"FROM pragma_table_xinfo('{table}') WHERE lower(name) = '{name}'"
    )
    return ColumnSchema(
        str(type_name),
        has_suitable_type=True,  # Outside a STRICT table, a column of any type can hold text.
        is_nullable=bool(is_nullable),
        has_default=bool(has_default),
    )


def _compile_changes(database: Database, table: str) -> Iterator[SchemaProblem]:
    """Detect a read-only view, a generated `batch`, or a trigger that cannot run."""
    try:
        database.execute(f'EXPLAIN UPDATE "{table}" SET batch = NULL')
        database.execute(f'EXPLAIN DELETE FROM "{table}"')
    except DatabaseUnavailableError:
        raise
    except DatabaseError as error:
        yield SchemaProblem(
            Severity.FATAL,
            f"it does not allow an UPDATE of batch and a DELETE ({error.__cause__}); use an "
            "ordinary table",
        )


def _claim_in_a_copy(database: Database, table: str) -> Iterator[SchemaProblem]:
    """Claim two sample rows in memory, because the catalog does not list CHECK constraints."""
    definitions = database.execute(
        f"SELECT sql FROM sqlite_master WHERE tbl_name = '{table}' COLLATE NOCASE "
        "AND type IN ('table', 'index') AND sql IS NOT NULL ORDER BY type DESC"
    )
    [(values,)] = database.execute(
        "SELECT group_concat(CASE lower(name) WHEN 'batch' THEN 'NULL' ELSE ':number' END) "
        f"FROM pragma_table_info('{table}')"
    )
    # A copy that cannot be built proves nothing: it may need a function of the application.
    with closing(sqlite3.connect(":memory:")) as copy, suppress(sqlite3.Error):
        for (definition,) in definitions:
            copy.execute(str(definition))
        copy.execute("PRAGMA ignore_check_constraints = ON")
        copy.executemany(f'INSERT INTO "{table}" VALUES ({values})', [{"number": 1}, {"number": 2}])
        copy.execute("PRAGMA ignore_check_constraints = OFF")
        # If this fails, a check objects to the sample values of other columns.
        copy.execute(f'UPDATE "{table}" SET batch = NULL')
        try:
            copy.execute(f'UPDATE "{table}" SET batch = ?', [SAMPLE_BATCH_NAME])
        except sqlite3.IntegrityError as error:
            yield describe_batch_constraint(error)
