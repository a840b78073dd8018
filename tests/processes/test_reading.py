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

RANGES: Final = (
    "/logs/1", "/logs/170", f"/logs/{BATCHES * ENTRIES}", "/logs?limit=5",
    "/logs?from=85&limit=20", "/logs?from=350&limit=60", "/logs?from=70&limit=1",
)  # fmt: skip
"""Ranges that never change: within a batch, across batches and across segments."""


def start_and_fill(cluster: ProcessCluster) -> list[str]:
    """Start the cluster and append the batches. Return a timestamp from just before each batch."""
    for node in cluster.node.values():
        patch(node, "small_segments")
    url = cluster.start_all().url(MASTER)
    timestamps = []
    for number in range(BATCHES):
        timestamps.append(
            datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        )
        time.sleep(0.005)  # batch times have a resolution of one millisecond
        body = [{"message": f"{number}-{index} " + "lorem " * 300} for index in range(ENTRIES)]
        response = call("POST", f"{url}/logs?w=all", body=json.dumps(body))
        assert response.status_code == 200, response.text
        time.sleep(0.005)
    assert len(cluster.master.segment_files()) > 1
    return timestamps


def get(url: str, headers: dict[str, str]) -> httpx2.Response:
    with httpx2.Client(timeout=DEADLINE_S, trust_env=False, verify=UNUSED_TLS) as client:
        return client.get(url, headers=headers)


def etags(
    cluster: ProcessCluster,
    node: str,
    accept: str,
    encoding: str,
    contents: dict[tuple[str, str], str],
) -> dict[str, str]:
    """Return the ETag of each range. Check its content against `contents`, or record it."""
    by_range = {}
    headers = {"Accept": accept, "Accept-Encoding": encoding}
    for path in RANGES:
        response = get(cluster.url(node) + path, headers)
        assert response.status_code == 200, response.text
        text = response.text
        entries = list(map(json.loads, text.splitlines())) if "jsonl" in accept else response.json()
        assert entries
        by_range[path] = response.headers["etag"]
        assert contents.setdefault((path, accept), text) == text
        conditional = get(cluster.url(node) + path, {**headers, "If-None-Match": by_range[path]})
        assert (conditional.status_code, conditional.content) == (304, b"")
    return by_range


def check_corruption_aborts_a_read_and_is_repaired(cluster: ProcessCluster) -> None:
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
    output = cluster.node[S1].output
    wait_until(lambda: path.name in output(), "the segment is named", explain=output)
    cluster.start(MASTER)

    def is_repaired() -> bool:
        try:
            return len(call("GET", f"{cluster.url(S1)}/logs").json()) == BATCHES * ENTRIES
        except httpx2.RemoteProtocolError:
            return False

    wait_until(is_repaired, "the segment is repaired", explain=output)


@pytest.mark.slow
def test_ranges_match_across_nodes_and_restarts_and_corruption_aborts_a_read(
    tmp_path: Path,
) -> None:
    with ProcessCluster(tmp_path) as cluster:
        timestamps = start_and_fill(cluster)
        contents: dict[tuple[str, str], str] = {}
        for accept, encoding in (("application/json", "identity"), ("application/jsonl", "gzip")):
            expected = etags(cluster, MASTER, accept, encoding, contents)
            assert len(set(expected.values())) == len(expected)
            for node in cluster.nodes[1:]:
                assert etags(cluster, node, accept, encoding, contents) == expected, node
        expected = etags(cluster, S1, "application/json", "identity", contents)
        cluster.stop(S1)
        cluster.start(S1)
        wait_live(cluster, S1)
        # Nothing is verified or cached after the restart. The slow path gives the same result.
        assert etags(cluster, S1, "application/json", "identity", contents) == expected
        for node in cluster.nodes:
            for number, timestamp in enumerate(timestamps):
                entries = call("GET", f"{cluster.url(node)}/logs?since={timestamp}&limit=1").json()
                assert entries[0]["id"] == number * ENTRIES + 1, (node, timestamp)
        check_corruption_aborts_a_read_and_is_repaired(cluster)
