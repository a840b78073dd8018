"""A consumer follows the master's log after a take-over, whichever id another node reports."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import httpx2
import pytest

from replog import Client, OtherLogError
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, S2, ProcessCluster
from tests.support.lost_entries import append
from tests.support.waiting import DEADLINE_S, wait_until


@pytest.fixture
def cluster(tmp_path):
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all()
        cluster.wait_voting(*cluster.nodes)
        yield cluster


def connect(cluster, *names, transport=None):
    urls = [cluster.url(name) for name in names]
    return Client(urls, retry_for=DEADLINE_S, transport=transport)


def write(cluster, name, text, count, w):
    with connect(cluster, name) as client:
        return append(client, text, count, w=w)


def take_over(cluster, name):
    (cluster.node[name].data / "take-over").touch()
    cluster.start(name)
    cluster.wait_ready(name)
    # Until its promotion, the node can be ready as a secondary without a master.
    cluster.wait_ready(name, "/logs?level=master&limit=0")


def take_over_while_s2_lags(cluster):
    """Make S1 the master. S2 follows it, but stores no batch, and so reports the previous id."""
    cluster.request(S2, "PUT", "/delay", '{"seconds": 3600}').raise_for_status()
    cluster.kill(MASTER)
    cluster.kill(S1)
    take_over(cluster, S1)


@contextmanager
def consuming(cluster, *names, has_checkpoint=False, transport=None):
    """Run a consumer, and yield a function that waits until it has handled the given messages."""
    handled = []
    stop = Event()

    def checkpoint():
        return handled[-1].checkpoint if handled else 0

    def wait_for(messages):
        def is_done():
            return running.done() or any(entry.message == messages[-1] for entry in handled)

        wait_until(is_done, f"{messages[-1]} is handled")
        if running.done():
            running.result()
        assert list(dict.fromkeys(entry.message for entry in handled)) == messages

    with connect(cluster, *names, transport=transport) as client, ThreadPoolExecutor() as threads:
        after = checkpoint if has_checkpoint else None
        running = threads.submit(client.consume, "mailer", handled.append, after=after, stop=stop)
        try:
            yield wait_for
        finally:
            stop.set()


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_consumer_continues_although_its_node_lacks_the_new_log_id(cluster, has_checkpoint):
    old = write(cluster, MASTER, "old", 2, w="all")
    with consuming(cluster, S2, S1, has_checkpoint=has_checkpoint) as wait_for:
        wait_for(old)
        take_over_while_s2_lags(cluster)
        new = write(cluster, S1, "new", 2, w=1)
        wait_for(old + new)


def test_secondary_that_lacks_the_new_log_id_is_not_caught_up_and_refuses_no_cursor(cluster):
    write(cluster, MASTER, "old", 2, w="all")
    take_over_while_s2_lags(cluster)
    cursor = cluster.request(S1, "GET", "/logs?level=master").headers["log-next"]

    def is_following():
        master = cluster.request(S2, "GET", "/health").json()["master"] or {}
        return (master.get("url"), master.get("link")) == (cluster.url(S1), "streaming")

    wait_until(is_following, "S2 follows S1")
    assert cluster.request(S2, "GET", "/logs?level=master&timeout=0.5").status_code == 503
    assert cluster.request(S2, "GET", f"/logs?from={cursor}").status_code == 503
    assert len(cluster.request(S2, "GET", "/logs?min_id=2").json()) == 2

    cluster.request(S2, "PUT", "/delay", '{"seconds": 0}').raise_for_status()
    assert cluster.request(S2, "GET", "/logs?level=master").headers["log-next"] == cursor


@pytest.fixture
def uneven_cluster(tmp_path):
    """A fixed master and S2 have the entries `lost`. S1 is stopped, and lacks them."""
    with ProcessCluster(tmp_path) as cluster:
        cluster.start_all()
        with connect(cluster, MASTER) as client:  # The consumer itself must survive.
            client.consume("mailer", print, until_now=True)
        write(cluster, MASTER, "kept", 1, w="all")
        cluster.stop(S1)
        write(cluster, MASTER, "lost", 2, w=2)
        with connect(cluster, S2) as client:
            wait_until(lambda: len(list(client.read())) == 3, "S2 shows the lost entries")
        yield cluster


def promote_without_s2(cluster):
    """Make S1 the master. S2 keeps serving the lost entries under the previous id."""
    cluster.kill(MASTER)
    cluster.node[S1].role = "master"
    take_over(cluster, S1)
    return write(cluster, S1, "new", 4, w=1)


def test_consumer_of_a_lost_entry_stops_although_its_node_accepts_the_checkpoint(uneven_cluster):
    cluster = uneven_cluster
    with consuming(cluster, S2, S1, has_checkpoint=True) as wait_for:
        wait_for(["kept 0", "lost 0", "lost 1"])
        new = promote_without_s2(cluster)
        with pytest.raises(OtherLogError) as refusal:
            wait_for(new)
    assert refusal.value.resume.startswith("2-")


def test_consumer_that_starts_at_a_node_with_lost_entries_skips_no_new_entry(uneven_cluster):
    cluster = uneven_cluster
    new = promote_without_s2(cluster)
    with consuming(cluster, S2, S1) as wait_for:
        wait_for(["kept 0", *new])


class BalancerThatPrefersS2(httpx2.HTTPTransport):
    """Sends each read to S2, and to S1 only after a 503. All other requests go to S1."""

    def __init__(self, cluster):
        super().__init__()
        self._nodes = cluster.node

    def handle_request(self, request):
        if request.method == "GET":
            response = self._send_to(S2, request)
            if response.status_code != 503:
                return response
            response.close()
        return self._send_to(S1, request)

    def _send_to(self, name, request):
        request.url = request.url.copy_with(port=self._nodes[name].port)
        return super().handle_request(request)


def test_consumer_behind_a_balancer_with_lost_entries_skips_no_new_entry(uneven_cluster):
    cluster = uneven_cluster
    new = promote_without_s2(cluster)
    with consuming(cluster, S1, transport=BalancerThatPrefersS2(cluster)) as wait_for:
        wait_for(["kept 0", *new])


def test_cursor_after_lost_entries_is_no_start_although_a_node_accepts_it(uneven_cluster):
    cluster = uneven_cluster
    cursor = cluster.request(S2, "GET", "/logs").headers["log-next"]
    promote_without_s2(cluster)
    with connect(cluster, S1, transport=BalancerThatPrefersS2(cluster)) as client:
        with pytest.raises(OtherLogError):
            client.set_consumer("indexer", cursor)
        with pytest.raises(OtherLogError) as refusal:
            client.consume("indexer", print, if_new=cursor, until_now=True)
        assert [consumer.name for consumer in client.consumers()] == ["mailer"]

    handled = []
    with connect(cluster, S1, transport=BalancerThatPrefersS2(cluster)) as client:
        client.consume("indexer", handled.append, if_new=refusal.value.resume, until_now=True)
    assert [entry.message for entry in handled] == ["new 0", "new 1", "new 2", "new 3"]


def test_existing_consumer_needs_no_node_that_accepts_its_unused_cursor(tmp_path):
    with ProcessCluster(tmp_path) as cluster:
        cluster.start_all()
        with connect(cluster, MASTER) as client:
            client.set_consumer("mailer", "start")
            client.set_consumer("indexer", "start")
        old = write(cluster, MASTER, "old", 2, w="all")
        other_cursor = "2-00000000"

        handled = []
        with connect(cluster, S2) as client:
            client.consume("mailer", handled.append, if_new=other_cursor, until_now=True)
        assert [entry.message for entry in handled] == old

        options = ["--url", cluster.url(S2), "--if-new", other_cursor, "--until-now"]
        result = invoke("consume", "indexer", *options, "--", "true")
        assert result.exit_code == 0, result.output
        assert cluster.request(MASTER, "GET", "/consumers/indexer").json()["handled_id"] == 2

        options = ["--url", cluster.url(S2), "--if-new", "0-00000000", "--until-now"]
        assert invoke("consume", "indexer", *options, "--", "true").exit_code == 2


def test_broken_database_keeps_no_lease_because_of_an_unused_cursor(cluster):
    def read_checkpoint():
        raise ConnectionError("the database is down")

    with connect(cluster, MASTER) as client:
        client.set_consumer("mailer", "start")
        with pytest.raises(ConnectionError, match="the database is down"):
            client.consume("mailer", print, after=read_checkpoint, if_new="2-00000000")
        assert [consumer.holder for consumer in client.consumers()] == [None]
