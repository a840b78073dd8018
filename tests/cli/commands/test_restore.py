"""`replog restore --from DIR` copies the entries into a new log and names any damage.

tests/processes/test_backup.py covers backups of running nodes.
"""

import errno
import json
import os
import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from replog.core.errors import BucketError, StorageError
from replog.core.types import EntryId, Epoch, LogId
from replog.node.disk.directory import load_state, lock_directory, open_directory
from replog.node.monitoring.status import Role
from replog.storage.files import PosixFile, PosixFilesystem
from replog.storage.format.batches import iter_batch_spans
from replog.storage.format.lines import format_time
from replog.storage.format.trailers import TrailerFields
from replog.storage.log import Log
from replog.storage.reading.origins import read_origins
from replog.tools.backup import source_check
from replog.tools.backup.backup import Backup, DirectoryStore
from replog.tools.backup.offsets import OffsetSnapshot, encode_offsets, load_offsets
from tests.cli.runner import invoke
from tests.storage.logs import extend_backup, list_of_nodes

OLD = LogId("0" * 32)
BATCHES = [1, 2, 0, 3, 1, 1, 2, 3, 1, 4, 1, 1]
"""The number of entries in each batch. The empty batch carries a membership."""

HOUR_MS = 3_600_000
BEGAN_MS = 1_795_687_200_000
"""2026-11-26T10:00:00Z; each batch was made an hour after the one before."""


def run(*arguments):
    return invoke(*arguments)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """A backup of some small files."""
    directory = tmp_path_factory.mktemp("original")
    filesystem = PosixFilesystem()
    log = Log.open(filesystem, str(directory / "node"), log_id=OLD, segment_bytes_max=1100)
    for number, count in enumerate(BATCHES):
        first = log.head.last_id + 1
        members = None if count else list_of_nodes(1)
        log.append(
            [b'"entry %d\\n"' % (first + more) for more in range(count)],
            epoch=Epoch(1 + number // 5),
            committed_id=EntryId(log.head.last_id),
            time_ms=BEGAN_MS + number * HOUR_MS,
            fields=TrailerFields(
                keys={EntryId(first): f"key {number}"} if count else {}, members=members
            ),
        )
    log.sync()
    copy = extend_backup(Backup(DirectoryStore(filesystem, str(directory / "backup"))), log)
    copy.store_offsets(OffsetSnapshot(log.head.hash.hex(), BEGAN_MS + 12 * HOUR_MS, []))
    log.close()
    return directory / "backup"


@pytest.fixture
def backup(original, tmp_path):
    return Path(shutil.copytree(original, tmp_path / "backup"))


def batches_in(directory):
    """Return the batches with entries, and their lines."""
    found = []
    for path in sorted((directory / "segments").glob("*.ndjson")):
        data = path.read_bytes()
        batches = [one for one in iter_batch_spans(data) if one.first_id <= one.last_id]
        found += [(one, data[one.entries_start : one.entries_stop]) for one in batches]
    return found


def contents(batch):
    span, lines = batch
    return span.first_id, span.last_id, span.epoch, span.time, dict(span.keys), lines


@pytest.mark.parametrize("to_id", [1, 2, 3, 5, 6, 14, 19, 20, None])
def test_restore_to_an_id_creates_a_new_log_of_complete_batches(backup, tmp_path, to_id):
    data = tmp_path / "data"
    given = [] if to_id is None else ["--to-id", to_id]
    done = run("restore", "--from", backup, *given, data)
    assert done.exit_code == 0, done.output
    old, new = batches_in(backup), batches_in(data)
    point = 20 if to_id is None else to_id
    assert list(map(contents, new)) == [contents(one) for one in old if one[0].last_id <= point]
    last_id = new[-1][0].last_id
    assert done.stdout == f"{last_id}\n"
    left_out = f"entries {last_id + 1} to {point} are left out" if last_id < point else ""
    location, extent, *notes = done.stderr.splitlines()
    assert location == f"created a new log in {data}"
    assert extent.endswith(f"1 ({hour(0)}) to {last_id} ({new[-1][0].time.decode()})")
    assert [line.partition(":")[0] for line in notes] == [left_out] * bool(left_out)
    assert {one[0].hash for one in old}.isdisjoint(one[0].hash for one in new)
    assert run("verify", data).exit_code == 0

    state = load_state(PosixFilesystem(), str(data))
    assert state is not None
    assert state.log_id != OLD
    header = (data / "segments" / "00000000000000000001.ndjson").read_text().partition("\n")[0]
    segment_header = json.loads(header)["segment"]
    assert (segment_header["log_id"], segment_header["restored_from"]) == (state.log_id, OLD)
    with closing(Log.open(PosixFilesystem(), str(data), log_id=state.log_id)) as log:
        assert read_origins(log.segment_set) == {OLD: last_id}


@pytest.mark.parametrize(
    ("to_time", "last_id"),
    [
        ("2026-11-26T10:00:00Z", 1),
        ("2026-11-26T12:59+02:00", 1),
        ("2026-11-26T13:00+02:00", 3),
        ("2026-11-26T20:59:59.999Z", 19),
        ("2026-11-27", 20),
        ("1s", 20),
    ],
)
def test_restore_to_a_time_stops_at_that_time(backup, tmp_path, to_time, last_id):
    done = run("restore", "--from", backup, "--to-time", to_time, tmp_path / "data")
    assert (done.exit_code, done.stdout) == (0, f"{last_id}\n"), done.output


def hour(number):
    return format_time(BEGAN_MS + number * HOUR_MS).decode()


@pytest.mark.parametrize("start", range(len(BATCHES)))
def test_restore_of_a_period_has_its_entries_and_only_their_segments(backup, tmp_path, start):
    period = ["--from-time", hour(start), "--to-time", hour(start + 1)]
    done = run("restore", "--from", backup, *period, tmp_path / "data", "--json")
    result = json.loads(done.stdout)

    first_id = sum(BATCHES[:start]) + 1
    starts = [int(path.stem) for path in (backup / "segments").iterdir()]
    assert result["first_id"] == max(each for each in starts if each <= first_id)
    assert (result["head"]["last_id"], result["warnings"]) == (sum(BATCHES[: start + 2]), [])


@pytest.mark.parametrize("corrupt", ["lose", "empty"])
@pytest.mark.parametrize(("hours", "code"), [((0, 1), 0), ((4, 5), 7), ((10, 11), 0)])
def test_restore_of_a_period_fails_only_if_damage_touches_it(
    backup, tmp_path, hours, code, corrupt
):
    [path] = [one for one in backup.glob("segments/*") if hour(4).encode() in one.read_bytes()]
    path.unlink() if corrupt == "lose" else path.write_bytes(b"")
    period = ["--from-time", hour(hours[0]), "--to-time", hour(hours[1])]
    done = run("restore", "--from", backup, *period, tmp_path / "data")
    assert done.exit_code == code, done.output


def test_restore_to_a_full_disk_removes_only_its_own_files(backup, tmp_path, monkeypatch):
    write_at, data = PosixFile.write_at, tmp_path / "data"

    def write_or_fail(file, offset, content):
        if b"entry 15" in bytes(content):
            (data / "notes.txt").touch()  # Another program writes there during the restore.
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write_at(file, offset, content)

    (data / "quarantine").mkdir(parents=True)
    monkeypatch.setattr(PosixFile, "write_at", write_or_fail)
    done = run("restore", "--from", backup, data)

    assert (done.exit_code, os.strerror(errno.ENOSPC) in done.stderr) == (1, True)
    assert sorted(os.listdir(data)) == ["lock", "node.json", "notes.txt", "quarantine"]
    assert "automatically" not in done.stderr
    assert_is_unfinished(data, tmp_path)


def test_restore_whose_bucket_fails_during_the_verification_stays_unfinished(
    backup, tmp_path, monkeypatch
):
    def lose_the_bucket(*_):
        raise BucketError("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(source_check, "verify_directory", lose_the_bucket)
        assert run("restore", "--from", backup, tmp_path / "data").exit_code == 1
    assert_is_unfinished(tmp_path / "data", tmp_path)


def test_restore_keeps_other_files_in_a_directory_named_index(backup, tmp_path):
    page = tmp_path / "data" / "index" / "page.html"
    page.parent.mkdir(parents=True)
    page.touch()
    assert run("restore", "--from", backup, tmp_path / "data").exit_code == 0
    assert page.exists()


def assert_is_unfinished(directory, tmp_path):
    for role in Role:
        with pytest.raises(StorageError, match="Repeat the restore"):
            open_directory(PosixFilesystem(), str(directory), role=role, take_over=False)
    for done in (run("verify", directory), run("restore", "--from", directory, tmp_path / "other")):
        assert (done.exit_code, "did not finish" in done.output) == (1, True)


@pytest.mark.parametrize(
    "step",
    [(source_check, "verify_directory"), (Log, "append_batches"), (Log, "store_durable_mark")],
    ids=lambda step: step[1],
)
def test_killed_restore_is_never_taken_for_a_log_and_can_be_repeated(
    backup, tmp_path, monkeypatch, step
):
    partial, perform = tmp_path / "partial", getattr(*step)

    def copy_as_if_killed(*arguments, **options):
        if not partial.exists():
            shutil.copytree(tmp_path / "whole", partial)
        return perform(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(*step, copy_as_if_killed)
        assert run("restore", "--from", backup, tmp_path / "whole").exit_code == 0
    assert_is_unfinished(partial, tmp_path)

    files = sorted(partial.rglob("*"))
    assert run("restore", "--from", backup, "--to-id", 99, partial).exit_code != 0
    assert sorted(partial.rglob("*")) == files
    assert_is_unfinished(partial, tmp_path)

    assert run("restore", "--from", backup, partial).stdout == "20\n"
    assert list(map(contents, batches_in(partial))) == list(map(contents, batches_in(backup)))
    open_directory(PosixFilesystem(), str(partial), role=Role.MASTER, take_over=False).close()


@pytest.mark.parametrize("step", ["store_durable_mark", "close"])
def test_restore_that_is_cancelled_frees_its_space_but_stays_unfinished(
    backup, tmp_path, monkeypatch, step
):
    perform = getattr(Log, step)

    def press_ctrl_c(log):
        perform(log)
        raise KeyboardInterrupt

    monkeypatch.setattr(Log, step, press_ctrl_c)
    assert run("restore", "--from", backup, tmp_path / "data").exit_code != 0
    assert not (tmp_path / "data" / "segments").exists()
    assert_is_unfinished(tmp_path / "data", tmp_path)


def test_refused_restore_leaves_an_empty_node_as_it_was(backup, tmp_path):
    data = tmp_path / "data"
    open_directory(PosixFilesystem(), str(data), role=Role.SECONDARY, take_over=False).close()
    before = load_state(PosixFilesystem(), str(data))
    assert run("restore", "--from", backup, "--to-id", 99, data).exit_code != 0
    assert load_state(PosixFilesystem(), str(data)) == before


def test_backup_without_its_oldest_segment_restores_from_its_first_entry(backup, tmp_path):
    oldest, second, *_ = sorted((backup / "segments").iterdir())
    oldest.unlink()
    first_id = int(second.stem)
    done = run("restore", "--from", backup, tmp_path / "data")
    assert (done.exit_code, done.stdout) == (0, "20\n"), done.output
    assert f"entries 1 to {first_id - 1} are not in" in done.stderr
    old, new = batches_in(backup), batches_in(tmp_path / "data")
    assert list(map(contents, new)) == list(map(contents, old))
    assert run("verify", tmp_path / "data").exit_code == 0
    state = load_state(PosixFilesystem(), str(tmp_path / "data"))
    assert state is not None
    log = Log.open(PosixFilesystem(), str(tmp_path / "data"), log_id=state.log_id)
    # the earlier entries do not count as missing
    assert (log.first_id, log.trimmer.missing_range) == (first_id, None)
    log.close()


def lose(path):
    path.unlink()
    return 0


def flip(path):
    data = bytearray(path.read_bytes())
    data[-300] ^= 4
    path.write_bytes(data)
    return len(data)


@pytest.mark.parametrize("corrupt", [lose, flip])
@pytest.mark.parametrize("at", [1, -1])
def test_restore_names_a_damaged_segment_and_offers_the_intact_prefix(
    backup, tmp_path, corrupt, at
):
    path = sorted((backup / "segments").iterdir())[at]
    corrupt(path)
    checked = run("verify", backup)
    assert checked.exit_code == 7
    assert path.name in checked.output
    data = tmp_path / "data"
    refused = run("restore", "--from", backup, data)
    assert refused.exit_code == 7
    assert path.name in refused.stderr
    assert not data.exists()
    offered = re.search(r"--to-id (\d+)", refused.stderr)
    assert offered is not None
    assert int(path.stem) - 1 <= int(offered[1]) < 20
    done = run("restore", "--from", backup, *offered[0].split(), data)
    assert (done.exit_code, done.stdout) == (0, f"{offered[1]}\n"), done.output


@pytest.mark.parametrize(
    ("given", "code", "message"),
    [
        (["--to-id", "21"], 3, "holds entries 1 to 20, which do not include entry 21"),
        (["--to-time", "2026-11-26"], 1, "has no entries at or before the restore point"),
        (["--to-time", "yesterday"], 2, "expected a time"),
        (["--to-time", "2026-11-26T10:00:00"], 2, "has no time zone"),
        (["--to-time", "1h", "--to-id", "3"], 2, "one of"),
        (["--from-time", "2026-11-27"], 3, "which is before --from-time"),
        (["--from-time", "1h", "--to-time", "2h"], 2, "is after --to-time"),
        (["--from-time", "yesterday"], 2, "--from-time: got"),
        (["--force"], 2, "--from URL"),
    ],
)
def test_refused_restore_leaves_the_directory_usable(backup, tmp_path, given, code, message):
    refused = run("restore", "--from", backup, *given, tmp_path / "data")
    assert refused.exit_code == code
    assert message in refused.stderr
    assert run("restore", "--from", backup, tmp_path / "data").exit_code == 0
    again = run("restore", "--from", backup, tmp_path / "data")
    assert again.exit_code == 1
    assert "holds the log" in again.stderr


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ({"head": "ab" * 32}, "last run has failed"),
        ({"is_confirmed": False}, "no master confirmed"),
    ],
)
def test_verify_warns_if_the_last_run_may_have_ended_early(backup, change, warning):
    assert "warning" not in run("verify", backup).stderr
    snapshot = replace(load_offsets(PosixFilesystem(), str(backup)), **change)
    (backup / "consumers.json").write_bytes(encode_offsets(snapshot))

    result = run("verify", backup)

    assert (result.exit_code, warning in result.stderr) == (0, True)


def test_second_backup_into_a_locked_directory_is_refused(backup):
    lock = lock_directory(PosixFilesystem(), str(backup))
    refused = run("backup", backup, "--url", "http://127.0.0.1:9")
    lock.close()
    assert refused.exit_code == 1
    assert "another backup" in refused.stderr


def test_point_in_time_restore_requires_a_backup(tmp_path):
    refused = run("restore", "--from", "http://127.0.0.1:9", "--to-id", "1", tmp_path / "data")
    assert refused.exit_code == 2
    assert "need a backup" in refused.stderr


@pytest.mark.parametrize("settings", [(True, False), (False, True)])
def test_restored_log_without_a_membership_gets_the_mode_of_its_first_start(
    backup, tmp_path, settings
):
    first, second = tmp_path / "first", tmp_path / "second"
    assert run("restore", "--from", backup, first).exit_code == 0
    (first / "node.json").unlink()  # A backup does not have it.
    assert run("restore", "--from", first, second).exit_code == 0
    for setting in settings:
        options = {"role": Role.MASTER, "take_over": False, "has_failover": setting}
        with closing(open_directory(PosixFilesystem(), str(second), **options)) as directory:
            assert directory.state.has_failover is settings[0]


def test_failover_survives_an_erasure_and_the_restore_of_its_archive(backup, tmp_path):
    archive, data = tmp_path / "archive", tmp_path / "data"
    assert run("erase", backup, archive, "--id", 1).exit_code == 0
    assert run("restore", "--from", archive, data).exit_code == 0
    assert load_state(PosixFilesystem(), str(data)).has_failover
