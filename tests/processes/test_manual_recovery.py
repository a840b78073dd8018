"""Manual recovery from the loss of a master: restore, take-over and accepted loss (R8, R9).

Scenarios in which a master returns are in tests/node, because they need no separate processes.
"""

from __future__ import annotations

from pathlib import Path

from tests.support import scenarios
from tests.support.cluster import MASTER, S1, S2, Node, ProcessCluster, replog, wait_live
from tests.support.waiting import wait_until


def test_appends_resume_after_restore_take_over_and_accept_loss(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path) as cluster:
        cluster.start_all()
        messages = ["one", "two", "three"]
        for message in messages:
            scenarios.append(cluster, message, w="all")
        wait_until(lambda: scenarios.messages(cluster, S1) == messages, "the entries are committed")
        cluster.kill(MASTER)
        cluster.empty(MASTER)
        cluster.stop(S2)
        command = ("restore", "--from", cluster.url(S1), cluster.master.data)
        without_s2 = replog(*command)
        assert (without_s2.returncode, without_s2.stdout) == (1, "")
        assert cluster.url(S2) in without_s2.stderr
        assert "--force" in without_s2.stderr
        cluster.start(S2)
        wait_live(cluster, S2)
        done = replog(*command)
        assert (done.returncode, done.stdout) == (0, "3\n"), done.stderr
        assert f"created a copy of the log in {cluster.master.data}\n" in done.stderr
        assert f"copying the log of {cluster.url(S1)}\n" in done.stderr
        assert "warning" not in done.stderr
        copied = replog("get", "--backup", cluster.master.data, "-o", "raw")
        assert (copied.returncode, copied.stdout.split()) == (0, messages), copied.stderr
        cluster.start(MASTER)
        wait_live(cluster, MASTER)
        assert scenarios.append(cluster, "after the restore", w="all") == 4

        cluster.kill(MASTER)
        cluster.stop(S1)
        new_master = Node(S1, tmp_path, cluster.node[S1].port, role="master")
        new_master.options = ("--secondary", cluster.url(S2))
        new_master.start()
        assert new_master.wait_for_exit() == 1
        assert "--take-over" in new_master.output().splitlines()[-1]
        assert "Traceback" not in new_master.output()
        cluster.node[MASTER] = new_master
        new_master.start("--take-over")
        wait_live(cluster, MASTER)
        assert scenarios.append(cluster, "after the take-over", w="all") == 5
        messages += ["after the restore", "after the take-over"]
        assert scenarios.messages(cluster, S2) == messages

        for node in (S2, MASTER):
            cluster.stop(node)
        [segment] = new_master.segment_files()
        segment.write_bytes(segment.read_bytes().replace(b'"three"', b'"eerht"'))
        new_master.start()
        wait_live(cluster, MASTER)
        refused = scenarios.try_append(cluster, "must not be stored", w=1, timeout=1)
        assert refused.status_code == 503
        assert "#repair-a-corrupt-segment" in refused.json()["detail"]
        cluster.stop(MASTER)
        new_master.start("--accept-loss")
        wait_live(cluster, MASTER)
        assert scenarios.append(cluster, "after the loss", w=1) == 3
        assert scenarios.messages(cluster, MASTER) == ["one", "two", "after the loss"]
        [quarantined] = (new_master.data / "quarantine").iterdir()
        assert b'"eerht"' in quarantined.read_bytes()
