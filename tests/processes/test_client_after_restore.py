"""Every reader of a log gets `OtherLogError` once a restore has replaced that log."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from replog import Client, NotFreshError, OtherLogError, RequestError
from tests.support.cluster import MASTER, ProcessCluster, replog
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.slow

KEPT, LOST = 3, 20
CONSUMERS = ("kept", "kept-with-after", "lost", "lost-with-after", "busy", "filtered")


def start_consumer(threads, url, name, stop, is_unblocked):
    def handle(_):
        if name == "busy":
            is_unblocked.wait(10 * DEADLINE_S)

    def run():
        with Client(url, retry_for=None) as client:
            after = (lambda: KEPT + LOST) if name.endswith("after") else None
            where = "n>1" if name == "filtered" else None
            client.consume(name, handle, where=where, after=after, stop=stop)

    return threads.submit(run)


@pytest.fixture(scope="module")
def restored(tmp_path_factory):
    """A restored node that has lost entries, and the programs that were reading before."""
    directory, stop, is_restored = (
        tmp_path_factory.mktemp("r"),
        threading.Event(),
        threading.Event(),
    )
    with (
        ProcessCluster(directory, secondaries=0) as cluster,
        Client(url := cluster.start_all().urls[0]) as writer,
        Client(url) as reader,
        ThreadPoolExecutor(2 * len(CONSUMERS)) as threads,
        pytest.MonkeyPatch.context() as monkeypatch,
    ):
        waiting = []
        monkeypatch.setattr(
            "replog.client.consumer.lease.log.warning", lambda *a: waiting.append(a)
        )
        writer.append_many(KEPT * ["kept"])
        for name in ("kept", "kept-with-after", "busy", "filtered"):
            writer.set_consumer(name, "start")
        backup = replog("backup", directory / "backup", "--url", url)
        assert backup.returncode == 0, backup.stderr
        writer.append_many(LOST * ["lost"])
        reader.get(KEPT + LOST)
        reading, following = reader.read(page=1), reader.follow(KEPT + LOST)
        next(reading), next(following)
        checkpoints = [entry.checkpoint for entry in reader.read(after=0)]
        start = partial(start_consumer, threads, url, stop=stop, is_unblocked=is_restored)
        try:
            holders = {name: start(name) for name in CONSUMERS}
            wait_until(
                lambda: sum(bool(one.holder) for one in writer.consumers()) == len(CONSUMERS),
                "the consumers run",
            )
            standbys = {name: start(name) for name in CONSUMERS}
            wait_until(lambda: len(waiting) >= len(CONSUMERS), "the standbys wait")
            cluster.kill(MASTER)
            shutil.rmtree(cluster.master.data)
            done = replog("restore", "--from", directory / "backup", cluster.master.data)
            assert done.returncode == 0, done.stderr
            cluster.start_all()
            is_restored.set()
            yield SimpleNamespace(**locals())
        finally:
            is_restored.set()
            stop.set()


@pytest.mark.parametrize("name", CONSUMERS)
@pytest.mark.parametrize("role", ["holders", "standbys"])
def test_consumer_stops(restored, role, name):
    error = getattr(restored, role)[name].exception(DEADLINE_S)
    assert isinstance(error, OtherLogError)
    assert error.resume is None, "only the stored offset shows what the consumer has processed"
    if role == "standbys" and name.startswith("lost"):
        assert isinstance(error, RequestError)
        assert error.problem.name == "unknown-consumer"


def test_consumers_of_the_old_log_do_not_move_the_restored_offsets(restored):
    for running in [*restored.holders.values(), *restored.standbys.values()]:
        running.exception(DEADLINE_S)
    with Client(restored.url) as client:
        offsets = {one.name: one.handled_id for one in client.consumers()}
    assert offsets == {"kept": 0, "kept-with-after": 0, "busy": 0, "filtered": 0}


@pytest.mark.parametrize("iterator", ["reading", "following"])
def test_iterator_stops(restored, iterator):
    with pytest.raises(OtherLogError):
        next(getattr(restored, iterator))


@pytest.mark.parametrize("method", [Client.read, Client.follow])
@pytest.mark.parametrize("index", [0, -1], ids=["kept", "lost"])
def test_checkpoint_of_the_old_log_is_refused(restored, method, index):
    with Client(restored.url) as new_client:
        for client in (restored.reader, new_client):
            with pytest.raises(OtherLogError):
                next(method(client, after=restored.checkpoints[index]))


READS = {
    "get": lambda client: client.get(KEPT + 1),
    "read": lambda client: list(client.read()),
    "search": lambda client: list(client.read(contains="kept")),
    "topics": lambda client: list(client.topics()),
    "follow": lambda client: next(client.follow()),
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@pytest.mark.parametrize("name", ["writer", "reader"])
def test_read_that_waits_for_lost_entries_names_the_restore(restored, monkeypatch, name, read):
    monkeypatch.setattr("replog.client.reading.pagination.CATCH_UP_TIMEOUT_S", 0.01)
    monkeypatch.setattr("replog.client.reading.pagination.MASTER_CONFIRM_TIMEOUT_S", 0.01)
    client = getattr(restored, name)
    assert client.get(1).message == "kept"
    with pytest.raises(OtherLogError) as raised:
        read(client)
    assert isinstance(raised.value, NotFreshError)


def test_node_that_only_lags_is_not_taken_for_another_log(restored):
    with Client(restored.url) as client, pytest.raises(NotFreshError) as raised:
        client.get(client.get(1).id, min_id=1000, timeout=0.01)
    assert not isinstance(raised.value, OtherLogError)
