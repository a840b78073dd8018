"""Recoveries during which a node is missing, or still has its old log."""

import pytest

from tests.support.cluster import MASTER, S1, S2, ProcessCluster, replog, wait_live
from tests.support.previous_release import extract_previous_release
from tests.support.scenarios import append, messages
from tests.support.variants import repeat
from tests.support.waiting import wait_until


def health(cluster, node):
    wait_live(cluster, node)
    return cluster.request(node, "GET", "/health").json()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("failover", "is_previous"),
    [
        pytest.param(True, False, id="failover"),
        repeat(False, False, name="fixed-master"),
        repeat(True, True, name="previous-release"),
    ],
)
def test_restored_cluster_works_once_the_old_log_is_gone(tmp_path, failover, is_previous):
    with ProcessCluster(tmp_path, failover=failover) as cluster:
        if is_previous:
            cluster.node[S2].source = extract_previous_release()
        cluster.start_all()
        append(cluster, "kept", w="all")
        assert replog("backup", tmp_path / "backup", "--url", cluster.url(MASTER)).returncode == 0
        append(cluster, "undone", w="all")
        if failover:
            cluster.wait_voting()
            for node in (S2, S1):  # The old log's epoch passes the one that the restore opens.
                done = replog("members", "lead", cluster.url(node), "--url", cluster.url(MASTER))
                assert done.returncode == 0, done.stderr
        for node in (MASTER, S1):
            cluster.kill(node)
            cluster.empty(node)
        assert replog("restore", "--from", tmp_path / "backup", cluster.master.data).returncode == 0
        cluster.start(MASTER)
        wait_until(lambda: health(cluster, MASTER)["status"] == "log-found-elsewhere", "it waits")
        cluster.start(S1)
        wait_until(lambda: health(cluster, S1)["last_id"] == 1, "the new log is copied")
        wait_until((cluster.node[S2].data / "diverged").exists, "the old node knows")
        assert cluster.request(S2, "GET", "/readyz").status_code == 503
        report = replog("doctor", "--url", cluster.url(MASTER)).stdout
        assert f"✗ {cluster.url(S2)}: another log" in report
        cluster.stop(S2)
        cluster.empty(S2)
        cluster.start(S2)
        cluster.wait_ready(MASTER)
        append(cluster, "new", w="all")
        assert messages(cluster, MASTER) == ["kept", "new"]


def test_take_over_before_the_first_membership_keeps_failover_and_the_latest_log(tmp_path):
    with ProcessCluster(tmp_path, secondaries=3, failover=True) as cluster:
        cluster.master.options += ("--bootstrap-quorum", "majority")
        for node in (S1, S2, MASTER):  # The fourth node never starts.
            cluster.start(node)
        cluster.wait_ready(MASTER)
        append(cluster, "one", w=3)
        listed = cluster.request(MASTER, "GET", "/members").json()
        assert listed["number"] is None
        cluster.stop(S2)
        append(cluster, "two", w=2)
        cluster.kill(MASTER)

        behind = cluster.node[S2]
        behind.start("--role", "master", "--take-over")
        assert behind.wait_for_exit() == 1
        assert f"{cluster.url(S1)} is running and has a more up-to-date log" in behind.output()

        cluster.start(S2)
        cluster.stop(S1)
        cluster.node[S1].start("--role", "master", "--take-over", "--secondary", behind.url)
        cluster.wait_voting(S1, S2)
        cluster.stop(S1)
        cluster.start(S1)
        assert messages(cluster, cluster.wait_for_master()) == ["one", "two"]
