"""Subscribers of real nodes, across restarts and crashes of the master and a secondary."""

from __future__ import annotations

import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from replog.testing import free_ports
from tests.support import scenarios
from tests.support.cluster import MASTER, S1, ProcessCluster, clean_environment, responds, wait_live
from tests.support.load import Load
from tests.support.subscribers import Stream, Subscriber, open_stream
from tests.support.waiting import DEADLINE_S, wait_until

SUBSCRIBERS_PER_NODE = 4


@pytest.mark.slow
def test_subscribers_get_each_entry_once_and_reconnect_only_for_their_own_node(
    tmp_path: Path,
) -> None:
    with ProcessCluster(tmp_path, secondaries=1) as cluster, ExitStack() as stack:
        cluster.start_all()
        by_node = {
            node: [
                stack.enter_context(Subscriber(cluster.node[node].port))
                for _ in range(SUBSCRIBERS_PER_NODE)
            ]
            for node in cluster.nodes
        }
        subscribers = [one for of_node in by_node.values() for one in of_node]
        acknowledged: dict[int, str] = {}
        stops = [(MASTER, signal.SIGKILL), (S1, signal.SIGTERM), (S1, signal.SIGKILL)]
        for round_, (node, stop_signal) in enumerate([*stops, (MASTER, signal.SIGTERM)]):
            before = max(one.last_id for one in subscribers)
            url = cluster.url(MASTER)
            with Load(url, prefix=f"round {round_}", clients=4, query="?w=1") as load:
                wait_until(
                    lambda before=before: min(one.last_id for one in subscribers) > before + 20,  # type: ignore[misc]
                    "every subscriber receives new entries",
                    explain=cluster.explain,
                )
                cluster.node[node].end(stop_signal)
                cluster.start(node)
                wait_live(cluster, node)
            acknowledged |= load.acknowledged.messages
        acknowledged[scenarios.append(cluster, "the end", w="all")] = "the end"
        for one in subscribers:
            wait_until(
                lambda one=one: one.failure is not None or one.last_id >= max(acknowledged),  # type: ignore[misc]
                "the subscriber has every entry",
                explain=cluster.explain,
            )
            assert one.failure is None, one.failure
        log = list(enumerate(scenarios.messages(cluster, MASTER), 1))
        assert acknowledged.items() <= dict(log).items()
        for one in subscribers:
            assert one.entries == log
            assert (one.connections, one.byes) == (3, ["stopping"])


@pytest.mark.slow
def test_stop_sends_bye_to_more_subscribers_than_the_soft_file_limit(tmp_path: Path) -> None:
    [port] = free_ports(1)
    python = shlex.quote(sys.executable)
    command = f"ulimit -S -n 128 && exec {python} -m replog serve --role master"
    node = subprocess.Popen(
        ["/bin/sh", "-c", f"{command} --port {port} --data-dir {tmp_path}/d"],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env=clean_environment(),
    )
    try:
        wait_until(lambda: responds(f"http://127.0.0.1:{port}/readyz"), "the node is ready")
        with ExitStack() as stack:
            streams = [
                stack.enter_context(open_stream(lambda: Stream(port, "?from=1")))
                for _ in range(200)
            ]
            node.terminate()
            assert node.wait(DEADLINE_S) == 0
            for stream in streams:
                assert stream.bye() == {"reason": "stopping", "next": 1}
                assert stream.is_complete
    finally:
        with suppress(ProcessLookupError):
            node.kill()
        node.wait()
