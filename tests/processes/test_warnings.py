"""Real failures are logged as warnings, although planned restarts are not."""

import pytest

from replog import Client
from tests.support.cluster import MASTER, S1, ProcessCluster, replog
from tests.support.slow_disk import SlowDisk
from tests.support.waiting import wait_until


def warnings(cluster, node, text):
    lines = cluster.node[node].output().splitlines()
    return [line for line in lines if " WARNING " in line and text in line]


@pytest.mark.parametrize(
    ("restarted", "observer"), [(S1, MASTER), pytest.param(MASTER, S1, marks=pytest.mark.slow)]
)
def test_peer_warns_about_each_crash_but_not_about_a_planned_restart(tmp_path, restarted, observer):
    with (
        ProcessCluster(tmp_path, secondaries=1) as cluster,
        Client(cluster.start_all().urls) as client,
    ):
        for end, count in ((cluster.stop, 0), (cluster.kill, 1), (cluster.kill, 2)):
            end(restarted)
            cluster.start(restarted)
            cluster.wait_ready(restarted)
            client.append("on both nodes", w="all")
            assert len(warnings(cluster, observer, "the connection to")) == count


@pytest.mark.slow
def test_removal_of_a_member_is_not_logged_as_a_crash(tmp_path):
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        master = cluster.current_master()
        removed = next(node for node in cluster.nodes if node != master)
        start = len(cluster.node[removed].output())
        done = replog("members", "remove", cluster.url(removed), "--url", cluster.url(master))
        assert done.returncode == 0, done.stderr
        text = "the connection to master"
        wait_until(lambda: text in cluster.node[removed].output()[start:], "the link ends")
        assert warnings(cluster, removed, text) == []


def test_master_warns_when_its_slow_disk_refuses_an_append(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        disk = SlowDisk(cluster.master, tmp_path / "slow")
        cluster.start_all()
        disk.hold()

        def is_refused():
            response = cluster.request(MASTER, "POST", "/logs?timeout=0.1", '{"message":"x"}')
            return response.status_code == 503

        wait_until(is_refused, "an append waits behind the blocked sync")
        disk.release()
        wait_until(lambda: warnings(cluster, MASTER, "disk is still writing"), "the master warns")
