"""How `replog outbox` finds, creates and checks its table, and which errors it retries."""

import re
import shlex
from contextlib import closing

import pytest

from replog.testing import free_ports
from replog.tools.outbox.database import TableName
from replog.tools.outbox.postgres import PostgresDatabase
from replog.tools.outbox.postgres_url import parse_postgres_url
from tests.support.cluster import replog
from tests.support.variants import slow_except
from tests.tools.outbox.guide import create_database

pytestmark = pytest.mark.xdist_group("outbox")

COLUMNS = "(id bigserial PRIMARY KEY, topic text, message text NOT NULL, batch text)"


def assert_fails(result, cause, *, is_retried=False):
    assert result.exit_code == 1, result.stderr
    assert cause in result.stderr.splitlines()[-1]
    assert ("retrying" in result.stderr) == is_retried, result.stderr


# --- finding and creating the table -------------------------------------------------------------


def test_relay_prints_its_database_and_table(outbox):
    location = (
        rf"relaying from the table (public.)?{outbox.name} in "
        "(/.*app|.* postgres .*user app|.* shop_.*user app)"
    )
    assert re.search(location, outbox.run("--until-empty").stderr)


def test_init_on_an_existing_table_changes_nothing_and_waits_for_no_writer(outbox, short_timeouts):
    outbox.insert("kept")
    outbox.execute("DROP INDEX {table}_batch" + (" ON {table}" if outbox.is_mysql else ""))
    with outbox.connect() as writer:
        writer.execute("BEGIN")
        writer.execute(outbox.insertion("uncommitted"))
        result = outbox.run("--init")
        writer.execute("ROLLBACK")
    assert (result.exit_code, outbox.count(), outbox.stored()) == (0, 1, [])
    outbox.execute(re.search("has no index.*; run (.*)", result.stderr)[1])
    assert "has no index" not in outbox.run("--init").stderr


def test_init_on_an_existing_table_needs_no_lock_and_no_extra_privilege(
    postgres_outbox, short_timeouts
):
    outbox = postgres_outbox
    outbox.use_new_role("SELECT, UPDATE (batch), DELETE")
    with outbox.connect() as migration:
        migration.execute(f"BEGIN; LOCK TABLE {outbox.name}")
        result = outbox.run("--init")
    assert (result.exit_code, len(result.stderr.splitlines())) == (0, 1), result.stderr


@pytest.mark.parametrize("kind", slow_except(["sqlite", "postgres", "mysql"], "sqlite"))
def test_table_that_a_framework_has_named_is_suggested_instead_of_init(
    kind, request, node, tmp_path
):
    def run(*options):
        return replog("outbox", database, "--url", node, *options)

    database = f"sqlite:{tmp_path / 'app.db'}"
    if kind == "postgres":
        database = create_database(request.getfixturevalue("postgres"))
    elif kind == "mysql":
        database = request.getfixturevalue("mysql").create_database()
    names = ["replog_outboxes", "wp_replog_outbox", '"ReplogOutbox"']
    for name in [*names, "replog_outbox_archive"]:
        assert run("--init", "--table", name).returncode == 0

    for option in ("--until-empty", "--init"):
        refused = run(option)
        assert refused.returncode == 1
        *suggested, own = re.findall(r"--table (\S+?)\.?\s", refused.stderr)
        assert len(suggested) == len(names), refused.stderr
    for name in suggested:
        assert run("--until-empty", "--table", *shlex.split(name)).returncode == 0

    assert "created" in run("--init", "--table", own).stderr
    assert run("--init", "--until-empty").returncode == 0


def test_table_that_an_orm_created_with_capitals_is_found_unless_sql_finds_another(postgres_outbox):
    outbox = postgres_outbox
    capitalized = outbox.name.capitalize()
    outbox.execute(f'CREATE TABLE "{capitalized}" {COLUMNS}')
    outbox.execute(f"INSERT INTO \"{capitalized}\" (topic, message) VALUES ('{{table}}', 'found')")
    outbox.insert("folded")
    result = outbox.run("--table", capitalized, "--until-empty")
    assert (result.exit_code, outbox.stored()) == (0, ["folded"]), result.stderr
    assert f'the rows of public."{capitalized}" are not relayed' in result.stderr
    assert outbox.run("--table", f'"{capitalized}"', "--init").exit_code == 0
    outbox.execute("DROP TABLE {table}")
    assert_fails(outbox.run("--init"), f'but public."{capitalized}" does')
    assert outbox.run("--table", capitalized, "--init", "--until-empty").exit_code == 0
    assert outbox.stored() == ["folded", "found"]


@pytest.mark.parametrize("parameter", ["schema={}", "options=-csearch_path={}"])
def test_init_creates_a_table_of_the_same_name_only_in_a_schema_that_is_named(
    postgres_outbox, parameter
):
    outbox = postgres_outbox
    outbox.execute("CREATE SCHEMA {table}_a; CREATE SCHEMA {table}_b")
    outbox.execute("ALTER TABLE {table} SET SCHEMA {table}_a")
    assert_fails(outbox.run("--init"), f"but {outbox.name}_a.{outbox.name} does")
    outbox.database += "?" + parameter.format(f"{outbox.name}_b")
    assert outbox.run("--init").exit_code == 0
    assert outbox.execute("SELECT count(*) FROM {table}_b.{table}") == [(0,)]


@pytest.mark.parametrize(
    "setup",
    [
        "CREATE SCHEMA AUTHORIZATION {table}; ALTER TABLE public.{table} SET SCHEMA {table}_a",
        (
            "CREATE SCHEMA {table}_b AUTHORIZATION {table}; ALTER ROLE {table} SET search_path = "
            "{table}_b; ALTER TABLE {table} SET SCHEMA {table}_a"
        ),
    ],
)
def test_init_creates_a_table_in_the_schema_of_a_role_that_cannot_read_the_other_one(
    postgres_outbox, setup
):
    outbox = postgres_outbox
    outbox.use_new_role()
    outbox.execute("CREATE SCHEMA {table}_a; " + setup)
    assert_fails(outbox.run("--init"), f"but {outbox.name}_a.{outbox.name} does")
    outbox.execute("REVOKE ALL ON {table}_a.{table} FROM {table}")
    assert outbox.run("--init").exit_code == 0


@pytest.mark.parametrize("url", ["file:./dev.db", "sqlite:///var/lib/shop/app.db"])
def test_init_creates_no_file_for_a_path_that_is_probably_misread(
    sqlite_outbox, tmp_path, monkeypatch, url
):
    (directory := tmp_path / "empty").mkdir()
    monkeypatch.chdir(directory)
    sqlite_outbox.database = url
    assert_fails(sqlite_outbox.run("--init"), "absolute path")
    assert list(directory.iterdir()) == []


def test_old_connection_is_renewed_unless_the_server_refuses_a_new_one(
    postgres_outbox, monkeypatch
):
    monkeypatch.setattr("replog.tools.outbox.postgres.CONNECTION_AGE_S_MAX", 0.0)
    outbox = postgres_outbox
    outbox.use_new_role()
    url, name = parse_postgres_url(outbox.database), TableName.parse(outbox.name)
    with closing(PostgresDatabase(url, name)) as database:
        first = database.execute("SELECT pg_backend_pid()")
        database.resolve_table()
        second = database.execute("SELECT pg_backend_pid()")
        outbox.execute("ALTER ROLE {table} CONNECTION LIMIT 0")
        database.resolve_table()
        assert first != second == database.execute("SELECT pg_backend_pid()")


def test_statements_ignore_a_stricter_default_isolation_level(postgres):
    url = parse_postgres_url(f"{postgres}?options=-cdefault_transaction_isolation=serializable")
    with closing(PostgresDatabase(url, TableName.parse("outbox"))) as database:
        assert database.execute("SHOW transaction_isolation") == [("read committed",)]


# --- checking the table -------------------------------------------------------------------------


def test_missing_column_is_named(outbox):
    outbox.remove_row_check()
    outbox.execute("ALTER TABLE {table} DROP COLUMN topic")
    assert_fails(outbox.run("--init"), "no column topic")


@pytest.mark.slow
@pytest.mark.parametrize("outbox", ["postgres", "mysql"], indirect=True)
@pytest.mark.parametrize("privileges", ["SELECT, UPDATE", "SELECT, DELETE", "UPDATE, DELETE"])
def test_missing_privilege_is_refused_before_anything_is_appended(outbox, privileges):
    outbox.insert("waits")
    outbox.use_new_role(privileges)
    assert_fails(outbox.run(), "grant the relay" if outbox.is_mysql else "permission denied")
    assert outbox.stored() == []


@pytest.mark.parametrize("column", ["topic", "message"])
def test_bytea_column_is_refused_before_anything_is_appended(postgres_outbox, column):
    outbox = postgres_outbox
    outbox.remove_row_check()
    outbox.execute(f"ALTER TABLE {outbox.name} ALTER {column} TYPE bytea USING {column}::bytea")
    outbox.insert("waits")
    result = outbox.run("--until-empty")
    assert (result.exit_code, f"column {column} " in result.stderr) == (1, True), result.stderr
    assert outbox.count() == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policies", "stored", "cause"),
    [
        ([], [], "hides rows"),
        (["TO app USING (true)"], [], "hides rows"),
        (["USING (message = 'a')"], ["a"], "hides rows"),
        (["USING (id = 1)"], ["a"], "hides rows"),
        (["USING (current_user = 'app')"], [], "hides rows"),
        (["USING (current_user = '{table}')"], ["a", "b"], None),
        (["USING (message = 'a' OR pg_has_role('{table}', 'USAGE'))"], ["a", "b"], None),
        (["USING (topic IN (SELECT relname FROM pg_class WHERE relkind = 'r'))"], ["a", "b"], None),
        (["USING (true)", "AS RESTRICTIVE USING (message = 'a')"], ["a"], "restrictive"),
        (["TO {table} USING (true)", "USING (false)"], ["a", "b"], None),
    ],
)
def test_table_is_reported_as_empty_only_if_row_security_hides_nothing(
    postgres_outbox, policies, stored, cause
):
    outbox = postgres_outbox
    outbox.insert("a", "b")
    outbox.use_new_role()
    outbox.execute("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
    for number, policy in enumerate(policies):
        outbox.execute(f"CREATE POLICY policy_{number} ON {{table}} {policy}")
    initialized = outbox.run("--init")
    if cause is None:
        assert initialized.exit_code == 0
        outbox.drain()
    else:
        assert "row-level security" in initialized.stderr
        assert_fails(outbox.run("--until-empty"), cause)
    assert outbox.stored() == stored


@pytest.mark.parametrize(("policy", "exit_code"), [("topic = 'a'", 1), ("message <> ''", 0)])
def test_partition_that_row_security_rules_out_counts_as_hidden(postgres_outbox, policy, exit_code):
    outbox = postgres_outbox
    outbox.execute(
        "DROP TABLE {table}; CREATE TABLE {table} (id bigserial, topic text, message text, "
        "batch text) PARTITION BY LIST (topic); "
        "CREATE TABLE {table}_a PARTITION OF {table} FOR VALUES IN ('a'); "
        "CREATE TABLE {table}_rest PARTITION OF {table} DEFAULT; "
        "ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; "
        f"CREATE POLICY relay ON {outbox.name} USING ({policy})"
    )
    outbox.insert("in the default partition")
    outbox.use_new_role()
    assert outbox.run("--until-empty").exit_code == exit_code


def test_row_security_that_is_enabled_later_is_reported(postgres_outbox):
    outbox = postgres_outbox
    outbox.use_new_role()
    outbox.execute("CREATE POLICY tenant ON {table} USING (topic = 'tenant')")
    with outbox.relay():
        outbox.wait_for_output("relaying from")
        outbox.execute("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
        outbox.insert("hidden")
        outbox.wait_for_output("hides rows")


# --- temporary and permanent errors -------------------------------------------------------------


def test_unreachable_database_is_retried_for_a_while_with_until_empty(
    sqlite_outbox, short_timeouts
):
    outbox = sqlite_outbox
    outbox.database = f"postgresql://app@127.0.0.1:{free_ports(1)[0]}/shop"
    assert_fails(outbox.run("--until-empty"), "Connection refused", is_retried=True)


@pytest.mark.parametrize(
    ("fault", "repair", "cause"),
    [
        ("CONNECTION LIMIT 0", "CONNECTION LIMIT -1", "too many connections"),
        ("SET default_transaction_read_only = on", "RESET ALL", "read-only"),
    ],
)
def test_busy_or_read_only_server_is_retried_at_startup(postgres_outbox, fault, repair, cause):
    outbox = postgres_outbox
    outbox.insert("waits")
    outbox.use_new_role()
    outbox.execute(f"ALTER ROLE {{table}} {fault}")
    with outbox.relay():
        outbox.wait_for_output(cause)
        outbox.execute(f"ALTER ROLE {{table}} {repair}")
        outbox.wait_until_empty()


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("sslmode=require", "does not support SSL"),
        ("sslmode=sometimes", "sslmode"),
        ("connect_timeout=soon", "connect_timeout"),
        ("service=missing", "service"),
        ("options=-cmissing=1", "missing"),
    ],
)
def test_wrong_connection_setting_is_permanent(postgres_outbox, query, cause):
    postgres_outbox.database += f"?{query}"
    assert_fails(postgres_outbox.run("--until-empty"), cause)


def test_unreadable_ca_file_is_permanent(sqlite_outbox, tmp_path, monkeypatch):
    outbox = sqlite_outbox
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing.pem"))
    outbox.node = outbox.node.replace("http:", "https:")
    outbox.insert("waits")
    assert_fails(outbox.run("--until-empty"), "missing.pem")


def test_url_that_is_not_a_node_is_permanent(sqlite_outbox):
    outbox = sqlite_outbox
    outbox.node += "/logs"
    outbox.insert("waits")
    assert_fails(outbox.run("--until-empty"), "without /logs")


def test_startup_errors_exit_without_showing_the_password(postgres, node, tmp_path):
    password = re.search(r"app:(.*)@", postgres)[1]
    for database, status, cause in [
        (postgres, 1, "--init"),
        (postgres.replace("@", "x@"), 1, "authentication failed"),
        (postgres + "x", 1, "does not exist"),
        (postgres.replace("app:", "app:x@"), 2, "percent-encode"),
        (postgres.replace("@", "/x@"), 2, "percent-encode"),
        (postgres.replace("@", "%zz@"), 2, "percent-encode"),
        (postgres + "?application_name=%00", 2, "malformed"),
        (postgres.replace("postgresql", "oracle"), 2, "postgresql://"),
        (f"sqlite:{tmp_path / 'missing.db'}", 1, "missing.db"),
    ]:
        result = replog("outbox", database, "--url", node)
        assert (result.returncode, cause in result.stderr) == (status, True), result.stderr
        assert password not in result.stderr
    assert not (tmp_path / "missing.db").exists()


@pytest.mark.parametrize("option", [("--table", "a; DROP TABLE b"), ("-w", "most"), ("--url", ",")])
def test_bad_option_is_a_usage_error_and_creates_nothing(tmp_path, option):
    assert replog("outbox", f"sqlite:{tmp_path / 'app.db'}", "--init", *option).returncode == 2
    assert list(tmp_path.iterdir()) == []
