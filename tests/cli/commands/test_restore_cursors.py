"""Which cursors `replog restore` keeps valid, and where it lets the others resume."""

import json
import shutil
from pathlib import Path

import pytest

from replog.storage.files import PosixFilesystem
from replog.storage.node_state import MarksFile
from replog.tools.backup.kept_cursors import KeptCursors
from replog.tools.backup.source_check import verify_directory
from tests.cli.runner import invoke
from tests.cli.stored_node import back_up, create_node
from tests.storage.logs import LOG_ID

KEEP = "--keep-cursors"


@pytest.fixture(autouse=True)
def _node_with_six_entries(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    create_node(trim_to=1)


def restore(source, target, *options):
    result = invoke("restore", "--from", source, target, *options)
    assert result.exit_code == 0, result.output
    return result


def erase(source, archive):
    assert invoke("erase", source, archive, "--id", 1).exit_code == 0


def log_id(directory):
    return verify_directory(directory).log_id


def header_field(directory, name):
    """Return the field of the last header, which is the one that a node uses."""
    last_segment = max(Path(directory, "segments").iterdir())
    header_line = last_segment.read_bytes().partition(b"\n")[0]
    return json.loads(header_line)["segment"].get(name)


def accepted_cursors(directory):
    return header_field(directory, "cursors")


def refused_cursors(directory):
    return header_field(directory, "source_cursors")


def mark_committed(last_id):
    marks = MarksFile.open(PosixFilesystem(), "data/marks")
    marks.store_commit_mark(last_id)
    marks.close()


@pytest.mark.parametrize(
    ("options", "expected"),
    [([], None), ([KEEP], {LOG_ID: 6}), ([KEEP, "--to-id", 4], {LOG_ID: 4})],
)
def test_cursors_are_kept_up_to_the_restore_point_only_with_the_option(options, expected):
    restore("backup", "new", *options)
    assert accepted_cursors("new") == expected


def test_plain_restore_records_where_refused_readers_resume():
    restore("backup", "new", "--to-id", 4)
    assert refused_cursors("new") == {LOG_ID: 4}


def test_second_restore_lowers_the_limits_that_the_first_has_kept():
    restore("backup", "first", KEEP)
    back_up("first", "first-backup")
    restore("first-backup", "second", KEEP, "--to-id", 5)
    assert accepted_cursors("second") == {LOG_ID: 5, log_id("first"): 5}


@pytest.mark.parametrize("is_erased", [False, True], ids=["restored", "erased"])
def test_later_restore_does_not_revive_cursors_that_a_log_has_refused(is_erased):
    """Nodes may have started on the archive itself, and then refuse the earlier cursors too."""
    (erase if is_erased else restore)("backup", "first")
    assert accepted_cursors("first") is None
    back_up("first", "first-backup")
    restore("first-backup", "second", KEEP)
    assert accepted_cursors("second") == {log_id("first"): 6}


def test_cursors_survive_two_erasures_of_an_archive():
    erase("backup", "archive")
    assert invoke("erase", "archive", "second-archive", "--id", 2).exit_code == 0
    restore("second-archive", "new", KEEP, "--new-backup", "new-backup")
    assert accepted_cursors("new") == {LOG_ID: 6}


def test_archive_that_records_no_cursors_is_refused(monkeypatch):
    with monkeypatch.context() as older_release:
        older_release.setattr(KeptCursors, "encode", lambda _: b"")
        restore("backup", "unused")
    result = invoke("restore", "--from", "unused", "new", KEEP)
    assert result.exit_code == 1
    assert "does not record which cursors were valid" in result.stderr
    assert not Path("new").exists()


@pytest.mark.parametrize("source", ["data", "archive"])
def test_cursors_of_a_node_directory_are_kept_only_up_to_its_last_committed_entry(source):
    mark_committed(4)
    erase("data", "archive")
    restore(source, "new", KEEP)
    assert accepted_cursors("new") == {LOG_ID: 4}


def test_copy_of_the_segments_alone_counts_as_a_node_directory():
    shutil.copytree("data/segments", "copy/segments")
    restore("copy", "new", KEEP)
    assert accepted_cursors("new") == {LOG_ID: 0}


@pytest.mark.parametrize("committed_id", [4, 6])
def test_plain_restore_resumes_readers_before_entries_that_may_be_uncommitted(committed_id):
    mark_committed(committed_id)
    restore("data", "new")
    assert refused_cursors("new") == {LOG_ID: committed_id}


@pytest.mark.parametrize("option", [[KEEP], ["--new-backup", "new-backup"]])
def test_options_for_a_backup_are_refused_with_a_url(option):
    result = invoke("restore", "--from", "http://127.0.0.1:1", "new", *option)
    assert result.exit_code == 2
    assert "need a backup" in result.stderr
