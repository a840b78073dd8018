"""`replog backup` against a running node: consumer offsets, file modes and a damaged source."""

import json

from replog import Client
from replog.storage.consumers import replay_consumer_changes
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
        wait_until(lambda: call("GET", f"{url}/readyz").status_code == 503, "the node is damaged")
        assert invoke("backup", tmp_path / "other", "--url", url).exit_code == 1

    stored = json.loads((backup / "consumers.json").read_text())
    stored["snapshot"]["offsets"][0]["handled_id"] = 1
    (backup / "consumers.json").write_text(json.dumps(stored, separators=(",", ":")))
    assert invoke("verify", backup).exit_code == 7
    assert invoke("restore", "--from", backup, tmp_path / "corrupt").exit_code == 1


def test_backup_without_marks_is_unsure_until_the_next_backup(tmp_path):
    backup = tmp_path / "backup"
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        url = cluster.start_all().urls[0]
        assert invoke("append", "a", "--url", url).exit_code == 0
        assert invoke("backup", backup, "--url", url).exit_code == 0
        (backup / "marks").unlink()

        result = invoke("verify", backup)
        assert (result.exit_code, result.stdout.split()[-1]) == (1, "UNSURE")
        result = invoke("restore", "--from", backup, tmp_path / "restored")
        assert (result.exit_code, "marks is missing" in result.stderr) == (0, True)

        assert invoke("backup", backup, "--url", url).exit_code == 0
    assert invoke("verify", backup).exit_code == 0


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
