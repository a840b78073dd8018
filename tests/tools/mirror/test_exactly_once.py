"""Each entry becomes exactly one stream message, in order, whichever process is killed."""

import json
import signal
import threading
from contextlib import contextmanager

import pytest

import replog
from replog.tools.mirror.jetstream import topic_to_subject
from tests.support.cluster import MASTER, S1, call, responds, wait_live
from tests.support.tools import needs
from tests.support.waiting import wait_until
from tests.tools.mirror.nats_servers import STREAM

pytestmark = needs("nats-server")

BATCH = 20
PAUSE_S = 0.05
"""The pause between batches. The tests check the mirror, not append throughput."""


@contextmanager
def appending(cluster):
    """Append batches in the background, across failovers, while the context is open."""
    is_over = threading.Event()

    def append():
        with replog.Client(cluster.urls, retry_for=60) as client:
            number = 0
            while not is_over.is_set():
                client.append_many([f"entry {number + each} …" for each in range(BATCH)])
                number += BATCH
                is_over.wait(PAUSE_S)

    thread = threading.Thread(target=append)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def entries_of(url):
    """Return the id, subject and message of every committed entry, read linearizably."""
    read_url = f"{url}/logs?topic=*&level=master"
    wait_until(lambda: responds(read_url), f"{url} serves a linearizable read")
    lines = call("GET", read_url).json()
    return [
        (line["id"], topic_to_subject(STREAM, line.get("topic")), line["message"]) for line in lines
    ]


def assert_mirrored(servers, url, mirror):
    """Wait until the stream catches up with the node, and assert that they match."""
    entries = entries_of(url)
    servers.wait_for(len(entries), mirror.output)
    stored = servers.stored()
    assert [(item.id, item.subject, item.message) for item in stored] == entries
    assert len({item.log_id for item in stored}) == 1
    times = [item.time for item in stored]
    assert times == sorted(times)


@pytest.mark.slow
def test_killed_or_concurrent_mirrors_store_each_entry_once(cluster, server, mirror, other_mirror):
    mirror.start()
    for message, topic in [("paid", "order-17"), ("", None), ("sent {🚚}\n", "two words")]:
        body = {"message": message, **({"topic": topic} if topic else {})}
        assert call("POST", f"{cluster.url(MASTER)}/logs", body=json.dumps(body)).status_code == 200
    assert_mirrored(server, cluster.url(S1), mirror)
    stored = server.stored()
    assert [item.subject for item in stored] == ["orders.order-17", "orders", "orders.two%20words"]
    assert stored[0].log_id == call("GET", f"{cluster.url(S1)}/health").json()["log_id"]
    assert stored[0].time.startswith("20")
    assert mirror.end(signal.SIGTERM) == 0
    with appending(cluster):
        for more in range(1, 4):
            mirror.start()
            server.wait_for(server.last_sequence() + more * BATCH, mirror.output)
            mirror.end(signal.SIGKILL)
        mirror.start()
        other_mirror.start()
        server.wait_for(server.last_sequence() + 10 * BATCH, mirror.output)
    assert_mirrored(server, cluster.url(S1), mirror)


@pytest.mark.slow
def test_mirror_survives_killed_and_paused_nats_servers(cluster, servers, mirror):
    mirror.start()
    with appending(cluster):
        servers.wait_for(BATCH, mirror.output)
        for _ in range(2):
            leader = servers.leader()
            servers.send(leader, signal.SIGKILL)
            servers.wait_for(servers.last_sequence() + 4 * BATCH, mirror.output)
            servers.start(leader)
            servers.wait_for_leader()
        hanging = servers.leader()
        servers.send(hanging, signal.SIGSTOP)
        mirror.wait_for_output("; retrying")
        servers.send(hanging, signal.SIGCONT)
        servers.wait_for(servers.last_sequence() + 4 * BATCH, mirror.output)
    assert_mirrored(servers, cluster.url(S1), mirror)


@pytest.mark.slow
def test_mirror_survives_killed_nodes_and_failovers(cluster, server, mirror):
    mirror.start()
    with appending(cluster):
        for kills_master in (True, False):
            server.wait_for(server.last_sequence() + 4 * BATCH, mirror.output)
            node = cluster.current_master() if kills_master else S1
            cluster.kill(node)
            server.wait_for(server.last_sequence() + 4 * BATCH, mirror.output)
            cluster.start(node)
            wait_live(cluster, node)
            cluster.wait_voting(node)
    assert_mirrored(server, cluster.url(S1), mirror)
