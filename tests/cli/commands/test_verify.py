"""`replog verify` passes intact logs and locates damage exactly."""

import json
import re
import shutil
from pathlib import Path

import pytest

from replog.core.errors import StorageError
from replog.core.membership import Members
from replog.core.types import EntryId, Epoch, LogId, NodeId
from replog.storage.files import PosixFilesystem
from replog.storage.format.trailers import TrailerFields
from replog.storage.log import Log
from replog.storage.node_state import StoredNodeState, store_node_state
from replog.tools.backup.source_check import verify_directory
from replog.tools.backup.verification import find_difference
from tests.cli.runner import invoke
from tests.support.sampling import sample

SEGMENT = "00000000000000000001.ndjson"
BATCHES = [[b'"a"', b'"b"'], [b'"c"'], [b'"d"', b'"e"', b'"f"']]
EXTENT = "    master: entries 1 (2001-09-09T01:46:40.000Z) to 6 (2001-09-09T01:46:40.000Z)\n"


def make_data_dir(
    directory,
    batches=BATCHES,
    *,
    log_id="0" * 32,
    role="master",
    segment_bytes_max=1_000_000,
    time_ms=1_000_000_000_000,
):
    """Make a data directory that holds `batches`, all of them durable."""
    filesystem, path = PosixFilesystem(), str(directory)
    filesystem.make_directory(path)
    state = StoredNodeState(log_id=LogId(log_id), node_id=NodeId(directory.name), role=role)
    store_node_state(filesystem, str(directory / "node.json"), state)
    log = Log.open(filesystem, path, log_id=state.log_id, segment_bytes_max=segment_bytes_max)
    for messages in batches:
        log.append(messages, epoch=Epoch(1), committed_id=EntryId(0), time_ms=time_ms)
        log.sync()
    log.close()
    return directory


@pytest.fixture
def master(tmp_path):
    return make_data_dir(tmp_path / "master")


def segment(directory, name=SEGMENT):
    return directory / "segments" / name


def verify(*arguments):
    return invoke("verify", *arguments)


def test_intact_log_verifies(tmp_path):
    result = verify(make_data_dir(tmp_path / "master"))
    assert result.exit_code == 0
    line = r"master\t1 segment\t6 entries\thead 6 [0-9a-f]{12}…\tok\n"
    assert re.fullmatch(line, result.stdout), result.stdout
    assert result.stderr == EXTENT


def test_copies_are_reported_as_identical_or_as_prefixes_of_the_longest(tmp_path):
    directories = [
        make_data_dir(tmp_path / "s1", BATCHES[:2]),
        make_data_dir(tmp_path / "master"),
        make_data_dir(tmp_path / "s2"),
        make_data_dir(tmp_path / "new", []),
    ]
    result = verify(*directories)
    assert result.exit_code == 0
    assert [line.rpartition("\t")[2] for line in result.stdout.splitlines()] == [
        "ok, a prefix of master",
        "ok",
        "ok, identical to master",
        "ok, a prefix of master",
    ]


def test_directories_with_the_same_name_are_labelled_with_their_paths(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for node in ("node-1", "node-2"):
        (tmp_path / node).mkdir()
        make_data_dir(tmp_path / node / "data")
    rows = [line.split("\t") for line in verify("node-1/data", "node-2/data/").stdout.splitlines()]
    assert [(row[0], row[-1]) for row in rows] == [
        ("node-1/data", "ok"),
        ("node-2/data", "ok, identical to node-1/data"),
    ]


def test_log_with_a_trailing_empty_batch_is_the_longest(tmp_path):
    short, further = make_data_dir(tmp_path / "short"), make_data_dir(tmp_path / "further")
    log = Log.open(PosixFilesystem(), str(further), log_id=LogId("0" * 32))
    log.append(
        (),
        epoch=Epoch(1),
        committed_id=EntryId(6),
        time_ms=0,
        fields=TrailerFields(members=Members(1, ())),
    )
    log.sync()
    log.close()
    result = verify(short, further)
    assert [line.rpartition("\t")[2] for line in result.stdout.splitlines()] == [
        "ok, a prefix of further",
        "ok",
    ]


def test_verify_reads_every_segment(tmp_path):
    master = make_data_dir(
        tmp_path / "master", [[b'"%d"' % n] for n in range(50)], segment_bytes_max=1000
    )
    names = sorted(path.name for path in (master / "segments").iterdir())
    assert len(names) > 5
    assert f"\t{len(names)} segments\t50 entries\t" in verify(master).stdout
    flip(segment(master, names[2]), 300)
    result = verify(master)
    assert result.exit_code == 7
    assert names[2] in result.stderr


def flip(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 0x01
    path.write_bytes(data)


def starts_of_batches(data):
    """Return the offset of each batch; the first begins with the segment's header."""
    ends = [match.end() for match in re.finditer(rb'\{"batch":\{.*\n', data)]
    return [0, *ends[:-1]]


def test_a_flipped_bit_is_found_at_any_byte_and_its_batch_is_named(master):
    data = segment(master).read_bytes()
    starts = starts_of_batches(data)
    firsts = dict(zip(starts, (1, 3, 4), strict=True))
    for offset in sample(range(len(data)), 60):
        flip(segment(master), offset)
        found = verify_directory(str(master))
        segment(master).write_bytes(data)
        batch = max(start for start in starts if start <= offset)
        assert found.damage, offset
        assert (found.damage[0].segment, found.damage[0].offset) == (SEGMENT, batch), offset
        assert found.damage[0].first_id == firsts[batch], offset
    assert not verify_directory(str(master)).damage


def test_damage_is_exit_code_7_and_names_segment_ids_and_byte(tmp_path, master):
    data = segment(master).read_bytes()
    second, third = starts_of_batches(data)[1:]
    flip(segment(master), second + 20)
    result = verify(master, make_data_dir(tmp_path / "good"))
    assert result.exit_code == 7
    assert "\tDAMAGED, a prefix of good\n" in result.stdout
    assert result.stderr.startswith(
        f"    master: id 3 does not verify: {SEGMENT} at byte {second}: "
    )
    assert third > second


def test_damaged_empty_batch_is_named_by_the_next_id(tmp_path):
    log = Log.open(
        PosixFilesystem(), str(make_data_dir(tmp_path / "master")), log_id=LogId("0" * 32)
    )
    for epoch, messages in ((2, ()), (2, (b'"g"',))):
        log.append(messages, epoch=Epoch(epoch), committed_id=EntryId(0), time_ms=0)
    log.sync()
    log.close()
    at = starts_of_batches(segment(tmp_path / "master").read_bytes())[3]
    flip(segment(tmp_path / "master"), at + 40)
    result = verify(tmp_path / "master")
    assert result.exit_code == 7
    assert f"the data before id 7 does not verify: {SEGMENT} at byte {at}: " in result.stderr


@pytest.mark.parametrize("size_left", [0, 1, 100])
def test_a_log_that_ends_before_its_durable_mark_is_damage(master, size_left):
    with segment(master).open("r+b") as stream:
        stream.truncate(size_left)
    found = verify_directory(str(master))
    assert [damage.first_id for damage in found.damage] == [1]


def test_missing_committed_entry_is_damage(tmp_path, master):
    """The commit note is written with each batch, the durable mark once a second."""
    before = segment(master).read_bytes()
    log = Log.open(PosixFilesystem(), str(master), log_id=LogId("0" * 32))
    log.append([b'"g"'], epoch=Epoch(1), committed_id=EntryId(6), time_ms=1_000_000_000_000)
    log.sync()
    log.store_commit_mark(EntryId(7))
    copy = Path(shutil.copytree(master, tmp_path / "copy"))  # as a power cut would leave it
    log.close()
    segment(copy).write_bytes(before)
    result = verify(copy)
    assert result.exit_code == 7
    assert "was on disk up to id 7" in result.stderr


def test_missing_segment_of_an_existing_log_is_damage(master):
    segment(master).unlink()
    assert verify(master).exit_code == 7
    shutil.rmtree(master / "segments")
    result = verify(master)
    assert result.exit_code == 7
    assert "the directory is missing, but the log was on disk up to id 6" in result.stderr


def test_directory_with_only_marks_is_damage(master):
    segment(master).unlink()
    (master / "node.json").unlink()
    result = verify(master)
    assert result.exit_code == 7
    assert (
        "segments at byte 0: the directory is empty, but the log was on disk up to id 6"
        in result.stderr
    )
    (master / "segments").rmdir()
    assert verify(master).exit_code == 7


@pytest.mark.parametrize("left", [[*BATCHES], BATCHES[:2], []])
@pytest.mark.parametrize("marks", [None, b"", bytes(16384)])
def test_log_without_marks_does_not_pass(tmp_path, left, marks):
    """Without marks the expected end is unknown. A node warns about this but opens the log."""
    node = make_data_dir(tmp_path / "node", left)
    (node / "marks").unlink()
    if marks is not None:
        (node / "marks").write_bytes(marks)
    result = verify(node, "--json")
    report = json.loads(result.stdout)
    assert (result.exit_code, report["ok"], report["damage"]) == (1, False, [])
    assert report["end_known"] is False
    result = verify(node)
    assert result.stdout.endswith("\tUNSURE\n")
    log = Log.open(PosixFilesystem(), str(node), log_id=LogId("0" * 32))
    log.close()
    [notice] = log.warnings
    words = "marks was lost or cannot be read, so the node cannot tell whether entries are missing"
    assert words in notice
    assert "`marks` file, which records the log's end, is missing or unreadable" in result.stderr
    assert verify(node).exit_code == 0, "opening the log has recorded its durable end"


def test_incomplete_final_batch_is_not_damage(master):
    with segment(master).open("ab") as stream:
        stream.write(b'{"id":7,"message":"half')
    result = verify(master)
    assert result.exit_code == 0
    assert result.stderr == EXTENT + (
        "    master: 23 bytes of an incomplete batch follow the last entry; this is not damage\n"
    )


@pytest.mark.parametrize("role", ["secondary", "master"])
def test_corrupt_batch_after_the_durable_mark_is_damage(tmp_path, role):
    """It may have been acknowledged."""
    node = make_data_dir(tmp_path / "node", BATCHES[:2], role=role)
    longer = segment(make_data_dir(tmp_path / "longer")).read_bytes()
    start = starts_of_batches(longer)[2]
    segment(node).write_bytes(longer[: start + 20] + b"x" + longer[start + 21 :])
    result = verify(node)
    assert result.exit_code == 7
    assert "\t3 entries\t" in result.stdout


def test_diverged_copies_are_reported_with_id_and_byte_offset(tmp_path):
    one = make_data_dir(tmp_path / "one")
    other = make_data_dir(tmp_path / "other", [*BATCHES[:2], [b'"d"', b'"E"', b'"f"']])
    result = verify(one, other)
    assert result.exit_code == 7
    offset = segment(one).read_bytes().index(b'"e"') + 1
    assert f"FAILED, differs from one at id 5, {SEGMENT} byte {offset}\n" in result.stdout


def test_copy_of_another_log_fails(tmp_path):
    result = verify(
        make_data_dir(tmp_path / "one"), make_data_dir(tmp_path / "b", BATCHES[:1], log_id="f" * 32)
    )
    assert result.exit_code == 7
    assert "FAILED, another log than one\n" in result.stdout
    assert result.output.count("A restored log has a new log id") == 1


def test_copy_of_only_the_segments_can_be_verified(tmp_path, master):
    shutil.copytree(master / "segments", tmp_path / "backup" / "segments")
    result = verify(master, tmp_path / "backup")
    assert result.exit_code == 0
    assert "ok, identical to master" in result.stdout


@pytest.mark.parametrize("name", ["none", "empty", "file"])
def test_path_that_is_not_a_data_directory_exits_1(tmp_path, name):
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").touch()
    result = verify(tmp_path / name)
    assert (result.exit_code, result.stdout) == (1, "")
    assert name in result.stderr
    assert result.stderr.count("\n") == 1


def test_json_output_is_one_array(tmp_path):
    result = verify(make_data_dir(tmp_path / "a"), make_data_dir(tmp_path / "b"), "-o", "json")
    assert [one["ok"] for one in json.loads(result.stdout)] == [True, True]


def test_json_flag_prints_one_object_per_directory(tmp_path):
    good, bad = make_data_dir(tmp_path / "good"), make_data_dir(tmp_path / "bad")
    flip(segment(bad), 5)
    result = verify(good, bad, "--json")
    assert result.exit_code == 7
    first, second = [json.loads(line) for line in result.stdout.splitlines()]
    assert (first["ok"], first["entries"], first["damage"]) == (True, 6, [])
    assert second["ok"] is False
    assert second["damage"][0].items() >= {"first_id": 1, "segment": SEGMENT, "offset": 0}.items()


def test_verify_modifies_no_files(master):
    with segment(master).open("ab") as stream:
        stream.write(b'{"id":7,')

    def all_files():
        files = [path for path in master.rglob("*") if path.is_file()]
        return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in files}

    before = all_files()
    verify(master)
    assert all_files() == before


def test_comparison_finds_the_offset_of_a_changed_byte(tmp_path):
    """The comparison is bytewise and does not rely on the hash chains."""
    one, other = (
        verify_directory(str(make_data_dir(tmp_path / name))) for name in ("one", "other")
    )
    assert find_difference(one, other) is None
    data = segment(tmp_path / "other").read_bytes()
    for offset in range(0, len(data), 7):
        flip(segment(tmp_path / "other"), offset)
        found = find_difference(one, other)
        segment(tmp_path / "other").write_bytes(data)
        assert found is not None
        assert (found.segment, found.offset) == (SEGMENT, offset)


def test_parent_of_data_directories_gets_a_suggestion(tmp_path):
    make_data_dir(tmp_path / "data" / "master")
    make_data_dir(tmp_path / "data" / "secondary")
    with pytest.raises(StorageError, match=r"data/master \? .*`replog verify .*data'?/\*`"):
        verify_directory(str(tmp_path / "data"))
    with pytest.raises(StorageError) as raised:
        verify_directory(str(tmp_path / "data" / "master" / "segments"))
    assert "did you mean" not in str(raised.value)


def test_log_without_its_oldest_segments_verifies_from_its_first_entry(tmp_path):
    batches = [[b'"%d"' % n] for n in range(50)]
    whole = make_data_dir(tmp_path / "whole", batches, segment_bytes_max=3000)
    later = make_data_dir(tmp_path / "later", batches, segment_bytes_max=3000)
    segments = sorted((later / "segments").iterdir())
    segments[0].unlink()
    first_id = int(segments[1].stem)
    result = verify(whole, later)
    assert result.exit_code == 0, result.stdout
    line = result.stdout.splitlines()[1]
    assert f"{first_id} to 50\thead 50" in line
    assert line.endswith("ok, identical to whole")
    assert f"1 to {first_id - 1} are missing" in result.stderr
    segments[1].write_bytes(segments[1].read_bytes().replace(b'"11"', b'"xx"'))
    assert verify(whole, later).exit_code == 7


def test_a_mismatch_takes_precedence_over_a_directory_that_cannot_be_checked(tmp_path, master):
    unsure = make_data_dir(tmp_path / "unsure")
    (unsure / "marks").unlink()
    assert verify(master, unsure).exit_code == 1
    flip(segment(master), 300)
    assert verify(unsure, master).exit_code == 7


def test_a_recorded_head_fails_if_changed_or_lost_and_is_unsure_if_trimmed(tmp_path):
    batches = [[b'"%d"' % n] for n in range(50)]
    short, whole = (
        make_data_dir(tmp_path / f"{n}", batches[:n], segment_bytes_max=3000) for n in (1, 50)
    )
    first, last = (
        "{last_id}:{hash}".format(**json.loads(verify(each, "--json").stdout)["head"])
        for each in (short, whole)
    )

    def outcome(directory, head):
        result = verify(directory, "--head", head)
        return result.exit_code, result.stdout.split()[-1]

    assert outcome(whole, first) == (0, "ok")
    assert outcome(whole, "1:00000000") == (7, "FAILED")
    assert outcome(short, last) == (7, "FAILED")
    segment(whole).unlink()
    assert outcome(whole, first) == (1, "UNSURE")


def test_a_backup_with_corrupt_marks_is_unsure_and_restores_with_a_warning(tmp_path):
    backup = make_data_dir(tmp_path / "backup")
    (backup / "node.json").unlink()
    (backup / "marks").write_bytes(b"")
    result = verify(backup)
    assert (result.exit_code, result.stdout.split()[-1]) == (1, "UNSURE")
    result = invoke("restore", "--from", backup, tmp_path / "restored")
    assert (result.exit_code, result.stdout) == (0, "6\n")
    assert "marks is missing or corrupt" in result.stderr


@pytest.mark.parametrize("segment_bytes_max", [300, 1_000_000])
@pytest.mark.parametrize("corrupt", [lambda path: flip(path, 5), lambda path: path.write_text("")])
def test_a_corrupt_first_header_in_a_backup_is_damage(tmp_path, segment_bytes_max, corrupt):
    backup = make_data_dir(tmp_path / "backup", segment_bytes_max=segment_bytes_max)
    (backup / "node.json").unlink()
    corrupt(segment(backup))
    for result in (verify(backup), invoke("restore", "--from", backup, tmp_path / "restored")):
        assert (result.exit_code, SEGMENT in result.stderr) == (7, True), result.output
