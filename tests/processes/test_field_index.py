"""Real nodes build the field index of an old log, and answer alike with and without it."""

import json
import re
from contextlib import closing
from datetime import timedelta
from itertools import islice

import pytest

from replog import Client
from tests.support.cluster import MASTER, S1, S2, ProcessCluster
from tests.support.old_log import OldLog
from tests.support.previous_release import MixedCluster
from tests.support.waiting import wait_until

LOG = OldLog(entries=300, segments=10, users=20, age=timedelta(days=1))
"""Its last segment is too young to be sealed, so it is never indexed."""
USER = LOG.entry(2).user
USER_IDS = [entry.id for entry in LOG if entry.user == USER]
RECORD = json.dumps({"user": {"id": USER}})


def search(cluster, node):
    response = cluster.request(node, "GET", f"/logs?where=user.id={USER}")
    return [entry["id"] for entry in response.raise_for_status().json()]


def progress(cluster, node):
    """Return the indexed and the pending entries."""
    text = cluster.request(node, "GET", "/metrics").text
    return [*map(float, re.findall(r"^replog_field_index_\w+ (.+)", text, re.MULTILINE))]


def wait_until_indexed(cluster, node, entries):
    wait_until(lambda: progress(cluster, node) == [entries, 0], "indexed", explain=cluster.explain)


def indexed_segments(cluster, node):
    files = cluster.node[node].data.glob("index/*.fields.index")
    return sorted(int(path.name[:20]) for path in files)


def test_only_a_searched_node_builds_the_index_and_the_setting_deletes_it(tmp_path):
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        LOG.write(*(node.data for node in cluster.node.values()))
        cluster.start_all()
        assert search(cluster, MASTER) == USER_IDS
        wait_until_indexed(cluster, MASTER, 270)
        assert search(cluster, MASTER) == USER_IDS
        with (
            Client(cluster.url(MASTER)) as client,
            closing(client.follow(1, where={"user.id": USER})) as entries,
        ):
            assert [entry.id for entry in islice(entries, len(USER_IDS))] == USER_IDS
        assert (progress(cluster, S1), indexed_segments(cluster, S1)) == ([0, 0], [])

        cluster.stop(MASTER)
        cluster.master.options += ("--field-index", "off")
        cluster.start(MASTER)
        cluster.wait_ready(MASTER)
        wait_until(lambda: not [*cluster.master.data.glob("index/*fields*")], "it is deleted")
        assert (search(cluster, MASTER), progress(cluster, MASTER)) == (USER_IDS, [0, 0])


@pytest.mark.slow
def test_index_is_right_after_changes_by_the_previous_release_and_after_a_failover(tmp_path):
    def restart_s1(*, is_previous):
        cluster.stop(S1)
        cluster.previous = {S1} if is_previous else set()
        cluster.start(S1)
        cluster.wait_voting()

    with MixedCluster(tmp_path, previous=()) as cluster:
        cluster.start_all().wait_voting()
        LOG.install(cluster.node.values())
        cluster.wait_voting()
        assert search(cluster, S1) == USER_IDS
        wait_until_indexed(cluster, S1, 270)

        restart_s1(is_previous=True)
        with cluster.client(MASTER, S2) as client:
            new_id = client.append(RECORD, w=3).id
        cluster.request(cluster.current_master(), "POST", "/trim", '{"to":121}').raise_for_status()
        wait_until(lambda: len(cluster.node[S1].segment_files()) == 6, "the trim is done")

        restart_s1(is_previous=False)
        wait_until_indexed(cluster, S1, 150)
        assert indexed_segments(cluster, S1) == [*range(121, 271, 30)]
        cluster.wait_for_equal_logs()
        expected = [*(one for one in USER_IDS if one >= 121), new_id]
        assert search(cluster, S1) == expected

        survivors = {*cluster.nodes} - {master := cluster.current_master()}
        cluster.kill(master)
        with cluster.client(*survivors) as client:
            expected.append(client.append(RECORD).id)
        for node in survivors:
            with cluster.client(node) as client:
                found = client.read(where={"user.id": USER}, min_id=expected[-1])
                assert [entry.id for entry in found] == expected
            wait_until_indexed(cluster, node, 150)
