"""Corruption of already verified data under a running node (R3, R5, R13)."""

import asyncio
import errno
import logging
import os

import pytest

from replog.core.effects import FindHeads, Stored
from replog.core.errors import DamagedLogError
from replog.core.events import DamageChanged, HeadsFound, LinkId
from replog.core.messages import Batches, Fetch
from replog.core.types import GENESIS, EntryId, Epoch
from replog.node.disk.directory import open_directory
from replog.node.monitoring.status import Receipt, Role
from replog.storage.files import PosixFilesystem
from replog.storage.log import Log
from tests.support.fake_master import FakeMaster
from tests.support.nodes import Nodes, until


def flip_bit(node, at):
    """Flip a bit in a node's only segment."""
    [path] = (node.directory / "segments").iterdir()
    with path.open("r+b") as file:
        file.seek(at)
        [byte] = file.read(1)
        file.seek(at)
        file.write(bytes([byte ^ 1]))


def offset_of(node, text):
    [content] = node.segments().values()
    at = content.find(text)
    assert at > 0
    return at


async def start_three_nodes(nodes):
    s1, s2 = await nodes.secondary("s1"), await nodes.secondary("s2")
    master = await nodes.master("s1", "s2")
    await master.linked()
    return master, s1, s2


async def wait_until_identical(*nodes):
    """Wait until no node has damage and all logs are identical."""

    def are_equal():
        sound = all(not node.node.health().damage and not node.node.readiness() for node in nodes)
        return sound and all(node.segments() == nodes[0].segments() for node in nodes[1:])

    await until(are_equal, f"equal: {[node.node.health() for node in nodes]}")


async def appended(master, *texts):
    for text in texts:
        assert isinstance(await master.stored(text, w="all"), Stored)


async def test_corrupt_trailer_on_the_master_does_not_truncate_a_secondary(nodes):
    """The master must not report a batch as missing because its own trailer is corrupt (R3)."""
    master, s1, s2 = await start_three_nodes(nodes)
    await appended(master, "one", "two")
    await nodes.stop("s2")
    for text in ("three", "four"):
        await master.stored(text, w=2)
    content = next(iter(master.segments().values()))
    flip_bit(master, content.find(b'"}}\n', content.find(b'"message":"two"')) - 3)
    s2 = await nodes.secondary("s2")
    await wait_until_identical(master, s1, s2)
    assert not (s2.directory / "quarantine").exists(), "nothing was truncated"
    await appended(master, "five")
    await wait_until_identical(master, s1, s2)


def test_master_verifies_and_repairs_a_batch_that_a_secondary_rejects(
    monkeypatch, tmp_path, caplog
):
    """Otherwise the master would resend the corrupt batch until the next scrub (R5, R13)."""
    # The checksums miss a bit that flipped in memory before the batch was written.
    monkeypatch.setattr("replog.storage.segment_index.crc32", lambda *_: 0)

    async def scenario():
        async with Nodes(tmp_path) as nodes:
            master, s1, s2 = await start_three_nodes(nodes)
            await appended(master, "one")
            await nodes.stop("s2")
            # This batch is long enough for its end to be indexed, so it is sent without being
            # verified again.
            await master.stored("two", "and a half" + "x" * 70_000, w=2)
            await master.stored("three", w=2)
            await nodes.stop("master")
            master = await nodes.master("s1", "s2")
            await master.linked_some(1)
            await master.read()
            flip_bit(master, offset_of(master, b"and a half"))
            s2 = await nodes.secondary("s2")
            await wait_until_identical(master, s1, s2)
            await appended(master, "four")
            assert "rejected the batches that it was sent" in caplog.text
            assert "damage in segment" in caplog.text

    with caplog.at_level(logging.INFO):
        asyncio.run(scenario())


async def test_damaged_secondary_is_not_ready_and_reports_the_location(nodes):
    master, s1, s2 = await start_three_nodes(nodes)
    await appended(master, "one", "second", "three")
    at = offset_of(s1, b"second")
    for name in ("master", "s1"):
        await nodes.stop(name)
    flip_bit(s1, at)
    damage = damage_of(s1)
    s1 = await nodes.secondary("s1")
    await until(lambda: bool(s1.node.readiness()), "the secondary is not ready")
    [reason] = s1.node.readiness()
    assert damage.segment in reason
    assert f"at byte {damage.offset}, entry 2 to entry 2" in reason
    master = await nodes.master("s1", "s2")
    await wait_until_identical(master, s1, s2)


def damage_of(node):
    log = Log.open(PosixFilesystem(), str(node.directory), log_id=node.node.log_id)
    [damage] = log.damage
    log.close()
    return damage


async def test_damage_found_by_a_receipt_is_reported_and_repaired(nodes):
    master, s1, s2 = await start_three_nodes(nodes)
    await appended(master, "one", "two", "three")
    [content] = master.segments().values()
    trailer = content.find(b'"epoch"', content.find(b'"message":"two"'))
    flip_bit(master, trailer + 1)
    with pytest.raises(DamagedLogError):
        await master.node.receipt(EntryId(2), concern=1, timeout_s=0)
    await wait_until_identical(master, s1, s2)
    receipt = await master.node.receipt(EntryId(2), concern=1, timeout_s=0)
    assert isinstance(receipt, Receipt)
    assert receipt.holders[0].since is not None


@pytest.mark.parametrize("who", ["master", "s1"])
async def test_damage_is_repaired_after_the_reader_that_found_it_disconnects(nodes, who):
    """A reader thread finds the damage after its client has gone, so no caller sees the error."""
    master, s1, s2 = await start_three_nodes(nodes)
    await appended(master, "one", "two", "three")
    node = nodes.running[who]
    flip_bit(node, offset_of(node, b'"two"') + 2)
    node.node._disk_log.scrubber.reverify([EntryId(2)])
    assert node.node._disk_log.damage
    await wait_until_identical(master, s1, s2)


async def test_head_lookup_in_a_damaged_range_reports_the_damage_first(nodes):
    """Without the damage report, another node would truncate the last good copy (R3)."""
    master = await nodes.master()
    heads = []
    for text in ("one", "two", "three"):
        await master.stored(text)
        heads.append(master.node.head)
    node = master.node
    messages = []
    node._executor._handle = messages.append
    flip_bit(master, offset_of(master, b'"two"') + 2)
    node._disk_log.scrubber.reverify([EntryId(2)])
    node._executor.perform(FindHeads(LinkId(1), (heads[1],)))
    await until(lambda: len(messages) > 1, "the lookup has finished")
    found, looked_up = messages
    assert isinstance(found, DamageChanged)
    assert looked_up == HeadsFound(LinkId(1), (heads[1],), (False,))


async def test_fetch_splits_large_batches_into_separate_frames(nodes):
    """Frames must stay small enough for a slow network."""
    await nodes.secondary("s1")
    master = await nodes.master("s1")
    for number in range(5):
        await master.stored(f"{number} {'x' * 700_000}")
    await nodes.stop("master")
    async with await FakeMaster.connect(nodes.url("s1")) as peer:
        await peer.send(Fetch(GENESIS, None))
        frames = [await peer.expect(Batches) for _ in range(5)]
    assert [frame.head.last_id for frame in frames] == [1, 2, 3, 4, 5]


async def test_fetch_includes_empty_batches(nodes):
    """An empty batch has no id of its own, but it must still be repairable."""
    s1 = await nodes.secondary("s1")
    master = await nodes.master("s1")
    await master.stored("one", w="all")
    await nodes.stop("master")
    await nodes.stop("s1")
    disk, path = PosixFilesystem(), str(s1.directory)
    directory = open_directory(disk, path, role=Role.SECONDARY, take_over=False)
    log = directory.log
    after = log.head
    for epoch in (Epoch(5), Epoch(6)):
        log.append((), epoch=epoch, committed_id=EntryId(0), time_ms=0)
    log.sync()
    directory.close()
    await nodes.secondary("s1")
    async with await FakeMaster.connect(nodes.url("s1")) as peer:
        await peer.send(Fetch(after, after.last_id))
        assert (await peer.expect(Batches)).head == log.head


@pytest.mark.parametrize("failover", ["new", "off"])
async def test_cluster_resumes_without_a_restart_once_read_errors_have_passed(
    nodes, monkeypatch, failover
):
    nodes.failover = failover
    master, *secondaries = running = await start_three_nodes(nodes)
    await until(lambda: not master.node.readiness(needs_caught_up=True), "the cluster has formed")
    await master.stored("one")

    def fail(*arguments):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", fail)
        for one in running:
            one.node._executor.scrub()
        await until(lambda: all(one.node.health().damage for one in running), "all report damage")

    await wait_until_identical(master, *secondaries)

    def ready_masters():
        return [one for one in running if one.node.role is Role.MASTER and not one.node.readiness()]

    await until(ready_masters, "a master accepts appends")
    [leader] = ready_masters()
    await leader.stored("two")
    assert [await one.ids() for one in running] == [[1, 2]] * 3
