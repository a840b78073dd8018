"""`replog backup` against a running node: consumer offsets, file modes and a damaged source."""

import json
import os

import pytest

from replog import Client
from replog.admin.nodes.node_client import NodeClient
from replog.storage.format.lines import format_time
from replog.storage.node_state import MARKS_FILE_BYTES
from replog.storage.reading.consumers import replay_consumer_changes
from replog.testing import free_ports
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster, call, clean_environment, responds
from tests.support.launching import launch
from tests.support.waiting import wait_until


def restored_consumers(backup, target, *options):
    assert invoke("restore", "--from", backup, target, *options).exit_code == 0
    log = b"".join(path.read_bytes() for path in sorted((target / "segments").iterdir()))
    return replay_consumer_changes(log, None) or {}


def restored_offsets(*arguments):
    return {name: each.handled_id for name, each in restored_consumers(*arguments).items()}


def test_backup_has_the_offsets_is_private_and_fails_on_a_damaged_node(tmp_path):
    backup = tmp_path / "backup"
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        url = cluster.start_all().urls[0]
        with Client(url) as client:
            client.append("a")
            client.append("b")
        assert invoke("consume", "mailer", "--until-now", "--url", url, "--", "true").exit_code == 0
        assert invoke("backup", backup, "--url", url).exit_code == 0
        assert restored_offsets(backup, tmp_path / "all") == {"mailer": 2}
        assert restored_offsets(backup, tmp_path / "part", "--to-id", 1) == {}
        paths = [backup, *backup.rglob("*"), *cluster.master.data.rglob("*")]
        assert [path for path in paths if path.stat().st_mode & 0o007] == []

        next((cluster.master.data / "segments").iterdir()).unlink()
        call("GET", f"{url}/segments/1")  # Without a read, only the next scrub would notice.
        wait_until(lambda: call("GET", f"{url}/readyz").status_code == 503, "the node is damaged")
        assert invoke("backup", tmp_path / "other", "--url", url).exit_code == 1

    stored = json.loads((backup / "consumers.json").read_text())
    stored["snapshot"]["offsets"][0]["handled_id"] = 1
    (backup / "consumers.json").write_text(json.dumps(stored, separators=(",", ":")))
    assert invoke("verify", backup).exit_code == 7
    assert invoke("restore", "--from", backup, tmp_path / "corrupt").exit_code == 1


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster:
        url = cluster.start_all().urls[0]
        assert invoke("append", "a", "--url", url).exit_code == 0
        yield url


@pytest.mark.parametrize("name", ["marks", "consumers.json"])
def test_backup_without_a_file_is_unsure_until_the_next_backup(url, tmp_path, name):
    backup = tmp_path / "backup"
    assert invoke("backup", backup, "--url", url).exit_code == 0
    (backup / name).unlink()

    result = invoke("verify", backup)
    assert (result.exit_code, result.stdout.split()[-1]) == (1, "UNSURE")
    result = invoke("restore", "--from", backup, tmp_path / "restored")
    assert (result.exit_code, f"{name} is missing" in result.stderr) == (0, True)

    assert invoke("backup", backup, "--url", url).exit_code == 0
    assert invoke("verify", backup).exit_code == 0


def test_backup_of_an_earlier_release_needs_no_offsets_until_it_is_extended(url, tmp_path):
    backup = tmp_path / "backup"
    assert invoke("backup", backup, "--url", url).exit_code == 0
    os.truncate(backup / "marks", MARKS_FILE_BYTES)
    (backup / "consumers.json").unlink()

    assert invoke("verify", backup).exit_code == 0
    result = invoke("restore", "--from", backup, tmp_path / "restored", "--json")
    assert json.loads(result.stdout)["warnings"] == []

    assert invoke("backup", backup, "--url", url).exit_code == 0
    (backup / "consumers.json").unlink()
    assert invoke("verify", backup).exit_code == 1


def test_backup_raises_no_alarm_when_entries_arrive_during_it(url, tmp_path, monkeypatch):
    request = NodeClient.request

    def append_and_request(*arguments, **options):
        with Client(url) as client:
            client.append("more")
        return request(*arguments, **options)

    monkeypatch.setattr(NodeClient, "request", append_and_request)
    result = invoke("backup", tmp_path, "--url", url)

    assert (result.exit_code, result.stderr) == (0, f"creating a new backup in {tmp_path}\n")
    assert invoke("verify", tmp_path).exit_code == 0


def test_restore_warns_only_about_a_time_after_the_last_backup_run(url, tmp_path):
    backup = tmp_path / "backup"
    assert invoke("backup", backup, "--url", url).exit_code == 0
    time_ms = json.loads((backup / "consumers.json").read_text())["snapshot"]["time_ms"]

    def warnings(to_ms):
        options = ["--to-time", format_time(to_ms).decode(), "--json"]
        result = invoke("restore", "--from", backup, tmp_path / str(to_ms), *options)
        return json.loads(result.stdout)["warnings"]

    assert warnings(time_ms) == []
    [warning] = warnings(time_ms + 1)
    assert format_time(time_ms).decode() in warning


@pytest.mark.parametrize("location", ["gs://logs/orders", "s3:/logs/orders", "file:///backup"])
@pytest.mark.parametrize("command", [["backup"], ["notary", "--once"], ["restore", "--from", "."]])
def test_url_is_not_taken_for_a_directory(url, tmp_path, monkeypatch, command, location):
    monkeypatch.chdir(tmp_path)
    assert invoke(*command, location, env={"REPLOG_URL": url}).exit_code == 2
    assert list(tmp_path.iterdir()) == []


def test_commands_say_where_they_create_a_backup_a_log_or_a_key(url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*arguments):
        result = invoke(*arguments, env={"REPLOG_URL": url})
        assert (result.exit_code, str(tmp_path) in result.stdout) == (0, False), result.output
        return result.stderr

    assert run("backup", "copy") == f"creating a new backup in {tmp_path}/copy\n"
    assert run("backup", "copy") == ""
    assert f"new log in {tmp_path}/restored\n" in run("restore", "--from", "copy", "restored")
    assert f"new log in {tmp_path}/erased\n" in run("erase", "copy", "erased", "--id", 1)
    assert f"new key in {tmp_path}/notary\n" in run("notary", "notary", "--once")
    assert "new key" not in run("notary", "notary", "--once")


def test_backup_keeps_the_owner_of_each_consumer(tmp_path):
    roles = {"nodes": "node", "shop": "read,consume", "backup": "read"}
    node, shop, reader = (
        {"REPLOG_TOKEN": invoke("token", tmp_path / "tokens", *each).stdout.strip()}
        for each in roles.items()
    )
    [port] = free_ports(1)
    url, backup = f"http://127.0.0.1:{port}", tmp_path / "backup"
    words = ["serve", "--role", "master", "--port", port, "--data-dir", tmp_path / "data"]
    words += ["--tokens", tmp_path / "tokens"]
    process = launch([*map(str, words)], clean_environment(), tmp_path / "node.log")
    try:
        wait_until(lambda: responds(f"{url}/readyz"), "the node is ready")
        for name in ("early", "late"):
            assert invoke("append", "x", "--url", url, env=node).exit_code == 0
            done = invoke("consume", name, "--until-now", "--url", url, "--", "true", env=shop)
            assert done.exit_code == 0, done.output
        assert invoke("backup", backup, "--url", url, env=reader).exit_code == 0
    finally:
        process.kill()
        process.wait()

    def owners(target):
        return {name: each.owner for name, each in restored_consumers(backup, target).items()}

    assert owners(tmp_path / "from-snapshot") == {"early": "shop", "late": "shop"}
    (backup / "consumers.json").unlink()
    assert owners(tmp_path / "from-log") == {"early": "shop"}


def test_backup_that_reaches_no_node_leaves_nothing_that_verifies(tmp_path):
    [port] = free_ports(1)
    assert invoke("backup", tmp_path, "--url", f"http://127.0.0.1:{port}").exit_code == 5
    assert invoke("verify", tmp_path).exit_code == 1


def test_backup_and_notary_refuse_to_share_a_directory(tmp_path):
    [port] = free_ports(1)
    (tmp_path / "log" / "segments").mkdir(parents=True)
    (tmp_path / "notary").mkdir()
    (tmp_path / "notary" / "key").write_bytes(bytes(32))
    before = sorted(tmp_path.rglob("*"))
    for words in (["backup", tmp_path / "notary"], ["notary", tmp_path / "log", "--once"]):
        result = invoke(*words, "--url", f"http://127.0.0.1:{port}")
        assert (result.exit_code, "a directory of its own" in result.stderr) == (1, True)
    assert sorted(tmp_path.rglob("*")) == before
