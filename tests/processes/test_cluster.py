"""Three real nodes give the same response to `GET /cluster`, even when one is slow or down."""

from __future__ import annotations

from pathlib import Path

import httpx2
import pytest

from replog.testing import free_ports
from tests.support import scenarios
from tests.support.cluster import MASTER, S1, S2, UNUSED_TLS, ProcessCluster, call, wait_live
from tests.support.waiting import DEADLINE_S, wait_until

Row = dict[str, object]

VARYING_FIELDS = {"self", "heard_ms_ago", "late_ms", "storage"}
"""Fields that vary over time or between nodes."""


def cluster_view(cluster: ProcessCluster, node: str, query: str = "") -> dict[str, list[Row]]:
    response = call("GET", f"{cluster.url(node)}/cluster{query}")
    assert response.status_code == 200, response.text
    view: dict[str, list[Row]] = response.json()
    return view


def row(cluster: ProcessCluster, node: str, via: str = MASTER) -> Row:
    """Return the row for `node` in the cluster view of the node `via`."""
    index = cluster.nodes.index(node)
    return cluster_view(cluster, via)["nodes"][index]


def events(cluster: ProcessCluster, node: str, via: str = MASTER) -> list[object]:
    all_events = cluster_view(cluster, via)["events"]
    return [event["kind"] for event in all_events if event["node"] == cluster.url(node)]


def stable_fields(cluster: ProcessCluster, via: str) -> object:
    """Return the fields that every node must report identically."""
    view = cluster_view(cluster, via, "?last=3&cut=4&after_t=999999999999")
    assert [one["self"] for one in view["nodes"]] == [node == via for node in cluster.nodes]
    nodes = [{name: one[name] for name in one.keys() - VARYING_FIELDS} for one in view["nodes"]]
    return nodes, view["events"]


def assert_views_agree(cluster: ProcessCluster, *nodes: str) -> None:
    def is_same() -> bool:
        first, *others = [stable_fields(cluster, node) for node in nodes]
        return all(other == first for other in others)

    wait_until(is_same, "all nodes report the same view", explain=cluster.explain)


@pytest.mark.slow
def test_every_node_reports_slow_secondaries_and_killed_nodes_alike(
    cluster: ProcessCluster,
) -> None:
    scenarios.wait_linked(cluster)
    scenarios.set_delay(cluster, S1, 600)
    wait_until(lambda: "delay" in events(cluster, S1), "the delay is reported")
    for number in range(2, 5):
        assert scenarios.append(cluster, f"entry {number}", w=2) == number
    wait_until(lambda: "behind" in events(cluster, S1), "S1 is behind", explain=cluster.explain)
    slow = row(cluster, S1, via=S2)
    assert (slow["lag"], slow["last_id"], slow["delay_s"]) == (3, 1, 600)
    assert isinstance(slow["late_ms"], int)
    assert slow["late_ms"] > 1000
    assert row(cluster, S2)["late_ms"] == row(cluster, S2)["lag"] == 0
    assert_views_agree(cluster, *cluster.nodes)
    scenarios.set_delay(cluster, S1, 0)
    wait_until(
        lambda: "caught-up" in events(cluster, S1), "S1 has caught up", explain=cluster.explain
    )
    [caught_up] = [one for one in cluster_view(cluster, S1)["events"] if one["kind"] == "caught-up"]
    assert caught_up["entries"] == 3
    assert events(cluster, S2) == ["link-up"]
    [*_, last] = cluster_view(cluster, S1, "?last=2&cut=5")["nodes"]
    assert [{**entry, "time": entry["time"][:2]} for entry in last["entries"]] == [
        {"id": 3, "message": "entry", "is_cut": True, "topic": None, "time": "20"},
        {"id": 4, "message": "entry", "is_cut": True, "topic": None, "time": "20"},
    ]
    seconds = cluster_view(cluster, S2)["seconds"]
    assert sum(int(str(one["appends"])) for one in seconds) == 4
    assert any(cluster.url(S2) in str(one["copy_ms"]) for one in seconds)
    _append_and_delay_through(cluster, S1)
    _kill_and_start(cluster)


def _kill_and_start(cluster: ProcessCluster) -> None:
    """Check that every node reports a killed node as down."""
    last_id = scenarios.last_id(cluster, MASTER)
    cluster.kill(S2)
    wait_until(lambda: "link-lost" in events(cluster, S2), "the lost link is reported")
    for via in (MASTER, S1):
        lost = row(cluster, S2, via)
        assert (lost["is_up"], lost["role"], lost["last_id"]) == (False, "secondary", last_id)
        assert lost["entries"] is None
    assert_views_agree(cluster, MASTER, S1)
    cluster.kill(MASTER)
    lost = row(cluster, MASTER, via=S1)
    assert (lost["is_up"], lost["role"]) == (False, "master")
    wait_until(lambda: "link-lost" in events(cluster, MASTER, via=S1), "S1 reports the loss")
    cluster.start(S2)
    cluster.start(MASTER)
    for node in (S2, MASTER):
        wait_live(cluster, node)
    wait_until(lambda: "link-up" in events(cluster, S2, via=S2), "S2 has reconnected")
    assert_views_agree(cluster, *cluster.nodes)


def _append_and_delay_through(cluster: ProcessCluster, node: str) -> None:
    """Append and set a delay through one node, as the console does."""
    entry_id = scenarios.last_id(cluster, MASTER) + 1

    def request(method: str, target: str, body: str | None = None) -> httpx2.Response:
        with httpx2.Client(timeout=DEADLINE_S, trust_env=False, verify=UNUSED_TLS) as client:
            headers = {"replog-pass-on": "1", "content-type": "application/json"}
            return client.request(method, cluster.url(node) + target, content=body, headers=headers)

    appended = request("POST", "/logs?w=all", '{"message":"through another node"}')
    assert appended.json() == {
        "status": "success",
        "log": {"id": entry_id, "message": "through another node"},
    }
    assert appended.headers["log-acks"] == "3/3"
    assert len(request("GET", f"/logs/{entry_id}/acks").json()["acks"]) == 3
    response = request("PUT", f"/delay?node={cluster.url(S2)}", '{"seconds":600,"for":0.5}')
    assert response.json() == {"seconds": 600}
    scenarios.append(cluster, "after the delay expires", w="all")
    wait_until(lambda: events(cluster, S2) == ["link-up", "delay", "delay"], "two delay events")
    assert row(cluster, S2)["delay_s"] == 0


def test_nodes_find_each_other_when_advertised_urls_are_unreachable(tmp_path: Path) -> None:
    """The advertised URL is unreachable here, as it can be between containers."""
    for_clients, unused = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        cluster.master.options += ("--advertise-url", for_clients, "--peer-url", cluster.master.url)
        cluster.node[S1].options += ("--advertise-url", unused)
        cluster.start_all()
        scenarios.wait_linked(cluster)
        for via in (MASTER, S1, S1):
            nodes = cluster_view(cluster, via)["nodes"]
            assert [one["url"] for one in nodes] == [for_clients, cluster.url(S1)]
            assert [one["is_up"] for one in nodes] == [True, True]
            assert [one["self"] for one in nodes] == [via == MASTER, via == S1]
