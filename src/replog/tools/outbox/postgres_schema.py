"""Reads the definition of an outbox table from PostgreSQL's catalog.

A migration's lock delays these queries only if the table is a view, or has a CHECK on `batch`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from psycopg.sql import quote

from replog.tools.outbox.database import Database
from replog.tools.outbox.schema import (
    SAMPLE_BATCH_NAME,
    ColumnSchema,
    SchemaProblem,
    Severity,
    TableSchema,
    describe_batch_constraint,
)

# A domain has the output function of its base type. A type modifier is the length plus 4.
_IS_INTEGER: Final = "typoutput::text IN ('int2out', 'int4out', 'int8out', 'oidout')"
_HOLDS_BATCH_NAME: Final = (
    f"typcategory = 'S' AND (modifier IN (-1, {len(SAMPLE_BATCH_NAME) + 4}) "
    f"OR modifier > {len(SAMPLE_BATCH_NAME) + 4} AND typoutput::text <> 'bpcharout')"
)

# Unlike pg_partition_tree, this takes no locks.
_TABLE_AND_PARTITIONS: Final = (
    "pg_class AS part JOIN (WITH RECURSIVE tree AS (SELECT outbox.oid UNION ALL SELECT inhrelid "
    "FROM pg_inherits JOIN tree ON inhparent = tree.oid) TABLE tree) AS tree USING (oid)"
)

_PROBLEM_BY_CONDITION: Final = {
    # The bits 4 and 16 stand for UPDATE and DELETE.
    "CASE WHEN relkind NOT IN ('r', 'p') THEN pg_relation_is_updatable(outbox.oid, true) & 20 "
    "<> 20 OR NOT pg_column_is_updatable(outbox.oid, batch.attnum, true) END": SchemaProblem(
        Severity.FATAL, "it does not allow an UPDATE of batch and a DELETE; use an ordinary table"
    ),
    "EXISTS (SELECT FROM pg_rewrite WHERE ev_class = outbox.oid AND relkind <> 'v' AND is_instead "
    "AND ev_type IN ('2', '4') AND ev_enabled IN ('O', 'A'))": SchemaProblem(
        Severity.ERROR, "a rule replaces its UPDATE or DELETE; drop that rule"
    ),
    "EXISTS (SELECT FROM pg_constraint WHERE confrelid = outbox.oid AND conrelid <> outbox.oid "
    "AND confdeltype IN ('a', 'r'))": SchemaProblem(
        Severity.ERROR, "a foreign key prevents the deletion of its rows; drop that key"
    ),
    # An owner without a policy may be preparing the table for the relay's own user.
    "row_security_active(outbox.oid) AND NOT pg_has_role(relowner, 'USAGE') "
    "AND EXISTS (SELECT FROM unnest(ARRAY['r', 'w', 'd']) AS "
    "command WHERE NOT EXISTS (SELECT FROM pg_policy, unnest(polroles) AS role WHERE polrelid = "
    "outbox.oid AND polpermissive AND polcmd::text IN ('*', command) "
    "AND (role = 0 OR pg_has_role(role, 'USAGE'))))": SchemaProblem(
        Severity.ERROR,
        "its row-level security denies this user every SELECT, UPDATE or DELETE; create a policy "
        "for the user with USING (true)",
    ),
    # With publish_via_partition_root, a publication lists the parent instead of the partitions.
    f"EXISTS (SELECT FROM {_TABLE_AND_PARTITIONS} WHERE "
    "CASE WHEN relkind = 'r' AND relreplident <> 'f' AND NOT EXISTS (SELECT FROM pg_index WHERE "
    "indrelid = part.oid AND indimmediate "
    "AND (indisreplident OR indisprimary AND relreplident = 'd')) THEN "
    "EXISTS (SELECT FROM pg_publication JOIN pg_publication_tables USING (pubname) WHERE "
    "(pubupdate OR pubdelete) AND (tablename, quote_ident(schemaname)) IN ("
    "(relname, relnamespace::regnamespace::text), "
    "(outbox.relname, outbox.relnamespace::regnamespace::text))) END)": SchemaProblem(
        Severity.ERROR,
        "the table is published without a replica identity, so its rows cannot change; make id its "
        "primary key (not deferrable) with REPLICA IDENTITY DEFAULT, or give the table and each "
        "partition REPLICA IDENTITY FULL",
    ),
    f"EXISTS (SELECT FROM {_TABLE_AND_PARTITIONS} WHERE relpersistence = 'u')": SchemaProblem(
        Severity.WARNING,
        "the table or a partition is unlogged, so a crash loses its rows; alter that with SET "
        "LOGGED",
    ),
    # The column either owns its sequence, or only names it in its default.
    "EXISTS (SELECT FROM pg_sequence WHERE (seqcache > 1 OR seqincrement < 0) AND seqrelid IN ("
    "SELECT pg_get_serial_sequence(outbox.oid::regclass::text, 'id')::regclass::oid UNION ALL "
    "SELECT refobjid FROM pg_attribute JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum "
    "JOIN pg_depend ON classid = pg_attrdef.tableoid AND objid = pg_attrdef.oid "
    "WHERE attrelid = outbox.oid AND attname = 'id'))": SchemaProblem(
        Severity.WARNING,
        "the sequence of its ids can put events out of order; give the sequence CACHE 1 and "
        "INCREMENT 1",
    ),
}
"""In each condition, `outbox` is the row of pg_class, and `batch` the row of pg_attribute."""


def read_postgres_schema(database: Database, sql_name: str) -> TableSchema:
    oid = f"{quote(sql_name)}::regclass"
    # The bit 4 marks a trigger on INSERT.
    [(may_generate_ids_elsewhere, *results)] = database.execute(
        "SELECT relkind NOT IN ('r', 'p') OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = "
        f"outbox.oid AND NOT tgisinternal AND tgtype & 4 = 4), {', '.join(_PROBLEM_BY_CONDITION)} "
        "FROM pg_class AS outbox JOIN pg_attribute AS batch ON attrelid = outbox.oid "
        f"WHERE outbox.oid = {oid} AND attname = 'batch'"
    )
    problems = [
        problem
        for problem, is_present in zip(_PROBLEM_BY_CONDITION.values(), results, strict=True)
        if is_present
    ]
    batch = _read_column(database, oid, "batch", _HOLDS_BATCH_NAME)
    if batch.has_suitable_type:
        problems += map(describe_batch_constraint, _find_batch_constraints(database, oid))
    return TableSchema(
        id=_read_column(database, oid, "id", _IS_INTEGER),
        batch=batch,
        advised_id_type="bigserial PRIMARY KEY",
        may_generate_ids_elsewhere=bool(may_generate_ids_elsewhere),
        other_problems=tuple(problems),
    )


def _read_column(database: Database, oid: str, name: str, type_condition: str) -> ColumnSchema:
    # Given the table instead of 0, pg_get_expr would lock it.
    [(type_name, has_suitable_type, is_nullable, has_default)] = database.execute(
        f"SELECT format_type(atttypid, atttypmod), {type_condition}, "
        "NOT attnotnull AND NOT typnotnull, "
        "CASE WHEN attidentity <> '' OR attgenerated <> '' THEN true "
        "ELSE coalesce(pg_get_expr(adbin, 0), typdefault) NOT LIKE 'NULL::%' END "
        "FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid "
        "LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum, "
        "greatest(atttypmod, typtypmod) AS modifier "
        f"WHERE attrelid = {oid} AND attname = '{name}'"
    )
    return ColumnSchema(
        str(type_name), bool(has_suitable_type), bool(is_nullable), bool(has_default)
    )


def _find_batch_constraints(database: Database, oid: str) -> Iterator[object]:
    """Yield the names of the unique indexes, foreign keys and checks that would refuse a claim."""
    column = f"(SELECT attnum FROM pg_attribute WHERE attrelid = {oid} AND attname = 'batch')"
    for name, check in database.execute(
        f"SELECT indexrelid::regclass::text, NULL FROM pg_index WHERE indrelid = {oid} "
        f"AND indisunique AND indnkeyatts = 1 AND indkey[0] = {column} "
        "UNION ALL SELECT conname::text, pg_get_expr(conbin, conrelid) FROM pg_constraint "
        f"WHERE conrelid = {oid} AND contype IN ('c', 'f', 'x') AND conkey = ARRAY[{column}]"
    ):
        if check is None or database.execute(
            f"SELECT 1 FROM (VALUES ('{SAMPLE_BATCH_NAME}'), (NULL)) AS sample (batch) "
            f"WHERE NOT ({check})"
        ):
            yield name
