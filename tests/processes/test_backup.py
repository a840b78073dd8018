"""Backups under load, and a restore to an entry after all nodes are lost (R9)."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from replog import Client, Entry
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, call, responds, wait_live
from tests.support.load import Load
from tests.support.variants import slow_except
from tests.support.waiting import wait_until


def back_up(folder: Path, url: str) -> int:
    """Make a backup; return its last id."""
    done = invoke("backup", folder, "--url", url)
    assert done.exit_code == 0, done.stderr
    return int(done.stdout.split("\t")[1].rpartition(" ")[2])


def entries(cluster: ProcessCluster, node: str) -> list[Entry]:
    with Client(cluster.url(node)) as client:
        return list(client.read())


@pytest.mark.parametrize("failover", slow_except([False, True], True), ids=["fixed", "elected"])
def test_backup_restores_to_an_entry_after_all_nodes_are_lost(
    tmp_path: Path, failover: bool
) -> None:
    folder = tmp_path / "backup"
    with ProcessCluster(tmp_path, failover=failover) as cluster:
        cluster.start_all()
        if failover:
            cluster.wait_voting()
        with Load(cluster.url(MASTER), prefix="order", clients=2, batch=5) as load:
            backup_ids = [0]
            for node in (S1, MASTER, S2):
                wait_until(lambda: load.count > backup_ids[-1] + 50, "appends continue")
                backup_ids.append(back_up(folder, cluster.url(node)))
        assert backup_ids == sorted(set(backup_ids))
        before = entries(cluster, MASTER)
        target_id = backup_ids[2] + 7  # in the middle of a batch, or at its end
        for node in cluster.nodes:
            cluster.kill(node)
        for node in (MASTER, S1):
            cluster.empty(node)
        assert invoke("verify", folder).exit_code == 0

        done = invoke("restore", "--from", folder, "--to-id", str(target_id), cluster.master.data)
        assert done.exit_code == 0, done.stderr
        last_id = int(done.stdout)
        assert backup_ids[2] <= last_id <= target_id
        assert (f"entries {last_id + 1} to {target_id} are left out" in done.stderr) is (
            last_id < target_id
        )
        for node in (S2, S1, MASTER):  # S2 still has the old log
            cluster.start(node)
        wait_live(cluster, MASTER)
        wait_until(lambda: is_refused(cluster, S2), "the old log is refused")
        cluster.stop(S2)
        cluster.empty(S2)
        cluster.start(S2)
        ready = f"{cluster.url(MASTER)}/readyz"
        wait_until(lambda: responds(ready), "the master is ready", explain=cluster.explain)
        if failover:
            cluster.wait_voting()
        with Client(cluster.url(MASTER)) as client:
            assert client.append("new", w="all").id == last_id + 1
        for node in cluster.nodes:
            *restored, new = entries(cluster, node)
            assert restored == before[:last_id]
            assert new.message == "new"

        refused = invoke("backup", folder, "--url", cluster.url(S1))
        assert refused.exit_code == 1
        words = shlex.split(refused.stderr.splitlines()[-1])
        assert words[1] == "backup"
        assert invoke(*words[1:]).stdout.split("\t")[:2] == [words[2], f"1 to {last_id + 1}"]


def is_refused(cluster: ProcessCluster, node: str) -> bool:
    """Return whether the master has deliberately closed the link to a node."""
    health = call("GET", f"{cluster.url(MASTER)}/health").json()
    problems = {one["url"]: one["problem"] for one in health["secondaries"]}  # empty until it leads
    return problems.get(cluster.url(node)) is not None
