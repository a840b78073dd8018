"""A new cluster can fail over as soon as `LocalCluster` has started it, on any build of Python."""

import http.client
import json
import subprocess
import sys
from contextlib import closing

import pytest

from replog import Client, __version__
from replog.testing import LocalCluster, free_ports
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, call, clean_environment, responds
from tests.support.waiting import wait_until


def get(url, path, **headers):
    with closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=10)) as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, json.load(response)


def test_a_new_cluster_survives_the_immediate_loss_of_its_master(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(
        "import socket\nvars(socket).pop('TCP_NOTSENT_LOWAT', None)\n"  # as in conda-forge's Python
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with LocalCluster(failover=True) as cluster, Client(cluster.urls) as client:
        first = client.append("before")
        cluster.kill("master")
        assert client.append("after").id == first.id + 1


@pytest.mark.slow
def test_a_cluster_started_with_failover_new_has_all_its_voters():
    with LocalCluster(master_options=["--failover", "new"]) as cluster:
        assert [get(url, "/health")[1]["voting"]["voters"] for url in cluster.urls] == [3, 3, 3]


@pytest.mark.slow
def test_caught_up_probe_waits_for_failover_and_then_survives_the_loss_of_a_majority(tmp_path):
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.master.options += ("--bootstrap-quorum", "majority")

        def probe(node):
            return f"{cluster.url(node)}/readyz?caught_up=1"

        def lacks_only_failover(node):
            reasons = call("GET", probe(node)).json()["reasons"]
            return len(reasons) == 1 and reasons[0].startswith("failover is not active")

        cluster.start(S1)
        cluster.start(MASTER)
        wait_until(lambda: responds(f"{cluster.url(MASTER)}/readyz"), "the master accepts appends")
        wait_until(lambda: all(map(lacks_only_failover, (MASTER, S1))), "both have caught up")
        cluster.start(S2)
        wait_until(lambda: responds(probe(S1)), "failover works", explain=cluster.explain)
        cluster.kill(MASTER)
        assert cluster.current_master() in {S1, S2}
        cluster.kill(S2)
        wait_until(
            lambda: get(cluster.url(S1), "/health")[1]["status"] == "no-master", "S1 is alone"
        )
        assert responds(probe(S1))


def test_failover_requires_two_secondaries():
    with pytest.raises(ValueError, match="2 secondaries"):
        LocalCluster(1, failover=True)


@pytest.mark.slow
def test_health_reports_version_settings_and_a_rejected_token_file(tmp_path):
    tokens = tmp_path / "tokens"
    token = "replog_" + "a" * 43
    tokens.write_text(f"nodes node {token}\n")
    with LocalCluster(0, master_options=["--tokens", str(tokens), "--keep-age", "1h"]) as cluster:

        def health():
            return get(cluster.urls[0], "/health", Authorization=f"Bearer {token}")[1]

        assert (health()["version"], health()["settings"]["keep_age"]) == (__version__, "3600")
        assert health()["tokens_error"] is None
        tokens.write_text("nonsense\n")
        wait_until(lambda: health()["tokens_error"], "the node rejects the file")


@pytest.mark.slow
def test_a_node_that_cannot_open_its_directory_logs_only_json(tmp_path):
    (tmp_path / "file").touch()
    command = [sys.executable, "-m", "replog", "serve", "--role", "master", "--log-format", "json"]
    command += ["--port", str(free_ports(1)[0]), "--data-dir", str(tmp_path / "file")]
    done = subprocess.run(
        command, capture_output=True, text=True, env=clean_environment(), timeout=60, check=False
    )
    records = [json.loads(line) for line in done.stderr.splitlines()]
    assert (done.returncode, records[-1]["level"]) == (1, "error")
