"""Mirroring a log that has many segments, and a log whose oldest segments were trimmed."""

import re
import signal

import pytest

import replog as client_of_replog
from replog.testing import free_ports
from tests.support.cluster import MASTER, ProcessCluster, call, replog
from tests.support.patched import patch
from tests.support.quiet_log import append_and_trim, seal_early
from tests.support.tools import needs
from tests.tools.mirror.nats_servers import STREAM

pytestmark = needs("nats-server")

PADDING = "x" * 1000


@pytest.fixture
def cluster(tmp_path):
    """A cluster whose segment files are small."""
    with ProcessCluster(tmp_path, secondaries=1) as started:
        for node in started.node.values():
            patch(node, "small_segments")
        yield started.start_all()


def test_mirror_continues_across_segments_and_stops_at_a_trimmed_gap(cluster, server, mirror):
    with client_of_replog.Client(cluster.urls) as client:

        def append(start, stop):
            for first in range(start, stop, 50):
                client.append_many([f"{number} {PADDING}" for number in range(first, first + 50)])

        append(1, 501)
        mirror.start()
        server.wait_for(500, mirror.output)
        mirror.end()
        mirror.start()
        append(501, 1001)
        server.wait_for(1000, mirror.output)
        mirror.end()
        assert len(cluster.master.segment_files()) > 4
        expected = [(number, f"{number} {PADDING}") for number in range(1, 1001)]
        assert [(item.id, item.message) for item in server.stored()] == expected
        append(1001, 2001)
    trimmed = replog("trim", "--to", "1900", "--yes", "--url", cluster.url(MASTER))
    assert trimmed.returncode == 0, trimmed.stderr
    first = int(cluster.master.segment_files()[0].name[:20])
    assert first > 1001
    mirror.start()
    assert mirror.wait() == 1
    assert f"starts at entry {first}" in mirror.output()
    mirror.target += "-new"
    [port] = free_ports(1)
    mirror.start("--metrics-port", str(port))
    mirror.wait_for_output("caught up: the stream has entry 2000")
    metrics = call("GET", f"http://127.0.0.1:{port}/metrics").text
    gauges = re.findall(r"^replog_mirror_(\w+) (\d+)", metrics, re.MULTILINE)
    assert {("last_id", "2000"), ("committed_id", "2000"), ("lag_entries", "0")} <= set(gauges)
    assert [item.id for item in server.stored(f"{STREAM}-new")] == list(range(first, 2001))


@pytest.mark.slow
@pytest.mark.parametrize("loses_tail", [False, True])
def test_running_mirror_continues_if_only_empty_batches_were_trimmed(
    cluster, server, mirror, *, loses_tail
):
    for node in cluster.nodes:
        cluster.stop(node)
    seal_early(cluster).start_all()
    with client_of_replog.Client(cluster.urls) as client:
        client.append("one")
    mirror.start()
    mirror.wait_for_output("caught up: the stream has entry 1")
    mirror.send(signal.SIGSTOP)
    append_and_trim(cluster, MASTER, "two")
    if loses_tail:
        for node in cluster.nodes:
            cluster.stop(node)
            (cluster.node[node].data / "index/trimmed-tail").unlink(missing_ok=True)
        cluster.start_all()
    mirror.send(signal.SIGCONT)
    server.wait_for(2, mirror.output)
    assert [item.message for item in server.stored()] == ["one", "two"]
