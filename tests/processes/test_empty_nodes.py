"""A node that does not have the log is not ready, and does not present the log as empty."""

import pytest

import replog
from tests.support import scenarios
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, wait_live

READS = (
    *("/logs", "/logs?last=0", "/logs/1", "/logs?topic=orders", "/logs?contains=paid"),
    *("/logs/stream", "/topics", "/segments", "/consumers", "/consumers/billing"),
)


@pytest.mark.slow
@pytest.mark.parametrize("failover", [True, False])
def test_empty_replacement_refuses_reads_until_it_has_the_log(tmp_path, failover):
    with ProcessCluster(tmp_path, failover=failover) as cluster:
        cluster.start_all()
        assert [scenarios.messages(cluster, node) for node in cluster.nodes] == [[], [], []]
        scenarios.append(cluster, "paid", w="all")
        scenarios.wait_equal(cluster)
        for node in cluster.nodes:
            cluster.kill(node)
        cluster.empty(S1)
        for node in (S1, S2):
            cluster.start(node)
        for node in (S1, S2):
            wait_live(cluster, node)

        for path in ("/readyz", *READS, *(["/members"] if failover else [])):
            response = cluster.request(S1, "GET", path)
            assert response.status_code == 503, path
            assert response.json()["type"] == "/problems/not-ready", path
        assert scenarios.is_ready(cluster, S2)
        with replog.Client([cluster.url(S1), cluster.url(S2)]) as client:
            assert [entry.message for entry in client.read(level="committed")] == ["paid"]

        cluster.start(MASTER)
        cluster.wait_ready(S1)
        assert scenarios.messages(cluster, S1) == ["paid"]


def test_empty_fixed_master_refuses_reads_while_a_secondary_has_the_log(tmp_path):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        cluster.start_all()
        scenarios.append(cluster, "paid", w="all")
        cluster.kill(MASTER)
        cluster.empty(MASTER)
        cluster.start(MASTER)
        wait_live(cluster, MASTER)
        assert cluster.request(MASTER, "GET", "/logs").status_code == 503


def test_secondary_without_a_commit_index_keeps_its_entries_and_waits_for_a_master(tmp_path):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        cluster.start_all()
        marks = cluster.node[S1].data / "marks"
        marks_without_commit = marks.read_bytes()
        scenarios.append(cluster, "paid", w="all")
        for node in cluster.nodes:
            cluster.kill(node)
        marks.write_bytes(marks_without_commit)
        cluster.start(S1)
        wait_live(cluster, S1)

        health = cluster.request(S1, "GET", "/health").json()
        assert (health["last_id"], health["committed_id"]) == (1, 0)
        for path in ("/readyz", "/logs"):
            response = cluster.request(S1, "GET", path)
            assert response.status_code == 503, path
            assert "this node has entries" in response.text, path

        cluster.start(MASTER)
        cluster.wait_ready(MASTER)
        scenarios.wait_equal(cluster)
        cluster.wait_ready(S1)
        assert scenarios.messages(cluster, S1) == ["paid"]
