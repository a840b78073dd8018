"""One cluster goes through several recoveries, with its backups in a bucket."""

from functools import partial

import pytest

from tests.drills import recovery
from tests.drills.bucket_backup import BucketBackup
from tests.drills.programs import read_log
from tests.drills.system import System
from tests.support.seaweedfs import needs_seaweedfs, seaweedfs
from tests.support.tools import needs

pytestmark = [needs_seaweedfs, needs("rclone")]


@pytest.fixture
def endpoint(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("s3") / "server") as url:
        yield url


@pytest.mark.timeout(900)  # It is as long as four other drills.
def test_replace_the_first_node_then_restore_then_erase_then_lose_everything(tmp_path, endpoint):
    with System(tmp_path, create_backup=partial(BucketBackup, endpoint=endpoint)) as system:
        password = system.append()
        system.fill_segments(1)
        address = system.append(topic="customer-42")
        system.a.destroy()
        recovery.replace_machine(system, system.a)

        # No node has the role master now. After this restore, only the first prefix has the old
        # history, so the erasure must also treat that earlier backup.
        system.wait_working(only=[system.backup])
        system.backup.stop()
        system.wait_working(only=[system.notary])
        system.conditional_writer.stop()
        recovery.restore(system, system.backup.location, "--from-time", "30d")
        recovery.resume_after_loss(system)

        recovery.erase(system, password, address)

        system.fill_segments(1)
        newest = system.wait_working()
        recovery.replace_all_machines(system, system.backup.location)
        assert read_log(system.a.data)[newest.id] == newest.message

        master = system.master()
        master.crash_node()
        system.append()
        master.systemd.systemctl("start", "replog")
