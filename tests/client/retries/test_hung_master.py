"""Clients leave a real master that hangs, without waiting for any timeout."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from replog import Client
from tests.support.cluster import ProcessCluster
from tests.support.waiting import DEADLINE_S


def test_append_read_and_follow_continue_at_another_node(tmp_path, monkeypatch):
    monkeypatch.setattr("replog.client.retries.retry.RESPONSE_TIMEOUT_S", 3600)
    monkeypatch.setattr("replog.client.reading.subscriptions.STREAM_READ_TIMEOUT_S", 3600)
    monkeypatch.setattr("replog.client.reading.subscriptions.STREAM_OVERDUE_S", 1.5)
    with ProcessCluster(tmp_path, failover=True) as cluster, ThreadPoolExecutor(3) as threads:
        cluster.start_all().wait_voting()
        master = cluster.node[cluster.current_master()]
        with Client(master.url) as client, closing(client.follow(1)) as following:
            client.append("before")
            assert next(following).message == "before"
            master.send(signal.SIGSTOP)
            try:
                appended = threads.submit(client.append, "after")
                read = threads.submit(client.get, 1)
                followed = threads.submit(next, following)
                assert appended.result(DEADLINE_S).id == 2
                assert read.result(DEADLINE_S).message == "before"
                assert followed.result(DEADLINE_S).message == "after"
            finally:
                master.send(signal.SIGCONT)
