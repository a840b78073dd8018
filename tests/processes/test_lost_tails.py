"""Real nodes elect a master after losing the tails that held a consumer's offsets."""

import json
import os

import pytest

from tests.support.cluster import MASTER, S1, S2
from tests.support.previous_release import MixedCluster


def lose_tail_from(node, message):
    [segment] = node.segment_files()
    stored = segment.read_bytes()
    line_start = stored.rindex(b"\n", 0, stored.index(json.dumps(message).encode())) + 1
    assert b'"members"' in stored[line_start:], "no membership record is lost"
    os.truncate(segment, line_start)


def restart_all(cluster, *, while_stopped):
    cluster.wait_for_equal_logs()
    for node in cluster.nodes:
        cluster.stop(node)
    while_stopped()
    cluster.start_all()


@pytest.mark.slow
@pytest.mark.parametrize("previous", [(), (MASTER, S1, S2)], ids=["new log", "upgraded log"])
def test_intact_node_is_elected_and_no_entry_or_offset_is_lost(tmp_path, previous):
    handled = []

    def consume(client):
        client.consume("mailer", lambda entry: handled.append(entry.message), until_now=True)

    def lose_two_tails():
        for node in (MASTER, S1):
            lose_tail_from(cluster.node[node], "lost on two disks")

    with MixedCluster(tmp_path, previous=previous) as cluster:
        cluster.start_all().wait_voting()
        with cluster.client() as client:
            for message in ("kept", "lost on two disks"):
                client.append(message, w="all")
                consume(client)
        if previous:
            restart_all(cluster, while_stopped=cluster.previous.clear)

        restart_all(cluster, while_stopped=lose_two_tails)

        with cluster.client() as client:
            client.append("new", w="all")
            consume(client)
            stored = [entry.message for entry in client.read()]
        assert stored == handled == ["kept", "lost on two disks", "new"]
