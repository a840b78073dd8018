"""Backups are incremental, repair themselves from the log, and survive a kill at any point."""

from itertools import count
from random import Random
from unittest.mock import Mock

import pytest

from replog import ClientError
from replog.core.errors import StorageError
from replog.core.membership import Members
from replog.core.types import EntryId
from replog.storage.format.listing import SegmentListing
from replog.tools.backup.backup import (
    Backup,
    CannotResumeError,
    DirectoryStore,
    DivergedHistoryError,
)
from tests.simulator.disk import NodeDied, SimFilesystem
from tests.storage.faults import FaultyFilesystem
from tests.storage.logs import (
    DIRECTORY,
    TIME_MS,
    append,
    everything,
    extend_backup,
    files_of,
    listing_of,
    new_log,
    open_log,
)


@pytest.fixture
def source():
    """A disk with a log of several segments that includes empty batches."""
    disk, log = new_log()
    for number in range(12):
        append(log, *["text"] * (number % 4))
    log.close()
    return disk


@pytest.fixture
def log(source):
    return open_log(source)


@pytest.fixture
def disk():
    return SimFilesystem(Random(1))


def run(disk, log, committed=None):
    return extend_backup(Backup(DirectoryStore(disk, DIRECTORY)), log, committed)


def files(disk):
    """Return the segments by name."""
    found = {path.rpartition("/")[2]: data for path, data in files_of(disk).items()}
    return {name: data for name, data in found.items() if name.endswith(".ndjson")}


def test_backup_copies_only_new_data_and_removes_nothing(source, log, disk):
    copied = 0
    for committed in (1, 3, 9, 9, 13, log.head.last_id):
        copy = run(disk, log, committed)
        copied += copy.copied_bytes
        assert copy.head.last_id == committed
        assert copied == sum(map(len, files(disk).values()))
    assert len(files(disk)) > 2
    originals = files(source)
    for name, data in files(disk).items():
        assert originals[name].startswith(data)
    before = files(disk)
    for committed in (0, 1, 9, 13):  # as reported by a lagging node
        copy = run(disk, log, committed)
        assert (copy.head, copy.copied_bytes) == (log.head, 0)
    assert files(disk) == before


def lose(disk, name):
    disk.remove(f"{DIRECTORY}/segments/{name}")


def rot(disk, name):
    disk.flip_bit(f"{DIRECTORY}/segments/{name}", 200, 3)


@pytest.mark.parametrize("harm", [lose, rot])
@pytest.mark.parametrize("at", [0, 1, -1])
def test_backup_copies_lost_or_corrupt_files_again(log, disk, harm, at):
    run(disk, log)
    whole = files(disk)
    harm(disk, sorted(whole)[at])
    append(log, "new")
    log.sync()
    copy = run(disk, log)
    assert copy.head == log.head
    is_rot_found = harm is lose or at == -1  # older files get only a quick check
    if is_rot_found:
        assert {name: data[: len(whole[name])] for name, data in files(disk).items()} == whole
        assert copy.copied_bytes < sum(map(len, whole.values()))


def test_backup_continues_without_a_file_that_the_log_has_trimmed(source, log, disk):
    run(disk, log)
    names = sorted(files(source))
    log.close()
    disk.remove(f"{DIRECTORY}/segments/{names[1]}")
    for name in names[:3]:
        source.remove(f"data/segments/{name}")
    log = open_log(source)
    append(log, "new")
    assert run(disk, log).head == log.head


def test_backup_refuses_a_gap_or_another_log_and_stays_unchanged(source, log, disk):
    run(disk, log, 3)
    before = everything(disk)
    oldest, second, *_ = sorted(files(source))
    log.close()
    source.remove(f"data/segments/{oldest}")
    source.remove(f"data/segments/{second}")
    log = open_log(source)
    with pytest.raises(CannotResumeError, match=f"entries 4 to {log.first_id - 1} are missing"):
        run(disk, log)
    assert everything(disk) == before
    copy = Backup(DirectoryStore(disk, DIRECTORY))
    with pytest.raises(CannotResumeError, match="log-1"):
        copy.extend(SegmentListing("log-2", ()), lambda first, start: b"")
    begun = SimFilesystem(Random(2))  # a new backup begins at the log start
    assert run(begun, log).first_id == log.first_id > 1
    assert run(begun, log).copied_bytes == 0


def test_backup_is_not_called_diverged_when_only_a_seal_was_trimmed(disk):
    source, log = new_log(segment_bytes_max=10**6)
    log.seal_after_ms = 1000
    append(log, "old", time_ms=TIME_MS)
    run(disk, log)
    append(log, members=Members(0, (), EntryId(1)), time_ms=TIME_MS + 2000)
    append(log, "new", time_ms=TIME_MS + 2000)
    log.sync()
    log.close()
    lose(source, min(files(source)))
    with pytest.raises(CannotResumeError, match="seals"):
        run(disk, open_log(source))


def test_backup_keeps_segments_that_the_log_has_removed(source, log, disk):
    run(disk, log)
    held = files(disk)
    log.close()
    for name in sorted(files(source))[:2]:
        source.remove(f"{DIRECTORY}/segments/{name}")
    log = open_log(source)
    append(log, *["new"] * 30)
    append(log, "newer")
    log.sync()
    copy = run(disk, log)
    assert (copy.first_id, copy.head) == (1, log.head)
    assert files(disk) == {**held, **files(source)}


@pytest.mark.parametrize("batches", [1, 2, 5, 6, 7, 8, 40])
def test_backup_refuses_a_diverged_log(log, disk, batches):
    run(disk, log)
    _, other = new_log()
    for number in range(batches):
        append(other, *["something else"] * (1 + number % 3))
    other.sync()
    before = files(disk)
    with pytest.raises(DivergedHistoryError):
        run(disk, other)
    assert files(disk) == before


def test_backup_refuses_a_node_data_directory_as_its_target(disk):
    disk.make_directory(DIRECTORY)
    disk.open(f"{DIRECTORY}/node.json", writable=True, create=True).close()
    with pytest.raises(CannotResumeError, match="data directory of a node"):
        Backup(DirectoryStore(disk, DIRECTORY))


@pytest.mark.parametrize("ends", [SimFilesystem.end_process, SimFilesystem.lose_power])
def test_backup_leaves_only_complete_files_when_killed_at_any_call(log, ends):
    for number in count(1):
        disk = SimFilesystem(Random(number))
        run(disk, log, 6)
        held = files(disk)
        faulty = FaultyFilesystem(disk)

        def die(call, faulty=faulty, number=number):
            del call
            if len(faulty.calls) == number:
                raise NodeDied
            return 0

        faulty.choose = die
        try:
            run(faulty, log)
        except NodeDied:
            ends(disk)
        else:
            break
        found = files(disk)
        for name, data in held.items():
            assert found[name].startswith(data)
        for name, data in found.items():
            assert data.endswith(b'"}}\n'), name
        assert run(disk, log).head == log.head
    assert number > 10


def test_backup_keeps_existing_files_when_the_disk_is_full(log, disk):
    run(disk, log, 6)
    before = files(disk)
    faulty = FaultyFilesystem(disk)
    faulty.choose = lambda call: 28 if call.name == "write" else 0
    with pytest.raises(StorageError, match="free some space"):
        run(faulty, log)
    assert faulty.failed
    assert files(disk) == before


@pytest.mark.parametrize("batch_entries", [1, 2000])
def test_incremental_backup_reads_the_last_file_once_and_little_of_the_others(disk, batch_entries):
    _, log = new_log(segment_bytes_max=1)
    for _ in range(6):
        append(log, *["text"] * batch_entries)
    run(disk, log)
    *older, last = sorted(files(disk))
    append(log, "new")
    counting = FaultyFilesystem(disk)

    assert run(counting, log).head == log.head

    assert 0 < max(counting.bytes_read[name] for name in older) < 5000
    assert counting.bytes_read[last] < len(files(disk)[last]) + 5000


@pytest.mark.parametrize("at", [0, 1, -2, -1])
@pytest.mark.parametrize("size", [0, 100, -1])
def test_backup_completes_a_truncated_file(log, disk, at, size):
    run(disk, log)
    whole = files(disk)
    name = sorted(whole)[at]
    disk.open(f"{DIRECTORY}/segments/{name}", writable=True).truncate(len(whole[name][:size]))

    assert run(disk, log).head == log.head
    assert files(disk) == whole


@pytest.mark.parametrize("offset", [0, -10], ids=["extra-byte", "wrong-hash"])
def test_backup_replaces_an_older_file_with_a_wrong_end(log, disk, offset):
    run(disk, log)
    whole = files(disk)
    name = min(whole)
    file = disk.open(f"{DIRECTORY}/segments/{name}", writable=True)
    file.write_at(len(whole[name]) + offset, b"x")
    run(disk, log)
    assert files(disk) == whole


def test_backup_replaces_a_last_file_that_holds_another_segment(disk):
    _, log = new_log(segment_bytes_max=1)
    for text in ("long" * 100, "short"):
        append(log, text)
    run(disk, log)
    whole = files(disk)
    disk.open(f"{DIRECTORY}/segments/{max(whole)}", writable=True).write_at(0, whole[min(whole)])
    run(disk, log)
    assert files(disk) == whole


def test_running_backup_replaces_its_last_segment_if_that_is_sealed_and_lost(disk):
    source, log = new_log(segment_bytes_max=1)
    append(log, "first")
    backup = run(disk, log)
    lose(disk, min(files(disk)))
    append(log, "second")
    extend_backup(backup, log)
    assert files(disk) == files(source)


def test_copy_that_a_node_interrupted_is_marked_and_continues_only_with_its_log(source, log, disk):
    backup = Backup(DirectoryStore(disk, DIRECTORY))
    fetch = Mock(side_effect=[min(files(source).items())[1], ClientError("the node stopped")])
    with pytest.raises(ClientError):
        backup.extend(listing_of(log), fetch)
    assert disk.exists(f"{DIRECTORY}/marks")
    with pytest.raises(CannotResumeError):
        backup.extend(SegmentListing("log-2", ()), fetch)
    assert extend_backup(backup, log).head == log.head
