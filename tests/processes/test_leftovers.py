"""`replog leftovers` tells a number in a message from the ids and hashes that real nodes store."""

import re
import shutil

import pytest

from replog import Client
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster
from tests.support.patched import patch

CUSTOMER = "customer 47110815"


def fail(entry):
    raise ValueError("timeout")


@pytest.mark.slow
def test_no_number_that_a_node_a_backup_or_a_notary_has_generated_is_a_leftover(tmp_path):
    copies = tmp_path / "copies"
    with ProcessCluster(tmp_path, failover=True) as cluster:
        for node in cluster.node.values():
            patch(node, "small_segments")
        cluster.start_all()
        cluster.wait_voting()
        with Client(cluster.urls) as client:
            client.append_many(["x" * 70_000, "an order"], topics=["orders", "orders"])
            client.append(CUSTOMER, w="all")
            client.consume("billing", fail, tries=1, until_now=True)
        url = ",".join(cluster.urls)
        assert invoke("backup", copies / "backup", "--url", url).exit_code == 0
        assert invoke("notary", copies / "notary", "--once", "--url", url).exit_code == 0
        with cluster.directories() as directories:
            for name, directory in directories.items():
                shutil.copytree(directory, copies / name)
    files = [path for path in copies.rglob("*") if path.is_file()]
    stored = b"\n".join(path.read_bytes() for path in files).replace(CUSTOMER.encode(), b"")
    # The starts of hashes, and dates and ports. A shorter text could be in topics.db by chance.
    numbers = set(re.findall(rb"\b[0-9a-f]{8}|\d{4}-\d\d-\d\d|(?<=127.0.0.1:)\d{5}", stored))
    assert len(numbers) > 20

    options = [f"--contains={number.decode()}" for number in numbers]
    result = invoke("leftovers", copies, *options)

    assert (result.exit_code, result.stdout) == (0, ""), result.stderr
    found = invoke("leftovers", copies, "--contains", "47110815").stdout.splitlines()
    assert len(found) == len(cluster.urls) + 1


@pytest.mark.parametrize(("content", "is_found"), [(b"", False), (b"ann@example.com", True)])
def test_journal_of_an_interrupted_topic_index_is_searched(tmp_path, content, is_found):
    (tmp_path / "topics.db-journal").write_bytes(b"\xd9\xd5\x05\xf9\0" + content + b"\0\xff")
    result = invoke("leftovers", tmp_path, "--contains=ann@example.com")
    assert "incomplete" not in result.stderr
    assert (result.exit_code != 0, "topics.db-journal" in result.stdout) == (is_found, is_found)
