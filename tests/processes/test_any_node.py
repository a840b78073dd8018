"""Appends through each single URL of a failover cluster while its master is killed or replaced."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from replog import Client, ClientError
from tests.support.certificates import Authority
from tests.support.cluster import ProcessCluster, call, verify
from tests.support.commands import running
from tests.support.slow_disk import SlowDisk
from tests.support.tools import needs
from tests.support.waiting import DEADLINE_S, wait_until

APPENDS_PER_PHASE = 10
"""The number of appends that each client makes before the kill, and again after it."""

PAUSE_S = 0.01
"""The pause between appends, which keeps the load low."""


class Appender(threading.Thread):
    """Appends one message after the other through one URL."""

    def __init__(self, name: str, url: str) -> None:
        super().__init__(name=name, daemon=True)
        self.url = url
        self.ids: dict[str, int] = {}
        self.stop_requested = threading.Event()
        self.failure: ClientError | None = None

    def run(self) -> None:
        try:
            with Client(self.url) as client:
                while not self.stop_requested.wait(PAUSE_S):
                    message = f"{self.name} {len(self.ids)}"
                    self.ids[message] = client.append(message).id
        except ClientError as error:
            self.failure = error

    def wait_for(self, count: int, cluster: ProcessCluster) -> None:
        wait_until(
            lambda: len(self.ids) >= count or self.failure is not None,
            f"{self.name} appends",
            explain=cluster.explain,
        )
        assert self.failure is None, self.failure


def test_appends_through_any_single_url_survive_failover_and_are_stored_once(
    tmp_path: Path,
) -> None:
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        old_master = cluster.current_master()
        appenders = [Appender(node, cluster.url(node)) for node in cluster.nodes]
        for appender in appenders:
            appender.start()
        command = ("append", "-", "--timeout", "0.1", "--url", cluster.url(old_master))
        with running(*command) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("before\n")
            process.stdin.flush()
            ids = [int(process.stdout.readline())]
            for appender in appenders:
                appender.wait_for(APPENDS_PER_PHASE, cluster)
            cluster.kill(old_master)
            stdout, stderr = process.communicate("after\n", timeout=DEADLINE_S)
            assert process.returncode == 0, stderr
        acknowledged = {"before": ids[0], "after": int(stdout)}
        for node in set(cluster.nodes) - {old_master}:  # plain HTTP, without the client library
            response = call("POST", f"{cluster.url(node)}/logs", body=f'{{"message":"{node}"}}')
            acknowledged[node] = response.json()["log"]["id"]
            receipt = f"{cluster.url(node)}/logs/{acknowledged[node]}/acks?w=majority&wait=20"
            assert call("GET", receipt).json()["met"]
        for appender in appenders:
            appender.wait_for(len(appender.ids) + APPENDS_PER_PHASE, cluster)
        cluster.start(old_master)
        for appender in appenders:
            appender.stop_requested.set()
            appender.join()
            assert appender.failure is None, cluster.explain()
            acknowledged |= appender.ids
        with Client(cluster.urls) as client:
            client.wait_for(max(acknowledged.values()), w="all", timeout=30)
            entries = list(client.read())
        assert Counter(entry.message for entry in entries) == Counter(acknowledged.keys()), (
            "an entry was lost or duplicated"
        )
        assert all(acknowledged[entry.message] == entry.id for entry in entries)
        new_master = cluster.current_master()  # stop it last, or an election would add a batch
        for node in sorted(cluster.nodes, key=new_master.__eq__):
            cluster.stop(node)
        verify(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["transfer", "shutdown"])
def test_appends_in_progress_during_a_transfer_get_their_results(tmp_path: Path, how: str) -> None:
    """One secondary is too slow for `w=all`, and in a transfer the master's own disk hangs too."""
    with ProcessCluster(tmp_path, failover=True) as cluster, ThreadPoolExecutor(4) as threads:
        old, new, slow = cluster.nodes
        disk = SlowDisk(cluster.node[old], tmp_path / "disk")
        cluster.start_all().wait_voting()
        call("POST", f"{cluster.url(old)}/logs?w=all&key=first", body='{"message":"first"}')
        call("PUT", f"{cluster.url(slow)}/delay", body='{"seconds":60}').raise_for_status()

        def append(node: str, query: str) -> tuple[str, Future]:
            message, url = f"{node} {query}", f"{cluster.url(node)}/logs?{query}"
            return message, threads.submit(call, "POST", url, body=f'{{"message":"{message}"}}')

        def last_id(node: str) -> int:
            return call("GET", f"{cluster.url(node)}/health").json()["last_id"]

        appends = [append(old, "w=all")]
        wait_until(lambda: last_id(new) == 2, "the next master has the first append")
        if how == "transfer":
            disk.hold()
            appends += [append(old, "w=1"), append(old, "key=k"), append(new, "w=majority")]
            wait_until(lambda: disk.is_syncing, "the master's disk hangs")
            call(
                "PUT", f"{cluster.url(old)}/members/master", body=f'{{"node":"{cluster.url(new)}"}}'
            )
        else:
            cluster.stop(old)
        call("PUT", f"{cluster.url(slow)}/delay", body='{"seconds":0}')
        if how == "transfer":
            wait([future for _, future in appends[1:]], DEADLINE_S)
            disk.release()
        responses = {message: future.result() for message, future in appends}
        expected = 200 if how == "transfer" else 202
        assert {each.status_code for each in responses.values()} == {expected}, cluster.explain()
        assert not any("idempotency-replayed" in each.headers for each in responses.values())
        with Client(cluster.url(new)) as client:
            client.wait_for(1 + len(responses), w="majority", timeout=DEADLINE_S)
            stored = [(entry.id, entry.message) for entry in client.read()][1:]
        assert stored == sorted(
            (each.json()["log"]["id"], text) for text, each in responses.items()
        )


@needs("openssl")
def test_requests_are_forwarded_over_tls_across_a_transfer(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    authority.certify("IP:127.0.0.1")
    with (
        ProcessCluster(tmp_path, failover=True, authority=authority) as cluster,
        ThreadPoolExecutor(1) as threads,
    ):
        cluster.start_all().wait_voting()
        old = cluster.current_master()
        new, slow = (node for node in cluster.nodes if node != old)
        assert cluster.request(new, "POST", "/logs?w=all", '{"message":"a"}').status_code == 200
        cluster.request(slow, "PUT", "/delay", '{"seconds":60}').raise_for_status()
        append = threads.submit(cluster.request, old, "POST", "/logs?w=all", '{"message":"b"}')
        wait_until(
            lambda: cluster.request(new, "GET", "/health").json()["last_id"] == 2,
            "the next master has the append",
        )
        body = f'{{"node":"{cluster.url(new)}"}}'
        cluster.request(slow, "PUT", "/members/master", body).raise_for_status()
        cluster.request(slow, "PUT", "/delay", '{"seconds":0}').raise_for_status()
        assert (append.result().status_code, append.result().json()["log"]["id"]) == (200, 2)
        lease = cluster.request(old, "POST", "/consumers/billing", '{"holder":"a"}')
        assert (lease.status_code, lease.headers["log-master"]) == (200, cluster.url(new))
