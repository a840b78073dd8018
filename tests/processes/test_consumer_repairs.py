"""The remedies that the commands print repair running consumers, with TLS, tokens and failover."""

import re
import shlex
import signal
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial

import pytest

from replog import Client
from replog.common.exit_codes import ExitCode
from tests.support.cluster import replog
from tests.support.joined_cluster import JoinedCluster
from tests.support.old_log import OldLog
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
            raise ValueError("no address")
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


@contextmanager
def sqlite_transaction(path):
    with closing(sqlite3.connect(path)) as database, database:
        yield database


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
    assert find(client, name, handled_id=4).failed[2] == "ValueError"


def test_printed_statement_moves_an_exactly_once_consumer_only_once(cluster, client, tmp_path):
    transaction = partial(sqlite_transaction, tmp_path / "stock.db")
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


def test_reset_does_not_claim_to_move_an_exactly_once_consumer(cluster, client, tmp_path):
    transaction = partial(sqlite_transaction, tmp_path / "ledger.db")
    receiver = Receiver(set())
    consume = partial(client.consume_exactly_once, transaction=transaction, until_now=True)
    consume("ledger", receiver)
    reset = cluster.run("consumers", "set", "ledger", "--from", "1")
    assert reset.returncode == 0
    assert reset.stderr.endswith("continues from its checkpoint\n")
    repeated = cluster.run("consumers", "set", "ledger", "--from", "1")
    assert repeated.stderr.endswith("(unless it keeps its own checkpoint)\n")
    consume("ledger", receiver)
    assert receiver.accepted_ids == [1, 2, 3, 4]

    # The reset is still stored, for a consumer that has stopped keeping a checkpoint.
    cluster.run("consumers", "set", "ledger", "--from", "4")
    client.consume("ledger", receiver, until_now=True)
    assert receiver.accepted_ids == [1, 2, 3, 4, 4]
    assert (
        "continues from entry 2" in cluster.run("consumers", "set", "ledger", "--from", "2").stderr
    )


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


# --- after a trim -------------------------------------------------------------------------------

LAST_ID = 12
FIRST_KEPT_ID = 5


@pytest.fixture
def old_cluster(tmp_path):
    with JoinedCluster(tmp_path) as cluster:
        OldLog(entries=LAST_ID, segments=3, users=1, epochs=1).install(cluster.node.values())
        cluster.wait_healthy()
        yield cluster


def trim(cluster):
    assert cluster.run("trim", "--to", str(FIRST_KEPT_ID), "--yes").returncode == 0

    def first_ids():
        return {
            cluster.request(name, "GET", "/health").json()["first_id"] for name in cluster.nodes
        }

    wait_until(lambda: first_ids() == {FIRST_KEPT_ID}, "every node has trimmed its log")


def test_retry_fails_for_deleted_entries_and_delivers_the_others(old_cluster):
    receiver = Receiver({2, 3, 6})
    settings = old_cluster.create_token("hook", "read,consume")
    with (
        Client(
            settings["REPLOG_URL"], token=settings["REPLOG_TOKEN"], ca=settings["REPLOG_CA"]
        ) as client,
        running(client.consume, "hook", receiver, tries=1),
    ):
        wait_until(lambda: find(client, "hook", handled_id=LAST_ID), "all have been attempted")
        trim(old_cluster)
        receiver.refused_ids.clear()
        receiver.accepted_ids.clear()
        for selection in ("2", "--all"):
            retried = replog("consumers", "retry", "hook", selection, settings=settings)
            assert retried.returncode == ExitCode.NOT_FOUND, retried.stderr
        assert "will retry entry 6" in retried.stderr
        wait_until(lambda: [*find(client, "hook").failed] == [2, 3], "only entry 6 leaves the list")
        [dismiss] = re.findall(r"(consumers dismiss .*)`", retried.stderr)
        assert replog(*shlex.split(dismiss), settings=settings).returncode == 0
        assert find(client, "hook").failed == {}
    assert receiver.accepted_ids == [6]


@pytest.mark.slow
def test_running_consumer_still_retries_the_deleted_entries_of_a_held_topic(old_cluster):
    receiver = Receiver({2})
    options = {"topic": "user-0", "order_per_topic": True}
    with old_cluster.client() as client, running(client.consume, "hook", receiver, **options):
        wait_until(lambda: find(client, "hook", handled_id=LAST_ID), "all entries are listed")
        trim(old_cluster)
        assert old_cluster.run("consumers", "retry", "hook", "2").returncode == 0
        receiver.refused_ids.clear()
        wait_until(lambda: find(client, "hook", failed={}), "all are delivered")
    assert receiver.accepted_ids == [2, 4, 6, 8, 10, 12]


@pytest.mark.slow
@pytest.mark.parametrize("is_exactly_once", [False, True])
def test_printed_reset_moves_a_consumer_that_a_deleted_entry_blocks(
    old_cluster, tmp_path, is_exactly_once
):
    receiver = Receiver({2})
    with old_cluster.client() as client:
        consume = partial(client.consume, tries=None)
        if is_exactly_once:
            transaction = partial(sqlite_transaction, tmp_path / "stock.db")
            consume = partial(client.consume_exactly_once, transaction=transaction)
        with running(consume, "stock", receiver):
            wait_until(lambda: find(client, "stock", stuck_id=2), "it is blocked")
            trim(old_cluster)
            refused = old_cluster.run("consumers", "set", "stock", "--skip", "2")
            assert refused.returncode == 1
            [command] = re.findall(r"(consumers set stock --from .*)`", refused.stderr)
            assert command in old_cluster.run("consumers").stderr
            reset = old_cluster.run(*shlex.split(command))
            assert f"stock continues from entry {FIRST_KEPT_ID}" in reset.stderr
            wait_until(lambda: find(client, "stock", handled_id=LAST_ID), "it has caught up")
    assert receiver.accepted_ids == [1, *range(FIRST_KEPT_ID, LAST_ID + 1)]
