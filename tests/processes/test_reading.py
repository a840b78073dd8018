"""Reads are identical on every node and after a restart, and abort on corruption."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import httpx2
import pytest

from tests.support.cluster import MASTER, S1, UNUSED_TLS, ProcessCluster, call, wait_live
from tests.support.patched import patch
from tests.support.waiting import DEADLINE_S, wait_until

BATCHES: Final = 6
ENTRIES: Final = 90
"""Entries per batch. One batch fills a segment."""

PARTS: Final = (
    "/logs/1", "/logs/170", f"/logs/{BATCHES * ENTRIES}", "/logs?limit=5",
    "/logs?from=85&limit=20", "/logs?from=350&limit=60", "/logs?from=70&limit=1",
)  # fmt: skip
"""Ranges that never change: within a batch, across batches and across segments."""


def filled(cluster: ProcessCluster) -> list[str]:
    """Fill a cluster with batches; return a time before each of them."""
    for node in cluster.node.values():
        patch(node, "small_segments")
    url = cluster.start_all().url(MASTER)
    moments = []
    for number in range(BATCHES):
        moments.append(datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"))
        time.sleep(0.005)  # times of batches are milliseconds apart
        body = [{"message": f"{number}-{place} " + "lorem " * 300} for place in range(ENTRIES)]
        answer = call("POST", f"{url}/logs?w=all", body=json.dumps(body))
        assert answer.status_code == 200, answer.text
        time.sleep(0.005)
    assert len(cluster.master.segment_files()) > 1
    return moments


def get(url: str, headers: dict[str, str]) -> httpx2.Response:
    with httpx2.Client(timeout=DEADLINE_S, trust_env=False, verify=UNUSED_TLS) as client:
        return client.get(url, headers=headers)


def tags(
    cluster: ProcessCluster,
    node: str,
    accept: str,
    encoding: str,
    contents: dict[tuple[str, str], str],
) -> dict[str, str]:
    """Return the ETag of each range. Check its content against `contents`, or record it."""
    found = {}
    headers = {"Accept": accept, "Accept-Encoding": encoding}
    for part in PARTS:
        answer = get(cluster.url(node) + part, headers)
        assert answer.status_code == 200, answer.text
        text = answer.text
        entries = list(map(json.loads, text.splitlines())) if "jsonl" in accept else answer.json()
        assert entries
        found[part] = answer.headers["etag"]
        assert contents.setdefault((part, accept), text) == text
        again = get(cluster.url(node) + part, {**headers, "If-None-Match": found[part]})
        assert (again.status_code, again.content) == (304, b"")
    return found


def rot_breaks_a_read_off_and_is_repaired(cluster: ProcessCluster) -> None:
    """Check that corruption found while streaming aborts the response instead of shortening it."""
    for node in cluster.nodes:
        cluster.stop(node)  # leaves no peer to repair from
    cluster.start(S1)
    wait_live(cluster, S1)
    path = cluster.node[S1].segment_files()[BATCHES // 2]
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    with pytest.raises(httpx2.RemoteProtocolError):
        get(f"{cluster.url(S1)}/logs", {"Accept-Encoding": "gzip"})
    said = cluster.node[S1].said
    wait_until(lambda: path.name in said(), "the segment is named", explain=said)
    cluster.start(MASTER)

    def is_whole() -> bool:
        try:
            return len(call("GET", f"{cluster.url(S1)}/logs").json()) == BATCHES * ENTRIES
        except httpx2.RemoteProtocolError:
            return False

    wait_until(is_whole, "it is repaired", explain=said)


@pytest.mark.slow
def test_ranges_match_across_nodes_and_restarts_and_corruption_aborts_a_read(
    tmp_path: Path,
) -> None:
    with ProcessCluster(tmp_path) as cluster:
        moments = filled(cluster)
        contents: dict[tuple[str, str], str] = {}
        for accept, encoding in (("application/json", "identity"), ("application/jsonl", "gzip")):
            one = tags(cluster, MASTER, accept, encoding, contents)
            assert len(set(one.values())) == len(one)
            for node in cluster.nodes[1:]:
                assert tags(cluster, node, accept, encoding, contents) == one, node
        one = tags(cluster, S1, "application/json", "identity", contents)
        cluster.stop(S1)
        cluster.start(S1)
        wait_live(cluster, S1)
        # Nothing is verified or cached after the restart. The slow path gives the same result.
        assert tags(cluster, S1, "application/json", "identity", contents) == one
        for node in cluster.nodes:
            for number, moment in enumerate(moments):
                found = call("GET", f"{cluster.url(node)}/logs?since={moment}&limit=1").json()
                assert found[0]["id"] == number * ENTRIES + 1, (node, moment)
        rot_breaks_a_read_off_and_is_repaired(cluster)
