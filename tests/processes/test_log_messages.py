"""The log lines that operators see for links, rejoins, health, truncation and refusals."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support import scenarios
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, call, wait_live
from tests.support.waiting import wait_until

JSON_LINES = ("--log-format", "json")


def log_records(cluster: ProcessCluster, node: str) -> list[tuple[str, str]]:
    """Return the level and text of each log line of the node, across all of its runs."""
    lines = [json.loads(line) for line in cluster.node[node].output().splitlines()]
    return [(line["level"], line["message"]) for line in lines]


def wait_logged(
    cluster: ProcessCluster, node: str, level: str, prefix: str, *, times: int = 1
) -> str:
    """Wait for `times` log lines with this level and prefix, and return the last."""

    def matching() -> list[str]:
        lines = log_records(cluster, node)
        return [
            text
            for record_level, text in lines
            if record_level == level and text.startswith(prefix)
        ]

    wait_until(lambda: len(matching()) >= times, f"{node} logs {prefix!r}", explain=cluster.explain)
    return matching()[-1]


def json_cluster(directory: Path, *master_options: str) -> ProcessCluster:
    return ProcessCluster(
        directory,
        master_options=(*JSON_LINES, *master_options),
        secondary_options={S1: JSON_LINES, S2: JSON_LINES},
    )


@pytest.mark.slow
def test_link_and_health_changes_are_logged_on_both_sides(tmp_path: Path) -> None:
    with json_cluster(tmp_path) as cluster:
        url, s2_url = cluster.url(MASTER), cluster.url(S2)
        for node in (S1, MASTER):
            cluster.start(node)
            wait_live(cluster, node)
        message = wait_logged(cluster, MASTER, "info", f"cannot reach {s2_url}: ")
        assert message.endswith("; retrying")
        scenarios.append(cluster, "one", w=2)
        wait_logged(cluster, MASTER, "warning", f"{s2_url} is unreachable")
        cluster.start(S2)
        scenarios.append(cluster, "two", w="all")
        wait_logged(cluster, MASTER, "info", f"{s2_url} rejoined from entry 0")
        wait_logged(cluster, MASTER, "info", f"{s2_url} is reachable again")
        wait_logged(cluster, S2, "info", f"following master {url} in epoch 1")
        cluster.kill(S2)
        wait_logged(cluster, MASTER, "warning", f"the connection to {s2_url} was lost: ")
        wait_logged(cluster, MASTER, "info", f"{s2_url} may be unreachable")
        scenarios.append(cluster, "three", w=2)
        cluster.start(S2)
        wait_logged(cluster, MASTER, "info", f"{s2_url} rejoined from entry 2")
        wait_logged(cluster, MASTER, "info", f"{s2_url} is reachable again", times=2)
        cluster.kill(MASTER)
        wait_logged(cluster, S1, "warning", f"the connection to master {url} was closed: ")
        cluster.start(MASTER)
        wait_logged(cluster, S1, "info", f"following master {url} in epoch 2")
        wait_logged(cluster, MASTER, "info", "this master started epoch 2")
        wait_logged(cluster, MASTER, "info", "this master is ready to serve; the last entry is 3")


REFUSED = (
    (MASTER, "", '{"message":', 400, "not JSON"),
    (MASTER, "?q=1", '{"message":"x"}', 400, '"q" is unknown'),
    (MASTER, "?w=9", '{"message":"x"}', 400, "the cluster has 3 nodes"),
    (MASTER, "", '{"message":"123456"}', 413, "limit"),
    (MASTER, "", '[{"message":"1"},{"message":"2","key":2}]', 400, '"key" is a number'),
    (S1, "", '{"message":"x"}', 405, "This node is a secondary"),
)
"""The node, query and body of a request, its status, and the expected log text."""


def refusals(cluster: ProcessCluster, node: str) -> list[tuple[str, str]]:
    records = log_records(cluster, node)
    return [line for line in records if line[1].startswith("append refused with")]


@pytest.mark.slow
def test_lost_quorum_refused_appends_and_truncation_are_logged(tmp_path: Path) -> None:
    with json_cluster(tmp_path, "--quorum", "majority", "--message-bytes-max", "5") as cluster:
        cluster.start(MASTER)
        wait_live(cluster, MASTER)
        message = wait_logged(cluster, MASTER, "warning", "read-only: ")
        assert "1 of 3 nodes are reachable, 2 are required" in message
        response = scenarios.try_append(cluster, "x", w=1)
        assert response.status_code == 503, response.text
        assert "2 are required" in wait_logged(cluster, MASTER, "warning", "append refused: ")
        cluster.start(S1)
        wait_logged(cluster, MASTER, "info", "appends are accepted again")
        assert scenarios.append(cluster, "y", w=2) == 1

        for node, query, body, status, reason in REFUSED:
            before = len(refusals(cluster, node))
            response = call("POST", f"{cluster.url(node)}/logs{query}", body=body)
            assert response.status_code == status, response.text
            wait_until(
                lambda: len(refusals(cluster, node)) > before,  # noqa: B023
                f"the refusal of {body} is logged",
                explain=cluster.explain,
            )
            [(level, text)] = refusals(cluster, node)[before:]
            assert level == ("info" if status == 405 else "warning"), "a client follows a 405"
            assert reason in text
            assert scenarios.messages(cluster, node) == ["y"]

        cluster.kill(S1)
        wait_logged(cluster, MASTER, "warning", "read-only: ", times=2)
        cluster.stop(MASTER)
        [segment] = cluster.master.segment_files()
        with segment.open("ab") as stream:
            stream.write(b'{"id":2,"message":"torn')
        cluster.start(MASTER)
        cluster.start(S1)
        message = wait_logged(cluster, MASTER, "warning", "truncated the log (")
        [quarantined] = (cluster.master.data / "quarantine").iterdir()
        assert message.endswith(f": {quarantined}")
        assert quarantined.read_bytes() == b'{"id":2,"message":"torn'
        wait_until(lambda: scenarios.is_ready(cluster, MASTER), "ready", explain=cluster.explain)
        assert scenarios.append(cluster, "two", w=2) == 2
