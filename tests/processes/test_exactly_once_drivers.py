"""`consume_exactly_once` with each database and library. `test_exactly_once` has its rules."""

import signal
import sqlite3
import subprocess
import sys
import uuid
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import asyncpg
import psycopg
import pytest
import sqlalchemy
from psycopg_pool import ConnectionPool
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from replog import AsyncClient, CheckpointError, Client
from replog.client.consumer.checkpoint_table import CREATE_TABLE, update_statement
from tests.processes import exactly_once_consumer
from tests.processes.exactly_once_consumer import connect_mysql, execute, to_sqlalchemy_url
from tests.support.cluster import ProcessCluster, clean_environment
from tests.support.mysql import MysqlConnection, MysqlServer
from tests.support.postgres import PostgresServer
from tests.support.variants import repeat
from tests.support.waiting import DEADLINE_S, STARTUP_DEADLINE_S, wait_until, within_deadline
from tests.tools.outbox.guide import create_database

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


class Database:
    """A new database with the table `work`, whose column `n` gives the order of the rows."""

    def __init__(self, url, connect, serial):
        self.url, self._connect = url, connect
        self.execute(f"CREATE TABLE work (n {serial}, consumer TEXT, message TEXT)")

    def execute(self, *statements):
        with closing(self._connect()) as connection:
            cursor = [connection.execute(one) for one in statements][-1]
            return list(cursor.fetchall()) if cursor.description else None

    def work(self, name):
        rows = self.execute(f"SELECT message FROM work WHERE consumer = '{name}' ORDER BY n")
        return "".join(message for (message,) in rows)

    def lose(self, message, previous_id):
        """Undo the transactions of the last entry, while all connections stay open."""
        self.execute(
            "BEGIN",
            f"DELETE FROM work WHERE message = '{message}'",
            f"UPDATE replog_checkpoints SET checkpoint = '{previous_id}'",
            "COMMIT",
        )


@pytest.fixture(scope="module")
def postgres_server():
    with PostgresServer() as server:
        yield server


@pytest.fixture(scope="module")
def mysql_server():
    with MysqlServer() as server:
        yield server


@pytest.fixture
def sqlite(tmp_path):
    path = tmp_path / "app.db"
    connect = partial(sqlite3.connect, path, isolation_level=None, timeout=DEADLINE_S)
    return Database(f"sqlite:///{path}", connect, "INTEGER PRIMARY KEY")


@pytest.fixture
def postgres(postgres_server):
    url = create_database(postgres_server.url)
    return Database(url, partial(psycopg.connect, url, autocommit=True), "SERIAL")


@pytest.fixture
def mysql(mysql_server):
    url = mysql_server.create_database()
    return Database(url, partial(MysqlConnection, url), "SERIAL")


# --- faults -------------------------------------------------------------------------------------


class Consumers:
    """One consumer for each driver. They share a database, and a cluster with failover."""

    def __init__(self, stack, directory, database, drivers):
        self._stack, self._database, self._drivers = stack, database, drivers
        self._output = directory / "consumers.log"
        self.cluster = stack.enter_context(ProcessCluster(directory, failover=True))
        self.cluster.start_all().wait_voting()
        self.client = stack.enter_context(Client(self.cluster.urls, retry_for=DEADLINE_S))

    def start(self, **variables):
        environment = clean_environment({"REPLOG_URL": ",".join(self.cluster.urls), **variables})
        processes = []
        with self._output.open("a") as output:
            for driver in self._drivers:
                command = [
                    sys.executable,
                    exactly_once_consumer.__file__,
                    driver,
                    self._database.url,
                ]
                process = subprocess.Popen(command, env=environment, stderr=output)
                self._stack.enter_context(process)
                self._stack.callback(process.kill)
                processes.append(process)
        return processes

    def wait(self, condition, what):
        wait_until(condition, what, deadline_s=STARTUP_DEADLINE_S, explain=self._output.read_text)

    def expect(self, messages):
        def work():
            return {name: self._database.work(name) for name in self._drivers}

        self.wait(lambda: all(messages[-1] in one for one in work().values()), "all have caught up")
        assert work() == dict.fromkeys(self._drivers, messages)

    def start_and_kill(self, **variables):
        for victim in self.start(**variables):
            self.wait(victim.poll, "it is killed")
            assert victim.returncode == -signal.SIGKILL, self._output.read_text()

    def survive_kills(self):
        """Kill each consumer in the transaction of entry 2, and then the master."""
        self.client.append_many(["a", "b", "c"])
        self.start_and_kill(DIE_AT="b")
        self.expect("a")
        self.cluster.kill(self.cluster.current_master())
        self.start()
        self.expect("abc")

    def append_during_outage(self, message):
        self.client.append(message)
        self.wait(
            lambda: not any(one.holder for one in self.client.consumers()),
            "they release the leases",
        )


@pytest.fixture
def consumers_of(tmp_path):
    with ExitStack() as stack:
        yield partial(Consumers, stack, tmp_path)


@pytest.mark.parametrize("drivers", [repeat(["sqlite3", "session", "django"], name="sqlite")])
def test_sqlite_gets_each_entry_once_despite_kills_and_lost_transactions(
    sqlite, consumers_of, drivers
):
    consumers = consumers_of(sqlite, drivers)
    consumers.survive_kills()
    sqlite.lose("c", previous_id=2)
    consumers.client.append("d")
    consumers.expect("abcd")


@pytest.mark.parametrize(
    "drivers",
    [
        pytest.param(["psycopg-pool", "django", "asyncpg"], id="main-drivers"),
        repeat(["engine", "async-psycopg", "async-session"], name="other-drivers"),
    ],
)
def test_postgres_gets_each_entry_once_despite_kills_a_crash_and_a_failover(
    postgres_server, postgres, consumers_of, drivers
):
    consumers = consumers_of(postgres, drivers)
    consumers.survive_kills()
    postgres_server.copy_to_standby()
    with postgres_server.stopped():
        consumers.append_during_outage("d")
    consumers.expect("abcd")
    postgres_server.fail_over()
    assert postgres.work(drivers[0]) == "abc"
    consumers.client.append("e")
    consumers.expect("abcde")


def test_mysql_gets_each_entry_once_despite_kills_a_crash_and_lost_transactions(
    mysql_server, mysql, consumers_of
):
    consumers = consumers_of(mysql, ["pymysql", "session", "django"])
    consumers.survive_kills()
    mysql_server.kill()
    try:
        consumers.append_during_outage("d")
    finally:
        mysql_server.start()
    consumers.expect("abcd")
    mysql.lose("d", previous_id=3)
    consumers.client.append("e")
    consumers.expect("abcde")


@pytest.mark.parametrize(
    "setup",
    [
        pytest.param(["postgres", "django", "asyncpg"], id="postgres"),
        pytest.param(["mysql", "pymysql", "session"], id="mysql"),
        repeat(["sqlite", "sqlite3", "session", "django"], name="sqlite"),
        repeat(["postgres", "psycopg-pool", "engine", "async-session"], name="other-drivers"),
    ],
)
def test_batches_survive_a_kill_a_poison_entry_and_lost_transactions(request, consumers_of, setup):
    kind, *drivers = setup
    database = request.getfixturevalue(kind)
    consumers = consumers_of(database, drivers)
    client = consumers.client
    client.append_many(list("abcde!fg"))
    consumers.start_and_kill(DIE_AT="e", BATCH_SIZE="3")
    consumers.expect("abc")
    consumers.cluster.kill(consumers.cluster.current_master())

    consumers.start(POISON="!", BATCH_SIZE="3")
    consumers.wait(lambda: {state.stuck_id for state in client.consumers()} == {6}, "all block")
    consumers.expect("abcde")
    for name, checkpoint in database.execute("SELECT * FROM replog_checkpoints"):
        database.execute(update_statement(name, old=checkpoint, new="6"))
    consumers.expect("abcdefg")

    database.lose("g", previous_id=7)
    client.append_many(["h", "i"])
    consumers.expect("abcdefghi")


# --- other drivers, and mistakes --------------------------------------------------------------


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with (
        ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster,
        Client(cluster.start_all().urls) as connected,
    ):
        connected.append_many(["a", "b"])
        yield connected


@pytest.fixture(scope="module")
def node_url(client):
    return client.status().master.url


def insertion(message):
    return f"INSERT INTO work (consumer, message) VALUES ('test', '{message}')"


def record(entry, db):
    execute(db, insertion(entry.message))


def catch_up(client, transaction, handle=record, name=None, **options):
    name = name or uuid.uuid4().hex
    client.consume_exactly_once(name, handle, transaction=transaction, until_now=True, **options)


def create_engine(database, create=sqlalchemy.create_engine):
    return create(to_sqlalchemy_url(database.url), poolclass=sqlalchemy.NullPool)


def test_engine_of_sqlalchemy_gets_each_entry_once(client, sqlite, postgres):
    def handle(entry, db):
        db.exec_driver_sql(insertion(entry.message))

    for database in (sqlite, postgres):
        name = uuid.uuid4().hex
        for _ in range(2):
            catch_up(client, create_engine(database).begin, handle, name)
        assert database.work("test") == "ab"


async def test_async_psycopg_and_session_get_each_entry_once(node_url, postgres):
    async def handle(entry, db, to_statement):
        await db.execute(to_statement(insertion(entry.message)))

    connect = partial(psycopg.AsyncConnection.connect, postgres.url)
    sessions = async_sessionmaker(create_engine(postgres, create_async_engine))
    async with AsyncClient(node_url) as client:
        for name, transaction, to_statement in [
            ("async-psycopg", connect, str),
            ("async-session", sessions.begin, sqlalchemy.text),
        ] * 2:
            handler = partial(handle, to_statement=to_statement)
            await within_deadline(
                client.consume_exactly_once(name, handler, transaction=transaction, until_now=True)
            )
    assert postgres.work("test") == "abab"


def test_entry_of_a_batch_sees_the_earlier_work_of_a_session(client, sqlite):
    class Work(orm.declarative_base()):
        __tablename__ = "work"
        n = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
        message = sqlalchemy.Column(sqlalchemy.Text)

    loaded = []  # A session forgets the objects that nothing refers to.

    def handle(entry, session):
        loaded.append(session.get(Work, 1))
        session.add(Work(message=f"{loaded[-1].message} {session.query(Work).count()}"))
        session.execute(sqlalchemy.text(f"UPDATE work SET message = '{entry.message}' WHERE n = 1"))

    sqlite.execute(insertion("-"))
    sessions = orm.sessionmaker(create_engine(sqlite), autoflush=False)
    catch_up(client, sessions.begin, handle, batch_size=10)
    assert sqlite.execute("SELECT message FROM work WHERE n > 1") == [("- 1",), ("a 2",)]


class Parcel(orm.declarative_base()):
    __tablename__ = "work"
    n = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    consumer = sqlalchemy.Column(sqlalchemy.Text, default="test")
    message = sqlalchemy.Column(sqlalchemy.Text)


def add_parcel(entry, session):
    session.add(Parcel(message=entry.message))


@pytest.mark.parametrize("batch_size", [1, 10])
@pytest.mark.parametrize("is_scoped", [False, True])
def test_session_that_uses_a_second_connection_is_refused_before_any_commit(
    client, sqlite, postgres, batch_size, is_scoped
):
    @contextmanager
    def scoped():
        with current.begin():
            yield current

    sessions = orm.sessionmaker(create_engine(sqlite), binds={Parcel: create_engine(postgres)})
    current = orm.scoped_session(sessions)
    with pytest.raises(CheckpointError, match="second connection"):
        catch_up(client, scoped if is_scoped else sessions.begin, add_parcel, batch_size=batch_size)
    assert postgres.work("test") == ""
    assert sqlite.execute("SELECT checkpoint FROM replog_checkpoints") == [("",)]


async def test_async_session_that_uses_a_second_connection_is_refused(node_url, postgres):
    async def handle(entry, session):
        async with session.begin_nested():
            add_parcel(entry, session)

    own, other = (create_engine(postgres, create_async_engine) for _ in range(2))
    async with AsyncClient(node_url) as client:
        consume = partial(client.consume_exactly_once, "async-binds", handle, until_now=True)
        sessions = async_sessionmaker(own, binds={Parcel: other})
        with pytest.raises(CheckpointError, match="second connection"):
            await within_deadline(consume(transaction=sessions.begin))
        await within_deadline(consume(transaction=async_sessionmaker(own).begin))
    assert postgres.work("test") == "ab"


def test_session_may_use_savepoints_commit_and_know_another_engine(client, sqlite, postgres):
    def handle(entry, session):
        with session.begin_nested():
            add_parcel(entry, session)
        session.commit()

    @contextmanager
    def transaction():
        with sessions() as session:
            yield session
            session.commit()

    engine = create_engine(postgres)
    unused = sqlalchemy.Table("visits", sqlalchemy.MetaData())
    sessions = orm.sessionmaker(engine, binds={Parcel: engine, unused: create_engine(sqlite)})
    catch_up(client, transaction, handle)
    assert postgres.work("test") == "ab"


def test_database_with_the_encoding_sql_ascii_gets_each_entry_once(client, postgres):
    name = f"ascii_{uuid.uuid4().hex}"
    postgres.execute(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0")
    url = f"{postgres.url.rpartition('/')[0]}/{name}"
    database = Database(url, partial(psycopg.connect, url, autocommit=True), "SERIAL")
    for _ in range(2):
        catch_up(client, partial(psycopg.connect, url), name=name)
    assert database.execute("SELECT message FROM work ORDER BY n") == [(b"a",), (b"b",)]


def test_batch_whose_commit_fails_is_repeated(client, postgres, caplog):
    postgres.execute("ALTER TABLE work ADD UNIQUE (message) DEFERRABLE INITIALLY DEFERRED")
    duplicates = [insertion("a")]

    def handle(entry, db):
        record(entry, db)
        if duplicates:
            db.execute(duplicates.pop())

    with ConnectionPool(postgres.url, min_size=1) as pool:
        catch_up(client, pool.connection, handle, batch_size=10)
    assert postgres.work("test") == "ab"
    assert "failed in the batch of entries 1 to 2" in caplog.text


def test_commit_in_a_batch_is_refused_even_if_it_is_implicit(client, postgres, mysql):
    def handle(entry, db, statement):
        record(entry, db)
        execute(db, statement)

    mysql_transaction, _ = exactly_once_consumer.open_driver("pymysql", mysql.url)
    for database, transaction, statement in [
        (postgres, partial(psycopg.connect, postgres.url), "COMMIT"),
        (mysql, mysql_transaction, "CREATE TABLE IF NOT EXISTS other (n INTEGER)"),
    ]:
        with pytest.raises(CheckpointError, match="the work of entry 1 may"):
            catch_up(client, transaction, partial(handle, statement=statement), batch_size=10)
        assert database.work("test") == "a"


@contextmanager
def committing(connect):
    with closing(connect()) as db:
        yield db
        db.commit()


@pytest.fixture(params=["psycopg", "pymysql", "session"])
def target(request):
    """Return a database, and a `transaction` that lets the handler commit and roll back."""
    database = request.getfixturevalue("mysql" if request.param == "pymysql" else "postgres")
    connect = partial(psycopg.connect, database.url)
    if request.param == "pymysql":
        connect = partial(connect_mysql, database.url)
    elif request.param == "session":
        connect = orm.sessionmaker(create_engine(database))
    return database, partial(committing, connect)


def insert(db, message):
    if isinstance(db, orm.Session):
        db.add(Parcel(message=message))
    else:
        execute(db, insertion(message))


def failing_once_after_rollback(action):
    actions = [action]

    def handle(entry, db):
        insert(db, entry.message)
        if actions:
            db.rollback()
            actions.pop()(db)
            raise LookupError

    return handle


def test_handler_that_rolls_back_commits_and_raises_stops(client, target):
    database, transaction = target
    handle = failing_once_after_rollback(lambda db: (insert(db, "!"), db.commit()))
    with pytest.raises(CheckpointError, match="the work of entry 1 may"):
        catch_up(client, transaction, handle)
    assert database.work("test") == "!"


def test_handler_that_rolls_back_and_raises_without_a_commit_is_retried(client, target):
    database, transaction = target
    catch_up(client, transaction, failing_once_after_rollback(lambda db: insert(db, "!")))
    assert database.work("test") == "ab"


async def test_handler_that_rolls_back_and_raises_after_its_own_block_stops(node_url, postgres):
    async def handle(_entry, db):
        await db.rollback()
        async with db.transaction():
            await db.execute(insertion("!"))
        raise LookupError

    connect = partial(psycopg.AsyncConnection.connect, postgres.url)
    async with AsyncClient(node_url) as client:
        with pytest.raises(CheckpointError, match="the work of entry 1 may"):
            await within_deadline(client.consume_exactly_once("block", handle, transaction=connect))
    assert postgres.work("test") == "!"


def test_connection_that_its_own_block_closes_is_explained(client, postgres, mysql):
    for connection in (psycopg.connect(postgres.url), connect_mysql(mysql.url)):
        with pytest.raises(connection.Error) as caught:
            catch_up(client, lambda db=connection: db)
        assert "write a context manager" in caught.value.__notes__[0]


def test_scoped_session_is_refused_with_the_form_that_works(client, sqlite):
    session = orm.scoped_session(orm.sessionmaker(create_engine(sqlite)))
    with pytest.raises(CheckpointError, match=r"session\.session_factory\.begin"):
        catch_up(client, session.begin)
    catch_up(client, session.session_factory.begin, lambda *_: None)


def test_autocommit_and_a_missing_commit_are_refused(client, postgres, mysql):
    engine = create_engine(postgres)
    for transaction, error in [
        (lambda: closing(psycopg.connect(postgres.url)), "after creating it"),
        (lambda: psycopg.connect(postgres.url, autocommit=True), "does not roll back"),
        (lambda: closing(psycopg.connect(postgres.url)), "does not commit"),
        (engine.connect, "does not commit"),
        (orm.sessionmaker(engine), "does not commit"),
        (engine.execution_options(isolation_level="AUTOCOMMIT").begin, "does not roll back"),
        (lambda: connect_mysql(mysql.url), "does not commit"),
        (lambda: connect_mysql(mysql.url, autocommit=True), "does not roll back"),
    ]:
        with pytest.raises(CheckpointError, match=error):
            catch_up(client, transaction)
    for database in (postgres, mysql):
        assert database.work("test") == ""
        assert database.execute("SELECT * FROM replog_checkpoints") == []


def test_mysql_refuses_myisam_and_names_that_differ_only_in_case(client, mysql):
    @contextmanager
    def transaction():
        with connect_mysql(mysql.url) as db:
            yield db
            db.commit()

    catch_up(client, transaction, name="Billing")
    with pytest.raises(CheckpointError, match="rename one"):
        catch_up(client, transaction, name="billing")
    mysql.execute("ALTER TABLE replog_checkpoints ENGINE = MyISAM")
    with pytest.raises(CheckpointError, match="InnoDB"):
        catch_up(client, transaction)
    assert mysql.work("test") == "ab"


def test_documented_grants_suffice_and_a_missing_one_ends_the_call(client, postgres):
    postgres.execute(
        CREATE_TABLE,
        "CREATE ROLE worker LOGIN PASSWORD 'x'",
        "REVOKE CREATE ON SCHEMA public FROM public",
        "GRANT ALL ON work, work_n_seq TO worker",
        "GRANT SELECT, UPDATE, DELETE ON replog_checkpoints TO worker",
    )
    connect = partial(psycopg.connect, postgres.url, user="worker", password="x")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        catch_up(client, connect)
    postgres.execute("GRANT INSERT ON replog_checkpoints TO worker")
    catch_up(client, connect)
    assert postgres.work("test") == "ab"


def test_entry_is_retried_if_the_handler_catches_an_error_that_aborts_it(client, postgres):
    statements = ["SELECT 1 / 0"]

    def catch_error_once(entry, db):
        record(entry, db)
        with suppress(psycopg.errors.DivisionByZero):
            db.execute(statements.pop() if statements else "SELECT 1")

    catch_up(client, partial(psycopg.connect, postgres.url), catch_error_once)
    assert postgres.work("test") == "ab"


# --- the program's own open transaction ---------------------------------------------------------


def assert_refused_untouched(client, database, transaction, commit):
    with pytest.raises(CheckpointError, match="left untouched"):
        catch_up(client, transaction)
    assert database.work("test") == ""
    commit()
    assert database.work("test") == "!"


@pytest.mark.parametrize("has_savepoint", [False, True])
def test_open_transaction_of_psycopg_is_left_untouched(client, postgres, has_savepoint):
    @contextmanager
    def savepoint():
        with db.transaction():
            yield db

    with psycopg.connect(postgres.url) as db:
        db.execute(insertion("!"))
        transaction = savepoint if has_savepoint else lambda: db
        assert_refused_untouched(client, postgres, transaction, db.commit)
        catch_up(client, savepoint)
    assert postgres.work("test") == "!ab"


def test_open_transaction_of_pymysql_is_left_untouched(client, mysql):
    with connect_mysql(mysql.url) as db:
        execute(db, insertion("!"))
        assert_refused_untouched(client, mysql, lambda: db, db.commit)


def test_open_transaction_that_a_session_would_join_is_left_untouched(client, postgres):
    engine = create_engine(postgres)
    with engine.connect() as db:
        db.exec_driver_sql(insertion("!"))
        assert_refused_untouched(client, postgres, orm.sessionmaker(db).begin, db.commit)


async def test_open_transaction_of_asyncpg_is_left_untouched(node_url, postgres):
    @asynccontextmanager
    async def transaction():
        async with db.transaction():
            yield db

    async def handle(entry, connection):
        await connection.execute(insertion(entry.message))

    db = await asyncpg.connect(postgres.url)
    try:
        async with AsyncClient(node_url) as client, db.transaction():
            await db.execute(insertion("!"))
            call = client.consume_exactly_once("asyncpg", handle, transaction=transaction)
            with pytest.raises(CheckpointError, match="left untouched"):
                await within_deadline(call)
            assert postgres.work("test") == ""
    finally:
        await db.close()
    assert postgres.work("test") == "!"


DJANGO_PROGRAM = f"""
import sys
import pytest
from django.db import connection, transaction
from replog import CheckpointError, Client
from tests.processes.exactly_once_consumer import set_up_django

def work_and_consume():
    connection.cursor().execute("{insertion("!")}")
    with pytest.raises(CheckpointError, match="left untouched"):
        Client(sys.argv[2]).consume_exactly_once("django", print, transaction=transaction.atomic)

set_up_django(sys.argv[1])
with transaction.atomic():
    work_and_consume()
transaction.set_autocommit(False)
work_and_consume()
transaction.commit()
work_and_consume()
transaction.rollback()
"""


def test_open_transaction_of_django_is_left_untouched(node_url, postgres):
    command = [sys.executable, "-c", DJANGO_PROGRAM, postgres.url, node_url]
    subprocess.run(command, cwd=ROOT, check=True, timeout=DEADLINE_S)
    assert postgres.work("test") == "!!"


# --- several databases in Django ------------------------------------------------------------------

DJANGO_ALIASES_PROGRAM = """
import sys
from unittest import TestCase
from django.conf import settings
from django.db import connections, transaction
from replog import CheckpointError, Client
from tests.processes.exactly_once_consumer import set_up_django

def run(alias, statement):
    connections[alias].cursor().execute(statement)

def read_other_aliases(entry, _):
    run("healthy", "SELECT * FROM prices")
    run("broken", "SELECT 1")

def catch_up(name, begin):
    client.consume_exactly_once(name, read_other_aliases, transaction=begin, until_now=True)

set_up_django(sys.argv[1], "healthy", "broken")
client = Client(sys.argv[2])
run("healthy", "CREATE TEMPORARY TABLE prices (cents INTEGER)")
run("broken", "SELECT 1")
backend_pid = connections["broken"].connection.info.backend_pid
run("default", f"SELECT pg_terminate_backend({backend_pid})")

with TestCase().assertLogs("replog.consume") as logs:
    catch_up("no-routers", transaction.atomic)
    assert "failed at entry" in str(logs.output), logs.output
    settings.DATABASE_ROUTERS = [object()]
    catch_up("named-alias", lambda: transaction.atomic(using="default"))
with TestCase().assertRaisesRegex(CheckpointError, "using="):
    catch_up("no-alias", transaction.atomic)
"""


def test_django_replaces_only_broken_aliases_and_needs_an_alias_with_routers(node_url, postgres):
    command = [sys.executable, "-c", DJANGO_ALIASES_PROGRAM, postgres.url, node_url]
    subprocess.run(command, cwd=ROOT, check=True, timeout=STARTUP_DEADLINE_S)


OLD_DJANGO_PROGRAM = """
import sys
from threading import Event
from unittest import TestCase
import django
from django.db import connections, transaction
from replog import Client
from tests.processes.exactly_once_consumer import set_up_django

def fail(entry, _):
    stop.set()
    raise LookupError

set_up_django(sys.argv[1])
django.VERSION = (3, 2, 25, "final", 0)
connections.all = lambda: [connections["default"]]  # It has a parameter only since Django 4.1.
stop = Event()
with TestCase().assertLogs("replog.consume", "ERROR") as logs:
    Client(sys.argv[2]).consume_exactly_once("old", fail, transaction=transaction.atomic, stop=stop)
assert logs.records[0].exc_info[0] is LookupError, logs.output
"""


def test_error_of_the_handler_is_reported_with_django_3(node_url, sqlite):
    command = [sys.executable, "-c", OLD_DJANGO_PROGRAM, sqlite.url, node_url]
    subprocess.run(command, cwd=ROOT, check=True, timeout=STARTUP_DEADLINE_S)
