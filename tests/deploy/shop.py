"""An application's database and webhook receiver, and the manual's services that connect them."""

import re
import sqlite3
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
from standardwebhooks import Webhook

from replog import Client
from replog.testing import free_ports
from tests.drills.manual import read_steps
from tests.support.launching import ROOT
from tests.support.mysql import PASSWORD, MysqlConnection, MysqlServer
from tests.support.postgres import running_postgres
from tests.support.units import read_environment
from tests.support.waiting import DEADLINE_S, wait_until


def steps(page, heading):
    """Return a section's commands, for a workstation that is the server itself."""
    text = (ROOT / "docs" / page).read_text()
    return read_steps(text.replace("ssh root@a.example ", ""), heading)


def connect(machine, cleanup):
    admin = read_environment(machine.home / "admin.env")
    urls = admin["REPLOG_URL"].split(",")
    return cleanup.enter_context(Client(urls, token=admin["REPLOG_TOKEN"], ca=admin["REPLOG_CA"]))


def read_journals(machine):
    return "".join(path.read_text()[-2000:] for path in machine.journals.iterdir())


def wait_for_offsets(machine, client, expected):
    wait_until(
        lambda: {consumer.name: consumer.handled_id for consumer in client.consumers()} == expected,
        f"the offsets are {expected}",
        explain=lambda: read_journals(machine),
    )


class Receiver(ThreadingHTTPServer):
    """Records the name and the message of each webhook, and responds once `is_open`.

    It rejects a request unless that is signed with `secrets[name]`.
    """

    def __init__(self, cleanup):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.secrets = {}
        self.posts = []
        self.is_open = threading.Event()
        self.is_open.set()
        cleanup.enter_context(self)
        threading.Thread(target=self.serve_forever, args=[0.1]).start()
        cleanup.callback(self.shutdown)

    def url(self, name):
        return f"http://127.0.0.1:{self.server_port}/{name}"

    def messages(self, name):
        return [message for sender, message in self.posts if sender == name]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        name = self.path.removeprefix("/")
        body = self.rfile.read(int(self.headers["content-length"]))
        entry = Webhook(self.server.secrets[name]).verify(body, dict(self.headers))
        self.server.posts.append((name, entry["message"]))
        self.server.is_open.wait(DEADLINE_S)
        self.send_response(204)
        self.end_headers()


class Shop:
    """A new database with an outbox table, and a receiver. Both survive the loss of `machine`."""

    def __init__(self, machine, cleanup, kind="sqlite"):
        self._machine = machine
        self._kind = kind
        self.receiver = Receiver(cleanup)
        if kind == "postgres":
            url = cleanup.enter_context(running_postgres())
            database = psycopg.connect(url, autocommit=True)
        elif kind == "mysql":
            url = cleanup.enter_context(MysqlServer()).url
            database = MysqlConnection(url)
        else:
            path = machine.root.with_name("shop.db")
            url = f"sqlite:{path}"
            database = sqlite3.connect(path, timeout=DEADLINE_S, isolation_level=None)
        self._database = cleanup.enter_context(closing(database))
        self.database_url = url.replace(f":{PASSWORD}@", "@")
        machine.run("replog outbox DATABASE --init", DATABASE=url)

    def add_relay(self, *options):
        script = steps("reference/outbox-relay.md", "With systemd")[1]
        script = script.replace("postgresql://app@db/shop", "DATABASE")
        if self._kind == "mysql":
            script = script.replace("PGPASSWORD", "MYSQL_PWD")
        arguments = [self.database_url, "--metrics-port", *free_ports(1), *options]
        self._machine.run(script, DATABASE=arguments, PASSWORD=PASSWORD)

    def add_webhook(self, name):
        """The receiver gets only the first secret that is printed for this name."""
        script = steps("guides/webhooks.md", "Run it as a service")[1]
        script = re.sub(r"https://\S+", "HOOK", script).replace("crm", name)
        secret = self._machine.run(script, HOOK=self.receiver.url(name))
        self.receiver.secrets.setdefault(name, secret.strip())

    def insert(self, message, topic="order-17"):
        self._database.execute(
            f"INSERT INTO replog_outbox (topic, message) VALUES ('{topic}', '{message}')"
        )

    def deliver(self, message):
        """Insert an event, and wait until every webhook has sent it."""
        self.insert(message)
        expected = {(name, message) for name in self.receiver.secrets}
        assert expected
        wait_until(
            lambda: expected.issubset(self.receiver.posts),
            f"the receiver has {message!r}",
            explain=lambda: read_journals(self._machine),
        )
