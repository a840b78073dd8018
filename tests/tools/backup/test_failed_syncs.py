"""A directory backup that is repeated after a failed sync is durable."""

import errno
from itertools import count
from random import Random

import pytest

from replog.core.errors import StorageError
from replog.tools.backup.backup import Backup, DirectoryStore
from tests.simulator.disk import SimFilesystem
from tests.storage.faults import FaultyFilesystem, nth
from tests.storage.logs import DIRECTORY, append_durably, extend_backup, files_of, new_log


@pytest.mark.parametrize("call", ["write", "sync", "sync_directory"])
def test_backup_that_is_repeated_after_a_disk_error_survives_a_power_loss(call):
    source, log = new_log()
    for _ in range(2):
        append_durably(log, "x" * 2000)
    for number in count(1):
        disk = SimFilesystem(Random(0))
        faulty = FaultyFilesystem(disk)
        faulty.choose = nth(call, number, errno.EIO)
        try:
            extend_backup(Backup(DirectoryStore(faulty, DIRECTORY)), log)
            break
        except StorageError:
            extend_backup(Backup(DirectoryStore(disk, DIRECTORY)), log)
        disk.keeps_unsynced = 0.0
        disk.lose_power()
        assert files_of(disk) == files_of(source), number
    assert number > 3
