"""Two copies of an example that stores progress or event ids can share one database."""

import signal
import sqlite3
import subprocess
import sys
import uuid
from contextlib import closing
from functools import cached_property
from types import SimpleNamespace

import pytest

from replog import Client
from tests.client.manual import snippets_of
from tests.project.source import ROOT
from tests.support.applications import Daemon, Project
from tests.support.cluster import ProcessCluster, clean_environment, replog
from tests.support.waiting import STARTUP_DEADLINE_S, wait_until
from tests.tools.outbox.php import SETTINGS, PhpApplication

pytestmark = pytest.mark.xdist_group("outbox")

CATCH_UP_WALLETS = """
async def catch_up_once():
    async with lifespan(app):
        pass

asyncio.run(catch_up_once())
"""


def adapt(source, replacements):
    for old, new in replacements.items():
        assert old in source, old
        source = source.replace(old, new)
    return source


def programs_of(guide):
    return snippets_of((ROOT / "docs/guides" / guide).read_text())


def query(path, statement):
    with closing(sqlite3.connect(path, timeout=STARTUP_DEADLINE_S)) as db:
        return db.execute(statement).fetchone()[0]


class Examples:
    """Each public method runs one example under `name`, and counts its effects."""

    def __init__(self, request, url, directory):
        self._request, self._url, self._directory = request, url, directory

    def _run(self, program):
        environment = clean_environment({"REPLOG_URL": self._url, "WALLETS_DB": "app.db"})
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=self._directory,
            env=environment,
            check=True,
            timeout=STARTUP_DEADLINE_S,
        )

    def _query(self, statement):
        return query(self._directory / "app.db", statement)

    def exactly_once_guide(self, name):
        changes = {"warehouse.db": "app.db", '"warehouse"': f'"{name}"', "parcels": name}
        self._run(adapt(programs_of("exactly-once.md")[0], changes))
        return self._query(f"SELECT count(*) FROM {name}")

    def event_store_guide(self, name):
        read_model = programs_of("event-store.md")[1]
        program = adapt(read_model, {"{name}.db": "app.db", '"totals"': f'"{name}"'})
        self._run(f"from replog import Client\nclient = Client.from_env()\n{program}")
        return self._query(f"SELECT sum(cents) FROM {name}")

    def wallets(self, name):
        source = (ROOT / "examples/wallets/wallets.py").read_text()
        self._run(adapt(source, {'"balances"': f'"{name}"'}) + CATCH_UP_WALLETS)
        return self._query(f"SELECT sum(cents) FROM {name}")

    def _run_until_caught_up(self, project, name, *arguments):
        def has_caught_up():
            return any(one.name == name and one.holder and not one.lag for one in log.consumers())

        project.environment["REPLOG_URL"] = self._url
        with Client(self._url) as log, Daemon(project, name, [sys.executable, *arguments]) as one:
            wait_until(has_caught_up, f"{name} catches up", deadline_s=STARTUP_DEADLINE_S)
            one.process.send_signal(signal.SIGINT)  # It releases the lease.
            assert one.wait() == 0

    @cached_property
    def _shop(self):
        shop = Project("shop", self._directory)
        shop.manage("migrate")
        return shop

    def relay(self, name):
        source = (ROOT / "examples/relay.py").read_text()
        program = adapt(source, {'"relay"': f'"{name}"', "parcels": name})
        project = SimpleNamespace(directory=self._directory, environment=clean_environment())
        self._run_until_caught_up(project, name, "-c", program, "app.db")
        return self._query(f"SELECT count(*) FROM {name}")

    def django_inbox(self, name):
        code = f"""
from django.db import connection
from warehouse.inbox import receive
run = connection.cursor().execute
run("CREATE TABLE IF NOT EXISTS {name} (id)")
receive("{name}", "order-*", lambda event: run("INSERT INTO {name} VALUES (1)"))
"""
        self._run_until_caught_up(self._shop, name, "manage.py", "shell", "--command", code)
        return query(self._shop.directory / "app.db", f"SELECT count(*) FROM {name}")

    @cached_property
    def _php(self):
        return PhpApplication(self._request.getfixturevalue("mysql"), self._directory)

    def php_inbox(self, name):
        self._php.execute(f"CREATE TABLE IF NOT EXISTS {name} LIKE history")
        source = (self._directory / "hook.php").read_text()
        copy = adapt(source, {"'crm'": f"'{name}'", "INTO history": f"INTO {name}"})
        (self._directory / f"{name}.php").write_text(copy)
        with self._php.receiver() as url:
            options = ("--topic", "order-*", "--until-now", "--fail-on-error", "--url", self._url)
            hook = url.replace("hook.php", f"{name}.php")
            done = replog("consume", name, "--post", hook, *options, settings=SETTINGS)
        assert done.returncode == 0, done.stderr
        return self._php.execute(f"SELECT count(*) FROM {name}")[0][0]


def append_one_event_for_each_example(client):
    deposit = {"type": "deposit", "cents": 1}
    client.append("paid", topic="parcel-1")
    client.append({"cents": 1}, topic="account-1")
    client.append(
        {"command_id": "c", "at": "2026-01-01T00:00Z", "change": deposit}, topic="wallet/a"
    )
    client.append({"event_id": str(uuid.uuid4()), "order": 1, "status": "new"}, topic="order-1")


@pytest.mark.parametrize(
    "example",
    [
        Examples.exactly_once_guide,
        Examples.event_store_guide,
        *(
            pytest.param(example, marks=pytest.mark.slow)
            for example in (
                Examples.relay,
                Examples.wallets,
                Examples.django_inbox,
                Examples.php_inbox,
            )
        ),
    ],
)
def test_each_copy_applies_every_event_once_in_a_shared_database(example, request, tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster, Client(cluster.urls) as client:
        examples = Examples(request, cluster.start_all().master.url, tmp_path)
        for count in (1, 2):
            append_one_event_for_each_example(client)
            assert [example(examples, name) for name in ("crm", "mailer")] == [count, count]
