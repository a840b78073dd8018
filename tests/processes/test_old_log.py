"""Clusters serve and extend a log that is three years old."""

import json
from dataclasses import asdict
from functools import partial

import pytest

from tests.support.cluster import MASTER, ProcessCluster, responds, verify
from tests.support.joined_cluster import JoinedCluster
from tests.support.old_log import OldLog
from tests.support.patched import patch
from tests.support.waiting import wait_until


def assert_serves_and_extends(request, log):
    wait_until(lambda: request("GET", "/topics?limit=1").is_success, "the topics are indexed")
    old = log.entry(18)
    served = request("GET", f"/logs?topic={old.topic}&with=all").json()
    fields = ("id", "message", "topic", "by", "time")
    assert [[entry[name] for name in fields] for entry in served] == [
        [asdict(entry)[name] for name in fields] for entry in log if entry.topic == old.topic
    ]
    resent = json.dumps({"message": old.message, "key": old.key, "topic": old.topic})
    assert request("POST", "/logs", body=resent).json()["log"]["id"] == old.id
    new = request("POST", "/logs", body='{"message":"new","w":"all"}')
    assert new.json()["log"]["id"] == log.entries + 1


@pytest.mark.slow
def test_deployed_cluster_serves_and_extends_an_old_log(tmp_path):
    log = OldLog()
    with JoinedCluster(tmp_path) as cluster:
        log.install(cluster.node.values())
        cluster.wait_healthy()
        assert len(cluster.node["b"].segment_files()) == log.segments
        assert_serves_and_extends(partial(cluster.request, "b"), log)


@pytest.mark.slow
def test_node_has_not_caught_up_until_it_has_rebuilt_its_topic_index(tmp_path):
    def probe():
        return cluster.request("b", "GET", "/readyz?caught_up=1")

    log, hold_file = OldLog(entries=300, segments=10, users=20), tmp_path / "hold"
    with JoinedCluster(tmp_path) as cluster:
        hold_file.touch()
        patch(cluster.node["b"], "held_topic_index", HOLD_FILE=str(hold_file))
        log.install(cluster.node.values())
        wait_until(lambda: responds(f"{cluster.node['b'].url}/readyz", tls=cluster.tls), "ready")
        wait_until(lambda: "topic index" in probe().text, "the probe names the index")
        assert probe().status_code == 503
        wait_until(lambda: "topic index" in cluster.node["b"].output(), "b logs the rebuild")

        hold_file.unlink()
        wait_until(lambda: probe().is_success, "the node has caught up")
        assert cluster.request("b", "GET", "/logs?topic=order-*").status_code == 200


def test_fixed_master_serves_and_extends_an_old_log(tmp_path):
    log = OldLog(entries=300, segments=10, users=20)
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        log.write(*(node.data for node in cluster.node.values()))
        patch(cluster.master, "frequent_retention")
        last_segment = cluster.master.segment_files()[-1]
        cluster.start_all()
        wait_until(lambda: b'"seal":true' in last_segment.read_bytes(), "the segment is sealed")
        assert_serves_and_extends(partial(cluster.request, MASTER), log)
        verify(cluster)
