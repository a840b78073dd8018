"""Nodes that come back with empty volumes start no second log, and the survivor's log is kept."""

import json
import re
import shutil
import signal
from pathlib import Path

import pytest
import yaml

from replog.testing import free_ports
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, wait_live
from tests.support.joined_cluster import JoinedCluster
from tests.support.variants import slow_except
from tests.support.waiting import wait_until


def replace_volumes(cluster, names):
    for name in names:
        cluster.node[name].end(signal.SIGKILL)
    for name in names:
        shutil.rmtree(cluster.node[name].directory)
        cluster.join(cluster.node[name])
        cluster.node[name].start()
    for name in names:
        cluster.wait_live(name)


def readiness(cluster, name):
    """Use the nodes' token, because the other tokens were lost with the volumes."""
    token = json.loads(cluster.secret_file.read_text())["node_token"]
    return cluster.request(name, "GET", "/readyz", token=token)


def follow_doctor(cluster, survivor):
    def find():
        report = cluster.run("doctor", "--json").stdout or "{}"
        findings = json.loads(report).get("findings", ())
        return next((one for one in findings if "--take-over" in one["advice"]), None)

    finding = wait_until(find, "doctor advises a take-over", explain=cluster.explain)
    node = cluster.node[survivor]
    assert finding["url"] == node.url
    node.end(signal.SIGTERM)
    (node.data / re.search(r"empty file named (\S+)", finding["advice"])[1]).touch()
    node.start()
    cluster.wait_healthy()
    for name in cluster.node:
        assert [row["message"] for row in cluster.request(name, "GET", "/logs").json()] == ["kept"]


@pytest.mark.parametrize("failover", slow_except(["new", "off"], "new"))
def test_cluster_on_empty_volumes_begins_a_new_log_only_with_the_marker(tmp_path, failover):
    cluster = JoinedCluster(tmp_path)
    for node in cluster.node.values():
        node.settings["REPLOG_FAILOVER"] = failover
    if failover == "off":  # A fixed master has no voters to wait for.
        cluster.wait_healthy = lambda: cluster.wait_ready("a", "/readyz")
    with cluster:
        assert cluster.run("append", "lost", "-w", "all").returncode == 0
        for node in cluster.node.values():
            node.end(signal.SIGKILL)
        for node in cluster.node.values():
            shutil.rmtree(node.data)
            node.start()
        first, reason = cluster.node["a"], "this cluster has run before, but no node has its log"
        wait_until(lambda: reason in first.output(), "a logs its wait", explain=cluster.explain)
        assert reason in readiness(cluster, "a").text
        assert reason in invoke("doctor", "--config", first.config).stdout
        assert cluster.request("a", "POST", "/logs", body='{"message": "no"}').status_code == 503

        first.end(signal.SIGTERM)
        (first.data / "accept-loss").touch()
        first.start()
        cluster.wait_healthy()
        assert cluster.run("append", "anew").stdout == "1\n"


@pytest.mark.slow
def test_first_node_and_another_wait_for_the_survivor(tmp_path):
    with JoinedCluster(tmp_path) as cluster:
        assert cluster.run("append", "kept", "-w", "all").returncode == 0
        first, survivor = cluster.node["a"], cluster.node["c"]
        survivor.end(signal.SIGKILL)
        replace_volumes(cluster, "ab")
        reason = f"waiting for {survivor.url} to respond"
        wait_until(lambda: reason in first.output(), "a logs its wait", explain=cluster.explain)
        wait_until(lambda: reason in readiness(cluster, "a").text, "/readyz names the survivor")
        wait_until(
            lambda: reason in invoke("doctor", "--config", first.config).stdout,
            "doctor names the survivor",
        )
        assert [readiness(cluster, name).status_code for name in "ab"] == [503, 503]
        survivor.start()
        follow_doctor(cluster, "c")


@pytest.mark.slow
def test_doctor_finds_the_survivor_although_the_new_nodes_copied_its_log(tmp_path):
    cluster = JoinedCluster(tmp_path)
    master = cluster.node["a"]
    master.settings["REPLOG_ELECTION_TIMEOUT"] = "60"  # It leads until the others are back.
    with cluster:
        assert cluster.run("append", "kept", "-w", "all").returncode == 0
        replace_volumes(cluster, "bc")
        wait_until(
            lambda: all(
                cluster.request(name, "GET", "/health").json().get("last_id") for name in "bc"
            ),
            "the new nodes have copied the log",
            explain=cluster.explain,
        )
        # Without a majority, the master cannot confirm that they have all of it.
        assert cluster.request("b", "GET", "/logs").status_code == 503
        master.end(signal.SIGKILL)
        master.start()
        follow_doctor(cluster, "a")


@pytest.mark.slow
def test_doctor_on_an_empty_first_node_points_to_a_survivor_behind_a_published_port(tmp_path):
    """As in a container, where the other nodes' client URLs do not work."""
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all()
        cluster.wait_voting()
        for name in cluster.nodes:
            cluster.kill(name)
        for name in (MASTER, S1):
            cluster.empty(name)
        url, [closed_port] = cluster.url(S2), free_ports(1)
        client_url = f"http://127.0.0.1:{closed_port}"
        cluster.node[S2].start("--peer-url", url, "--advertise-url", client_url)
        wait_live(cluster, S2)
        for name in (MASTER, S1):
            cluster.start(name)
        for asked, advice in ((cluster.url(MASTER), f"doctor --url {url}"), (url, "--take-over")):
            wait_until(
                lambda url=asked, text=advice: text in invoke("doctor", "--url", url).output,
                f"doctor advises {advice}",
                explain=lambda url=asked: invoke("doctor", "--url", url).output,
            )


@pytest.mark.slow
def test_two_empty_nodes_with_default_settings_wait_for_the_third(tmp_path):
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start(S1)
        cluster.start(MASTER)
        wait_until(
            lambda: "only once all of the 3 nodes" in cluster.master.output(),
            "the first node says that it needs the third",
            explain=cluster.explain,
        )
        assert cluster.request(MASTER, "POST", "/logs", '{"message": "a"}').status_code == 503
        cluster.start(S2)
        cluster.wait_voting()
        assert invoke("append", "first", "--url", cluster.url(MASTER)).exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize("lost", [(MASTER,), (MASTER, S1)], ids=["one", "two"])
def test_fixed_master_without_a_log_waits_for_all_secondaries(tmp_path, lost):
    with ProcessCluster(tmp_path, master_options=["--bootstrap-quorum", "all"]) as cluster:
        cluster.start_all()
        assert invoke("append", "kept", "--url", cluster.url(MASTER)).exit_code == 0
        for name in cluster.nodes:
            cluster.kill(name)
        for name in lost:
            cluster.empty(name)
            cluster.start(name)
            wait_live(cluster, name)
        refusal = cluster.request(MASTER, "POST", "/logs", '{"message": "second log", "w": 1}')
        assert (refusal.status_code, cluster.url(S2) in refusal.text) == (503, True)
        for path in ("/logs", "/readyz"):
            assert cluster.request(MASTER, "GET", path).status_code == 503
        wait_until(
            lambda: cluster.url(S2) in cluster.master.output().partition("is waiting for")[2],
            "the master logs which node it needs",
            explain=cluster.explain,
        )
        cluster.start(S2)
        wait_until(
            lambda: "replog restore" in invoke("doctor", "--url", cluster.url(MASTER)).stdout,
            "doctor advises a restore from the survivor",
            explain=cluster.explain,
        )


def test_compose_without_tls_requires_all_nodes_for_a_new_log():
    compose = yaml.safe_load((Path(__file__).parents[2] / "compose.yaml").read_text())
    environment = compose["services"]["master"]["environment"]
    assert environment["REPLOG_BOOTSTRAP_QUORUM"] == "${BOOTSTRAP_QUORUM:-all}"
