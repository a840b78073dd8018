"""This version opens the data that each earlier release has stored."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from replog import Client, OptionsChangedError, OtherLogError, TrimmedError, UnknownIdError
from replog.credentials.tokens import add_token
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, S1, ProcessCluster, call
from tests.support.field_index import wait_for_field_index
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

`new-id` belongs to a `taken-over` whose log got a new id. It has both ids in `ids.json`, the
`checkpoint` of entry 7, and the continued `backup`. Its `kept` and `restored` are that backup after
a restore with and without `--keep-cursors`, and one more entry.

`import` has the `data` of another log, the `files` that were imported into it, and the `state` of
those imports. The last import was stopped after the log had stored four of its five records, and
before the state had dropped the third and the fourth.

Since 1.13.0, `data` has two consumers with filters at entry 5: `by-topic` with the topic `orders`,
and `by-field` with `user.id=42`. Since 2.0.0, it also has `narrowed`, which passed the entries up
to 4 with `orders` and `mail`, and entry 5, of the topic `users`, with only `orders`.
"""

OPTIONS = ("--take-over", "--write-concern", "1")

CAUGHT_UP = "/readyz?caught_up=1"


def releases_with(name: str) -> list[str]:
    return sorted(path.parent.name for path in RELEASES.glob(f"*/{name}"))


def releases_storing(text: bytes, pattern: str) -> list[str]:
    """Return the releases that have `text` in a file that matches `pattern`."""
    releases = {
        path.relative_to(RELEASES).parts[0]
        for path in RELEASES.glob(f"*/{pattern}")
        if text in path.read_bytes()
    }
    assert releases, (text, pattern)
    return sorted(releases)


@contextmanager
def serving(stored: Path, directory: Path) -> Iterator[ProcessCluster]:
    """Run a single node on a copy of the data directory `stored`."""
    directory.mkdir(exist_ok=True)
    with ProcessCluster(directory, secondaries=0) as cluster:
        shutil.copytree(stored, cluster.master.data)
        yield cluster.start_all()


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


def field_index_files(data: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in data.glob("index/*.fields.index")}


def search_with_field_index(cluster: ProcessCluster) -> None:
    """Assert that a search finds entry 5, both before and after the node has checked its index."""
    with Client(cluster.urls) as client:
        assert [entry.id for entry in client.read(where={"user.id": 42.0})] == [5]
        wait_for_field_index(cluster, MASTER)
        assert [entry.id for entry in client.read(where={"user.id": 42})] == [5]


@pytest.mark.slow
@pytest.mark.parametrize("release", releases_with("checkpoint"))
def test_checkpoint_of_every_release_is_used_and_only_a_current_field_index_is_kept(
    release: str, tmp_path: Path
) -> None:
    data = RELEASES / release / "data"
    checkpoint, handled = (RELEASES / release / "checkpoint").read_text().strip(), []
    with serving(data, tmp_path / "upgraded") as upgraded, Client(upgraded.urls) as client:
        search_with_field_index(upgraded)
        client.consume("relay", handled.append, after=lambda: checkpoint, until_now=True)
    assert [entry.id for entry in handled] == [5, 6]

    without_index = tmp_path / "without-index"
    shutil.copytree(data, without_index, ignore=shutil.ignore_patterns("*.fields.index"))
    with serving(without_index, tmp_path / "rebuilt") as rebuilt:
        search_with_field_index(rebuilt)
    stored_names = field_index_files(data).keys()
    upgraded_files = field_index_files(upgraded.master.data)
    rebuilt_files = field_index_files(rebuilt.master.data)
    assert stored_names
    for name in stored_names:
        assert upgraded_files[name] == rebuilt_files[name], name


def consumed_ids(client: Client, name: str, **filters) -> list[int]:
    handled = []
    client.consume(name, handled.append, until_now=True, **filters)
    return [entry.id for entry in handled]


@pytest.mark.parametrize("release", releases_storing(b'"filters"', "data/segments/*"))
def test_consumers_of_every_release_continue_unless_new_filters_would_miss_an_entry(
    release: str, tmp_path: Path
) -> None:
    with serving(RELEASES / release / "data", tmp_path) as cluster, Client(cluster.urls) as client:
        client.append("an order", topic="orders")
        client.append({"user": {"id": 42}})
        for name in ("by-topic", "by-field"):
            with pytest.raises(OptionsChangedError):
                consumed_ids(client, name)
        assert consumed_ids(client, "by-topic", topic="orders") == [7]
        assert consumed_ids(client, "by-field", where={"user.id": 42}) == [8]


@pytest.mark.parametrize("release", releases_storing(b'"narrowed"', "data/segments/*"))
def test_consumer_of_every_release_can_return_to_an_earlier_filter(
    release: str, tmp_path: Path
) -> None:
    with serving(RELEASES / release / "data", tmp_path) as cluster, Client(cluster.urls) as client:
        assert [entry.id for entry in client.read(topic="mail")] == [3, 4]
        client.append("a letter", topic="mail")
        with pytest.raises(OptionsChangedError):
            consumed_ids(client, "narrowed", topic=["orders", "users"])
        with pytest.raises(OptionsChangedError):  # This consumer has never had the topic.
            consumed_ids(client, "by-topic", topic=["orders", "mail"])
        assert consumed_ids(client, "narrowed", topic=["orders", "mail"]) == [7]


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


def log_ids_of(release: str) -> dict[str, str]:
    return json.loads((RELEASES / release / "new-id" / "ids.json").read_text())


def take_over(cluster: ProcessCluster) -> None:
    cluster.stop(MASTER)
    cluster.master.start(*OPTIONS)
    cluster.wait_ready(MASTER)


def checkpoint_of(entry_id: int, log_id: str) -> str:
    return f"{entry_id:015}-{log_id[:8]}"


def ids_after(client: Client, checkpoint: str) -> list[int]:
    return [entry.id for entry in client.read(after=checkpoint)]


def ids_after_refusal(client: Client, checkpoint: str) -> list[int]:
    """Assert that `checkpoint` is refused, and read from the cursor that the error names."""
    with pytest.raises(OtherLogError) as refusal:
        ids_after(client, checkpoint)
    assert refusal.value.resume is not None
    return [entry.id for entry in client.read(refusal.value.resume)]


def assert_accepts_both_log_ids(client: Client, release: str) -> None:
    """Check a log of eight entries, which shares six with the first id and seven with the next."""
    first_log_id = log_ids_of(release)["first_log_id"]
    old_checkpoint = (RELEASES / release / "checkpoint").read_text().strip()
    new_checkpoint = (RELEASES / release / "new-id" / "checkpoint").read_text().strip()
    messages = [entry.message for entry in client.read(1, to=7)]
    assert messages == [*messages_of(release), "after the loss"]
    assert ids_after(client, old_checkpoint) == [5, 6, 7, 8]
    assert ids_after(client, checkpoint_of(6, first_log_id)) == [7, 8]
    assert ids_after(client, new_checkpoint) == [8]
    assert ids_after_refusal(client, checkpoint_of(7, first_log_id)) == [7, 8]


@pytest.mark.parametrize("release", releases_with("new-id"))
def test_new_log_id_of_every_release_stays_and_refuses_only_the_cursor_of_a_lost_entry(
    release: str, tmp_path: Path
) -> None:
    log_ids = log_ids_of(release)
    taken_over = RELEASES / release / "taken-over"
    with serving(taken_over, tmp_path) as cluster, Client(cluster.urls) as client:
        client.append("after the upgrade")
        health = cluster.request(MASTER, "GET", "/health").json()
        assert {field: health[field] for field in log_ids} == log_ids
        assert_accepts_both_log_ids(client, release)
        names = {consumer.name for consumer in client.consumers()}
        assert names == {"by-field", "by-topic", "narrowed", "relay"}


@pytest.mark.parametrize("release", releases_with("new-id"))
def test_new_log_id_of_every_release_outlasts_another_take_over(
    release: str, tmp_path: Path
) -> None:
    log_id = log_ids_of(release)["log_id"]
    taken_over = RELEASES / release / "taken-over"
    with serving(taken_over, tmp_path) as cluster, Client(cluster.urls) as client:
        take_over(cluster)
        client.append("after another loss")
        assert_accepts_both_log_ids(client, release)
        assert ids_after_refusal(client, checkpoint_of(8, log_id)) == [8]


@pytest.mark.parametrize("release", releases_with("new-id"))
def test_backup_with_a_new_log_id_of_every_release_continues_and_restores_its_cursors(
    release: str, tmp_path: Path
) -> None:
    backup = shutil.copytree(RELEASES / release / "new-id" / "backup", tmp_path / "backup")
    taken_over = RELEASES / release / "taken-over"
    with serving(taken_over, tmp_path) as cluster, Client(cluster.urls) as client:
        client.append("after the upgrade")
        continued = invoke("backup", backup, "--url", cluster.url(MASTER))
    assert continued.exit_code == 0, continued.output
    with restored_from(backup, tmp_path / "restored", "--keep-cursors") as client:
        assert_accepts_both_log_ids(client, release)
        assert client.get(8).message == "after the upgrade"


@pytest.mark.parametrize("release", releases_with("new-id"))
def test_kept_cursors_of_every_release_include_those_of_a_new_log_id(
    release: str, tmp_path: Path
) -> None:
    log_id = log_ids_of(release)["log_id"]
    kept = RELEASES / release / "new-id" / "kept"
    with serving(kept, tmp_path) as cluster, Client(cluster.urls) as client:
        assert_accepts_both_log_ids(client, release)
        assert ids_after_refusal(client, checkpoint_of(8, log_id)) == [8]


@pytest.mark.parametrize("release", releases_with("new-id"))
def test_restored_log_of_every_release_refuses_old_cursors_and_says_where_to_continue(
    release: str, tmp_path: Path
) -> None:
    log_ids = log_ids_of(release)
    restored = RELEASES / release / "new-id" / "restored"
    with serving(restored, tmp_path) as cluster, Client(cluster.urls) as client:
        assert ids_after_refusal(client, checkpoint_of(4, log_ids["first_log_id"])) == [5, 6, 7, 8]
        assert ids_after_refusal(client, checkpoint_of(7, log_ids["first_log_id"])) == [7, 8]
        assert ids_after_refusal(client, checkpoint_of(7, log_ids["log_id"])) == [8]


class StoredImports:
    """Runs `replog import` with a copy of a release's state."""

    def __init__(self, release: str, cluster: ProcessCluster, directory: Path) -> None:
        self.files = RELEASES / release / "import" / "files"
        self._state = shutil.copytree(RELEASES / release / "import" / "state", directory / "state")
        self._url = cluster.url(MASTER)

    def run(self, *arguments: str | Path, exit_code: int = 0) -> None:
        result = invoke("import", "--url", self._url, "--state", self._state, *arguments)
        assert result.exit_code == exit_code, result.output

    def stored(self, topic: str, field: str) -> list[object]:
        with Client(self._url) as client:
            return [entry.json()[field] for entry in client.read(topic=topic)]


@pytest.mark.parametrize("has_files", [True, False], ids=["same-command", "resume"])
@pytest.mark.parametrize("release", releases_with("import"))
def test_interrupted_import_of_every_release_continues_without_a_repeat(
    release: str, has_files: bool, tmp_path: Path
) -> None:
    with serving(RELEASES / release / "import" / "data", tmp_path) as cluster:
        imports = StoredImports(release, cluster, tmp_path)
        assert imports.stored("numbers", "n") == [1, 2, 3, 4]
        if has_files:
            imports.run(imports.files / "interrupted.jsonl", "--topic", "numbers")
        else:
            imports.run("--resume")
        assert imports.stored("numbers", "n") == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("is_taken_over", [False, True], ids=["same-log-id", "after-a-take-over"])
@pytest.mark.parametrize("release", releases_with("import"))
def test_records_that_any_release_has_imported_are_not_stored_again(
    release: str, is_taken_over: bool, tmp_path: Path
) -> None:
    """The overlapping files lack the first and the last record, so only the hashes reveal them."""
    bank, logins = ("--topic", "bank", "--time", "date"), ("--topic", "logins")
    with serving(RELEASES / release / "import" / "data", tmp_path) as cluster:
        if is_taken_over:
            take_over(cluster)
        imports = StoredImports(release, cluster, tmp_path)
        imports.run("--resume")
        imports.run(imports.files / "statement.csv", *bank)
        imports.run(imports.files / "logins.jsonl", *logins)

        header, *rows = (imports.files / "statement.csv").read_bytes().splitlines()
        later_statement = tmp_path / "later.csv"
        later_statement.write_bytes(b"\n".join([header, *rows[1:3], b"2026-01-07,Tea,$3.00,\n"]))
        records = (imports.files / "logins.jsonl").read_bytes().splitlines()
        later_logins = tmp_path / "later.jsonl"
        later_logins.write_bytes(b"\n".join([*records[1:3], b'{"user": "eve", "n": 5}\n']))
        for arguments in ((later_statement, *bank), (later_logins, *logins)):
            imports.run(*arguments, exit_code=2)
            imports.run(*arguments, "--only-new")

        assert imports.stored("bank", "payee") == ["Bäckerei", "Rent", "Books", "Train", "Tea"]
        assert imports.stored("logins", "user") == ["ann", "bob", "zoë", "dan", "eve"]
        assert imports.stored("numbers", "n") == [1, 2, 3, 4, 5]
        health = cluster.request(MASTER, "GET", "/health").json()
        assert (health["log_id"] != health["first_log_id"]) == is_taken_over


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


@pytest.mark.parametrize(
    "release", releases_storing(b'"last_entry_time_ms"', "trimmed/index/trimmed-tail")
)
def test_trimmed_tail_of_every_release_tells_whether_a_period_has_lost_entries(
    release: str, tmp_path: Path
) -> None:
    stored = RELEASES / release
    with serving(stored / "data", tmp_path / "whole") as cluster, Client(cluster.urls) as client:
        last_trimmed_time = client.get(6).time
    with serving(stored / "trimmed", tmp_path) as cluster, Client(cluster.urls) as client:
        counts = client.count(since=last_trimmed_time + timedelta(milliseconds=1))
        assert (counts.total, counts.trimmed) == (1, False)
        with pytest.raises(TrimmedError):
            client.count(since=last_trimmed_time)


@pytest.mark.parametrize("release", releases_with("backup"))
def test_backup_of_every_release_verifies_and_restores(release: str, tmp_path: Path) -> None:
    with restored_from(RELEASES / release / "backup", tmp_path / "restored") as client:
        assert_continues(client, release)
