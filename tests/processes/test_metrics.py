"""The Prometheus metrics of a real cluster."""

from __future__ import annotations

import re
import subprocess
import urllib.request
from collections.abc import Iterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

from replog import Client, ProblemError
from tests.support.cluster import ProcessCluster, call
from tests.support.joined_cluster import JoinedCluster
from tests.support.launching import ROOT
from tests.support.tools import needs
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("nodes"), secondaries=1) as cluster:
        yield cluster.start_all()


def scrape(url: str) -> dict[tuple[str, tuple[str, ...]], float]:
    with urllib.request.urlopen(f"{url}/metrics") as response:
        assert response.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
        text = response.read().decode()
    return {
        (sample.name.removeprefix("replog_"), tuple(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_metrics_reflect_appends_refusals_and_replication(cluster: ProcessCluster) -> None:
    master, secondary = cluster.urls
    for number in range(10):  # no timeout, so a slow disk cannot fail the test
        body = f'{{"message":"{number}"}}'
        assert call("POST", f"{master}/logs?w=all", body=body).status_code == 200
    with Client(master) as client:
        try:
            client.append("too late", expect=3)
        except ProblemError as error:
            refused = error.problem.name
    count_key = "append_duration_seconds_count", ()
    wait_until(lambda: scrape(master)[count_key] == 10, "all appends are counted")
    of_master = scrape(master)
    assert of_master["is_master", ()] == of_master["has_master", ()] == of_master["ready", ()] == 1
    assert of_master["last_id", ()] == of_master["committed_id", ()] == 10
    assert of_master["requests_total", ("ok",)] == 10
    assert of_master["requests_total", (refused,)] == 1
    assert of_master["appended_entries_total", ()] == 10
    assert of_master["appended_bytes_total", ()] == of_master["log_bytes", ()] > 1000
    assert 0 < of_master["append_duration_seconds_sum", ()] < 60
    assert of_master["append_duration_seconds_bucket", ("+Inf",)] == 10
    assert of_master["sync_duration_seconds_count", ()] >= 10
    assert of_master["peer_up", (secondary,)] == 1
    assert of_master["peer_lag_entries", (secondary,)] == 0
    assert of_master["process_resident_memory_bytes", ()] > 1_000_000
    of_secondary = scrape(secondary)
    assert of_secondary["is_master", ()] == 0
    assert of_secondary["has_master", ()] == 1
    assert of_secondary["last_id", ()] == 10


def test_deployed_node_exports_every_metric_of_the_alerts_and_the_dashboard(tmp_path) -> None:
    name = re.compile(r"\breplog_(?!backup_|notary_|outbox_)\w+")  # Commands export those.
    with JoinedCluster(tmp_path) as cluster:
        exported = "".join(cluster.request(node, "GET", "/metrics").text for node in cluster.nodes)
    for file in ("alerts.yaml", "dashboard.json"):
        used = set(name.findall((ROOT / "src/replog/deploy" / file).read_text()))
        assert used
        assert used - set(name.findall(exported)) == set(), file


@needs("promtool")
def test_metrics_pass_the_promtool_check(cluster: ProcessCluster) -> None:
    with urllib.request.urlopen(f"{cluster.urls[0]}/metrics") as response:
        command = ["promtool", "check", "metrics"]
        checked = subprocess.run(command, input=response.read(), capture_output=True, check=False)
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, b"", b"")
