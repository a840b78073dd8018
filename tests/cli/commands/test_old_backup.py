"""The commands with a bucket whose old objects are archived, expired, lost or corrupt."""

import json
import re
from functools import partial

import pytest
from msgspec.structs import replace

from replog import Client
from replog.admin.nodes.node_client import Endpoints
from replog.cli.backups.backup_job import BackupJob, ContinuousBackup
from replog.tools.backup.offsets import encode_offsets
from replog.tools.backup.source_check import verify_directory
from tests.cli.runner import invoke
from tests.support.cluster import MASTER, ProcessCluster
from tests.support.memory_bucket import URL, MemoryBucket
from tests.support.old_log import OldLog

LOG = OldLog(entries=100, segments=20, first_id=71)
TRIMMED_SEGMENTS = 14


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    return tmp_path_factory.mktemp("history")


@pytest.fixture(scope="module")
def url(tmp_path_factory, history):
    with ProcessCluster(tmp_path_factory.mktemp("node"), secondaries=0) as cluster:
        LOG.write(cluster.node[MASTER].data, backup=history)
        yield cluster.start_all().urls[0]


@pytest.fixture
def bucket(monkeypatch, url, history):
    bucket = MemoryBucket()
    monkeypatch.setattr("replog.tools.backup.bucket.Bucket", lambda url: bucket)
    for path in sorted(history.glob("segments/*"))[:-1]:
        bucket.objects[f"segments/{path.name}"] = path.read_bytes()
    assert invoke("backup", URL, "--url", url).exit_code == 0
    return bucket


def archive(bucket, key):
    bucket.archived.add(key)


def delete(bucket, key):
    del bucket.objects[key]


def empty(bucket, key):
    bucket.objects[key] = b""


def alter(bucket, key):
    bucket.objects[key] = bucket.objects[key].replace(b"request", b"reqwest", 1)


def harm_oldest(bucket, harm, count):
    for key in bucket.keys("segments/")[:count]:
        harm(bucket, key)


def restore(directory, *options):
    result = invoke("restore", "--from", URL, directory, "--json", *options)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def restore_first_offer(directory, code):
    refused = invoke("restore", "--from", URL, directory)
    assert (refused.exit_code, directory.exists()) == (code, False), refused.output
    return restore(directory, *re.search(r"  (--.*) keeps", refused.stderr)[1].split())


@pytest.mark.parametrize(("harm", "code"), [(archive, 1), (delete, 0), (empty, 7), (alter, 7)])
def test_trimmed_history_blocks_neither_the_backup_nor_a_recent_restore(
    bucket, url, tmp_path, harm, code
):
    harm_oldest(bucket, harm, TRIMMED_SEGMENTS)
    with Client(url) as client:
        last_id = client.append("new").id

    assert invoke("backup", URL, "--url", url).exit_code == 0
    recent = restore(tmp_path / "recent", "--from-time", "30d")
    assert (recent["head"]["last_id"], recent["warnings"]) == (last_id, [])
    verified = invoke("verify", URL)
    assert verified.exit_code == code
    assert f"entries 71 ({LOG.entry(71).time}) to {last_id} (" in verified.stderr
    most = restore_first_offer(tmp_path / "most", code) if code else restore(tmp_path / "most")
    assert (most["first_id"], most["head"]["last_id"]) == (71, last_id)


@pytest.mark.parametrize(("lost", "kept"), [([15], (1, 75)), ([2, 16], (16, 80))])
def test_first_offer_keeps_the_most(bucket, tmp_path, lost, kept):
    for key in [bucket.keys("segments/")[index] for index in lost]:
        delete(bucket, key)
    restored = restore_first_offer(tmp_path / "data", 7)
    assert [restored["first_time"], restored["last_time"]] == [LOG.entry(n).time for n in kept]


def test_backup_without_entries_that_the_cluster_had_fails_until_it_runs(bucket, url, tmp_path):
    harm_oldest(bucket, delete, TRIMMED_SEGMENTS + 1)
    verified = invoke("verify", URL)
    assert (verified.exit_code, "entries 71 to 75 are missing" in verified.stderr) == (7, True)
    assert restore_first_offer(tmp_path / "data", 7)["first_id"] == 76
    assert invoke("backup", URL, "--url", url).exit_code == 0
    assert invoke("verify", URL).exit_code == 0


def test_backup_that_does_not_record_the_log_start_passes_with_a_warning(bucket, tmp_path):
    """An intact backup that 1.1.0 made directly after a trim has the same files."""
    offsets = replace(verify_directory(URL).offsets, log_start=None)
    bucket.objects["consumers.json"] = encode_offsets(offsets)
    harm_oldest(bucket, delete, TRIMMED_SEGMENTS)
    verified = invoke("verify", URL)
    assert (verified.exit_code, "warning" in verified.stderr) == (0, False)
    harm_oldest(bucket, delete, 1)
    verified = invoke("verify", URL)
    assert (verified.exit_code, "warning: entries 71 to 75" in verified.stderr) == (0, True)
    assert "71 to 75 are missing" in restore(tmp_path / "data")["warnings"][0]


@pytest.mark.parametrize("is_idle", [False, True])
def test_follower_holds_back_retention_until_it_has_replaced_a_lost_segment(
    bucket, url, monkeypatch, is_idle
):
    if is_idle:
        monkeypatch.setattr("replog.cli.backups.backup_job.REOPEN_EVERY_S", 0)
    backup = ContinuousBackup(partial(BackupJob, URL, "offsite"), Endpoints(url))
    assert backup.run_round() is None
    delete(bucket, f"segments/{81:020}.ndjson")
    with Client(url) as client:
        if not is_idle:
            client.append("new")
        bucket.refuse_request(1, verb="put")
        assert "SlowDown" in backup.run_round()
        assert [each.handled_id for each in client.consumers()] == [80]

        assert backup.run_round() is None
        assert client.consumers()[0].handled_id == verify_directory(URL).head.last_id >= 100


def test_search_finds_the_trimmed_entries_and_those_that_the_node_has(bucket, url):
    search = ["get", "--by", "billing", "-o", "raw"]
    trimmed = [f"{one.message}\n" for one in LOG if one.id < LOG.first_id and one.by == "billing"]
    from_node, from_backup = invoke(*search, "--url", url), invoke(*search, "--backup", URL)
    assert "get --backup" in from_node.stderr
    assert (from_backup.exit_code, from_backup.stdout) == (0, "".join(trimmed) + from_node.stdout)
