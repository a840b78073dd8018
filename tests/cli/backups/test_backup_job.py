"""The order of the steps in a round of `replog backup`, while the node's log changes."""

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from replog.cli.backups import backup_job
from replog.cli.backups.backup_job import (
    BackupJob,
    CannotContinueError,
    ContinuousBackup,
    UnconfirmedError,
)
from replog.common.command_line import shell_command
from replog.common.exit_codes import CommandError, ExitCode
from replog.core.errors import BucketError
from replog.core.membership import Members
from replog.tools.backup.bucket_backup import BucketView
from replog.tools.backup.offsets import ConsumerOffset, load_offsets
from tests.storage.logs import LOG_ID, SEGMENTS, append, files_of, listing_of, new_log
from tests.support.memory_bucket import URL, MemoryBucket

TRACKER = "backup:offsite"


class SourceNode:
    """A stand-in for `NodeClient`. Like some proxies, it ignores the range of a request.

    Attributes:
        before: For a path or for "confirm", what happens just before that request.
    """

    url = "the node"

    def __init__(self):
        self.disk, self.log = new_log(segment_bytes_max=2000)
        self.offsets = {}
        self.before = {}
        self.committed_id = None
        self.is_confirmed = True
        self.has_tail = True
        self.status = Mock(first_log_id=LOG_ID, damage=(), missing_id=0, members=(), secondaries=())
        self.client = self
        self.endpoints = Mock(urls=[self.url], node=lambda _: nullcontext(self))
        self.suggest = shell_command
        for _ in range(20):
            self.append_and_consume()

    def append_and_consume(self):
        self.offsets["mailer"] = append(self.log, "text").last_id

    def health(self):
        return self.status

    def set_consumer(self, name, next_id):
        self.offsets[name] = next_id - 1

    def is_up_to_date(self):
        self.before.pop("confirm", Mock())()
        return self.is_confirmed

    def request(self, method, path, **_):
        self.before.pop(path, Mock())()
        tail = self.log.trimmer.tail
        if path == "/segments":
            listing = listing_of(self.log, self.committed_id)
            body = msgspec.json.encode(listing if self.has_tail else replace(listing, trimmed=None))
        elif path == "/consumers":
            body = msgspec.json.encode([ConsumerOffset(*item, {}) for item in self.offsets.items()])
        elif tail and path == f"/segments/{tail.listed.first}":
            body = bytes(tail.listed.start) + tail.data
        else:
            body = files_of(self.disk)[f"{SEGMENTS}/{path.rpartition('/')[2]:0>20}.ndjson"]
        return SimpleNamespace(status=200, body=body)


@pytest.fixture
def source():
    return SourceNode()


@pytest.fixture
def bucket(monkeypatch):
    bucket = MemoryBucket()
    monkeypatch.setattr("replog.tools.backup.bucket.Bucket", lambda _: bucket)
    return bucket


@pytest.fixture
def job(bucket):
    return BackupJob(URL, "offsite")


@pytest.fixture
def follower(bucket, source, monkeypatch):
    monkeypatch.setattr(backup_job, "first_reachable", lambda _: source.url)
    return ContinuousBackup(partial(BackupJob, URL, "offsite"), source.endpoints)


def snapshot(bucket):
    return load_offsets(BucketView(bucket), URL)


@pytest.mark.parametrize(
    ("step", "last_id"), [("confirm", 21), ("/segments", 21), ("/consumers", 20)]
)
def test_entry_during_a_round_is_neither_skipped_nor_repeated(job, source, bucket, step, last_id):
    source.before[step] = source.append_and_consume
    job.update(source)
    assert job.backup.head.last_id == source.offsets[TRACKER] == last_id
    assert snapshot(bucket).consumers(last_id)["mailer"].handled_id == last_id
    assert snapshot(bucket).log_start == 1


def test_backup_is_complete_as_of_the_start_of_its_round(job, source, bucket, monkeypatch):
    clock = SimpleNamespace(time_ns=lambda: source.log.head.last_id * 1_000_000)
    monkeypatch.setattr(backup_job, "time", clock)
    source.before["confirm"] = source.append_and_consume
    job.update(source)
    assert snapshot(bucket).time_ms == 20


def test_lagging_node_does_not_replace_the_offsets(job, source, bucket):
    job.update(source)
    before = snapshot(bucket)
    source.committed_id = 19
    source.offsets["mailer"] = 5
    with pytest.raises(UnconfirmedError):
        job.update(source)
    assert snapshot(bucket) == before


def test_round_without_a_master_is_recorded_as_unconfirmed(job, source, bucket):
    source.is_confirmed = False
    with pytest.raises(UnconfirmedError):
        job.update(source)
    assert not snapshot(bucket).is_confirmed


@pytest.mark.parametrize(
    "fault",
    [
        {"damage": ["a segment"]},
        {"status": "damaged"},
        {"missing_id": 3},
        {"role": "secondary", "reasons": ["it is behind"]},
    ],
)
def test_node_that_lacks_entries_completes_no_backup(job, source, bucket, fault):
    source.log.trimmer.trim(source.log.segment_set.segments[1].start.head)
    source.is_confirmed = False
    source.before["/segments/" + str(source.log.first_id)] = partial(
        source.status.configure_mock, **fault
    )
    with pytest.raises(CommandError, match="incomplete"):
        job.update(source)
    assert (snapshot(bucket), source.offsets[TRACKER]) == (None, source.log.first_id - 1)


def test_failed_read_of_the_offsets_is_not_stored_as_no_consumers(job, source, bucket):
    source.before["/consumers"] = Mock(side_effect=CommandError("busy", ExitCode.ENVIRONMENT))
    with pytest.raises(CommandError):
        job.update(source)
    assert snapshot(bucket) is None


def test_offsets_are_stored_by_the_round_after_a_failed_upload(job, source, bucket):
    job.update(source)
    source.offsets["mailer"] = 5
    bucket.refuse_request(1, verb="put")
    with pytest.raises(BucketError):
        job.update(source)
    job.update(source)
    assert snapshot(bucket).consumers(20)["mailer"].handled_id == 5


@pytest.mark.parametrize("released_id", [1, 20])
def test_retention_is_held_back_until_a_lost_segment_is_copied(job, source, bucket, released_id):
    job.update(source)
    source.offsets[TRACKER] = released_id
    del bucket.objects[bucket.keys("segments/")[0]]
    during_copy = {}
    source.before["/segments/1"] = lambda: during_copy.update(source.offsets)
    BackupJob(URL, "offsite").update(source)
    assert (during_copy[TRACKER], source.offsets[TRACKER]) == (0, 20)


def test_retention_is_held_back_before_a_lost_last_segment_is_copied(job, source, bucket):
    job.update(source)
    del bucket.objects[bucket.keys("tail/")[0]]
    bucket.refuse_request(1, verb="put")
    with pytest.raises(BucketError):
        BackupJob(URL, "offsite").update(source)
    assert source.offsets[TRACKER] == source.log.segment_set.segments[-1].first_id - 1


def test_follower_lists_the_bucket_again_after_a_failed_upload(follower, bucket, monkeypatch):
    monkeypatch.setattr("replog.tools.backup.bucket_backup.RECHECKED_SEGMENTS_MAX", 0)
    bucket.refuse_request(1, verb="put")
    assert "SlowDown" in follower.run_round()
    assert follower.run_round() is None
    assert f"segments/{1:020}.ndjson" in bucket.objects


def test_follower_of_an_idle_log_refills_the_bucket(follower, bucket, monkeypatch):
    monkeypatch.setattr(backup_job, "REOPEN_EVERY_S", 0)
    follower.run_round()
    keys = bucket.keys("")
    bucket.objects.clear()
    assert follower.run_round() is None
    assert bucket.keys("") == keys


def test_discovered_node_with_another_log_is_not_copied(follower, source, bucket):
    stranger = SourceNode()
    stranger.status.first_log_id = "another log"
    source.status.members = ["stranger"]
    source.endpoints.node = lambda url: nullcontext(stranger if url == "stranger" else source)
    source.before["/segments"] = Mock(side_effect=CommandError("busy", ExitCode.ENVIRONMENT))
    assert "does not have the cluster's log" in follower.run_round()
    assert bucket.objects == {}


def test_retention_is_released_only_after_the_offsets_are_stored(job, source, bucket):
    bucket.refuses = lambda verb, key: (verb, key) == ("put", "consumers.json")
    with pytest.raises(BucketError):
        job.update(source)
    assert source.offsets[TRACKER] == 0


@pytest.mark.parametrize("is_bucket", [False, True])
@pytest.mark.parametrize("last_id", [0, 20])
def test_tracked_name_has_one_location_until_its_consumer_is_deleted(
    source, bucket, tmp_path, is_bucket, last_id
):
    source.committed_id = last_id
    BackupJob(str(tmp_path / "regular"), "offsite").update(source)
    source.append_and_consume()
    source.committed_id = None
    job = BackupJob(URL if is_bucket else str(tmp_path / "second"), "offsite")
    for _ in range(2):  # A refused round is repeated with each other node.
        with pytest.raises(CannotContinueError, match=f"replog consumers delete {TRACKER}$"):
            job.update(source)
    assert source.offsets[TRACKER] == last_id
    assert (bucket.objects, (tmp_path / "second").exists()) == ({}, False)

    del source.offsets[TRACKER]
    job.update(source)
    assert source.offsets[TRACKER] == 21


def test_advice_for_a_backup_that_cannot_continue_frees_its_name_first(job, source):
    job.update(source)
    for _ in range(40):
        source.append_and_consume()
    source.log.trimmer.trim(source.log.segment_set.segments[-1].start.head)
    source.endpoints.repeat = shell_command
    with pytest.raises(CannotContinueError) as refusal:
        job.update(source)
    delete, start = str(refusal.value).splitlines()[-2:]
    assert delete.strip() == f"replog consumers delete {TRACKER}"
    assert start.strip().startswith(f"replog backup {URL}-")


def test_retention_waits_for_a_first_run_from_its_first_segment_on(source, bucket):
    second_id = source.log.segment_set.segments[1].first_id
    for first_id, offset in (1, None), (second_id, 0):
        busy = CommandError("busy", ExitCode.ENVIRONMENT)
        source.before[f"/segments/{first_id}"] = Mock(side_effect=busy)
        with pytest.raises(CommandError, match="busy"):
            BackupJob(URL, "offsite").update(source)
        assert source.offsets.get(TRACKER) == offset
    BackupJob(URL, "offsite").update(source)
    assert source.offsets[TRACKER] == 20


@pytest.mark.parametrize("is_bucket", [False, True])
def test_backup_of_an_empty_log_is_new_only_once(source, bucket, tmp_path, capsys, is_bucket):
    location = URL if is_bucket else str(tmp_path / "copy")
    for source.committed_id in (0, 0, 20):
        BackupJob(location, "offsite").update(source)
    assert capsys.readouterr().err == f"creating a new backup in {location}\n"


def expire_all_entries(source):
    """Seal the last segment with an empty batch, and trim it."""
    log = source.log
    assert not log.segment_set.segments[-1].is_sealed
    log.seal_after_ms = 0
    start = append(log, members=Members(0, (), 1))
    append(log, members=Members(0, (), start.last_id + 1))
    log.trimmer.trim(start)
    log.seal_after_ms = None


def test_round_succeeds_on_a_log_whose_entries_have_all_expired(follower, source, bucket):
    assert follower.run_round() is None
    expire_all_entries(source)
    assert follower.run_round() is None
    assert (snapshot(bucket).log_start, source.offsets[TRACKER]) == (21, 20)


def test_round_takes_a_trimmed_seal_from_another_node_that_has_it(follower, source):
    other = SourceNode()
    other.url = "another node"
    assert follower.run_round() is None
    for node in (source, other):
        expire_all_entries(node)
        node.append_and_consume()
        node.has_tail = False
    source.status.members = [other.url]
    source.endpoints.node = lambda url: nullcontext(other if url == other.url else source)
    with pytest.raises(CommandError, match="start a new backup") as caught:
        follower.run_round()
    assert "disk" not in str(caught.value), "only another log suggests an empty disk"
    other.has_tail = True
    assert follower.run_round() is None
