"""A temporary MariaDB server, or a MySQL server if REPLOG_TEST_MYSQLD names its `mysqld`."""

import os
import shutil
import subprocess
import tempfile
import uuid
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pymysql
import pytest

from replog.testing import free_ports
from tests.support.tools import REQUIRE_TOOLS
from tests.support.waiting import wait_until

MYSQLD = os.environ.get("REPLOG_TEST_MYSQLD")
PASSWORD = "correct-horse"


class MysqlConnection(pymysql.Connection):
    """Has the method `execute` of psycopg and sqlite3."""

    def __init__(self, url):
        parts = urlsplit(url)
        super().__init__(
            host=parts.hostname,
            port=parts.port,
            user=parts.username,
            password=parts.password or "",
            database=parts.path[1:],
            autocommit=True,
            ssl_disabled=True,
        )

    def execute(self, statement, values=None):
        cursor = self.cursor()
        cursor.execute(statement, values)
        return cursor


class MysqlServer:
    """A server of our own, without TLS unless `options` enable it. Leaving the context removes it.

    Attributes:
        url: a database whose default character set is latin1, and a user with all privileges.
    """

    def __init__(self, *options):
        self._program = MYSQLD or shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")
        if not MYSQLD and not (self._program and shutil.which("mariadb-install-db")):
            assert not REQUIRE_TOOLS, "needs MariaDB"
            pytest.skip("needs MariaDB (apt-get install mariadb-server-core mariadb-client-core)")
        self._options = options
        [self.port] = free_ports(1)

    def __enter__(self):
        with ExitStack() as cleanup:
            # TMPDIR may be too long for a socket, or have spaces, which the installer mishandles.
            self._directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir="/tmp")))
            self.socket = self._directory / "socket"
            self._install()
            self._launch()
            cleanup.callback(self.kill)
            self._wait_up()
            self.execute(f"CREATE USER app IDENTIFIED BY '{PASSWORD}'")
            self.execute("GRANT ALL ON *.* TO app WITH GRANT OPTION")
            self.url = self.create_database()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *error):
        self._cleanup.close()

    def start(self, *options):
        self._launch(*options)
        self._wait_up()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def execute(self, statement):
        with self._connect() as connection:
            return connection.execute(statement).fetchall()

    def create_database(self):
        """Return the URL of a new database."""
        name = f"shop_{uuid.uuid4().hex}"
        self.execute(f"CREATE DATABASE {name} CHARACTER SET latin1")
        return f"mysql://app:{PASSWORD}@127.0.0.1:{self.port}/{name}"

    @contextmanager
    def setting(self, name, value):
        """Change a global variable for the duration of the block."""
        with self._connect() as connection:
            connection.execute(f"SET @before = @@GLOBAL.{name}")
            connection.execute(f"SET GLOBAL {name} = %s", [value])
            try:
                yield
            finally:
                connection.execute(f"SET GLOBAL {name} = @before")

    def _connect(self):
        return MysqlConnection(f"mysql://root@127.0.0.1:{self.port}")

    def _common_options(self):
        return [
            "--no-defaults",
            f"--datadir={self._directory / 'data'}",
            f"--tmpdir={self._directory}",
            *(["--user=root"] if os.geteuid() == 0 else []),
            *(["--mysqlx=0", "--auto-generate-certs=0"] if MYSQLD else []),
        ]

    def _install(self):
        if MYSQLD:
            command = [MYSQLD, *self._common_options(), "--initialize-insecure"]
        else:
            command = ["mariadb-install-db", *self._common_options(), "--skip-test-db"]
            command += ["--auth-root-authentication-method=normal", "--skip-name-resolve"]
        done = subprocess.run(command, check=False, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    def _launch(self, *options):
        command = [self._program, *self._common_options(), "--bind-address=127.0.0.1"]
        command += [f"--port={self.port}", f"--socket={self.socket}", "--log-bin=binlog"]
        if not MYSQLD:
            command.append("--skip-ssl")  # Since 11.4, MariaDB generates a certificate.
        with (self._directory / "log").open("w") as log:
            self.process = subprocess.Popen([*command, *self._options, *options], stderr=log)

    def _wait_up(self):
        output = (self._directory / "log").read_text
        wait_until(lambda: "ready for connections" in output(), "MySQL is up", explain=output)
