"""Consumer state in the log: changes in trailers, and a snapshot in each segment header."""

import json
from random import Random

import pytest
from msgspec.structs import replace

from replog.core.consumers import ConsumerState, FailedEntryAction
from replog.core.types import EntryId, LogId
from replog.storage.files import DataFiles
from replog.storage.format.lines import encode_message
from replog.storage.format.trailers import TrailerFields
from replog.storage.log import Log
from replog.storage.reading.consumers import StoredConsumers, replay_consumer_changes
from replog.tools.backup.rewriter import BackupRewriter, RestorePoint
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import (
    DIRECTORY,
    LOG_ID,
    TIME_MS,
    append,
    files_of,
    list_of_nodes,
    new_log,
    open_log,
    stream,
)

MAILER = ConsumerState(EntryId(1), "5-12", "cron", {1: "ValueError: no number"})


def append_changes(log, *texts, members=None, **consumers):
    """Append a batch with consumer changes. Without texts, it repeats the membership."""
    number = log.members.sequence_number + 1 if log.members else 1
    log.append(
        [encode_message(text) for text in texts],
        epoch=1,
        committed_id=0,
        time_ms=TIME_MS,
        fields=TrailerFields(
            members=None if texts else list_of_nodes(number, "n"), consumers=consumers
        ),
    )
    log.sync()


def lines_of(disk, kind):
    lines = b"".join(files_of(disk).values()).splitlines()
    return [json.loads(line)[kind] for line in lines if line.startswith(b'{"%b"' % kind.encode())]


def test_trailer_stores_only_changed_consumers_and_changed_failure_lists():
    disk, log = new_log()
    append_changes(log, "a", mailer=MAILER)
    append_changes(
        log, "b", mailer=replace(MAILER, handled_id=EntryId(2)), other=ConsumerState(EntryId(0))
    )
    append_changes(log, mailer=replace(MAILER, handled_id=EntryId(2), failed={}), other=None)
    written = {"lease": "5-12", "holder": "cron", "handled": 1}
    assert [line["consumers"] for line in lines_of(disk, "batch")] == [
        {"mailer": {**written, "failed": {"1": "ValueError: no number"}}},
        {"mailer": {**written, "handled": 2}, "other": {"handled": 0}},
        {"mailer": {**written, "handled": 2, "failed": {}}, "other": None},
    ]
    known = {"mailer": ConsumerState(EntryId(2), "5-12", "cron")}
    assert log.consumers.all == open_log(disk).consumers.all == known


def fill(disk, log, segments):
    """Append until the log has the given number of additional segments."""
    before = len(files_of(disk))
    while len(files_of(disk)) < before + segments:
        append(log, "x" * 100)


def test_header_snapshot_lets_a_restart_read_only_the_last_segment():
    disk, log = new_log()
    fill(disk, log, 2)
    assert all(line["consumers"] == {} for line in lines_of(disk, "segment"))
    append_changes(log, "a", mailer=MAILER, gone=ConsumerState(EntryId(1)))
    append_changes(log, "b", gone=None)
    fill(disk, log, 2)
    for path in sorted(files_of(disk))[:-1]:
        disk.remove(path)
    assert open_log(disk).consumers.all == {"mailer": MAILER}


def test_record_of_a_loss_is_kept_in_trailers_headers_and_a_restored_log():
    disk, log = new_log()
    known = {"mailer": ConsumerState(EntryId(0), intact_id=EntryId(0))}
    append_changes(log, "a", **known)
    assert lines_of(disk, "batch")[0]["consumers"] == {"mailer": {"handled": 0, "intact": 0}}
    fill(disk, log, 2)
    assert open_log(disk).consumers.all == known
    renewal = BackupRewriter(DataFiles(disk, DIRECTORY), LOG_ID, LogId("new"), RestorePoint())
    lines = b"".join(batches.payload for batches in renewal.batches())
    assert replay_consumer_changes(lines, None) == known


def test_filters_are_kept_in_trailers_and_headers_but_not_in_a_restored_log():
    disk, log = new_log()
    filters = "1 0d4cbb 5e1f02"
    known = {"mailer": ConsumerState(EntryId(0), filters=filters)}
    append_changes(log, "a", **known)
    fill(disk, log, 2)
    stored = {"mailer": {"handled": 0, "filters": filters}}
    assert lines_of(disk, "batch")[0]["consumers"] == stored
    assert lines_of(disk, "segment")[-1]["consumers"] == stored
    assert open_log(disk).consumers.all == known
    renewal = BackupRewriter(DataFiles(disk, DIRECTORY), LOG_ID, LogId("new"), RestorePoint())
    lines = b"".join(batches.payload for batches in renewal.batches())
    assert b"filters" not in lines
    restored = ConsumerState(EntryId(0), intact_id=log.head.last_id)
    assert replay_consumer_changes(lines, None) == {"mailer": restored}


def test_deleted_consumer_does_not_reappear_from_an_older_header():
    disk, log = new_log()
    append_changes(log, "a", mailer=MAILER)
    fill(disk, log, 2)
    append_changes(log, "b", mailer=None)
    fill(disk, log, 2)
    assert lines_of(disk, "segment")[-1]["consumers"] == {}
    assert open_log(disk).consumers.all == {}


def test_newest_snapshot_is_used_when_an_older_release_wrote_later_headers(monkeypatch):
    disk, log = new_log()
    append_changes(log, "a", mailer=MAILER)
    fill(disk, log, 2)
    append_changes(log, "b", mailer=replace(MAILER, handled_id=EntryId(5)))
    with monkeypatch.context() as patched:
        patched.setattr(StoredConsumers, "header_snapshot", b"")
        fill(disk, log, 3)
    known = open_log(disk).consumers.all
    assert known == {"mailer": replace(MAILER, handled_id=EntryId(5))}


@pytest.mark.parametrize("entries_before_rollback", range(8))
def test_the_first_consumer_survives_a_release_that_omits_it_from_headers(
    monkeypatch, entries_before_rollback
):
    """The older release takes over at each position of the consumer's segment, and after it."""
    disk, log = new_log()
    with monkeypatch.context() as patched:
        patched.setattr(StoredConsumers, "header_snapshot", b"")
        fill(disk, log, 3)
        append_changes(log, "a", mailer=MAILER)
    for _ in range(entries_before_rollback):
        append(log, "x" * 100)
    with monkeypatch.context() as patched:
        patched.setattr(StoredConsumers, "header_snapshot", b"")
        append(log, "older release", epoch=2)
        fill(disk, log, 3)
    assert open_log(disk).consumers.all == {"mailer": MAILER}


def test_secondary_tracks_consumers_through_replication_and_truncation():
    disk, log = new_log()
    _, copy = new_log()
    assert copy.consumers.all == {}
    append_changes(log, "a", mailer=MAILER)
    head = log.head
    fill(disk, log, 2)
    append_changes(log, "b", mailer=None)
    copy.append_batches(stream(log))
    copy.sync()
    assert copy.consumers.all == {}
    copy.truncate(head)
    assert copy.consumers.all == {"mailer": MAILER}


def test_consumer_field_in_an_unknown_form_is_ignored():
    known = {"mailer": MAILER}
    line = b'{"batch":{"first":2,"consumers":{"mailer":{"handled":%b}},"hash":""}}\n'
    assert replay_consumer_changes(line % b'"2"', known) == known
    assert replay_consumer_changes(line % b"2", known)["mailer"].handled_id == 2


def test_restored_log_keeps_consumer_offsets_and_drops_leases():
    disk, log = new_log()
    append_changes(log, "a", mailer=MAILER)
    fill(disk, log, 2)
    append_changes(
        log, mailer=replace(MAILER, handled_id=EntryId(3)), other=ConsumerState(EntryId(2))
    )
    renewal = BackupRewriter(DataFiles(disk, DIRECTORY), LOG_ID, LogId("new"), RestorePoint())
    restored = Log.open(SimFilesystem(Random(0)), DIRECTORY, log_id=LogId("new"))
    for batches in renewal.batches():
        restored.append_batches([batches])
    restored.sync()
    consumers = {
        "mailer": ConsumerState(EntryId(3), failed=MAILER.failed, intact_id=log.head.last_id),
        "other": ConsumerState(EntryId(2), intact_id=log.head.last_id),
    }
    assert restored.consumers.all == consumers
    assert restored.head.last_id == log.head.last_id


def test_owner_and_requested_retries_survive_a_restart():
    disk, log = new_log()
    owned = replace(MAILER, owner="shop", actions={1: FailedEntryAction.RETRY})
    append_changes(log, "a", mailer=owned)
    assert open_log(disk).consumers.all == {"mailer": owned}
