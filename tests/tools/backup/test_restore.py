"""A restore copies exactly what it has verified, and says what the result may lack."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from replog.common.exit_codes import CommandError
from replog.core.errors import DirectoryLockedError, ReplogError, StorageError
from replog.node.disk.directory import load_state, lock_directory
from replog.node.startup.restore_target import open_restore_target
from replog.storage.files import PosixFilesystem
from replog.storage.node_state import StoredNodeState, store_node_state
from replog.tools.backup.backup import Backup, DirectoryStore
from replog.tools.backup.offsets import OffsetSnapshot
from replog.tools.backup.restore import restore_backup
from replog.tools.backup.rewriter import RestorePoint
from replog.tools.backup.source_check import require_intact, verify_directory
from replog.tools.backup.view import find_period
from tests.storage.logs import TIME_MS, append, extend_backup, new_log


@pytest.fixture
def log():
    _, log = new_log(segment_bytes_max=1)
    for _ in range(3):
        append(log, "text", epoch=7)
    return log


def back_up(log, path):
    backup = extend_backup(Backup(DirectoryStore(PosixFilesystem(), path)), log)
    backup.store_offsets(OffsetSnapshot(log.head.hash.hex(), TIME_MS, [], log_start=1))
    return verify_directory(path)


@pytest.fixture
def source(log, tmp_path):
    return back_up(log, str(tmp_path / "backup"))


@pytest.fixture
def target(tmp_path):
    with open_restore_target(str(tmp_path / "data")) as target:
        yield target


def segment(source, first_id):
    return Path(source.path, "segments", f"{first_id:020}.ndjson")


def test_backup_that_grows_after_its_verification_is_restored_as_verified(log, source, target):
    append(log, "later")
    back_up(log, source.path)
    assert restore_backup(source, target, RestorePoint()).head.last_id == 3


@pytest.mark.parametrize("first_id", [2, 3])
def test_corruption_after_the_verification_fails_the_restore(source, target, first_id):
    path = segment(source, first_id)
    path.write_bytes(path.read_bytes().replace(b"text", b"test"))
    with pytest.raises(StorageError, match="has changed"):
        restore_backup(source, target, RestorePoint())
    assert not Path(target.directory, "segments").exists()


def test_restored_directory_records_its_epoch_and_its_durable_end(source, target):
    restore_backup(source, target, RestorePoint())
    restored = verify_directory(target.directory)
    assert restored.state.epoch == 7
    segment(restored, 3).unlink()
    assert verify_directory(target.directory).damage


@pytest.mark.parametrize(
    ("is_confirmed", "is_of_the_end"), [(True, True), (True, False), (False, True)]
)
def test_only_a_confirmed_round_shows_that_no_entry_came_later(
    source, target, is_confirmed, is_of_the_end
):
    head = source.head.hash.hex() if is_of_the_end else "an earlier end"
    source = replace(source, offsets=OffsetSnapshot(head, TIME_MS + 9, [], is_confirmed))
    restored = restore_backup(source, target, RestorePoint(time_ms=TIME_MS + 9))
    assert (restored.shortfalls == ()) is (is_confirmed and is_of_the_end)


@pytest.mark.parametrize("name", ["marks", "consumers.json"])
def test_restore_warns_of_a_lost_file(source, target, name):
    Path(source.path, name).unlink()
    [shortfall] = restore_backup(verify_directory(source.path), target, RestorePoint()).shortfalls
    assert f"{name} is missing" in shortfall


def test_restore_warns_that_a_secondary_may_lack_entries(source, target):
    source = replace(source, state=StoredNodeState(node_id="secondary", epoch_owner="master"))
    [shortfall] = restore_backup(source, target, RestorePoint()).shortfalls
    assert "not the last master" in shortfall


@pytest.mark.parametrize("lost_id", [1, 3])
def test_lost_segment_before_the_restore_point_is_refused(source, lost_id):
    segment(source, lost_id).unlink()
    with pytest.raises(CommandError):
        require_intact(verify_directory(source.path), RestorePoint(3))


def test_corrupt_offsets_are_refused(source):
    Path(source.path, "consumers.json").write_text("corrupt")
    with pytest.raises(CommandError):
        require_intact(verify_directory(source.path), RestorePoint())


def test_period_includes_the_segments_that_end_in_its_first_millisecond(source):
    assert find_period(source.disk, TIME_MS, RestorePoint()).start <= 1


def test_target_stays_locked_during_the_restore(target):
    with pytest.raises(DirectoryLockedError):
        lock_directory(PosixFilesystem(), target.directory)


def test_backup_is_refused_as_a_target_and_stays_intact(source):
    with pytest.raises(ReplogError), open_restore_target(source.path) as target:
        target.begin_copy()
    assert verify_directory(source.path).head == source.head


def test_empty_node_keeps_its_id_and_its_higher_epoch(source, tmp_path):
    data = tmp_path / "data"
    data.mkdir()
    state = StoredNodeState(node_id="a", epoch=9)
    store_node_state(PosixFilesystem(), str(data / "node.json"), state)

    with open_restore_target(str(data)) as target:
        restore_backup(source, target, RestorePoint())

    restored = load_state(PosixFilesystem(), str(data))
    assert (restored.node_id, restored.epoch) == ("a", 9)


def test_copy_begins_without_the_indexes_and_marks_of_an_earlier_attempt(target):
    names = (f"index/{1:020}.index", "marks", "marks.new")
    paths = [Path(target.directory, name) for name in names]
    for path in paths:
        path.parent.mkdir(exist_ok=True)
        path.touch()

    target.begin_copy()

    assert [path for path in paths if path.exists()] == []


def test_copy_does_not_begin_if_an_earlier_attempt_cannot_be_deleted(source, target):
    Path(target.directory, "segments").symlink_to(source.disk.segments)
    with pytest.raises(StorageError, match="cannot be emptied"):
        target.begin_copy()


def test_target_stays_unfinished_after_ctrl_c_during_the_verification(tmp_path):
    with pytest.raises(KeyboardInterrupt), open_restore_target(str(tmp_path)):
        raise KeyboardInterrupt
    assert load_state(PosixFilesystem(), str(tmp_path)).is_restoring


def test_failed_archive_stays_unfinished_while_it_has_segments(source, tmp_path):
    archive = tmp_path / "archive"

    def copy_and_fail():
        shutil.copytree(source.disk.segments, archive / "segments")
        raise StorageError("the disk has failed")

    with pytest.raises(StorageError), open_restore_target(str(archive), is_archive=True):
        copy_and_fail()

    with pytest.raises(StorageError, match="did not finish"):
        verify_directory(str(archive))
