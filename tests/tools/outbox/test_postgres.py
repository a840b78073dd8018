"""What the relay concludes from PostgreSQL's catalog and query plans, with scripted results.

The slow tests in test_startup.py run the same queries on a real server.
"""

import pytest

from replog.tools.outbox.database import COLUMNS, DatabaseError, TableName
from replog.tools.outbox.postgres import PostgresDatabase
from replog.tools.outbox.postgres_url import parse_postgres_url


class ScriptedPostgres(PostgresDatabase):
    """Has a usable table. A statement returns the rows of the first keyword that it contains."""

    def __init__(self, **rows_by_keyword):
        super().__init__(parse_postgres_url("postgresql:///shop"), TableName.parse("outbox"))
        self.rows_by_keyword = {
            "transaction_read_only": [(False, "server")],
            "to_regclass": [(1, "public.outbox")],
            "has_column_privilege": [(column, False, True) for column in COLUMNS],
            "row_security_active": [(True, "relay")],
            **rows_by_keyword,
        }

    def execute(self, statement):
        return next((rows for word, rows in self.rows_by_keyword.items() if word in statement), [])

    def _describe_database(self):
        return "the database shop"


@pytest.mark.parametrize(
    ("is_bytea", "is_permitted", "cause"), [(True, True, "bytea"), (False, False, "permission")]
)
def test_table_whose_rows_would_be_altered_or_repeated_is_refused(is_bytea, is_permitted, cause):
    columns = [(column, is_bytea, is_permitted) for column in COLUMNS]
    with pytest.raises(DatabaseError, match=cause):
        ScriptedPostgres(has_column_privilege=columns).resolve_table()


@pytest.mark.parametrize("permissive_allows_all", [False, True])
@pytest.mark.parametrize("restrictive_allows_all", [False, True])
def test_rows_count_as_visible_only_if_both_kinds_of_policy_allow_all(
    permissive_allows_all, restrictive_allows_all
):
    policies = [(True, permissive_allows_all), (False, restrictive_allows_all)]
    problem = ScriptedPostgres(pg_policy=policies).resolve_table().visibility_problem
    assert (problem is None) == (permissive_allows_all and restrictive_allows_all)


@pytest.mark.parametrize(
    ("rows_removed", "is_fully_scanned", "is_hidden"),
    [(0, True, False), (1, True, True), (0, False, True)],
)
def test_rows_are_hidden_if_a_policy_filters_or_prevents_a_scan(
    rows_removed, is_fully_scanned, is_hidden
):
    plan = {"Node Type": "Seq Scan", "Actual Loops": 1, "Rows Removed by Filter": rows_removed}
    database = ScriptedPostgres(
        EXPLAIN=[([{"Plan": plan}],)], pg_partition_tree=[(is_fully_scanned,)]
    )
    assert database.has_hidden_rows("outbox") is is_hidden
