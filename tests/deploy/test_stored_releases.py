"""This version opens the data that each earlier release has stored."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from replog import Client, OtherLogError, UnknownIdError
from replog.credentials.tokens import add_token
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, ProcessCluster, call
from tests.support.restored_log import restored_from
from tests.support.variants import slow_except
from tests.support.waiting import wait_until

RELEASES = Path(__file__).parent / "releases"
"""The data directory and the backup that each release or development build wrote.

`incomplete` is the directory of a secondary of `data` that has lost its last entry. `checkpoint` is
what an exactly-once consumer stored for entry 4. `secrets` is the node's `secrets_dir`, and
`issued.json` has the test tokens that it lists. `diverged` is the file of that name, from a
secondary that held another log than its master. `trimmed` is `data` after one more entry and a
trim, which deleted a seal that `backup` lacks. `kept` is `backup` after `restore --keep-cursors`,
and `taken-over` is `data` after a take-over. Both have one more entry, which reuses a lost id.
"""

OPTIONS = ("--take-over", "--write-concern", "1")

CAUGHT_UP = "/readyz?caught_up=1"


def wait_for_field_index(cluster: ProcessCluster, node: str) -> None:
    def is_built() -> bool:
        text = cluster.request(node, "GET", "/metrics").text
        indexed, pending = map(float, re.findall(r"(?m)^replog_field_index_\w+ (.+)", text))
        return indexed > 0 and pending == 0

    wait_until(is_built, f"{node} has built its field index", explain=cluster.explain)


def releases_with(name: str) -> list[str]:
    return sorted(path.parent.name for path in RELEASES.glob(f"*/{name}"))


def messages_of(release: str) -> list[str]:
    return json.loads((RELEASES / release / "entries.json").read_text())


def assert_continues(client: Client, release: str) -> None:
    messages = messages_of(release)
    assert client.append("after the upgrade").id == len(messages) + 1
    assert [entry.message for entry in client.read(1)] == [*messages, "after the upgrade"]
    again = client.append(messages[0], key="first")
    assert (again.id, again.is_replayed) == (1, True)


@pytest.mark.parametrize("release", slow_except(releases_with("data"), "1.0.0", "1.1.0-erased"))
def test_data_of_every_release_opens_and_accepts_appends(release: str, tmp_path: Path) -> None:
    """Some directories come from one node of three, so the single node takes over."""
    with ProcessCluster(tmp_path, secondaries=0, master_options=OPTIONS) as cluster:
        shutil.copytree(RELEASES / release / "data", cluster.master.data)
        checked = invoke("verify", cluster.master.data)
        assert checked.exit_code == 0, checked.output
        with Client(cluster.start_all().urls) as client:
            assert_continues(client, release)


@pytest.mark.slow
@pytest.mark.parametrize("release", releases_with("checkpoint"))
def test_checkpoint_of_every_release_is_used_and_an_outdated_field_index_is_rebuilt(
    release: str, tmp_path: Path
) -> None:
    checkpoint, handled = (RELEASES / release / "checkpoint").read_text().strip(), []
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        shutil.copytree(RELEASES / release / "data", cluster.master.data)
        files = {
            path: path.read_bytes() for path in cluster.master.data.glob("index/*.fields.index")
        }
        with Client(cluster.start_all().urls) as client:
            assert [entry.id for entry in client.read(where={"user.id": 42.0})] == [5]
            wait_for_field_index(cluster, MASTER)
            assert [entry.id for entry in client.read(where={"user.id": 42})] == [5]
            client.consume("relay", handled.append, after=lambda: checkpoint, until_now=True)
    assert [entry.id for entry in handled] == [5, 6]
    assert files
    assert all(path.read_bytes() != data for path, data in files.items())


@pytest.mark.parametrize("release", releases_with("kept"))
def test_kept_cursors_of_every_release_continue_unless_their_entry_was_lost(
    release: str, tmp_path: Path
) -> None:
    checkpoint = (RELEASES / release / "checkpoint").read_text().strip()
    suffix = checkpoint.partition("-")[2]
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        shutil.copytree(RELEASES / release / "kept", cluster.master.data)
        with Client(cluster.start_all().urls) as client:
            assert [entry.id for entry in client.read(after=checkpoint)] == [5, 6, 7]
        with Client(cluster.urls, retry_for=0) as client, pytest.raises(OtherLogError):
            next(client.read(after=f"{7:015}-{suffix}"))


@pytest.mark.parametrize("release", releases_with("taken-over"))
def test_take_over_of_every_release_still_stops_a_consumer_of_a_lost_entry(
    release: str, tmp_path: Path
) -> None:
    handled = []
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        shutil.copytree(RELEASES / release / "taken-over", cluster.master.data)
        with Client(cluster.start_all().urls) as client:
            with pytest.raises(UnknownIdError):
                client.consume("relay", handled.append, after=lambda: 7, until_now=True)
            client.consume("relay", handled.append, after=lambda: 6, until_now=True)
    assert [entry.message for entry in handled] == ["after the loss"]


@pytest.mark.parametrize("release", releases_with("secrets"))
def test_tokens_of_every_release_keep_their_state_and_expiry(release: str, tmp_path: Path) -> None:
    issued = json.loads((RELEASES / release / "issued.json").read_text())
    secrets = shutil.copytree(RELEASES / release / "secrets", tmp_path / "secrets")
    token_file = str(tmp_path / "tokens")
    add_token(token_file, "nodes", "node")
    admin = add_token(token_file, "tester", "admin")
    options = ("--tokens", token_file, "--secrets-dir", str(secrets))
    with ProcessCluster(tmp_path, secondaries=0, master_options=options, token=admin) as cluster:
        shutil.copytree(RELEASES / release / "data", cluster.master.data)
        url = f"{cluster.start_all().url(MASTER)}/logs"
        statuses = {name: call("GET", url, token=issued[name]).status_code for name in issued}
        listed = cluster.request(MASTER, "GET", "/tokens").json()["tokens"]
    assert statuses == {"permanent": 200, "expiring": 200, "expired": 401, "revoked": 401}
    assert [token["name"] for token in listed if token["expired"]] == ["expired"]
    expiries = {token["name"]: token["expires"] for token in listed}
    assert (expiries["permanent"], expiries["expiring"]) == (None, "2126-01-01T00:00:00Z")


@pytest.mark.slow
@pytest.mark.parametrize("release", releases_with("incomplete"))
def test_incomplete_log_of_every_release_is_not_served_until_it_has_caught_up(
    release: str, tmp_path: Path
) -> None:
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        shutil.copytree(RELEASES / release / "data", cluster.master.data)
        shutil.copytree(RELEASES / release / "incomplete", cluster.node[S1].data)
        cluster.start(S1)
        cluster.wait_ready(S1, "/livez")
        assert cluster.request(S1, "GET", "/logs").status_code == 503

        cluster.start(MASTER)
        cluster.wait_ready(S1, CAUGHT_UP)
        with Client(cluster.url(S1)) as client:
            assert [entry.message for entry in client.read(1)] == messages_of(release)
        marker = cluster.node[S1].data / "incomplete.json"
        wait_until(lambda: not marker.exists(), "the marker is deleted", explain=cluster.explain)


@pytest.mark.parametrize("release", releases_with("diverged"))
def test_divergence_of_every_release_keeps_a_node_unready(release: str, tmp_path: Path) -> None:
    stored = RELEASES / release / "diverged"
    with ProcessCluster(tmp_path, secondaries=1) as cluster:
        cluster.start_all()
        for node in cluster.nodes:
            cluster.stop(node)
        shutil.copy(stored, cluster.node[S1].data)
        cluster.start(S1)
        cluster.wait_ready(S1, "/livez")
        health = cluster.request(S1, "GET", "/health")
        assert health.json()["status_detail"] == "diverged"
        assert stored.read_text().strip() in health.text
        assert cluster.request(S1, "GET", "/readyz").status_code == 503


@pytest.mark.parametrize("release", releases_with("trimmed"))
def test_trimmed_tail_of_every_release_continues_its_backup(release: str, tmp_path: Path) -> None:
    backup = shutil.copytree(RELEASES / release / "backup", tmp_path / "backup")
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        shutil.copytree(RELEASES / release / "trimmed", cluster.master.data)
        continued = invoke("backup", backup, "--url", cluster.start_all().url(MASTER))
    assert continued.exit_code == 0, continued.output
    entries = json.loads(invoke("get", "--backup", backup, "-o", "json").stdout)
    assert [entry["message"] for entry in entries] == [*messages_of(release), "after the trim"]


@pytest.mark.parametrize("release", releases_with("backup"))
def test_backup_of_every_release_verifies_and_restores(release: str, tmp_path: Path) -> None:
    with restored_from(RELEASES / release / "backup", tmp_path / "restored") as client:
        assert_continues(client, release)
