"""The space reserve is released for recovery, and kept from new entries."""

import errno
import os
import zlib
from pathlib import Path

import pytest

from replog.core.errors import OutOfSpaceError
from replog.storage.files import PosixFile, PosixFilesystem
from replog.storage.reserve import (
    RECOVERY_BYTES,
    RESERVE_BYTES_MAX,
    RESERVE_BYTES_MIN,
    RESERVE_NAME,
    RESUME_FREE_BYTES,
    SpaceReserve,
)


class Disk:
    """A disk whose `capacity` is shared by the reserve and the writes of the test."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / RESERVE_NAME
        self.capacity = RESERVE_BYTES_MIN

    @property
    def reserved(self) -> int:
        return self.path.stat().st_size if self.path.exists() else 0

    def check_space(self, size: int) -> None:
        if self.reserved + size > self.capacity:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def write(self, size: int) -> None:
        try:
            self.check_space(size)
        except OSError as error:
            raise OutOfSpaceError(str(error)) from error
        self.capacity -= size


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = Disk(tmp_path)

    def allocate(file, offset, size):
        disk.check_space(size)
        file.truncate(offset + size)

    monkeypatch.setattr(PosixFile, "allocate", allocate)
    return disk


@pytest.fixture
def reserve(tmp_path, disk):
    reserve = SpaceReserve(PosixFilesystem(), str(tmp_path))
    reserve.replenish(0)
    return reserve


def test_reserve_occupies_disk_blocks(tmp_path):
    SpaceReserve(PosixFilesystem(), str(tmp_path)).replenish(0)
    assert 512 * (tmp_path / RESERVE_NAME).stat().st_blocks >= RESERVE_BYTES_MIN


def test_reserve_follows_the_size_of_the_log(disk, reserve):
    disk.capacity = 2 * RESERVE_BYTES_MAX
    reserve.replenish(2**40)
    assert disk.reserved == RESERVE_BYTES_MAX
    reserve.replenish(0)
    assert disk.reserved == RESERVE_BYTES_MIN


def test_new_entries_get_no_released_space_until_the_disk_has_room(disk, reserve):
    reserve.write_within(lambda: disk.write(100))
    assert RECOVERY_BYTES < disk.reserved < disk.capacity
    for capacity in (disk.capacity, RESERVE_BYTES_MIN + RESUME_FREE_BYTES - 1):
        disk.capacity = capacity
        reserve.replenish(0)
        with pytest.raises(OutOfSpaceError, match="No space left"):
            reserve.write_outside(lambda: disk.write(1))
    disk.capacity += 1
    reserve.replenish(0)
    reserve.write_outside(lambda: disk.write(RESUME_FREE_BYTES))
    assert (reserve.shortage, disk.reserved) == ("", RESERVE_BYTES_MIN)


def test_replicated_entries_leave_space_for_recovery(disk, reserve):
    def replicate(size):
        reserve.write_within(lambda: disk.write(size), keep_bytes=RECOVERY_BYTES)

    replicate(RESERVE_BYTES_MIN - RECOVERY_BYTES)
    for _ in range(2):  # The second time, the vote has released more than it needed.
        with pytest.raises(OutOfSpaceError):
            replicate(1)
        reserve.write_within(lambda: disk.write(100))


def test_other_write_errors_release_nothing(disk, reserve):
    def write():
        raise OutOfSpaceError("refused") from OSError(errno.EIO, "I/O error")

    with pytest.raises(OutOfSpaceError):
        reserve.write_within(write)
    assert (reserve.shortage, disk.reserved) == ("", RESERVE_BYTES_MIN)


# --- a file that an earlier run or a copy left ----------------------------------------------

PART = RESERVE_BYTES_MIN // 4


def occupied(path):
    return 512 * path.stat().st_blocks


def leave_reserve(directory, real_bytes):
    """Leave a file of the right size, which is a hole after its first `real_bytes`."""
    path = directory / RESERVE_NAME
    path.write_bytes(os.urandom(real_bytes))
    os.truncate(path, RESERVE_BYTES_MIN)
    return path


def start(directory):
    reserve = SpaceReserve(PosixFilesystem(), str(directory))
    reserve.replenish(0)
    return reserve


def limit_space(monkeypatch, directory, capacity):
    """Make allocations fail beyond `capacity`. As on XFS, blocks that exist count again."""

    def fallocate(descriptor, offset, size):
        if sum(map(occupied, directory.iterdir())) + size > capacity:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        os.pwrite(descriptor, os.urandom(size), offset)

    monkeypatch.setattr("sys.platform", "linux")
    monkeypatch.setattr(os, "posix_fallocate", fallocate, raising=False)


@pytest.mark.parametrize("real_bytes", [0, PART])
@pytest.mark.parametrize("capacity", [RESERVE_BYTES_MIN + PART, 2 * RESERVE_BYTES_MAX])
def test_sparse_reserve_is_allocated_again(tmp_path, monkeypatch, real_bytes, capacity):
    path = leave_reserve(tmp_path, real_bytes)
    limit_space(monkeypatch, tmp_path, capacity)
    assert start(tmp_path).shortage == ""
    assert occupied(path) >= RESERVE_BYTES_MIN
    assert list(tmp_path.iterdir()) == [path]


def test_sparse_reserve_on_a_full_disk_holds_what_is_left_and_reports_it(tmp_path, monkeypatch):
    path = leave_reserve(tmp_path, 0)
    limit_space(monkeypatch, tmp_path, 2 * PART)
    reserve = start(tmp_path)
    assert reserve.shortage
    assert reserve.held_bytes == occupied(path) == 2 * PART


def test_restart_on_a_full_disk_keeps_a_real_reserve(tmp_path, monkeypatch):
    path = leave_reserve(tmp_path, RESERVE_BYTES_MIN)
    limit_space(monkeypatch, tmp_path, RESERVE_BYTES_MIN)
    assert start(tmp_path).held_bytes == occupied(path) == RESERVE_BYTES_MIN


def test_reserve_shares_no_blocks_with_a_copy(tmp_path):
    path = leave_reserve(tmp_path, RESERVE_BYTES_MIN)
    os.link(path, tmp_path / "copy")
    (tmp_path / f"{RESERVE_NAME}.new").write_bytes(b"left by a crash")
    start(tmp_path)
    assert not path.samefile(tmp_path / "copy")
    assert occupied(path) >= RESERVE_BYTES_MIN
    assert {file.name for file in tmp_path.iterdir()} == {RESERVE_NAME, "copy"}


def test_reserve_is_incompressible_if_the_filesystem_allocates_nothing(tmp_path, monkeypatch):
    def fallocate(descriptor, offset, size):  # as on ZFS
        os.ftruncate(descriptor, offset + size)

    monkeypatch.setattr(os, "posix_fallocate", fallocate, raising=False)
    start(tmp_path)
    assert len(zlib.compress((tmp_path / RESERVE_NAME).read_bytes())) >= RESERVE_BYTES_MIN
