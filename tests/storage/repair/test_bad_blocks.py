"""Bytes that cannot be read survive every repair and truncation, because the error may pass."""

import errno
import os
from contextlib import suppress
from itertools import count

import pytest

from replog.core.errors import OutOfSpaceError, StorageError
from replog.core.types import GENESIS
from replog.storage.files import UNCOMMITTED_LABEL, PosixFilesystem
from replog.storage.reading.reader import EntryReader
from replog.storage.repair.repairer import Repairer
from tests.simulator.disk import NodeDied
from tests.storage.faults import FaultyFilesystem, never, nth
from tests.storage.logs import (
    QUARANTINE,
    Original,
    append_durably,
    disk_with,
    everything,
    files_of,
    new_log,
    open_log,
    read,
)

SEGMENT_BYTES = 60_000


def build_original():
    """Return a log of 20 entries in two segments. Each entry is longer than a block."""
    disk, log = new_log(segment_bytes_max=SEGMENT_BYTES)
    for _ in range(20):
        append_durably(log, "x" * 5000)
    log.close()
    return Original(everything(disk))


ORIGINAL = build_original()
FIRST, LAST = ORIGINAL.segments


def disk_with_bad_blocks(*entry_ids):
    disk = disk_with(ORIGINAL.files)
    for entry_id in entry_ids:
        batch = ORIGINAL.batches[entry_id - 1]
        disk.add_bad_block(batch.path, batch.span.stop - 1, batch.span.stop)
    return disk


def opened(filesystem):
    log = open_log(filesystem, segment_bytes_max=SEGMENT_BYTES)
    log.scrubber.reverify([1])
    return log


def repair_first_range(log):
    damage = log.damage[0]
    Repairer(log).repair(damage, ORIGINAL.payload(damage.before, damage.last_id))


def truncate_at_damage(log, **options):
    log.truncate(log.head, **options)


def quarantined(disk):
    return list(files_of(disk, QUARANTINE).values())


CHANGES = {
    "repair": ((15,), repair_first_range),
    "repair before a second bad block": ((15, 18), repair_first_range),
    "truncation": ((15,), truncate_at_damage),
    "truncation of whole files": ((15,), lambda log: log.truncate(ORIGINAL.heads[3])),
    "uncommitted tail": (
        (20,),
        lambda log: truncate_at_damage(log, quarantine_label=UNCOMMITTED_LABEL),
    ),
    "accepted loss": ((15,), lambda log: Repairer(log).quarantine_first_damage()),
    "resync": ((20,), lambda log: log.truncate(GENESIS, quarantine_label=None)),
}
"""The entries of the last segment that cannot be read, and a change that removes them."""


@pytest.mark.parametrize("name", CHANGES)
def test_change_keeps_the_unreadable_file_whole_through_a_crash_at_any_call(name):
    entry_ids, change = CHANGES[name]
    for calls in count(1):
        disk = disk_with_bad_blocks(*entry_ids)
        log = opened(disk)
        disk.calls_to_death = calls
        with suppress(NodeDied):
            change(log)
        has_finished = disk.calls_to_death is not None
        disk.lose_power()
        assert ORIGINAL.files[LAST] in everything(disk).values()
        log = opened(disk)
        assert read(log) == ORIGINAL.lines(log.head.last_id)
        if has_finished:
            break
    assert quarantined(disk).count(ORIGINAL.files[LAST]) == 1


def test_appends_after_a_truncation_do_not_change_the_kept_file():
    disk = disk_with_bad_blocks(15)
    log = opened(disk)
    EntryReader(log.segment_set, first=13, last=13).try_read_page()
    truncate_at_damage(log)
    head = append_durably(log, "new")
    assert (
        b'"new"'
        in EntryReader(log.segment_set, first=head.last_id, last=head.last_id).try_read_page().lines
    )
    assert quarantined(disk) == [ORIGINAL.files[LAST]]


def test_file_is_kept_if_only_a_block_after_the_repaired_range_is_unreadable():
    disk = disk_with_bad_blocks(18)
    disk.flip_bit(LAST, ORIGINAL.batches[14].span.entries_start + 30, 0)
    before = files_of(disk)[LAST]
    repair_first_range(opened(disk))
    assert files_of(disk)[LAST] != before
    assert quarantined(disk) == [before]


@pytest.mark.parametrize("bad_ids", [(), (20,)])
def test_repair_of_the_end_of_a_segment_leaves_the_next_one_out_of_the_quarantine(bad_ids):
    """That file stays in the log, so later appends would change a hard link to it."""
    disk = disk_with_bad_blocks(*bad_ids)
    span = [batch.span for batch in ORIGINAL.batches if batch.path == FIRST][-1]
    disk.flip_bit(FIRST, span.entries_start + 30, 0)
    before = files_of(disk)[FIRST]
    repair_first_range(opened(disk))
    assert files_of(disk)[FIRST] == ORIGINAL.files[FIRST]
    assert quarantined(disk) == [before[span.start :]]


@pytest.mark.parametrize("change", [repair_first_range, truncate_at_damage])
@pytest.mark.parametrize(("call", "error"), [("link", errno.EPERM), ("write", errno.ENOSPC)])
def test_change_fails_without_a_trace_if_the_file_cannot_be_kept_or_replaced(change, call, error):
    filesystem = FaultyFilesystem(disk_with_bad_blocks(15))
    log = opened(filesystem)
    filesystem.choose = nth(call, 1, error)
    with pytest.raises(OutOfSpaceError if error == errno.ENOSPC else StorageError):
        change(log)
    assert everything(filesystem.inner) == ORIGINAL.files
    filesystem.choose = never
    change(log)
    assert not log.damage


def test_torn_tail_stays_if_it_becomes_unreadable_while_it_is_copied():
    files = ORIGINAL.files | {LAST: ORIGINAL.files[LAST] + b'{"id":21,'}
    filesystem = FaultyFilesystem(disk_with(files))

    def fail_once_the_copy_has_begun(call):
        return errno.EIO * (call.name == "read" and bool(quarantined(filesystem.inner)))

    filesystem.choose_read = fail_once_the_copy_has_begun
    with pytest.raises(StorageError):
        opened(filesystem)
    assert everything(filesystem.inner) == files


def test_trim_deletes_the_files_that_repairs_kept_of_its_segments():
    disk = disk_with_bad_blocks(5, 15)
    log = opened(disk)
    while log.damage:
        repair_first_range(log)
    assert quarantined(disk) == [ORIGINAL.files[FIRST], ORIGINAL.files[LAST]]
    log.trimmer.trim(log.trimmer.boundary(20))
    assert quarantined(disk) == [ORIGINAL.files[LAST]]


def test_real_file_is_kept_without_being_copied(tmp_path, monkeypatch):
    for path, content in ORIGINAL.files.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(content)
    inode, pread = (tmp_path / LAST).stat().st_ino, os.pread

    def pread_with_a_bad_block(descriptor, size, offset):
        if offset <= 20_000 < offset + size and os.fstat(descriptor).st_ino == inode:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return pread(descriptor, size, offset)

    monkeypatch.setattr(os, "pread", pread_with_a_bad_block)
    log = open_log(PosixFilesystem(), directory=str(tmp_path / "data"))
    repair_first_range(log)
    assert read(log) == ORIGINAL.lines(20)
    log.close()
    assert [path.stat().st_ino for path in (tmp_path / QUARANTINE).iterdir()] == [inode]


@pytest.mark.parametrize("block", range(4))
def test_bad_block_in_the_marks_is_skipped_and_then_overwritten(block):
    disk = disk_with(ORIGINAL.files)
    disk.add_bad_block("data/marks", 4096 * block, 4096 * (block + 1))
    log = opened(disk)
    assert (log.head, log.damage, log.warnings) == (ORIGINAL.head, (), ())
    for text in ("more", "and more"):
        log.store_commit_mark(append_durably(log, text).last_id)
    log.close()
    assert disk.open("data/marks", writable=False).read_at(0, 4 * 4096).count(b"check") == 4


def test_read_error_of_both_durable_marks_fails_the_start_and_changes_nothing():
    disk = disk_with(ORIGINAL.files)
    disk.add_bad_block("data/marks", 0, 2 * 4096)
    with pytest.raises(StorageError, match="Input/output error"):
        opened(disk)
    assert everything(disk) == ORIGINAL.files
