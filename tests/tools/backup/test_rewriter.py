"""Rewriting a backup as a new log."""

import pytest

from replog.core.consumers import ConsumerState
from replog.core.membership import Members
from replog.core.types import EntryId
from replog.storage.files import DataFiles, segment_name
from replog.storage.format.trailers import TrailerFields, parse_trailer
from replog.storage.log import Log
from replog.storage.reading.origins import read_origins
from replog.tools.backup import rewriter as rewriting
from replog.tools.backup.offsets import ConsumerOffset, OffsetSnapshot
from replog.tools.backup.rewriter import BackupRewriter, RestorePoint
from tests.storage.logs import (
    DIRECTORY,
    LOG_ID,
    SEGMENTS,
    TIME_MS,
    append,
    disk_with,
    files_of,
    new_log,
    read,
)
from tests.support import format1


def restore(source, point=None, offsets=None):
    """Return the rewriter, and the disk and the log that it has filled."""
    rewriter = BackupRewriter(
        DataFiles(source, DIRECTORY), LOG_ID, LOG_ID, point or RestorePoint(), offsets
    )
    disk, log = new_log()
    log.append_batches([*rewriter.batches()])
    return rewriter, disk, log


def append_with_consumers(log, consumers):
    log.append(
        [b'"text"'], epoch=1, committed_id=0, time_ms=0, fields=TrailerFields(consumers=consumers)
    )


@pytest.mark.parametrize(("last_id", "segments"), [(None, 3), (4, 2), (3, 2)])
def test_restore_keeps_the_segments_that_empty_batches_sealed(last_id, segments):
    source, log = new_log(segment_bytes_max=10**6)
    log.seal_after_ms = 1000
    for day in range(3):
        time_ms = TIME_MS + day * 86_400_000
        append(log, "first", time_ms=time_ms)
        append(log, "second", time_ms=time_ms)
        append(log, members=Members(0, (), EntryId(1)), time_ms=time_ms + 2000)
    assert len(files_of(source)) == 3

    _, disk, restored = restore(source, RestorePoint(last_id))

    assert sorted(files_of(disk)) == sorted(files_of(source))[:segments]
    assert restored.head.last_id == (last_id or 6)


def test_restore_drops_and_names_the_consumers_of_backups():
    source, log = new_log(segment_bytes_max=1)
    names = ("backup:offsite", "backup:gone", "backups", "mailer")
    append_with_consumers(log, dict.fromkeys(names, ConsumerState(EntryId(0))))
    append_with_consumers(log, {"backup:gone": None, "mailer": ConsumerState(EntryId(1))})

    rewriter, disk, restored = restore(source)

    assert list(restored.consumers.all) == ["backups", "mailer"]
    assert rewriter.dropped_consumers == ("backup:offsite",)
    assert b"backup:" not in b"".join(files_of(disk).values())


def test_restore_copies_only_the_consumers_that_a_batch_changes(monkeypatch):
    source, log = new_log(segment_bytes_max=10**6)
    idle = {f"idle-{number}": ConsumerState(EntryId(0)) for number in range(100)}
    busy = ({"busy": ConsumerState(EntryId(number))} for number in range(20))
    for changes in (idle, *busy, {"idle-7": None}):
        append_with_consumers(log, changes)
    log.sync()
    copied, replace = [], rewriting.replace
    monkeypatch.setattr(
        rewriting, "replace", lambda old, **new: copied.append(type(old)) or replace(old, **new)
    )

    *_, restored = restore(source)

    marked = {name: replace(state, intact_id=22) for name, state in log.consumers.all.items()}
    assert restored.consumers.all == marked
    assert copied.count(ConsumerState) == 100 + 20 + len(marked)


def test_rechaining_gives_the_same_bytes_as_encoding_every_batch(monkeypatch):
    source, log = new_log(segment_bytes_max=3000)
    for number in range(1, 60):
        fields = TrailerFields(
            keys={number: f"key {number}"} if number % 2 else {},
            topics={"consumers": [number]} if number % 3 == 0 else {},
            consumers={"mailer": ConsumerState(number - 1, "lease")} if number % 5 == 0 else {},
            salt=bytes([number] * 16),
        )
        log.append([b'"text"'], epoch=1, committed_id=0, time_ms=number, fields=fields)
    rechained = files_of(restore(source)[1])
    monkeypatch.setattr(BackupRewriter, "_needs_encoding", lambda *_: True)
    assert rechained == files_of(restore(source)[1])


@pytest.mark.parametrize(
    ("snapshot_id", "until_ms", "handled_id"), [(3, None, 2), (3, 50, 2), (3, 49, 1), (2, None, 1)]
)
def test_saved_offsets_apply_only_at_their_own_end_and_time(snapshot_id, until_ms, handled_id):
    source, log = new_log()
    hashes = {}
    for offset in (0, 0, 1):
        append_with_consumers(log, {"mailer": ConsumerState(offset)})
        hashes[log.head.last_id] = log.head.hash.hex()
    offsets = OffsetSnapshot(hashes[snapshot_id], 50, [ConsumerOffset("mailer", 2, {})])
    *_, restored = restore(source, RestorePoint(time_ms=until_ms), offsets)
    assert restored.consumers.all["mailer"].handled_id == handled_id


def test_consumer_from_a_trimmed_segment_keeps_its_owner_and_loses_its_lease():
    source, log = new_log(segment_bytes_max=1)
    append_with_consumers(log, {"mailer": ConsumerState(0, lease="1-1", holder="a", owner="acme")})
    append(log, "later", authors=((2, "shop"),))
    source.remove(min(files_of(source)))
    rewriter = BackupRewriter(DataFiles(source, DIRECTORY), LOG_ID, LOG_ID, RestorePoint())
    batches, _ = rewriter.batches()
    _, restored = new_log()
    restored.trimmer.trim(batches.after)
    restored.append_batches([batches])
    assert restored.consumers.all == {"mailer": ConsumerState(0, owner="acme")}
    assert b'"shop"' in batches.payload


def test_saved_offsets_clear_the_failed_entries_and_keep_the_start_of_a_trimmed_log():
    source, log = new_log(segment_bytes_max=1)
    append(log, "trimmed")
    append_with_consumers(log, {"mailer": ConsumerState(1, failed={1: "timeout"})})
    source.remove(min(files_of(source)))
    offsets = OffsetSnapshot(log.head.hash.hex(), 0, [ConsumerOffset("mailer", 2, {})])

    _, disk, restored = restore(source, offsets=offsets)

    assert restored.consumers.all == {"mailer": ConsumerState(2, intact_id=2)}
    _, last_segment = max(files_of(disk).items())
    assert parse_trailer(last_segment.splitlines(keepends=True)[-1]).members.first_id == 2


def test_restore_does_not_bring_back_a_failed_entry_that_was_retried():
    source, log = new_log(segment_bytes_max=10**6)
    append(log, "text")
    append_with_consumers(log, {"mailer": ConsumerState(1, failed={1: "timeout"})})
    append_with_consumers(log, {"mailer": ConsumerState(2)})

    *_, restored = restore(source)

    assert restored.consumers.all == {"mailer": ConsumerState(2, intact_id=3)}


def test_open_segment_that_starts_with_an_empty_batch_keeps_its_header_and_stays_open():
    source, log = new_log(segment_bytes_max=10**6)
    append(log)
    append(log, "first")
    append(log, "second")

    _, disk, restored = restore(source)

    [segment] = files_of(disk).values()
    assert segment.startswith(b'{"segment":')
    assert read(restored) == read(log)
    assert not restored.segment_set.segments[-1].is_sealed


def test_headers_without_consumers_are_replaced_wherever_their_first_entry_is():
    empty = format1.batch(format1.header(log_id=LOG_ID), first=1, last=0, prev=format1.GENESIS_HASH)
    first = format1.batch(format1.entries(1, "a"), first=1, last=1, prev=empty.hash)
    header = format1.header(log_id=LOG_ID, first=2, prev=first.hash)
    second = format1.batch(header + format1.entries(2, "b"), first=2, last=2, prev=first.hash)
    segments = {1: empty.payload + first.payload, 2: second.payload}
    files = {f"{SEGMENTS}/{segment_name(first_id)}": data for first_id, data in segments.items()}

    *_, restored = restore(disk_with(files))

    assert read(restored) == format1.entries(1, "a", "b")


def test_record_of_a_trim_is_not_taken_for_a_membership():
    source, log = new_log()
    append(log, "text")
    append(log, members=Members(0, (), EntryId(1)))
    rewriter, *_ = restore(source)
    assert not rewriter.had_membership


def test_second_restore_keeps_the_log_to_which_each_entry_was_first_appended():
    disk, log = new_log(segment_bytes_max=1)
    for log_id in ("second", "third"):
        append(log, "text")
        rewriter = BackupRewriter(DataFiles(disk, DIRECTORY), log.log_id, log_id, RestorePoint())
        disk = disk_with({})
        log = Log.open(disk, DIRECTORY, log_id=log_id)
        log.append_batches([*rewriter.batches()])

    assert read_origins(log.segment_set) == {LOG_ID: 1, "second": 2}
