"""Database servers and a cluster that the outbox tests share, and a table for each test."""

import itertools
import re
import signal
import sqlite3
from contextlib import closing, contextmanager

import psycopg
import pytest

from replog import Client
from replog.tools.outbox.database import TableName
from replog.tools.outbox.mysql import MysqlDatabase
from replog.tools.outbox.mysql_url import parse_mysql_url
from replog.tools.outbox.postgres import PostgresDatabase
from replog.tools.outbox.postgres_url import parse_postgres_url
from replog.tools.outbox.sqlite import SqliteDatabase
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster, clean_environment
from tests.support.launching import SOURCE, launch
from tests.support.mysql import MysqlConnection, MysqlServer
from tests.support.postgres import running_postgres
from tests.support.variants import slow_except
from tests.support.waiting import DEADLINE_S, wait_until

_numbers = itertools.count()


@pytest.fixture(scope="session")
def postgres():
    with running_postgres() as url:
        yield url


@pytest.fixture(scope="session")
def mysql():
    with MysqlServer() as server:
        yield server


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster:
        yield cluster.start_all().master.url


class Outbox:
    """A table, as an application uses it. Its name is also the topic of its rows."""

    def __init__(self, database, node, directory):
        self.database, self.node = database, node
        self._application_database = database
        self.is_mysql = database.startswith("mysql:")
        self.name = f"outbox_{next(_numbers)}"
        self._output = directory / "relay.log"
        created = self.run("--init")
        assert created.exit_code == 0, created.stderr

    def connect(self):
        if self._application_database.startswith("sqlite:"):
            path = self._application_database.removeprefix("sqlite:")
            return closing(sqlite3.connect(path, isolation_level=None, timeout=DEADLINE_S))
        if self.is_mysql:
            return MysqlConnection(self._application_database)
        return psycopg.connect(self._application_database, autocommit=True)

    def connect_as_relay(self, parameters=""):
        url, name = self.database + parameters, TableName.parse(self.name)
        if url.startswith("sqlite:"):
            return closing(SqliteDatabase(url, name))
        if self.is_mysql:
            return closing(MysqlDatabase(parse_mysql_url(url), name))
        return closing(PostgresDatabase(parse_postgres_url(url), name))

    def execute(self, statement):
        with self.connect() as connection:
            cursor = connection.execute(statement.replace("{table}", self.name))
            return cursor.fetchall() if cursor.description else None

    def insertion(self, *messages, topic=None):
        values = ",".join(f"('{topic or self.name}', '{message}')" for message in messages)
        return f"INSERT INTO {self.name} (topic, message) VALUES {values}"

    def insert(self, *messages, topic=None):
        self.execute(self.insertion(*messages, topic=topic))

    def remove_row_check(self):
        """Make the empty table like one that `--init` of 1.13.0 has created."""
        if not self.database.startswith("sqlite:"):
            self.execute("ALTER TABLE {table} DROP CONSTRAINT {table}_deliverable")
            return
        columns = "id INTEGER PRIMARY KEY, topic text, message text NOT NULL, batch text"
        self.execute("DROP TABLE {table}")
        self.execute(f"CREATE TABLE {{table}} ({columns})")
        self.execute("CREATE INDEX {table}_batch ON {table} (batch) WHERE batch IS NOT NULL")

    def count(self):
        return self.execute("SELECT count(*) FROM {table}")[0][0]

    def stored(self):
        with Client(self.node.split(",")) as client:
            return [entry.message for entry in client.read(topic=self.name, level="master")]

    def run(self, *options):
        """Run the command in this process."""
        handler = signal.getsignal(signal.SIGTERM)
        try:
            return invoke(*self._arguments(), *options)
        finally:
            signal.signal(signal.SIGTERM, handler)

    def use_new_role(self, privileges="SELECT, UPDATE, DELETE", options=""):
        """Make the relay connect as a role that has the name of the table."""
        keyword = "IDENTIFIED BY" if self.is_mysql else "PASSWORD"
        self.execute(f"CREATE USER {self.name} {keyword} 'x' {options}")
        self.execute(f"GRANT {privileges} ON {self.name} TO {self.name}")
        self.database = re.sub(r"//.*@", f"//{self.name}:x@", self.database)

    def drain(self):
        drained = self.run("--until-empty")
        assert drained.exit_code == 0, drained.stderr
        assert self.count() == 0

    @contextmanager
    def relay(self, *options, source=SOURCE):
        arguments = [*self._arguments(), *options]
        process = launch(arguments, clean_environment(), self._output, source=source)
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def output(self):
        return self._output.read_text() if self._output.exists() else ""

    def wait_for_output(self, text):
        wait_until(lambda: text in self.output(), f"the relay prints {text}", explain=self.output)

    def wait_until_empty(self):
        wait_until(lambda: self.count() == 0, "the table is empty", explain=self.output)

    def _arguments(self):
        return ["outbox", self.database, "--table", self.name, "--url", self.node]


@pytest.fixture
def short_timeouts(monkeypatch):
    """Make `Outbox.run` give up quickly on a lock or an outage."""
    monkeypatch.setattr("replog.tools.outbox.relay.GIVE_UP_AFTER_S", 0.05)
    for module in ("sqlite", "postgres", "mysql"):
        monkeypatch.setattr(f"replog.tools.outbox.{module}.LOCK_TIMEOUT_S", 0.05)


@pytest.fixture
def sqlite_outbox(node, tmp_path):
    return Outbox(f"sqlite:{tmp_path / 'my app #1?.db'}", node, tmp_path)


@pytest.fixture
def postgres_outbox(postgres, node, tmp_path):
    return Outbox(postgres, node, tmp_path)


@pytest.fixture
def mysql_outbox(mysql, node, tmp_path):
    return Outbox(mysql.url, node, tmp_path)


@pytest.fixture(params=slow_except(["sqlite", "postgres", "mysql"], "sqlite"))
def outbox(request):
    return request.getfixturevalue(f"{request.param}_outbox")
