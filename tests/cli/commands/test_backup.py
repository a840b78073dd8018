"""`replog backup` against a running node: consumer offsets, file modes and a damaged source."""

import json

from replog import Client
from replog.storage.consumers import replay
from tests.cli.runner import invoke
from tests.support.cluster import ProcessCluster, call
from tests.support.waiting import wait_until


def restored_offsets(backup, target, *options):
    assert invoke("restore", "--from", backup, target, *options).exit_code == 0
    log = b"".join(path.read_bytes() for path in sorted((target / "segments").iterdir()))
    return {name: each.handled_id for name, each in (replay(log, None) or {}).items()}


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
