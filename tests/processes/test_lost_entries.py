"""Readers after a recovery that gives the ids of lost entries to new ones."""

import re
import shlex

import pytest

from replog import Client
from tests.support.cluster import MASTER, ProcessCluster, replog
from tests.support.lost_entries import (
    Ledger,
    accept_loss,
    advised_checkpoint,
    append,
    lose_and_resume,
    restore_from_secondaries,
    take_over,
)


@pytest.mark.parametrize("lost_count", [3, pytest.param(0, marks=pytest.mark.slow)])
def test_take_over_stops_only_a_consumer_that_processed_lost_entries(tmp_path, lost_count):
    with ProcessCluster(tmp_path, failover=True) as cluster:
        cluster.start_all().wait_voting()
        lose_and_resume(cluster, tmp_path, take_over, lost_count=lost_count, new_count=5)


@pytest.mark.slow
@pytest.mark.parametrize("recovery", [take_over, accept_loss, restore_from_secondaries])
def test_recovery_of_a_fixed_master_stops_a_consumer_also_after_a_restart(tmp_path, recovery):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        cluster.start_all()
        lose_and_resume(cluster, tmp_path, recovery, lost_count=3, new_count=5, is_restarted=True)


@pytest.mark.slow
def test_refusal_survives_a_backup_and_a_restore_and_each_of_its_remedies_works(tmp_path):
    lowered, deleted = Ledger(tmp_path, "lowered"), Ledger(tmp_path, "deleted")
    with (
        ProcessCluster(tmp_path, secondaries=0) as cluster,
        Client(cluster.urls, retry_for=120) as client,
    ):
        cluster.start_all()
        url = cluster.url(MASTER)
        kept = append(client, "kept", 2, w=1)
        assert lowered.catch_up(client) is deleted.catch_up(client) is None
        with accept_loss(cluster):
            append(client, "lost", 2, w=1)
            assert lowered.catch_up(client) is None
        cluster.wait_for_master()
        new = append(client, "new", 4, w=1)
        # As if a client of 1.11.0 had processed a new entry, and died before its first commit.
        deleted.execute("UPDATE replog_checkpoints SET checkpoint = '3'")
        assert replog("backup", tmp_path / "backup", "--url", url).returncode == 0
        cluster.stop(MASTER)
        cluster.empty(MASTER)
        source = ("--from", tmp_path / "backup", "--keep-cursors")
        assert replog("restore", *source, cluster.master.data).returncode == 0
        cluster.start_all()

        with Client(url) as restarted:
            checkpoint = advised_checkpoint(lowered.catch_up(restarted))
            entries = []
            restarted.consume("lowered", entries.append, after=lambda: checkpoint, until_now=True)
            assert [entry.message for entry in entries] == new

            [command] = re.findall(r"`replog (.*?)`", str(deleted.catch_up(restarted)))
            assert replog(*shlex.split(command), "--url", url).returncode == 0
            assert deleted.catch_up(restarted) is None
            assert deleted.messages == kept + new[1:]
