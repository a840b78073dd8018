"""A large trim deletes its segments in steps, between which other disk jobs run."""

import os
import shutil
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from replog.core.effects import Trim
from replog.core.errors import DamagedLogError, StorageError
from replog.node.disk import disk_jobs
from replog.node.disk.directory import open_directory
from replog.node.monitoring.status import Role
from replog.storage.files import PosixFilesystem
from replog.storage.repair.repairer import Repairer
from tests.simulator.disk import NodeDied
from tests.storage.logs import DIRECTORY, disk_with, read
from tests.support.old_log import OldLog


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Return a data directory with five segments of ten entries, each of which takes one step."""
    monkeypatch.setattr(disk_jobs, "TRIM_STEP_BYTES", 1)
    OldLog(entries=50, segments=5).write(tmp_path)
    opened = open_directory(PosixFilesystem(), str(tmp_path), role=Role.MASTER, take_over=False)
    with closing(opened):
        yield opened


def new_jobs(directory):
    return disk_jobs.DiskJobs(directory, wall_ms=lambda: 0, random_bytes=os.urandom)


def first_ids_of_files(path):
    return sorted(int(file.stem) for file in path.glob("segments/*"))


def test_trim_moves_the_log_start_at_once_and_deletes_in_steps(directory, tmp_path):
    jobs, job = new_jobs(directory), Trim(31)
    for oldest_file in (11, 21, 31):
        assert not directory.log.trimmer.is_trimmed(31)
        job = jobs.run(job).retry_later
        assert (directory.log.first_id, first_ids_of_files(tmp_path)[0]) == (31, oldest_file)
        assert not jobs.admit(Trim(31))
        assert directory.log.trimmer.missing_range is None

    assert job is None
    assert directory.log.trimmer.is_trimmed(31)
    assert jobs.admit(Trim(41))


def test_trim_examines_only_the_files_that_it_deletes(directory, tmp_path, monkeypatch):
    for _ in range(5):
        directory.log.scrubber.scrub_next()  # This writes the index files.
    examined = []
    for name in ("stat", "listdir", "scandir"):
        call = getattr(os, name)
        monkeypatch.setattr(
            os,
            name,
            lambda path, call=call, **options: (
                examined.append((call.__name__, Path(path))) or call(path, **options)
            ),
        )

    assert directory.trim(21)

    monkeypatch.undo()
    of_log = {(name, path) for name, path in examined if {"segments", "index"} & {*path.parts}}
    assert of_log <= {("stat", tmp_path / "index"), ("stat", tmp_path / "index/trimmed-tail")}
    assert first_ids_of_files(tmp_path) == [21, 31, 41]
    assert min(int(file.name[:20]) for file in tmp_path.glob("index/*.index")) == 21
    assert directory.log.size == sum(file.stat().st_size for file in tmp_path.glob("segments/*"))


def test_power_loss_during_a_trim_keeps_either_the_segments_or_their_tail(tmp_path):
    """A backup that ends in the last trimmed segment needs one of them to continue."""
    OldLog(entries=50, segments=5).write(tmp_path)
    paths = filter(Path.is_file, tmp_path.rglob("*"))
    files = {f"{DIRECTORY}/{path.relative_to(tmp_path)}": path.read_bytes() for path in paths}
    outcomes = set()
    for call in count(1):
        disk = disk_with(files)
        directory = open_directory(disk, DIRECTORY, role=Role.MASTER, take_over=False)
        disk.calls_to_death, disk.keeps_unsynced = call, 1.0
        try:
            directory.trim(21)
            break
        except NodeDied:
            disk.lose_power()
        log = open_directory(disk, DIRECTORY, role=Role.MASTER, take_over=False).log
        outcomes.add((log.first_id, log.trimmer.tail is not None))
    assert outcomes == {(1, False), (21, True)}


def test_trim_continues_after_a_failed_deletion(directory, tmp_path):
    first, second, *_ = sorted(tmp_path.glob("segments/*"))
    first.unlink()
    second.unlink()
    second.mkdir()  # `unlink` refuses a directory.
    with pytest.raises(StorageError):
        directory.trim(31)
    assert first_ids_of_files(tmp_path) == [11, 21, 31, 41]
    second.rmdir()

    assert directory.trim(31)

    assert first_ids_of_files(tmp_path) == [31, 41]


def test_restart_between_two_steps_finishes_the_trim(directory, tmp_path, tmp_path_factory):
    new_jobs(directory).run(Trim(31))
    copy = shutil.copytree(tmp_path, tmp_path_factory.mktemp("restart") / "data")

    open_directory(PosixFilesystem(), str(copy), role=Role.MASTER, take_over=False).close()

    assert first_ids_of_files(copy) == [31, 41]


def test_repair_between_two_steps_brings_no_trimmed_entry_back(directory, tmp_path):
    log, path = directory.log, tmp_path / f"segments/{31:020}.ndjson"
    new_jobs(directory).run(Trim(31))
    intact = path.read_bytes()
    path.write_bytes(b"corrupt")
    with pytest.raises(DamagedLogError):
        read(log, 31, 50)

    for _ in range(2):  # Without a first segment, the first attempt only surveys the damage.
        Repairer(log).repair(log.damage[0], intact)

    assert (log.first_id, log.damage, first_ids_of_files(tmp_path)) == (31, (), [31, 41])


def test_older_trim_between_two_steps_keeps_the_stored_trim_point(directory):
    jobs = new_jobs(directory)
    jobs.run(Trim(41))
    jobs.run(Trim(31))
    assert directory.state.trim_point.last_id == 40


def test_trim_of_a_damaged_log_takes_one_step(directory, tmp_path):
    (tmp_path / f"segments/{11:020}.ndjson").write_bytes(b"corrupt")
    with pytest.raises(DamagedLogError):
        read(directory.log)

    assert new_jobs(directory).run(Trim(31)).retry_later is None
    assert (directory.log.first_id, directory.log.damage) == (31, ())
