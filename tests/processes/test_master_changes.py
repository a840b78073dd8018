"""Real nodes with a slow disk or a raised election timeout, and what they report about it."""

from __future__ import annotations

import signal
from itertools import count
from pathlib import Path

import pytest

from tests.support.cluster import MASTER, S1, S2, ProcessCluster, call, replog
from tests.support.slow_disk import SlowDisk
from tests.support.waiting import wait_until


def elections_won(cluster: ProcessCluster, node: str, cause: str) -> float:
    series = f'replog_elections_won_total{{cause="{cause}"}} '
    lines = call("GET", f"{cluster.url(node)}/metrics").text.splitlines()
    [value] = [line.removeprefix(series) for line in lines if line.startswith(series)]
    return float(value)


@pytest.mark.slow
def test_master_with_a_slow_disk_hands_over_without_failing_an_append(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, failover=True) as cluster:
        disks = {
            name: SlowDisk(node, tmp_path / f"{name}-disk") for name, node in cluster.node.items()
        }
        cluster.start_all().wait_voting()
        old, ids = cluster.current_master(), count(1)
        disks[old].set_sync_duration(1.0)

        def has_new_master() -> bool:
            response = call("POST", f"{cluster.url(old)}/logs", body='{"message":"x"}')
            assert (response.status_code, response.json()["log"]["id"]) == (200, next(ids))
            return cluster.current_master() != old

        wait_until(has_new_master, "the master changes", explain=cluster.explain)
        new = cluster.current_master()
        assert elections_won(cluster, new, "disk-slow") == 1
        wait_until(
            lambda: all("disk was much slower" in cluster.node[one].output() for one in (old, new)),
            "both nodes log the cause",
            explain=cluster.explain,
        )


@pytest.mark.slow
def test_raised_election_timeout_outlasts_a_pause_but_not_a_crash(tmp_path: Path) -> None:
    raised = ("--election-timeout", "60")
    options = {S1: raised, S2: ("--election-timeout", "50")}
    with ProcessCluster(
        tmp_path, failover=True, master_options=raised, secondary_options=options
    ) as cluster:
        cluster.start_all().wait_voting()
        report = replog("doctor", "--url", cluster.url(MASTER)).stdout
        assert "election_timeout" in report
        assert cluster.url(S2) in report

        def lag() -> str | None:
            return call("GET", f"{cluster.url(S1)}/logs").headers.get("log-lag")

        # A secondary reports no lag until the master has confirmed once that it is caught up.
        wait_until(lag, "the secondary reports its lag", explain=cluster.explain)
        cluster.master.send(signal.SIGSTOP)
        lag_at_pause_s = float(lag())
        wait_until(
            lambda: float(lag()) > lag_at_pause_s + 3.2,
            "twice the default timeout passes",
            explain=cluster.explain,
        )
        cluster.master.send(signal.SIGCONT)
        assert cluster.current_master() == MASTER

        cluster.kill(MASTER)  # the wait for its successor is far shorter than the timeout
        assert elections_won(cluster, cluster.current_master(), "master-disconnected") == 1
