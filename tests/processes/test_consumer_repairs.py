"""The remedies that the commands print repair running consumers, with TLS, tokens and failover."""

import re
import shlex
import signal
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from tests.support.cluster import replog
from tests.support.joined_cluster import JoinedCluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with JoinedCluster(tmp_path_factory.mktemp("repairs")) as cluster:
        with cluster.client() as client:
            for message in "abcd":
                client.append(message, topic="order-1")
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.client() as client:
        yield client


class Receiver:
    def __init__(self, refused_ids):
        self.refused_ids = refused_ids
        self.accepted_ids = []

    def __call__(self, entry, _database=None):
        if entry.id in self.refused_ids:
            raise ValueError("no address" + "!" * 200)
        self.accepted_ids.append(entry.id)


@contextmanager
def running(consume, *arguments, **options):
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(consume, *arguments, stop=stop, **options)
        try:
            yield
        finally:
            stop.set()
            future.result()


def find(client, name, **fields):
    """Return the consumer `name` if its fields have these values."""
    for consumer in client.consumers():
        if consumer.name == name and fields == {key: getattr(consumer, key) for key in fields}:
            return consumer
    return None


@pytest.mark.parametrize("name", ["steady", pytest.param("failover", marks=pytest.mark.slow)])
def test_printed_skip_moves_a_blocked_consumer_only_once(cluster, client, name):
    receiver = Receiver({2})
    with running(client.consume, name, receiver, tries=None):
        wait_until(lambda: find(client, name, stuck_id=2), "it is blocked")
        [command] = re.findall(rf"(consumers set {name} .*)`", cluster.run("consumers").stderr)
        skip = shlex.split(command)
        refused = replog(*skip, settings=cluster.create_token(name, "read"))
        assert "403" in refused.stderr
        if name == "failover":
            master = cluster.current_master()
            master.end(signal.SIGKILL)
            master.start()
            cluster.wait_healthy()
        wait_until(lambda: cluster.run(*skip).returncode == 0, "the master accepts the skip")
        wait_until(lambda: find(client, name, handled_id=4), "it has caught up")
        assert cluster.run(*skip).returncode == 1
    assert receiver.accepted_ids == [1, 3, 4]
    assert find(client, name, handled_id=4).failed[2].startswith("ValueError: no address")


def test_printed_statement_moves_an_exactly_once_consumer_only_once(cluster, client, tmp_path):
    @contextmanager
    def transaction():
        with closing(sqlite3.connect(tmp_path / "stock.db")) as database, database:
            yield database

    receiver = Receiver({2})
    with running(client.consume_exactly_once, "stock", receiver, transaction=transaction):
        wait_until(lambda: find(client, "stock", stuck_id=2), "it is blocked")
        refused = cluster.run("consumers", "set", "stock", "--skip", "2")
        assert refused.returncode == 1
        [statement] = re.findall(r"`(UPDATE .*)`", refused.stderr)
        for row_count in (1, 0):
            with transaction() as database:
                assert database.execute(statement).rowcount == row_count
            wait_until(lambda: find(client, "stock", handled_id=4, failed={}), "it has caught up")
    assert receiver.accepted_ids == [1, 3, 4]


@pytest.mark.parametrize(
    "option", [{"tries": 1}, pytest.param({"order_per_topic": True}, marks=pytest.mark.slow)]
)
def test_outage_is_repaired_in_order_after_an_undone_dismissal(cluster, client, option):
    [name] = option
    receiver = Receiver({1, 2, 3, 4})
    with running(client.consume, name, receiver, **option):
        wait_until(lambda: find(client, name, handled_id=4), "all entries are listed")
        dismissed = cluster.run("consumers", "dismiss", name, "--all")
        assert find(client, name).failed == {}
        [undo] = re.findall(r"To undo: \S*replog (.*)", dismissed.stderr)
        assert cluster.run(*shlex.split(undo)).returncode == 0
        wait_until(lambda: "operator" not in str(find(client, name).failed), "they fail again")
        receiver.refused_ids.clear()
        assert cluster.run("consumers", "retry", name, "--all").returncode == 0
        wait_until(lambda: find(client, name, failed={}), "all are delivered")
    assert receiver.accepted_ids == [1, 2, 3, 4]
