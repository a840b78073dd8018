"""Which tables `replog outbox` refuses, which it warns of, and which it accepts."""

import os

import pytest

pytestmark = pytest.mark.xdist_group("outbox")

PUBLISH = "; CREATE PUBLICATION {table} FOR TABLE {table}"
REFER = "CREATE TABLE {table}_notes (event bigint, FOREIGN KEY (event) REFERENCES {table} (id) %s)"
ROW_ID = "INTEGER PRIMARY KEY"
SERIAL = "bigserial PRIMARY KEY"
AS_VIEW = "ALTER TABLE {table} RENAME TO {table}_rows; CREATE %s {table} AS %s FROM {table}_rows"


def table(id_type, batch_type="text", options=""):
    columns = f"id {id_type}, topic text, message text NOT NULL, batch {batch_type}"
    return (
        f"DROP TABLE {{table}}; CREATE TABLE {{table}} ({columns}) {options}; "
        "CREATE INDEX {table}_batch ON {table} (batch)"
    )


def partitioned(id_type, partition_kind=""):
    return (
        f"{table(id_type, options='PARTITION BY RANGE (id)')}; "
        f"CREATE {partition_kind} TABLE {{table}}_1 PARTITION OF {{table}} DEFAULT"
    )


def sqlite(*values):
    return pytest.param("sqlite", *values)


def postgres(*values):
    return pytest.param("postgres", *values, marks=pytest.mark.slow)


def mysql(*values):
    return pytest.param("mysql", *values, marks=pytest.mark.slow)


def modify(column):
    return f"ALTER TABLE {{table}} MODIFY {column}"


def change(outbox, script):
    for statement in script.split("; "):
        outbox.execute(statement)


def assert_refused(result, cause):
    [line] = result.stderr.splitlines()
    assert result.exit_code == 1
    assert "cannot use" in line
    assert cause in line


@pytest.mark.parametrize(
    ("outbox", "script", "cause"),
    [
        *(sqlite(table(f"{kind} PRIMARY KEY"), "column id") for kind in ("uuid", "text", "real")),
        sqlite(table(ROW_ID, "text NOT NULL"), "column batch"),
        sqlite(table(ROW_ID, "text AS (NULL)"), "generated"),
        sqlite(AS_VIEW % ("VIEW", "SELECT *"), "view"),
        sqlite("CREATE TRIGGER audit DELETE ON {table} BEGIN DELETE FROM gone;END", "gone"),
        *(postgres(table(kind), f"id has the type {kind}") for kind in ("uuid", "text", "numeric")),
        *(
            postgres(table(SERIAL, kind), "column batch")
            for kind in (
                "uuid",
                "int CHECK (batch > 0)",
                "varchar(30)",
                "char(32)",
                "text NOT NULL",
            )
        ),
        postgres("CREATE DOMAIN {table}_t varchar(8); " + table(SERIAL, "{table}_t"), "batch"),
        postgres(AS_VIEW % ("VIEW", "SELECT DISTINCT *"), "UPDATE"),
        postgres(AS_VIEW % ("VIEW", "SELECT id, topic, message, NULL AS batch"), "UPDATE"),
        postgres(AS_VIEW % ("MATERIALIZED VIEW", "SELECT *"), "UPDATE"),
        mysql("ALTER TABLE {table} ENGINE=MyISAM", "ENGINE=InnoDB"),
        *(mysql(AS_VIEW % ("VIEW", query), "view") for query in ("SELECT *", "SELECT DISTINCT *")),
        *(mysql(modify(f"id {kind}"), "AUTO_INCREMENT") for kind in ("char(36)", "binary(16)")),
        *(
            mysql(modify(f"batch {kind}"), "varchar(32)")
            for kind in ("int", "varchar(30)", "binary(32)", "enum('text')", "char(32) NOT NULL")
        ),
        mysql("ALTER TABLE {table} DROP PRIMARY KEY, ADD INDEX (id)", "PRIMARY KEY (id)"),
    ],
    indirect=["outbox"],
)
def test_table_that_can_never_work_is_refused_by_init_and_at_startup(outbox, script, cause):
    change(outbox, script)
    assert_refused(outbox.run("--init"), cause)
    assert_refused(outbox.run("--until-empty"), cause)


@pytest.mark.parametrize(
    ("outbox", "script", "cause"),
    [
        *(sqlite(table(kind), ROW_ID) for kind in (SERIAL, "INT PRIMARY KEY", "INTEGER")),
        sqlite(table(ROW_ID, "int", "STRICT"), "column batch"),
        *(
            database(table(id_type, f"text {constraint}"), "column batch")
            for database, id_type in ((sqlite, ROW_ID), (postgres, SERIAL))
            for constraint in ("DEFAULT ''", "UNIQUE", "CHECK (length(batch) < 9)")
        ),
        sqlite("CREATE UNIQUE INDEX one ON {table} (batch) WHERE batch IS NOT NULL", "UNIQUE"),
        postgres(table("bigint"), SERIAL),
        postgres(table(SERIAL, "text GENERATED ALWAYS AS (topic) STORED"), "column batch"),
        postgres("CREATE RULE keep AS ON DELETE TO {table} DO INSTEAD NOTHING", "rule"),
        postgres("CREATE TABLE {table}_notes (event bigint REFERENCES {table})", "foreign key"),
        postgres(table("serial") + PUBLISH, "identity"),
        postgres(table("serial PRIMARY KEY DEFERRABLE") + PUBLISH, "identity"),
        postgres(partitioned("serial") + PUBLISH, "identity"),
        postgres(
            partitioned("serial") + PUBLISH + " WITH (publish_via_partition_root)", "identity"
        ),
        mysql(modify("batch varchar(32) DEFAULT ''"), "column batch"),
        mysql(modify("batch varchar(32) UNIQUE"), "column batch"),
        mysql(REFER % "", "foreign key"),
    ],
    indirect=["outbox"],
)
def test_table_that_fails_for_ordinary_rows_is_refused_by_init_and_reported_at_startup(
    outbox, script, cause
):
    change(outbox, script)
    assert_refused(outbox.run("--init"), cause)
    started = outbox.run("--until-empty")
    assert started.exit_code == 0
    assert cause in started.stderr


@pytest.mark.parametrize(
    ("outbox", "script", "cause"),
    [
        sqlite(table("BIGINT NOT NULL PRIMARY KEY"), "not generated"),
        sqlite(table(ROW_ID, options="WITHOUT ROWID"), "not generated"),
        postgres(table("bigint PRIMARY KEY"), "not generated"),
        postgres("ALTER TABLE {table} SET UNLOGGED", "unlogged"),
        postgres(partitioned(SERIAL, "UNLOGGED"), "unlogged"),
        postgres("ALTER SEQUENCE {table}_id_seq CACHE 50", "out of order"),
        postgres(
            "CREATE SEQUENCE {table}_ids CACHE 50; "
            + table("bigint PRIMARY KEY DEFAULT nextval('{table}_ids')"),
            "out of order",
        ),
        mysql(modify("id bigint"), "not generated"),
    ],
    indirect=["outbox"],
)
def test_init_warns_of_a_table_that_works_with_a_risk(outbox, script, cause):
    change(outbox, script)
    result = outbox.run("--init")
    assert result.exit_code == 0
    assert cause in result.stderr


@pytest.mark.parametrize(
    ("outbox", "script"),
    [
        sqlite(table("integer NOT NULL PRIMARY KEY AUTOINCREMENT", "varchar(8) DEFAULT null")),
        sqlite(table(ROW_ID, "text, UNIQUE (batch, id), CHECK (length(topic) > 3)", "STRICT")),
        sqlite(table(ROW_ID, "text CHECK (batch <> '' AND length(topic) > 3)")),
        sqlite(
            table("bigint") + "; CREATE TRIGGER number AFTER INSERT ON {table} "
            "BEGIN UPDATE {table} SET id = rowid;END"
        ),
        postgres(table("int GENERATED ALWAYS AS IDENTITY", "varchar(31) DEFAULT NULL")),
        postgres(table(SERIAL, "varchar(255) CHECK (batch LIKE 'outbox-%'), UNIQUE (batch, id)")),
        postgres("CREATE DOMAIN {table}_t bigint; ALTER TABLE {table} ALTER id TYPE {table}_t"),
        postgres("CREATE TABLE {table}_notes (event bigint REFERENCES {table} ON DELETE CASCADE)"),
        postgres("CREATE PUBLICATION {table} FOR TABLE {table}"),
        postgres(partitioned(SERIAL) + PUBLISH),
        postgres(partitioned("serial") + PUBLISH + "; ALTER TABLE {table}_1 REPLICA IDENTITY FULL"),
        postgres(AS_VIEW % ("VIEW", "SELECT *")),
        mysql(modify("id int unsigned AUTO_INCREMENT")),
        mysql(modify("batch char(40) INVISIBLE")),
        mysql("ALTER TABLE {table} CHANGE id ID serial, CHANGE batch Batch varchar(191)"),
        mysql("ALTER TABLE {table} CONVERT TO CHARACTER SET binary"),
        mysql("ALTER TABLE {table} PARTITION BY HASH (id) PARTITIONS 2"),
        mysql(REFER % "ON DELETE CASCADE"),
    ],
    indirect=["outbox"],
)
def test_unusual_table_that_works_is_accepted(outbox, script):
    change(outbox, script)
    outbox.insert("a", "b")
    result = outbox.run("--init", "--until-empty")
    assert (result.exit_code, outbox.stored()) == (0, ["a", "b"]), result.stderr
    assert "has a problem" not in result.stderr


def test_init_refuses_row_security_until_each_command_has_a_policy(postgres_outbox):
    outbox = postgres_outbox
    outbox.use_new_role()
    outbox.execute("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
    for command in ("SELECT", "UPDATE", "DELETE"):
        assert_refused(outbox.run("--init"), "row-level security")
        outbox.execute(f"CREATE POLICY may_{command} ON {{table}} FOR {command} USING (true)")
    assert outbox.run("--init").exit_code == 0


def test_init_warns_an_owner_who_has_no_row_policy(postgres_outbox):
    outbox = postgres_outbox
    outbox.use_new_role()
    outbox.execute(
        "ALTER TABLE {table} OWNER TO {table}, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    )
    result = outbox.run("--init")
    assert result.exit_code == 0
    assert "may hide rows" in result.stderr


def test_init_refuses_a_directory_in_which_sqlite_cannot_create_its_journal(
    sqlite_outbox, monkeypatch
):
    # Real permissions would not restrict root.
    monkeypatch.setattr(os, "access", lambda path, mode: not os.path.isdir(path))
    result = sqlite_outbox.run("--init")
    assert result.exit_code == 1
    assert "journal" in result.stderr


def test_init_says_whether_it_has_created_the_table(outbox):
    outbox.execute("DROP TABLE {table}")
    assert "created the table" in outbox.run("--init").stderr
    assert "created the table" not in outbox.run("--init").stderr
