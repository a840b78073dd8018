"""Verification finds a loss from any one record of it, and does not take growth for a loss.

tests/cli/commands/test_verify.py covers corrupt bytes and the report.
"""

from contextlib import closing

import pytest

from replog.core.errors import StorageError
from replog.core.membership import Members
from replog.core.types import GENESIS
from replog.storage.files import DataFiles, segment_name
from replog.storage.node_state import MarksFile, StoredNodeState, store_node_state
from replog.tools.backup.offsets import OffsetSnapshot, encode_offsets
from replog.tools.backup.verification import (
    RecordedHead,
    find_difference,
    list_directory,
    verify_once,
)
from tests.storage.logs import (
    DIRECTORY,
    SEGMENTS,
    TIME_MS,
    append,
    append_durably,
    changed,
    disk_with,
    everything,
    files_of,
    new_log,
)

MARKS = f"{DIRECTORY}/marks"


def segment(first_id):
    return f"{SEGMENTS}/{segment_name(first_id)}"


def log_of(*texts):
    """Return a disk and its log, which has a segment for each text."""
    disk, log = new_log(segment_bytes_max=1)
    for text in texts:
        append_durably(log, text)
    log.store_durable_mark()
    return disk, log


def offsets_file(head, log_start=1):
    snapshot = OffsetSnapshot(head.hash.hex(), TIME_MS, [], log_start=log_start)
    return {f"{DIRECTORY}/consumers.json": encode_offsets(snapshot)}


def verify(disk, *, is_bucket=False):
    return verify_once(DataFiles(disk, DIRECTORY), lambda _: None, is_bucket=is_bucket)


def listing_of(disk):
    return list_directory(DataFiles(disk, DIRECTORY), is_bucket=False)


def test_entry_that_is_appended_after_the_segments_are_listed_is_not_a_loss(monkeypatch):
    disk, log = log_of("a")
    list_files = disk.list

    def list_and_append(directory):
        names = list_files(directory)
        append_durably(log, "later")
        log.store_durable_mark()
        return names

    monkeypatch.setattr(disk, "list", list_and_append)

    listing = listing_of(disk)
    assert listing.durable_id == listing.files[-1].first_id < log.head.last_id
    assert verify(disk).damage == ()


@pytest.mark.parametrize(
    ("other_files", "is_bucket"),
    [({}, True), ({f"{DIRECTORY}/lock": b""}, False), (offsets_file(GENESIS), False)],
    ids=["bucket", "lock", "offsets"],
)
def test_backup_without_marks_is_not_taken_for_a_plain_copy(other_files, is_bucket):
    disk, _ = log_of("a")
    backup = disk_with(files_of(disk) | other_files)
    assert not verify(backup, is_bucket=is_bucket).is_durable_end_known


def test_offsets_alone_are_a_complete_backup_only_of_an_empty_log():
    _, log = log_of("a")
    assert not verify(disk_with(offsets_file(log.head))).is_durable_end_known
    assert verify(disk_with(offsets_file(GENESIS))).is_durable_end_known


def test_commit_mark_alone_shows_that_all_entries_are_lost():
    disk, _ = log_of()
    with closing(MarksFile.open(disk, MARKS)) as marks:
        marks.store_commit_mark(1)

    assert listing_of(disk).durable_id == 1
    assert verify(disk).damage


def test_name_of_an_empty_last_file_shows_that_earlier_entries_are_lost():
    disk, _ = log_of("a")
    copy = disk_with(files_of(disk) | {segment(3): b""})

    assert listing_of(copy).durable_id == 2
    assert [damage.first_id for damage in verify(copy).damage] == [2]


def test_plain_copy_without_a_valid_header_is_not_taken_for_an_empty_log():
    with pytest.raises(StorageError, match="valid header"):
        verify(disk_with({segment(1): b"corrupt"}))


def test_segments_of_a_node_without_a_log_id_are_an_unfinished_restore():
    disk, _ = log_of("a")
    store_node_state(disk, f"{DIRECTORY}/node.json", StoredNodeState(node_id="a"))
    with pytest.raises(StorageError, match="did not finish"):
        verify(disk)


def test_segments_of_another_log_than_the_nodes_do_not_verify():
    disk, _ = log_of("a")
    store_node_state(disk, f"{DIRECTORY}/node.json", StoredNodeState(node_id="a", log_id="other"))
    assert verify(disk).damage


@pytest.mark.parametrize(("log_start", "trimmed_to"), [(2, 1), (1, 2)])
def test_backup_needs_the_entries_from_the_later_record_of_its_start(log_start, trimmed_to):
    disk, log = log_of("a", "b", "c")
    append_durably(log, members=Members(0, (), trimmed_to))
    backup = disk_with(everything(disk) | offsets_file(log.head, log_start))

    backup.remove(segment(1))
    assert not verify(backup).has_lost_start
    backup.remove(segment(2))
    assert verify(backup).has_lost_start


def test_node_needs_no_early_entries_because_it_can_fetch_them():
    disk, log = log_of("a", "b")
    state = StoredNodeState(node_id="a", log_id=log.log_id)
    store_node_state(disk, f"{DIRECTORY}/node.json", state)
    disk.remove(segment(1))
    assert not verify(disk).missing_ids


def test_segment_without_entries_is_not_offered_for_a_restore():
    disk, log = log_of()
    append_durably(log)
    assert verify(disk).ranges == ()


def test_intact_ranges_leave_out_the_rest_of_a_corrupt_segment():
    disk, log = new_log(segment_bytes_max=10**6)
    for text in ("first", "second", "third"):
        append(log, text)
    files = files_of(disk)
    corrupt = files[segment(1)].replace(b"second", b"SECOND")

    found = verify(disk_with(changed(files, segment(1), corrupt)))

    assert [(intact.first_id, intact.last_id) for intact in found.ranges] == [(1, 1)]


def test_comparison_reaches_a_late_chunk_of_a_late_segment_of_a_trimmed_log(monkeypatch):
    monkeypatch.setattr("replog.tools.backup.verification.CHUNK_BYTES", 64)
    whole, _ = log_of("a", "b", "c")
    trimmed, _ = log_of("a", "b", "X")
    trimmed.remove(segment(1))

    assert find_difference(verify(whole), verify(trimmed)).id == 3
    assert find_difference(verify(trimmed), verify(whole)).id == 3


def test_logs_differ_if_their_segments_start_at_different_ids():
    whole, log = log_of()
    append(log, "a", "b")
    append(log, "c")
    trimmed, _ = log_of("a", "b", "c")
    trimmed.remove(segment(1))

    assert find_difference(verify(whole), verify(trimmed)).id == 2


def test_recorded_head_matches_only_at_its_own_id_up_to_both_ends_of_the_log():
    disk, log = log_of()
    heads = [append_durably(log, text) for text in "abc"]
    disk.remove(segment(1))
    found = verify(disk)

    for head in heads:
        for last_id in (1, 2, 3):
            is_contained = RecordedHead(last_id, head.hash.hex()).is_contained_in(found)
            assert is_contained is (last_id == head.last_id)


def test_recorded_head_is_compared_with_an_empty_log():
    disk, _ = log_of()
    assert RecordedHead(0, GENESIS.hash.hex()).is_contained_in(verify(disk)) is True
    assert RecordedHead(1, GENESIS.hash.hex()).is_contained_in(verify(disk)) is False
    assert RecordedHead(0, "abcd").is_contained_in(verify(disk)) is False
