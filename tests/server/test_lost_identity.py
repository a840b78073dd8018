"""The recovery advice for a data directory that has a log but no node.json."""

import pytest

from replog.config.loading import load_settings
from replog.core.errors import StorageError
from replog.core.types import LogId, NodeId
from replog.server.node_process import with_recovery_advice
from replog.storage.files import PosixFilesystem
from replog.storage.node_state import StoredNodeState, store_node_state
from replog.testing import free_ports
from tests.support.cluster import MASTER, ProcessCluster, replog
from tests.support.old_log import OldLog

REFILLS = "Move the directory away and start this node again: it copies the log from its master"
PROCEDURE = "See docs/operations/corruption.md#replace-a-damaged-nodejson"


@pytest.fixture
def data(tmp_path):
    (tmp_path / "data" / "segments").mkdir(parents=True)
    (tmp_path / "data" / "segments" / "00000001.ndjson").write_text("{}\n")
    return tmp_path / "data"


def last_line(data, *arguments):
    """Return the last error line of a node that cannot start on `data`."""
    port = str(free_ports(1)[0])
    done = replog("serve", "--port", port, "--data-dir", data, *arguments)
    assert done.returncode == 1, done.stderr
    assert "Traceback" not in done.stderr
    return done.stderr.splitlines()[-1]


def set_state(data, **fields):
    state = StoredNodeState(node_id=NodeId("n"), **fields)
    store_node_state(PosixFilesystem(), str(data / "node.json"), state)


def test_advice_for_a_secondary_is_to_copy_the_log_from_the_master(data):
    assert last_line(data, "--role", "secondary") == (
        f"replog: {data} holds segments of a log, but its node.json is missing. "
        f"{REFILLS}. {PROCEDURE}"
    )


def test_advice_for_a_master_is_to_restore_from_its_secondaries(data):
    line = last_line(data, "--role", "master", "--secondary", "http://b:1")
    assert f"`replog restore --from http://b:1 {data}`" in line


def test_advice_for_a_master_with_failover_is_to_start_empty(data):
    secondaries = ("--secondary", "http://b:1", "--secondary", "http://c:1")
    assert REFILLS in last_line(data, "--role", "master", "--failover", "new", *secondaries)


@pytest.mark.slow
def test_only_node_is_restored_from_its_own_directory(tmp_path):
    old = tmp_path / "old"
    OldLog(entries=30, segments=3).write(old)
    (old / "node.json").write_text("{")
    assert "restore from that directory as from a backup" in last_line(old, "--role", "master")
    (old / "node.json").unlink()
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        done = replog("restore", "--from", old, cluster.master.data)
        assert done.returncode == 0, done.stderr
        assert len(cluster.start_all().request(MASTER, "GET", "/logs").json()) == 30


def test_error_distinguishes_a_damaged_identity_from_a_lost_one(data):
    (data / "node.json").write_text("{")
    line = last_line(data, "--role", "master")
    assert "but its node.json is damaged. " in line


@pytest.mark.parametrize("is_restoring", [True, False], ids=["current", "release 1.3.0"])
def test_only_advice_for_an_unfinished_restore_is_to_repeat_it(data, is_restoring):
    set_state(data, log_id=None, is_restoring=is_restoring)
    line = last_line(data, "--role", "master").lower()
    assert ("repeat the restore" in line, "restore from that directory" in line) == (True, False)


def test_damaged_identity_without_segments_gets_no_restore_advice(data):
    (data / "node.json").write_text("{")
    (data / "segments" / "00000001.ndjson").unlink()
    line = last_line(data, "--role", "master")
    assert "node.json is damaged" in line
    assert "holds segments" not in line


def test_newer_format_error_is_not_replaced(data):
    (data / "node.json").write_text('{"format": 99}')
    assert "is written in format 99" in last_line(data, "--role", "master")


def test_other_errors_are_unchanged_when_the_identity_is_intact(data):
    set_state(data, log_id=LogId("0123456789abcdef"))
    flags = {"role": "master", "data_dir": str(data)}
    fault = StorageError("the disk is on fire")
    assert with_recovery_advice(fault, load_settings(flags=flags, environment={})) is fault


def test_lock_error_takes_precedence_over_a_lost_identity(data):
    lock = PosixFilesystem().lock(str(data / "lock"))
    try:
        assert "another process has" in last_line(data, "--role", "master")
    finally:
        lock.close()
