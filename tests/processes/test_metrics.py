"""What a real cluster tells Prometheus."""

from __future__ import annotations

import subprocess
import urllib.request
from collections.abc import Iterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

from replog import Client, ProblemError
from tests.support.cluster import ProcessCluster, call
from tests.support.tools import needs
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("nodes"), secondaries=1) as cluster:
        yield cluster.start_all()


def figures(url: str) -> dict[tuple[str, tuple[str, ...]], float]:
    with urllib.request.urlopen(f"{url}/metrics") as answer:
        assert answer.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
        text = answer.read().decode()
    return {
        (sample.name.removeprefix("replog_"), tuple(sample.labels.values())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def test_metrics_reflect_appends_refusals_and_replication(cluster: ProcessCluster) -> None:
    master, secondary = cluster.urls
    for number in range(10):  # each waits as long as its disks take
        body = f'{{"message":"{number}"}}'
        assert call("POST", f"{master}/logs?w=all", body=body).status_code == 200
    with Client(master) as client:
        try:
            client.append("too late", expect=3)
        except ProblemError as error:
            refused = error.problem.name
    counted = "append_duration_seconds_count", ()
    wait_until(lambda: figures(master)[counted] == 10, "the second is over")
    told = figures(master)
    assert told["is_master", ()] == told["has_master", ()] == told["ready", ()] == 1
    assert told["last_id", ()] == told["committed_id", ()] == 10
    assert told["requests_total", ("ok",)] == 10
    assert told["requests_total", (refused,)] == 1
    assert told["appended_entries_total", ()] == 10
    assert told["appended_bytes_total", ()] == told["log_bytes", ()] > 1000
    assert 0 < told["append_duration_seconds_sum", ()] < 60
    assert told["append_duration_seconds_bucket", ("+Inf",)] == 10
    assert told["sync_duration_seconds_count", ()] >= 10
    assert told["peer_up", (secondary,)] == 1
    assert told["peer_lag_entries", (secondary,)] == 0
    assert told["process_resident_memory_bytes", ()] > 1_000_000
    copy = figures(secondary)
    assert copy["is_master", ()] == 0
    assert copy["has_master", ()] == 1
    assert copy["last_id", ()] == 10


@needs("promtool")
def test_metrics_pass_the_promtool_check(cluster: ProcessCluster) -> None:
    with urllib.request.urlopen(f"{cluster.urls[0]}/metrics") as answer:
        command = ["promtool", "check", "metrics"]
        checked = subprocess.run(command, input=answer.read(), capture_output=True, check=False)
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, b"", b"")
