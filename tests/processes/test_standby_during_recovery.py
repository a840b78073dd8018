"""A standby outlasts a fault that looks like a restore, but leaves the cluster's log in place."""

import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from replog import Client
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.waiting import wait_until


@pytest.mark.slow
def test_standby_waits_while_the_master_runs_on_a_wrong_directory(tmp_path_factory, caplog):
    with ProcessCluster(tmp_path_factory.mktemp("other"), secondaries=0) as other:
        with Client(other.start_all().urls) as client:
            client.append("another log")
        other.kill(MASTER)
    stop = threading.Event()
    with (
        ProcessCluster(tmp_path_factory.mktemp("own"), secondaries=1) as cluster,
        Client(cluster.start_all().urls) as client,
        ThreadPoolExecutor() as threads,
    ):
        try:
            client.append("a", w=2)
            consumers = [
                threads.submit(client.consume, "c", lambda _: None, stop=stop) for _ in range(2)
            ]
            wait_until(lambda: "is running the consumer" in caplog.text, "the standby waits")
            cluster.kill(MASTER)
            shutil.rmtree(cluster.master.data)
            shutil.copytree(other.master.data, cluster.master.data)
            cluster.start(MASTER)
            wait_until(
                lambda: (
                    re.search("waiting for .* holds a log", caplog.text)
                    or any(one.done() for one in consumers)
                ),
                "the master has refused the standby",
            )
            assert [one.exception() for one in consumers if one.done()] == []
        finally:
            stop.set()
