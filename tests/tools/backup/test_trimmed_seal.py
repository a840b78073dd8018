"""A backup that has every entry continues, although the seal of its last segment was trimmed."""

import json
from contextlib import closing

import pytest

from replog.core.membership import Members
from replog.storage.trimmed_tail import TAIL_FILE_NAME
from replog.tools.backup.backup import Backup, CannotResumeError, DivergedHistoryError
from replog.tools.backup.location import open_store
from replog.tools.backup.offsets import OffsetSnapshot
from tests.cli.runner import invoke
from tests.storage.logs import (
    TIME_MS,
    append,
    extend_backup,
    files_of,
    index_files,
    new_log,
    open_log,
)
from tests.support.memory_bucket import URL, MemoryBucket


class Source:
    """A log whose segments are sealed by empty batches, as in a quiet week."""

    def __init__(self, *texts):
        self.disk, self.log = new_log(segment_bytes_max=1 << 20)
        for text in texts:
            append(self.log, text)

    def seal(self, *, empty_batches=1):
        for _ in range(empty_batches - 1):
            append(self.log, epoch=self.log.head.epoch + 1)
        self.log.seal_after_ms = 0
        append(self.log, members=Members(0, (), self.log.first_id))
        self.log.seal_after_ms = None
        assert self.log.segment_set.segments[-1].is_sealed
        return self

    def trim(self):
        """Delete every entry."""
        start = self.log.head
        append(self.log, members=Members(0, (), start.last_id + 1))
        self.log.sync()
        assert self.log.trimmer.trim(start)
        return self

    def restart(self, *, loses_tail=False):
        self.log.close()
        if loses_tail:
            del index_files(self.disk)[TAIL_FILE_NAME]
        self.log = open_log(self.disk, segment_bytes_max=1 << 20)
        return self

    def append(self, text):
        append(self.log, text)
        return self


@pytest.fixture(params=["directory", "bucket"])
def location(request, tmp_path, monkeypatch):
    bucket = MemoryBucket()
    monkeypatch.setattr("replog.tools.backup.bucket.Bucket", lambda _: bucket)
    return URL if request.param == "bucket" else str(tmp_path / "backup")


@pytest.fixture
def source(location):
    """A log of which the backup has every entry."""
    source = Source("a", "b")
    back_up(location, source)
    return source


def back_up(location, source):
    backup = extend_backup(Backup(open_store(location)), source.log)
    log_start = source.log.first_id
    backup.store_offsets(OffsetSnapshot(backup.head.hash.hex(), TIME_MS, [], log_start=log_start))
    return backup


def verified(location):
    result = invoke("verify", location, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def searched(location, *options):
    result = invoke("get", "--backup", location, "--json", *options)
    assert result.exit_code == 0, result.output
    return "".join(json.loads(line)["message"] for line in result.stdout.splitlines())


def assert_is_usable(location, messages, restored):
    assert verified(location)["entries"] == len(messages)
    assert searched(location) == messages
    assert searched(location, "--last", len(messages)) == messages
    for number, message in enumerate(messages, 1):
        assert searched(location, "--from", number, "--limit", 1) == message
    result = invoke("restore", "--from", location, restored)
    assert result.exit_code == 0, result.output
    assert verified(restored)["entries"] == len(messages)


@pytest.mark.parametrize("empty_batches", [1, 200])
@pytest.mark.parametrize("runs_while_empty", [False, True])
def test_backup_copies_the_empty_batches_that_the_node_has_kept(
    location, source, tmp_path, *, empty_batches, runs_while_empty
):
    [original] = files_of(source.seal(empty_batches=empty_batches).disk).values()
    source.trim().restart()
    if runs_while_empty:
        back_up(location, source)
        assert_is_usable(location, "ab", tmp_path / "quiet")
    back_up(location, source.append("c"))
    with closing(open_store(location).files.open(f"{1:020}.ndjson")) as file:
        assert file.read_at(0, file.size()) == original
    assert_is_usable(location, "abc", tmp_path / "restored")


def test_backup_continues_after_several_trims_without_a_new_entry(location, source, tmp_path):
    start = source.seal().log.head
    source.trim()
    for _ in range(2):
        append(source.log, members=Members(0, (), source.log.first_id))
        assert source.log.trimmer.trim(start)
        source.restart()
    back_up(location, source.append("c"))
    assert_is_usable(location, "abc", tmp_path / "restored")


def test_backup_stops_unchanged_if_the_node_has_lost_the_empty_batches(location, source, tmp_path):
    source.seal().trim().restart(loses_tail=True)
    back_up(location, source)
    before = verified(location)
    with pytest.raises(CannotResumeError, match="seals their segment"):
        back_up(location, source.append("c"))
    assert verified(location) == before
    assert_is_usable(location, "ab", tmp_path / "restored")


@pytest.mark.parametrize("has_later_entry", [False, True])
def test_backup_that_lacks_an_entry_stops(location, source, *, has_later_entry):
    source.append("c").seal().trim()
    with pytest.raises(CannotResumeError, match="entries 3 to 3 are missing"):
        back_up(location, source.append("d") if has_later_entry else source)


@pytest.mark.parametrize("texts", [("a", "x"), ("a", "longer"), ("a", ""), ("a",)])
@pytest.mark.usefixtures("source")
def test_backup_stops_if_the_trimmed_segment_had_other_entries(location, texts):
    before = verified(location)
    with pytest.raises(DivergedHistoryError):
        back_up(location, Source(*texts).seal().trim().append("c"))
    assert verified(location) == before


def test_sealed_backup_stops_if_an_emptied_log_had_other_entries(location, source):
    back_up(location, source.seal().trim())
    with pytest.raises(DivergedHistoryError):
        back_up(location, Source("a", "x").seal().trim())


def test_tail_contains_no_entry():
    source = Source("private", 'private\n{"batch":{}}\n{"id":3,').seal(empty_batches=3).trim()
    lines = source.log.trimmer.tail.data.splitlines()
    assert [[*json.loads(line)] for line in lines] == [["batch"]] * 3
    assert b"private" not in index_files(source.disk)[TAIL_FILE_NAME]


def test_node_offers_no_tail_that_is_corrupt_or_outdated():
    source = Source("a").seal().trim()
    files = index_files(source.disk)
    first = files[TAIL_FILE_NAME]
    source.append("b").seal().trim()
    assert source.restart().log.trimmer.tail.listed.last == 2
    for content in (files[TAIL_FILE_NAME].replace(b'"start":', b'"start":1'), first):
        files[TAIL_FILE_NAME] = content
        assert source.restart().log.trimmer.tail is None


def test_tail_is_stored_once_the_trim_has_freed_a_full_disk(monkeypatch):
    source = Source("a").seal()
    files = source.log.segment_set.index_files
    write = files.write

    def write_unless_full(name, data):
        if not source.disk.exists(f"data/segments/{1:020}.ndjson"):
            write(name, data)

    monkeypatch.setattr(files, "write", write_unless_full)
    assert source.trim().restart().log.trimmer.tail is not None
