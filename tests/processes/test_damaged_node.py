"""What clients and commands get from a node with corruption that it cannot repair."""

import itertools

import pytest

from replog import Client, DamagedError
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, replog, wait_live
from tests.support.old_log import OldLog
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

LOG = OldLog(entries=600, segments=6)
CORRUPT_ID = 250


def corrupt(directory):
    segment, text = sorted(directory.glob("segments/*"))[2], b"r%09d" % CORRUPT_ID
    segment.write_bytes(segment.read_bytes().replace(text, text.upper()))


def test_clients_get_the_whole_log_from_another_node_or_an_error(tmp_path):
    """Secondaries of a fixed master do not repair each other, so the damage lasts."""
    notary, last = tmp_path / "notary", LOG.entry(LOG.entries)
    with ProcessCluster(tmp_path) as cluster:
        LOG.write(*(node.data for node in cluster.node.values()))
        cluster.start_all()
        assert replog("notary", notary, "--once", "--url", cluster.url(MASTER)).returncode == 0
        cluster.stop(MASTER)
        cluster.stop(S1)
        corrupt(cluster.node[S1].data)
        cluster.start(S1)
        wait_live(cluster, S1)
        assert cluster.request(S1, "GET", f"/logs/{CORRUPT_ID}").status_code == 503
        damaged = cluster.url(S1)

        def ids(read):
            with Client([damaged, cluster.url(S2)]) as client:
                return [entry.id for entry in itertools.islice(read(client), LOG.entries)]

        own = {"level": "committed"}  # The master is stopped.
        all_ids = [entry.id for entry in LOG]
        assert ids(lambda client: client.read(**own)) == all_ids
        # A page ends at entry 249.
        assert ids(lambda client: client.read(page=83, **own)) == all_ids
        assert ids(lambda client: client.read(topic="order-*", **own)) == all_ids[::2]
        assert ids(lambda client: client.read(topic=last.topic, last=1, **own)) == [last.id]
        assert ids(lambda client: client.read(contains=f"r{last.id:09}", **own)) == [last.id]
        assert ids(lambda client: client.follow(from_=1)) == all_ids

        cluster.stop(S2)
        with Client(damaged, retry_for=0) as client:
            assert len(list(client.read(limit=CORRUPT_ID - 1, **own))) == CORRUPT_ID - 1
            with pytest.raises(DamagedError):
                list(client.read(**own))
        got = replog("get", "--url", damaged)
        assert (got.returncode, "repair-a-corrupt-segment" in got.stderr) == (5, True), got.stderr
        export = replog("export", tmp_path / "export", "--notary", notary, "--url", damaged)
        assert export.returncode == 1
        assert f"entries {CORRUPT_ID} to {last.id} were signed, but are missing" in export.stderr
        backup = replog("backup", tmp_path / "backup", "--url", damaged)
        assert f"incomplete and ends at entry {CORRUPT_ID - 1}" in backup.stderr

        cluster.start(MASTER)
        wait_until(lambda: cluster.request(S1, "GET", "/logs?last=1").is_success, "S1 is repaired")


def test_entries_before_the_corruption_are_restored_from_the_data_directory(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    LOG.write(old)
    corrupt(old)
    assert f"--to-id {CORRUPT_ID - 1}" in replog("restore", "--from", old, new).stderr
    assert replog("restore", "--from", old, "--to-id", str(CORRUPT_ID - 1), new).returncode == 0


def test_search_and_topic_read_are_refused_if_deleted_files_may_hold_matches(tmp_path):
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        LOG.write(cluster.master.data)
        cluster.master.segment_files()[0].unlink()  # Entries 101 to 600 remain.
        cluster.start_all()
        wait_until(lambda: cluster.request(MASTER, "GET", "/topics").is_success, "it has topics")
        for query, count in {"contains=r0": 500, "topic=order-*": 250, "with=all": 500}.items():
            assert (
                len(cluster.request(MASTER, "GET", f"/logs?{query}&last={count}").json()) == count
            )
            for bound in (f"last={count + 1}", "since=1970-01-01"):
                assert cluster.request(MASTER, "GET", f"/logs?{query}&{bound}").status_code == 410
