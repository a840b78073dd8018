"""The previous release's nodes and backups accept a segment that was sealed for its age."""

import pytest

from tests.support.cluster import MASTER, S1, S2, replog, verify
from tests.support.old_log import OldLog
from tests.support.previous_release import MixedCluster
from tests.support.tools import needs
from tests.support.variants import BOTH_MODES
from tests.support.waiting import wait_until


@pytest.mark.slow
@needs("openssl")
@BOTH_MODES
def test_old_nodes_backups_and_the_notary_continue_after_a_weekly_seal(tmp_path, failover):
    nodes = [MASTER, S1, S2]
    with MixedCluster(tmp_path, previous=nodes, failover=failover, version="1.6.0") as cluster:

        def run(*arguments, **options):
            done = replog(*arguments, settings=cluster.client_settings, **options)
            assert done.returncode == 0, done.stdout + done.stderr
            assert "comparing every entry" not in done.stderr
            return done.stdout

        def back_up_and_sign():
            cluster.wait_for_equal_logs()
            run("backup", tmp_path / "old-backup", source=cluster.previous_source)
            run("backup", tmp_path / "backup")
            run("notary", tmp_path / "notary", "--once")

        def restart_with(previous):
            cluster.previous = set(previous)
            cluster.stop(MASTER)
            cluster.start(MASTER)
            cluster.wait_ready(MASTER, "/readyz?caught_up=1")

        def is_sealed():
            if cluster.current_master() != MASTER:
                replog("members", "lead", cluster.url(MASTER), settings=cluster.client_settings)
            files = [node.segment_files()[0] for node in cluster.node.values()]
            return all(b'"seal":true' in file.read_bytes() for file in files)

        directories = [node.data for node in cluster.node.values()]
        OldLog(entries=20, segments=1).write(*directories, voters=cluster.urls if failover else ())
        cluster.start_all()
        run("append", "before the seal", "-w", "all")
        back_up_and_sign()

        restart_with(previous=[S1, S2])
        wait_until(is_sealed, "all nodes have the seal", explain=cluster.explain)
        back_up_and_sign()

        restart_with(previous=nodes)
        run("append", "after the seal", "-w", "all")
        back_up_and_sign()

        for backup in ("old-backup", "backup"):
            assert len(run("get", "--backup", tmp_path / backup, "--json").splitlines()) == 22
        [checkpoint] = (tmp_path / "notary").rglob("checkpoint")
        assert checkpoint.read_text().splitlines()[1] == "22"
        verify(cluster)
