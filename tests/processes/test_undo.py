"""A destructive command prints a command that undoes it, and these tests run that command."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Iterator

import pytest

from tests.support import scenarios
from tests.support.cluster import S1, ProcessCluster, replog
from tests.support.joined_cluster import JoinedCluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[JoinedCluster]:
    with JoinedCluster(tmp_path_factory.mktemp("undo")) as cluster:
        for message in "abcde":
            assert cluster.run("append", message).returncode == 0
        yield cluster


def printed_command(done: subprocess.CompletedProcess[str]) -> list[str]:
    assert done.returncode == 0, done.stderr
    [command] = re.findall(r": \S*replog (.+)$", done.stderr, re.MULTILINE)
    return shlex.split(command)


def consumer(cluster: JoinedCluster, name: str) -> tuple[int, list[str]] | None:
    rows = json.loads(cluster.run("consumers", "--json").stdout)
    found = ((row["handled_id"], sorted(row["failed"])) for row in rows if row["consumer"] == name)
    return next(found, None)


@pytest.mark.parametrize(
    ("change", "changed"),
    [
        ("set mailer --from start", (0, ["1", "2"])),
        ("set mailer --from now", (5, ["1", "2"])),
        ("dismiss mailer 2", (3, ["1"])),
        ("delete mailer", None),
    ],
)
def test_change_of_a_consumer_is_undone(cluster: JoinedCluster, change, changed) -> None:
    body = json.dumps({"handled_id": 3, "failed": {"1": "bad", "2": "worse"}})
    assert cluster.request("b", "PUT", "/consumers/mailer", body=body).status_code == 200
    done = cluster.run("consumers", *change.split())
    assert (done.stdout, consumer(cluster, "mailer")) == ("", changed)
    undone = cluster.run(*printed_command(done))
    assert consumer(cluster, "mailer") == (3, ["1", "2"]), undone.stderr


def test_consumer_that_a_typo_created_is_deleted_again(cluster: JoinedCluster) -> None:
    undo = printed_command(cluster.run("consumers", "set", "mialer", "--from", "2"))
    assert consumer(cluster, "mialer") == (1, [])
    cluster.run(*undo)
    assert consumer(cluster, "mialer") is None


def test_revoked_token_is_replaced_with_the_same_roles(cluster: JoinedCluster) -> None:
    cluster.create_token("shop", "read,append:order-")
    replacement = cluster.run(*printed_command(cluster.run("tokens", "revoke", "shop")))
    assert "REPLOG_TOKEN=" in replacement.stdout, replacement.stderr
    rows = json.loads(cluster.run("tokens", "--json").stdout)["tokens"]
    old, new = (row for row in rows if row["name"] == "shop")
    assert (old["roles"], bool(old["revoked"])) == (new["roles"], not new["revoked"])


def test_removal_by_node_id_is_undone(cluster: JoinedCluster) -> None:
    rows = json.loads(cluster.run("members", "--json").stdout)["nodes"]
    [master] = [row for row in rows if row["master"]]
    done = cluster.run("members", "remove", master["node_id"], "--json")
    assert len(json.loads(done.stdout)["nodes"]) == 2
    undone = cluster.run(*printed_command(done))
    assert undone.returncode == 0, undone.stderr
    cluster.wait_healthy()


def test_deletion_is_undone_through_a_secondary_of_a_fixed_master(tmp_path) -> None:
    with ProcessCluster(tmp_path, secondaries=1) as fixed:
        fixed.start_all()
        scenarios.append(fixed, "one", w="all")
        url = ("--url", fixed.url(S1))
        created = replog("consumers", "set", "mailer", "--from", "2", "--failed", "1", *url)
        assert created.returncode == 0, created.stderr
        undone = replog(*printed_command(replog("consumers", "delete", "mailer", *url)))
        assert undone.returncode == 0, undone.stderr
        [row] = json.loads(replog("consumers", "--json", *url).stdout)
        assert (row["handled_id"], list(row["failed"])) == (1, ["1"])
