"""A data directory belongs to one process, one role and one log (R8, R9)."""

import errno
import logging
import os
import shutil
from random import Random

import pytest

from replog.core.effects import RefusalReason, Refused, StoreEpoch, StoreTailLoss
from replog.core.errors import (
    ConfigurationError,
    DirectoryLockedError,
    StorageError,
    SyncFailedError,
)
from replog.core.types import EntryId, Epoch, LogId, NodeId
from replog.node.disk.directory import open_directory
from replog.node.monitoring.status import Role
from replog.node.startup.restore_from_peers import RestoreError, restore
from replog.storage.files import PosixFilesystem
from replog.storage.format.trailers import TrailerFields
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import append_durably, list_of_nodes
from tests.support.faulty_disk import FaultyFilesystem
from tests.support.nodes import Nodes, until


async def test_second_node_cannot_open_a_locked_directory(nodes, tmp_path):
    await nodes.master()
    (tmp_path / "other").symlink_to(tmp_path / "master")
    with pytest.raises(DirectoryLockedError, match="stop that process first"):
        await nodes.master(name="other")


async def test_master_warns_when_started_with_fewer_secondaries(nodes, caplog):
    """A rewritten service file that omits the secondaries would silently leave a single copy."""

    async def warnings(nodes, *secondaries):
        caplog.clear()
        master = await nodes.master(*secondaries)
        await master.stored("here")
        await nodes.stop("master")
        messages = [line.getMessage() for line in caplog.records if line.levelno == logging.WARNING]
        return [line for line in messages if "replicated on" in line]

    urls = [nodes.url(name) for name in ("master", "s1", "s2")]
    for name in ("s1", "s2"):
        await nodes.secondary(name)
    assert await warnings(nodes, "s1", "s2") == []
    assert await warnings(nodes, "s2", "s1") == []
    [warning_texts] = await warnings(nodes, "s1")
    assert f"on 3 nodes ({', '.join([urls[0], urls[2], urls[1]])})" in warning_texts
    assert "is now configured for only 2" in warning_texts
    assert await warnings(nodes, "s1") == []  # the previous start recorded this list
    [warning_texts] = await warnings(nodes)
    assert f"on 2 nodes ({urls[0]}, {urls[1]}), but is now configured for only 1" in warning_texts


async def test_secondary_directory_needs_take_over_to_start_as_master(nodes):
    await nodes.secondary("s1")
    await nodes.secondary("s2")
    master = await nodes.master("s1", "s2")
    await master.stored("one")
    await nodes.stop("master")
    await nodes.stop("s1")
    with pytest.raises(ConfigurationError, match="--take-over"):
        await nodes.master("s2", name="s1")
    new = await nodes.master("s2", name="s1", take_over=True)
    assert (await new.stored("two")).first_id == 2
    old = await nodes.master("s2")
    await until(lambda: old.node.health().status == "superseded", "the old master is superseded")
    await new.stored("three")


def test_directory_keeps_the_secondary_role_until_take_over_completes(tmp_path):
    """Entries after the known commit point may be uncommitted, even across restarts."""
    disk, path = PosixFilesystem(), str(tmp_path)
    open_directory(disk, path, role=Role.SECONDARY, take_over=False).close()
    for take_over in (True, True, False):
        directory = open_directory(disk, path, role=Role.MASTER, take_over=take_over)
        assert directory.is_taking_over
        directory.store_epoch(StoreEpoch(Epoch(1001), directory.state.node_id, has_lost_tail=True))
        directory.close()
    directory = open_directory(disk, path, role=Role.MASTER, take_over=True)
    directory.store_tail_loss(StoreTailLoss(is_resolved=True))
    assert not directory.is_taking_over
    directory.close()
    open_directory(disk, path, role=Role.MASTER, take_over=False).close()


@pytest.mark.parametrize(("lost_end", "known"), [(True, 4), (False, 3)])
def test_node_remembers_the_latest_membership_unless_it_was_uncommitted(
    tmp_path, *, lost_end, known
):
    """The log can lose the membership with its tail, or be truncated to an older one."""
    disk, path = PosixFilesystem(), str(tmp_path)
    directory = open_directory(disk, path, role=Role.SECONDARY, take_over=False)
    directory.update_state(log_id=LogId("log"))
    directory.log.set_log_id(LogId("log"))
    heads = []
    for number in (3, 4):
        members = list_of_nodes(number, f"node-{number}")
        directory.log.append(
            (),
            epoch=Epoch(1),
            committed_id=EntryId(0),
            time_ms=1,
            fields=TrailerFields(members=members),
        )
        heads.append(directory.log.sync())
        directory.store_member_change_number()
    assert directory.state.member_change_number == 4
    directory.log.truncate(heads[0])
    directory.update_state(is_loss_unsettled=lost_end)
    directory.store_member_change_number()
    directory.close()
    again = open_directory(disk, path, role=Role.SECONDARY, take_over=False)
    assert again.state.member_change_number == known


@pytest.mark.parametrize(("kept_records", "known"), [(3, 1), (2, 3)], ids=["intact", "lost"])
def test_stored_number_of_a_repeated_membership_is_lowered_only_if_the_log_has_that_record(
    tmp_path, kept_records, known
):
    """2.0.0 stored the number of every record, so a lost one may have been a change."""
    disk, path = PosixFilesystem(), str(tmp_path)
    directory = open_directory(disk, path, role=Role.SECONDARY, take_over=False)
    directory.update_state(log_id=LogId("log"), member_change_number=3)
    directory.log.set_log_id(LogId("log"))
    for number in range(1, kept_records + 1):
        append_durably(directory.log, members=list_of_nodes(number))
    directory.close()
    again = open_directory(disk, path, role=Role.SECONDARY, take_over=False)
    assert again.state.member_change_number == known


def test_epoch_whose_sync_failed_is_made_durable_by_the_next_start():
    """The state read at startup may exist only in the page cache, so it must be synced."""
    disk = SimFilesystem(Random(0))
    directory = open_directory(disk, "data", role=Role.SECONDARY, take_over=False)
    store_file = disk.rename

    def rename(source, target):
        store_file(source, target)
        disk.syncs_to_fail = 1

    disk.rename = rename
    with pytest.raises(SyncFailedError):
        directory.update_state(epoch=Epoch(7), epoch_owner=NodeId("m"))
    disk.rename = store_file
    for _ in range(2):
        disk.end_process()
        directory = open_directory(disk, "data", role=Role.SECONDARY, take_over=False)
        assert directory.state.epoch == 7
        disk.keeps_unsynced = 0.0
        disk.lose_power()


@pytest.mark.parametrize(("error", "advice"), [(errno.EIO, ""), (errno.ENOSPC, "; free some")])
async def test_start_fails_with_the_cause_when_node_json_cannot_be_written(nodes, error, advice):
    disk = FaultyFilesystem()
    disk.refuses, disk.refusal = ("node.json",), error
    expected = rf"node\.json cannot be written: .*{os.strerror(error)}.*{advice}"
    with pytest.raises(StorageError, match=expected):
        await nodes.master(filesystem=disk)
    disk.refuses = ()
    await (await nodes.master(filesystem=disk)).stored("one")


async def test_start_fails_when_segments_exist_without_node_json(nodes):
    master = await nodes.master()
    await master.stored("one")
    await nodes.stop("master")
    (master.directory / "node.json").unlink()
    with pytest.raises(StorageError, match=r"node\.json"):
        await nodes.master()


async def test_start_fails_when_the_directory_is_unusable(tmp_path):
    (tmp_path / "file").write_text("")
    async with Nodes(tmp_path / "file") as nodes:
        with pytest.raises(StorageError, match="cannot be used"):
            await nodes.master()


async def test_emptied_master_refuses_appends_until_it_is_restored(nodes):
    await nodes.secondary("s1")
    await nodes.secondary("s2")
    master = await nodes.master("s1", "s2")
    await master.stored(*(f"{n}" for n in range(1000)))
    await master.stored("the last")
    await nodes.stop("s2")
    await nodes.stop("master")
    shutil.rmtree(master.directory)
    empty = await nodes.master("s1", "s2")
    outcome = await empty.append("no")
    assert isinstance(outcome, Refused)
    assert outcome.reason is RefusalReason.LOG_FOUND_ELSEWHERE
    assert "replog restore" in outcome.detail
    assert empty.node.health().log_id is None, "the master has not created a new log"
    await nodes.stop("master")
    shutil.rmtree(master.directory)
    with pytest.raises(RestoreError, match="--force"):
        await restore(nodes.url("s1"), str(master.directory))
    messages = []
    head = await restore(
        nodes.url("s1"), str(master.directory), force=True, progress=messages.append
    )
    assert head.last_id == 1001
    assert messages[-1].last_id == messages[-1].target_id == 1001
    again = await nodes.master("s1", "s2")
    s2 = await nodes.secondary("s2")
    assert (await again.stored("after")).first_id == 1002
    assert s2.segments() == again.segments()
    with pytest.raises(DirectoryLockedError):
        await restore(nodes.url("s1"), str(master.directory))


@pytest.mark.parametrize("past", ["secondary", "voter", "master"])
def test_lost_tail_is_recorded_only_if_the_node_may_have_counted_for_a_commit(tmp_path, past):
    def open_as_secondary():
        disk = PosixFilesystem()
        return open_directory(disk, str(tmp_path), role=Role.SECONDARY, take_over=False)

    directory = open_as_secondary()
    log_id = LogId("a" * 32)
    directory.update_state(
        log_id=log_id,
        enables_failover=True,
        epoch=Epoch(1),
        epoch_owner=directory.state.node_id if past == "master" else NodeId("another/1"),
        member_change_number=1 if past == "voter" else 0,
    )
    directory.log.set_log_id(log_id)
    directory.log.append((), epoch=Epoch(1), committed_id=EntryId(0), time_ms=1)
    directory.log.sync()
    directory.close()
    (tmp_path / "marks").unlink()
    directory = open_as_secondary()
    directory.close()
    assert directory.log.warnings
    assert directory.state.is_loss_unsettled is (past != "secondary")


def test_failover_directory_opens_in_either_role(tmp_path):
    path = str(tmp_path / "data")
    disk = PosixFilesystem()
    began = open_directory(disk, path, role=Role.MASTER, take_over=False, has_failover=True)
    began.update_state(log_id=LogId("log"))
    began.close()
    followed = open_directory(disk, path, role=Role.SECONDARY, take_over=False)
    assert followed.state.has_failover
    followed.update_state(is_loss_unsettled=True)
    followed.update_state(epoch=Epoch(2), epoch_owner=NodeId("another/1"))
    assert followed.state.is_loss_unsettled, (
        "the node votes again only after that master has sent all entries"
    )
    followed.close()
    open_directory(disk, path, role=Role.MASTER, take_over=False).close()


def test_commit_known_only_from_a_trailer_survives_the_truncation_of_that_batch():
    """A power failure lost the commit mark. The node serves entry 1, and must keep doing so."""
    disk = SimFilesystem(Random(0))

    def restart():
        disk.end_process()
        return open_directory(disk, "/data", role=Role.SECONDARY, take_over=False)

    directory = restart()
    directory.update_state(log_id=LogId("log"))
    directory.log.set_log_id(LogId("log"))
    first = directory.log.append((b'"1"',), epoch=Epoch(1), committed_id=EntryId(0), time_ms=1)
    directory.log.append((b'"2"',), epoch=Epoch(1), committed_id=EntryId(1), time_ms=1)
    directory.log.sync()
    log = restart().log
    assert log.known_committed == 1
    log.truncate(first.head)
    assert restart().log.known_committed == 1
