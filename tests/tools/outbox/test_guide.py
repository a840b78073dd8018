"""The SQL and the SQLAlchemy code of the outbox guides. test_shop.py has their Django code."""

import runpy
import sqlite3
import uuid
from contextlib import closing
from types import SimpleNamespace

import alembic.command
import alembic.config
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from replog import Client
from tests.support.cluster import replog
from tests.support.mysql import MysqlConnection
from tests.support.notebook import Notebook, assert_prints_documented_output, cells
from tests.support.up import up
from tests.support.variants import slow_except
from tests.tools.outbox.guide import GUIDE, block_with, create_database

pytestmark = pytest.mark.xdist_group("outbox")

ALEMBIC_ENVIRONMENT = """
from alembic import context

app = context.config.attributes["app"]
with app.engine.begin() as connection:
    context.configure(connection=connection, target_metadata=app.Base.metadata)
    context.run_migrations()
"""


def relay(database, node):
    """Empty the outbox, and return the new entries."""
    with Client(node) as client:
        start = client.append("start").id
        done = replog("outbox", database, "--until-empty", "--url", node)
        assert done.returncode == 0, done.stderr
        assert "index" not in done.stderr
        return list(client.read(after=start, topic="*"))


@pytest.mark.slow
def test_first_example_relays_an_event_on_the_local_cluster(tmp_path):
    with (
        up(tmp_path, "--failover", "new") as running,
        closing(Notebook(running.urls, tmp_path, running.output)) as terminal,
    ):
        assert_prints_documented_output(terminal, cells(GUIDE)[:1])


# --- SQL ----------------------------------------------------------------------------------------


@pytest.fixture
def database(postgres):
    return create_database(postgres)


@pytest.fixture
def connection(database):
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(block_with("id bigserial"))
        yield connection


def test_inserted_event_reaches_the_log_with_an_event_id(connection, database, node):
    connection.execute(block_with("gen_random_uuid"))
    [entry] = relay(database, node)
    assert (entry.topic, entry.json()["event"]) == ("order-17", "placed")
    assert uuid.UUID(entry.json()["event_id"]).version == 4


def test_trigger_relays_a_row_that_its_own_transaction_deletes(connection, database, node):
    columns = "id uuid, aggregatetype text, aggregateid text, type text, payload jsonb"
    connection.execute(f"CREATE TABLE outboxevent ({columns})")
    connection.execute(block_with("CREATE TRIGGER"))
    insert = """INSERT INTO outboxevent VALUES (%s, 'order', '17', 'paid', '{"cents": 5}')"""
    event_id = uuid.uuid4()
    with connection.transaction(force_rollback=True):
        connection.execute(insert, [uuid.uuid4()])
    with connection.transaction():
        connection.execute(insert, [event_id])
        connection.execute("DELETE FROM outboxevent")
    [entry] = relay(database, node)
    assert entry.topic == "order-17"
    assert entry.json() == {"event_id": str(event_id), "type": "paid", "payload": {"cents": 5}}


# --- SQLAlchemy ---------------------------------------------------------------------------------


@pytest.fixture(params=slow_except(["sqlite", "postgres", "mysql"], "sqlite"))
def app(request, tmp_path):
    """The names that the guide's code defines, and the `url` of its empty database."""
    url = f"sqlite:///{tmp_path / 'app.db'}"
    if request.param == "postgres":
        url = request.getfixturevalue("database").replace("postgresql:", "postgresql+psycopg:")
    elif request.param == "mysql":
        url = request.getfixturevalue("mysql").create_database().replace(":", "+pymysql:", 1)
    module = tmp_path / "app.py"
    module.write_text(block_with("import sqlalchemy").replace('"sqlite:///app.db"', repr(url)))
    app = SimpleNamespace(**runpy.run_path(str(module)), url=url)
    yield app
    app.engine.dispose()


def place_order(app):
    with Session(app.engine) as session, session.begin():
        session.add(app.Order(id=17, status="placed"))
        app.publish(session, "order-17", status="placed")


@pytest.mark.parametrize("creator", ["alembic", "--init"])
def test_second_alembic_migration_is_empty_and_keeps_waiting_events(app, creator, node, tmp_path):
    if creator == "--init":
        assert replog("outbox", app.url, "--init", "--url", node).returncode == 0
    scripts = tmp_path / "migrations"
    alembic.command.init(alembic.config.Config(tmp_path / "alembic.ini"), str(scripts))
    (scripts / "env.py").write_text(ALEMBIC_ENVIRONMENT)
    config = alembic.config.Config(attributes={"app": app})
    config.set_main_option("script_location", str(scripts))

    def migrate():
        revision = alembic.command.revision(config, autogenerate=True)
        alembic.command.upgrade(config, "head")
        return (scripts / revision.path).read_text()

    assert ("replog_outbox" in migrate()) == (creator == "alembic")
    place_order(app)
    assert " op." not in migrate()
    with Session(app.engine) as session, pytest.raises(sa.exc.DBAPIError, match="_deliverable"):
        app.publish(session, "order-*")
    app.set_status(17, "paid")

    events = [entry.json() for entry in relay(app.url, node)]
    assert [event["status"] for event in events] == ["placed", "paid"]
    assert events[0]["event_id"] != events[1]["event_id"]


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_publish_refuses_a_number_that_json_cannot_express(app):
    app.Base.metadata.create_all(app.engine)
    with Session(app.engine) as session, pytest.raises(ValueError, match="JSON"):
        app.publish(session, "order-17", discount=float("nan"))


def test_session_holds_the_lock_at_the_insert_even_if_the_order_is_unchanged(app, tmp_path):
    app.Base.metadata.create_all(app.engine)
    place_order(app)
    refusals = []

    @sa.event.listens_for(app.engine, "before_cursor_execute")
    def try_to_take_the_lock(connection, cursor, statement, *_):
        if not statement.startswith("INSERT INTO replog_outbox"):
            return
        if connection.dialect.name == "sqlite":
            rival = sqlite3.connect(tmp_path / "app.db", timeout=0)
            lock = "BEGIN IMMEDIATE"
        elif connection.dialect.name == "mysql":
            rival = MysqlConnection(app.url)
            lock = "SELECT 1 FROM orders FOR UPDATE NOWAIT"
        else:
            rival = psycopg.connect(app.url.replace("+psycopg", ""))
            lock = "SELECT FROM orders FOR UPDATE NOWAIT"
        with closing(rival), pytest.raises(rival.OperationalError, match=r"(?i)lock") as refusal:
            rival.execute(lock)
        refusals.append(refusal)

    app.set_status(17, "placed")
    assert len(refusals) == 1


def test_publish_sends_a_postponed_update_before_the_event(app):
    app.Base.metadata.create_all(app.engine)
    place_order(app)
    verbs = []

    @sa.event.listens_for(app.engine, "before_cursor_execute")
    def record(connection, cursor, statement, *_):
        verbs.append(statement.split()[0])

    with Session(app.engine, autoflush=False) as session, session.begin():
        session.get_one(app.Order, 17).status = "paid"
        app.publish(session, "order-17", status="paid")
    assert verbs[-2:] == ["UPDATE", "INSERT"]
