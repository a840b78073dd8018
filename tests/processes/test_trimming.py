"""Trimming while clients append, nodes are killed and one node is down."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Self

import pytest

from replog import Client
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, call, replog, verify, wait_live
from tests.support.patched import patch
from tests.support.waiting import wait_until

BATCH = 50
PADDING = "x" * 1000


class Appender:
    """Appends batches until the block ends, and continues across failovers."""

    def __init__(self, *urls: str) -> None:
        self._urls = urls
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.stored: dict[int, str] = {}

    def _run(self) -> None:
        with Client(self._urls, retry_for=60) as client:
            while not self._stopping.wait(0.02):  # leaves CPU time for the nodes
                start = len(self.stored)
                messages = [f"{number} {PADDING}" for number in range(start, start + BATCH)]
                first = client.append_many(messages).first
                self.stored |= dict(enumerate(messages, first))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopping.set()
        self._thread.join()


def first_file(cluster: ProcessCluster, node: str) -> str:
    return cluster.node[node].segment_files()[0].name


def trim_and_kill(cluster: ProcessCluster, victim: str, other: str) -> None:
    """Trim half of the log, and kill a node while it deletes the files."""
    files = [path.name for path in cluster.node[victim].segment_files()]
    first_kept_id = int(files[len(files) // 2].partition(".")[0])
    trim = ("trim", "--to", str(first_kept_id), "--yes", "--url", cluster.url(other))
    wait_until(lambda: replog(*trim).returncode == 0, "the trim succeeds", explain=cluster.explain)
    wait_until(lambda: first_file(cluster, victim) != files[0], "deletion has started")
    cluster.kill(victim)
    cluster.start(victim)
    wait_live(cluster, victim)
    wait_until(lambda: int(first_file(cluster, victim)[:20]) == first_kept_id, "the trim resumes")


@pytest.mark.slow
def test_nodes_have_identical_files_after_trims_with_kills_and_downtime(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, failover=True) as cluster:
        for node in cluster.node.values():
            patch(node, "small_segments", "slow_removal")
        cluster.start_all().wait_voting()
        with Appender(*cluster.urls) as appender:
            wait_until(lambda: len(appender.stored) >= 1000, "the log has many files")
            cluster.stop(S2)
            for victim, other in ((S1, MASTER), (MASTER, S1)):
                wait_until(
                    lambda victim=victim: len(cluster.node[victim].segment_files()) >= 12,
                    "there are files to delete",
                )
                trim_and_kill(cluster, victim, other)
        cluster.start(S2)
        wait_live(cluster, S2)
        health_urls = [f"{url}/health" for url in cluster.urls]
        wait_until(
            lambda: len({call("GET", url).json()["head"] for url in health_urls}) == 1,
            "all nodes have the same head",
            explain=cluster.explain,
        )
        first_id = int(first_file(cluster, MASTER)[:20])
        wait_until(
            lambda: {int(first_file(cluster, node)[:20]) for node in cluster.nodes} == {first_id},
            "all logs begin with the same entry",
            explain=cluster.explain,
        )
        with Client(cluster.urls) as client:
            retained = {entry.id: entry.message for entry in client.read()}
        verify(cluster)
    assert retained == {
        entry_id: text for entry_id, text in appender.stored.items() if entry_id >= first_id
    }
    assert first_id > 1
