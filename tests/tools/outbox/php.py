"""Runs the PHP publisher and webhook receiver of the outbox recipes."""

import base64
import re
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from replog.testing import free_ports
from tests.project.source import ROOT
from tests.support.cluster import clean_environment
from tests.support.mysql import PASSWORD, MysqlConnection
from tests.support.tools import REQUIRE_TOOLS
from tests.support.waiting import wait_until
from tests.tools.outbox.guide import block_with

SECRET, OTHER_SECRET = (f"whsec_{base64.b64encode(byte * 32).decode()}" for byte in (b"a", b"b"))
SETTINGS = {"MYSQL_PWD": PASSWORD, "REPLOG_WEBHOOK_SECRET": SECRET}
OWN_TABLES = """
CREATE TABLE orders (id int PRIMARY KEY, status text) CHARSET utf8mb4;
CREATE TABLE history (id serial, order_id int, status text NOT NULL) CHARSET utf8mb4;
INSERT INTO orders VALUES (17, 'new')
"""


class PhpApplication:
    """The recipe's two programs, with one database for both."""

    def __init__(self, server, directory):
        if not shutil.which("php") or b"pdo_mysql" not in subprocess.check_output(["php", "-m"]):
            assert not REQUIRE_TOOLS, "needs PHP"
            pytest.skip("needs PHP (apt-get install php-cli php-mysql)")
        self.database = server.create_database()
        self._directory = directory
        for statement in (block_with("ENGINE=InnoDB") + OWN_TABLES).split(";"):
            self.execute(statement)
        address = f"host=127.0.0.1;port={server.port};dbname={self.database.rpartition('/')[2]}"
        for name in ("publish.php", "hook.php"):
            program = (ROOT / "examples/outbox" / name).read_text()
            (directory / name).write_text(re.sub(r"host=db;dbname=\w+", address, program))

    def execute(self, statement):
        with MysqlConnection(self.database) as connection:
            return connection.execute(statement).fetchall()

    def history(self):
        return [status for (status,) in self.execute("SELECT status FROM history ORDER BY id")]

    def publish(self, statuses):
        code = "require 'publish.php'; foreach (array_slice($argv, 1) as $status) "
        command = ["php", "-r", code + "set_status($db, 17, $status);", *statuses]
        subprocess.run(command, cwd=self._directory, env=clean_environment(SETTINGS), check=True)

    @contextmanager
    def receiver(self, secret=SECRET):
        """Yield the URL of the webhook."""
        address, log = f"127.0.0.1:{free_ports(1)[0]}", self._directory / "php.log"
        command = ["php", "-d", "display_errors=1", "-S", address, "-t", self._directory]
        environment = clean_environment(SETTINGS | {"REPLOG_WEBHOOK_SECRET": secret})
        with log.open("w") as out, subprocess.Popen(command, env=environment, stderr=out) as php:
            try:
                wait_until(lambda: "started" in log.read_text(), "PHP is up", explain=log.read_text)
                yield f"http://{address}/hook.php"
            finally:
                php.kill()
