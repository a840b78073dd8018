"""`replog status --wait` against real nodes with TLS and tokens."""

import shutil

import pytest

from replog.common.exit_codes import ExitCode
from replog.testing import free_ports
from tests.support.cluster import COMMAND_TIMEOUT_S, clean_environment, replog
from tests.support.joined_cluster import JoinedCluster, JoinedNode
from tests.support.launching import launch
from tests.support.previous_release import MixedCluster


def wait_for(node, *options):
    return replog("status", "--wait", "--config", node.config, *options)


def test_wait_returns_when_a_node_with_a_new_disk_has_the_log_and_votes(tmp_path):
    with JoinedCluster(tmp_path) as cluster:
        with cluster.client() as client:
            last_id = client.append_many(["entry"] * 500).last
        node = cluster.node["c"]
        node.process.kill()
        node.wait_for_exit()
        shutil.rmtree(node.data)
        command, output = ["status", "--wait", "--config", str(node.config)], tmp_path / "output"
        waiting = launch(command, clean_environment(), output)
        assert wait_for(node, "--timeout", "0.5").returncode == ExitCode.NO_NODE_REACHABLE
        assert waiting.poll() is None

        node.start()
        assert waiting.wait(COMMAND_TIMEOUT_S) == 0, output.read_text()
        health = cluster.request("c", "GET", "/health").json()
        members = cluster.request("c", "GET", "/members").json()["nodes"]
        assert health["committed_id"] >= last_id
        assert health["node_id"] in {member["node_id"] for member in members if member["vote"]}


@pytest.mark.slow
def test_wait_fails_for_a_node_that_is_no_member_or_has_lost_the_majority(tmp_path):
    with JoinedCluster(tmp_path) as cluster:
        new = cluster.node["d"] = JoinedNode("d", tmp_path, free_ports(1)[0])
        cluster.join(new, "--new")
        new.start()
        cluster.wait_live("d")
        assert wait_for(new, "--timeout", "0").returncode == ExitCode.ENVIRONMENT
        assert cluster.run("members", "add", new.url).returncode == 0
        assert wait_for(new).returncode == 0

        for name in "abc":
            cluster.node[name].process.kill()
            cluster.node[name].wait_for_exit()
        cluster.wait_ready("d", "/readyz?caught_up=1")
        assert wait_for(new, "--timeout", "0").returncode == ExitCode.ENVIRONMENT


@pytest.mark.slow
@pytest.mark.parametrize("failover", [True, False], ids=["failover", "fixed master"])
def test_wait_covers_all_nodes_of_the_previous_release(tmp_path, failover):
    cluster = MixedCluster(tmp_path, previous=(), failover=failover)
    cluster.previous = set(cluster.nodes)
    with cluster:
        cluster.start_all()
        settings, last = cluster.client_settings, cluster.nodes[-1]
        assert replog("status", "--wait", settings=settings).returncode == 0
        cluster.stop(last)
        stopped = replog("status", "--wait", "--timeout", "0", settings=settings)
        assert stopped.returncode != 0
        assert f"{cluster.url(last)}: it is unreachable" in stopped.stderr
        cluster.start(last)
        assert replog("status", "--wait", settings=settings).returncode == 0
