"""A hung disk, such as a network filesystem whose server is down."""

import asyncio
import resource
import threading

import pytest

from replog.core.effects import AppendPending, InDoubtReason
from replog.core.types import EntryId, ticks
from replog.node.monitoring.host_monitor import HostMonitor
from tests.support.faulty_disk import FaultyFilesystem
from tests.support.nodes import until
from tests.support.waiting import within_deadline

WRITE_OR_SYNC = pytest.mark.parametrize("call", ["write", "sync"])


@pytest.fixture(autouse=True)
def _short_timeouts(monkeypatch):
    monkeypatch.setattr("replog.node.monitoring.host_monitor.DISK_HANG_THRESHOLD_S", 0.2)
    monkeypatch.setattr("replog.core.leader.append.pipeline.TIMEOUT_GRACE_PERIOD", ticks(0.2))
    monkeypatch.setattr("replog.node.node.STOP_TIMEOUT_S", 0.2)


async def wait_for_hang_report(node):
    """Wait until health and readiness report the hung disk."""
    await until(lambda: node.node.health().status == "disk-hangs", "the hung disk is reported")
    [reason] = node.node.readiness()
    assert reason.startswith("the disk has not responded for ")


def has_writer():
    return any(thread.name == "replog-writer" for thread in threading.enumerate())


@WRITE_OR_SYNC
async def test_master_reports_a_hung_disk_serves_reads_and_recovers(nodes, call):
    disk = FaultyFilesystem()
    master = await nodes.master(filesystem=disk)
    await master.stored("one")
    disk.hangs_at = call
    try:
        waiting = asyncio.ensure_future(master.append("two", w=1, timeout_s=0.1))
        await wait_for_hang_report(master)
        assert await master.ids() == [1]
        in_doubt = AppendPending(
            EntryId(2), EntryId(2), 1, (), in_doubt_reason=InDoubtReason.DISK_HANGS
        )
        assert await waiting == in_doubt
    finally:
        disk.hangs_at = ""
    await master.ready()
    assert await master.ids() == [1, 2]


async def test_idle_node_reports_a_hung_disk(nodes):
    disk = FaultyFilesystem()
    s1 = await nodes.secondary("s1", filesystem=disk)
    disk.hangs_at = "open"
    try:
        await wait_for_hang_report(s1)
    finally:
        disk.hangs_at = ""
    await until(lambda: s1.node.health().status == "no-master", "the hang is over")


@WRITE_OR_SYNC
async def test_secondary_with_a_hung_disk_does_not_block_appends_with_w_1(nodes, call):
    disk = FaultyFilesystem()
    s1 = await nodes.secondary("s1", filesystem=disk)
    master = await nodes.master("s1")
    await master.stored("one")
    disk.hangs_at = call
    try:
        await master.stored("two", w=1)
        await wait_for_hang_report(s1)
        assert master.node.readiness() == ()
    finally:
        disk.hangs_at = ""
    await s1.ready()
    await until(lambda: s1.node.head.last_id == 2, "the secondary has both entries")


async def test_node_with_a_hung_disk_stops_and_answers_waiting_appends(nodes):
    disk = FaultyFilesystem()
    master = await nodes.master(filesystem=disk)
    await master.stored("one")
    disk.hangs_at = "sync"
    try:
        waiting = asyncio.ensure_future(master.append("two", w=1))
        await until(lambda: disk.is_hanging, "the append is in progress")
        master.node.request_stop()
        in_doubt = AppendPending(
            EntryId(2), EntryId(2), 1, (), in_doubt_reason=InDoubtReason.DISK_HANGS
        )
        assert await within_deadline(waiting) == in_doubt
        await within_deadline(nodes.stop("master"))
    finally:
        disk.hangs_at = ""
    await until(lambda: not has_writer(), "the directory is released once the disk responds")


def test_file_descriptor_exhaustion_and_recovery_are_each_logged_once(caplog):
    machine = HostMonitor(lambda: 0.0)
    machine.check()
    assert machine.problem is None
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard))
    try:
        machine.check()
        machine.check()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert machine.problem is not None
    assert machine.problem.status == "out-of-files"
    machine.check()
    assert machine.problem is None
    begins, ends = (record.getMessage() for record in caplog.records)
    assert "new connections are closed without a response" in begins
    assert ends.startswith("the problem out-of-files is resolved")
