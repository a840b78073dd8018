"""The constraint that keeps undeliverable rows out of the table of `--init` and of the manual."""

import re
import sqlite3

import psycopg
import pymysql
import pytest

from replog import Client
from replog.tools.outbox.row_checks import MYSQL_ROW_CHECK, POSTGRES_ROW_CHECK, SQLITE_ROW_CHECK
from tests.project.source import ROOT
from tests.tools.outbox.conftest import Outbox
from tests.tools.outbox.guide import RECIPES, block_with

pytestmark = pytest.mark.xdist_group("outbox")

REFUSALS = (sqlite3.IntegrityError, psycopg.IntegrityError, psycopg.DataError, pymysql.Error)
LARGEST = "é" * 2**19
FORBIDDEN = [*map(chr, range(32)), "*", *map(chr, range(127, 160))]
BAD_ROWS = [
    *((f"a{character}b", "x") for character in FORBIDDEN),
    *((topic, "x") for topic in ("", "*", "a\n", "é" * 128)),
    *((topic, LARGEST + "x") for topic in ("a", None)),
    ("a", None),
]
GOOD_ROWS = [
    (None, "x"),
    ("a" * 255, LARGEST),
    ("".join(chr(code) for code in range(128) if chr(code) not in FORBIDDEN), ""),
    ("\xa0€Олена😀", "\ufffd*\n"),
    ("¢£", "x"),  # The digits c2a2c2a3 include 2a.
    (" ", "\x01" * 2**20),
]


def schema_in_manual(outbox):
    if outbox.database.startswith("sqlite:"):
        return block_with("id INTEGER PRIMARY KEY")
    return block_with("ENGINE=InnoDB" if outbox.is_mysql else "id bigserial")


def create_from_manual(outbox, schema):
    outbox.execute("DROP TABLE {table}")
    for statement in schema.split(";"):
        if "replog_outbox" in statement:
            outbox.execute(statement.replace("replog_outbox", "{table}"))


def assert_accepts_only_deliverable_rows(outbox):
    marker = "?" if outbox.database.startswith("sqlite:") else "%s"
    insert = f"INSERT INTO {outbox.name} (topic, message) VALUES ({marker}, {marker})"
    with outbox.connect() as connection:
        for row in BAD_ROWS:
            with pytest.raises(REFUSALS):
                connection.execute(insert, row)
        with pytest.raises(REFUSALS, match="_deliverable"):
            connection.execute(f"INSERT INTO {outbox.name} (message, batch) VALUES ('x', '')")
        for row in GOOD_ROWS:
            connection.execute(insert, row)
    with Client(outbox.node) as client:
        start = client.append("start").id
        outbox.drain()
        entries = client.read(after=start, topic="*", level="master")
        assert [(entry.topic, entry.message) for entry in entries] == GOOD_ROWS


@pytest.mark.parametrize("creator", ["--init", "manual"])
def test_table_accepts_only_the_rows_that_the_relay_can_deliver(outbox, creator):
    if creator == "manual":
        create_from_manual(outbox, schema_in_manual(outbox))
    assert_accepts_only_deliverable_rows(outbox)


def test_constraint_does_not_depend_on_the_encoding_of_postgres(postgres, node, tmp_path):
    with psycopg.connect(postgres, autocommit=True) as connection:
        connection.execute("CREATE DATABASE sql_ascii ENCODING SQL_ASCII TEMPLATE template0")
    url = f"{postgres.rpartition('/')[0]}/sql_ascii?client_encoding=UTF8"
    assert_accepts_only_deliverable_rows(Outbox(url, node, tmp_path))


@pytest.mark.parametrize("names", ["utf8mb4 COLLATE utf8mb4_unicode_ci", "latin1", "binary"])
def test_constraint_does_not_depend_on_the_session_of_mysql(mysql_outbox, names):
    outbox = mysql_outbox
    with outbox.connect() as connection:
        connection.execute(f"SET NAMES {names}")
        connection.execute("FLUSH TABLES")  # The next statement parses the constraint again.
        connection.execute(outbox.insertion("x"))
        with pytest.raises(pymysql.Error, match="_deliverable"):
            connection.execute(outbox.insertion("x", topic="a*"))
    outbox.drain()
    assert outbox.stored() == ["x"]


def test_sqlite_accepts_text_as_bytes_unless_the_topic_is_invalid(sqlite_outbox):
    outbox = sqlite_outbox
    insert = f"INSERT INTO {outbox.name} (topic, message) VALUES (?, ?)"
    with outbox.connect() as connection:
        for topic in (b"a*", b"a\0", b"M\xfcller", b"cut \xc3", b"\xed\xa0\xbd"):
            with pytest.raises(sqlite3.IntegrityError):
                connection.execute(insert, (topic, "x"))
        connection.execute(insert, (outbox.name.encode(), "é".encode()))
    outbox.drain()
    assert outbox.stored() == ["é"]


def test_table_without_the_constraint_is_relayed_without_a_warning(outbox):
    outbox.remove_row_check()
    outbox.insert("x", topic="*")
    outbox.execute("UPDATE {table} SET topic = '{table}'")
    checked = outbox.run("--init")
    assert checked.exit_code == 0
    assert "problem" not in checked.stderr
    outbox.drain()
    assert outbox.stored() == ["x"]


@pytest.mark.slow
@pytest.mark.parametrize("outbox", ["postgres", "mysql"], indirect=True)
def test_recipe_replaces_the_constraint_of_an_existing_table(outbox):
    drop = re.search("`(ALTER TABLE replog_outbox DROP .*?)`", RECIPES)[1]
    add = re.search("`(ALTER TABLE replog_outbox ADD)`", RECIPES)[1]
    prefix = re.search("`(AND topic IS NOT NULL.*?)`", RECIPES)[1]
    constraint = re.search(r"(?s)CONSTRAINT .*?\n    \)", schema_in_manual(outbox))[0]
    for statement in (drop, f"{add} {constraint.replace('1048576', f'5 {prefix}')}"):
        outbox.execute(statement.replace("replog_outbox", "{table}"))
    outbox.insert("short", topic="order-1")
    for message, topic in [("longer", "order-1"), ("short", "user-1")]:
        with pytest.raises(REFUSALS, match="_deliverable"):
            outbox.insert(message, topic=topic)


@pytest.mark.parametrize("condition", [POSTGRES_ROW_CHECK, MYSQL_ROW_CHECK, SQLITE_ROW_CHECK])
def test_models_of_sqlalchemy_and_django_have_the_conditions_of_init(condition):
    django = (ROOT / "examples/shop/orders/outbox.py").read_text()
    for source in (block_with("import sqlalchemy"), django):
        assert f'""" {condition} """' in " ".join(source.split())
