"""Checks every field of `GET /health` and `/readyz` against the data on disk."""

from __future__ import annotations

import json
import re
from pathlib import Path
from unittest.mock import ANY

from replog import __version__
from tests.support import scenarios
from tests.support.cluster import MASTER, S1, S2, Node, ProcessCluster, call, wait_live
from tests.support.waiting import wait_until


def identity(node: Node) -> dict:
    return json.loads((node.data / "node.json").read_text())


def last_hash(node: Node) -> str:
    """Return the hash that the last line of the node's log ends with."""
    match = re.search(rb'"hash":"([0-9a-f]{64})"}}\n\Z', node.segment_files()[-1].read_bytes())
    assert match is not None
    return match[1].decode()


def health(cluster: ProcessCluster, node: str = MASTER) -> dict:
    return call("GET", f"{cluster.url(node)}/health").json()


def test_health_fields_are_accurate_for_both_roles_lag_and_lost_quorum(tmp_path: Path) -> None:
    """S1 is running and S2 never started."""
    with ProcessCluster(tmp_path, master_options=["--quorum", "majority"]) as cluster:
        for node in (S1, MASTER):
            cluster.start(node)
            wait_live(cluster, node)
        wait_until(lambda: scenarios.is_ready(cluster, MASTER), "ready", explain=cluster.explain)
        for number in range(1, 4):
            assert scenarios.append(cluster, f"entry {number}", w=2) == number
        wait_until(lambda: scenarios.last_id(cluster, S1) == 3, "S1 has all entries")
        wait_until(lambda: health(cluster)["secondaries"][1]["health"] == "UNHEALTHY", "no S2")
        check_every_health_field(cluster)

        scenarios.set_delay(cluster, S1, 600)
        wait_until(lambda: health(cluster)["secondaries"][0]["delay_s"] == 600, "S1 is delayed")
        assert scenarios.append(cluster, "entry 4", w=1) == 4
        row = health(cluster)["secondaries"][0]
        assert (row["last_id"], row["lag"]) == (3, 1)
        assert call("GET", f"{cluster.url(MASTER)}/readyz").status_code == 200
        cluster.kill(S1)
        wait_until(lambda: health(cluster)["status"] == "no-quorum", "the quorum is lost")
        assert health(cluster)["quorum"] == {"required": 2, "reachable": 1}
        response = call("GET", f"{cluster.url(MASTER)}/readyz")
        assert response.status_code == 503
        [reason] = response.json()["reasons"]
        assert cluster.url(S1) in reason
        assert call("GET", f"{cluster.url(MASTER)}/livez").status_code == 200


def check_every_health_field(cluster: ProcessCluster) -> None:
    master, s1 = (identity(cluster.node[node]) for node in (MASTER, S1))
    shared = {
        "status": "ok", "log_id": master["log_id"], "epoch": master["epoch"],
        "first_id": 1, "last_id": 3, "last_epoch": master["epoch"], "committed_id": 3,
        "head": last_hash(cluster.master), "voting": None, "missing_id": 0, "trim_paused": None,
        "damage": [], "reasons": [], "version": __version__, "settings": ANY, "tokens_error": None,
        "shares_tokens": False, "certificate_error": None, "certificate_error_codes": [],
        "trim_paused_code": None,
        "status_detail": None, "first_log_id": master["log_id"],
    }  # fmt: skip
    of_master, of_s1 = health(cluster), health(cluster, S1)
    s1_row, s2_row = of_master.pop("secondaries")
    master_row = of_s1.pop("master")
    assert of_master == {
        **shared, "role": "master", "node_id": master["node_id"],
        "quorum": {"required": 2, "reachable": 2},
    }  # fmt: skip
    assert of_s1 == {
        **shared, "role": "secondary", "node_id": s1["node_id"],
        "quorum": {"required": None, "reachable": 2}, "secondaries": [], "delay_s": 0.0,
        "members": [cluster.url(node) for node in (MASTER, S1, S2)],
    }  # fmt: skip
    assert s1_row.pop("last_contact_s") >= 0
    assert master_row.pop("last_contact_s") >= 0
    linked = {"health": "HEALTHY", "link": "streaming"}
    assert master_row == {"url": cluster.url(MASTER), "node_id": master["node_id"], **linked}
    assert s1_row == {
        "url": cluster.url(S1), "node_id": s1["node_id"], **linked,
        "last_id": 3, "lag": 0, "delay_s": 0.0, "problem": None, "unreached": [],
    }  # fmt: skip
    assert s2_row == {
        "url": cluster.url(S2), "node_id": None, "health": "UNHEALTHY", "link": "down",
        "last_id": None, "lag": None, "last_contact_s": None, "delay_s": None,
        "problem": "connection refused: nothing listens there", "unreached": [],
    }  # fmt: skip
