"""The space reserve is released for recovery, and kept from new entries."""

import errno
import os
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
