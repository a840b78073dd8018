"""A bit flips on the disk of a deployed node, in an old log that the node has already read."""

import os
from datetime import timedelta
from itertools import islice

import pytest

from replog import Client
from tests.support.joined_cluster import JoinedCluster
from tests.support.old_log import OldLog
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

LOG = OldLog(entries=1500, segments=5, users=20, age=timedelta(days=1))
"""Its last segment is too young to be sealed, so one corruption is in the active segment."""

READS = (
    (850, lambda client, _: client.read()),  # The response has begun when the node notices.
    (1490, lambda client, entry: client.read(from_=entry.id, limit=1)),
    (100, lambda client, entry: client.read(contains=f"r{entry.id:09}")),
    (400, lambda client, entry: client.read(topic=entry.topic)),
    (1000, lambda client, _: client.follow(from_=1)),
)


def corrupt(node, entry_id):
    """Change the entry's unique text in place. Return its segment file and the intact bytes."""
    path = max(path for path in node.segment_files() if int(path.stem) <= entry_id)
    intact = path.read_bytes()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"s", intact.index(b"r%09d" % entry_id))
    return path, intact


def test_client_gets_the_right_entries_and_the_node_repairs_itself(tmp_path, monkeypatch):
    monkeypatch.setattr("secrets.randbelow", lambda _: 0)  # Clients read from their first URL.
    with JoinedCluster(tmp_path) as cluster:
        LOG.install(cluster.node.values())
        login = {"token": cluster.admin["REPLOG_TOKEN"], "ca": cluster.admin["REPLOG_CA"]}

        def entries(name, read, entry_id):
            urls = sorted(
                (node.url for node in cluster.node.values()), key=cluster.node[name].url.__ne__
            )
            with Client(urls, **login) as client:
                return [*islice(read(client, LOG.entry(entry_id)), LOG.entries)]

        def corruptions(name):
            metrics = cluster.request(name, "GET", "/metrics").text
            return float(metrics.split("\nreplog_corruptions_total ")[1].split()[0])

        def check(name, entry_id, read):
            cluster.wait_healthy()
            wait_until(lambda: cluster.request(name, "GET", "/topics").is_success, "it has topics")
            expected, found_before = entries(name, read, entry_id), corruptions(name)
            assert LOG.entry(entry_id).message in [entry.message for entry in expected]
            path, intact = corrupt(cluster.node[name], entry_id)
            assert entries(name, read, entry_id) == expected
            assert corruptions(name) == found_before + 1
            wait_until(
                lambda: path.read_bytes().startswith(intact),
                "it is repaired",
                explain=cluster.explain,
            )

        for name, (entry_id, read) in zip("abcab", READS, strict=True):
            check(name, entry_id, read)

        cluster.wait_healthy()
        doctor = cluster.run("doctor", "--url", cluster.node["a"].url)
        assert doctor.returncode == 0, doctor
        assert doctor.stdout.count("has found corruption in its log") == len(cluster.node)
