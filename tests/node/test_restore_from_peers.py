"""A restore from two secondaries, of which one is behind the other."""

import asyncio
import shutil
from functools import partial

import pytest

from replog.core.consumers import CommitOffset, ConsumerState
from replog.core.messages import CommitUpdate
from replog.core.types import GENESIS, EntryId, Epoch
from replog.node.disk.directory import open_directory
from replog.node.startup.restore_from_peers import RestoreError, restore
from tests.support.fake_master import FakeMaster, batch
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S

SECONDARIES = ("ahead", "behind")
LINK_EPOCH = 4

batch_on_link = partial(batch, link_epoch=LINK_EPOCH)
from_each_secondary = pytest.mark.parametrize("source", SECONDARIES)


async def start_cluster(nodes, *, entries):
    for name in SECONDARIES:
        await nodes.secondary(name)
    master = await nodes.master(*SECONDARIES)
    await master.linked()
    await master.ready()
    for number in range(entries):
        await master.stored(f"entry {number}", w="all")
    for name in SECONDARIES:
        await until(partial(has_committed, nodes.running[name], entries), f"{name} has committed")
    return master


def has_committed(running, id):
    return running.node.health().committed_id == id


async def set_offset(master, offset):
    """Write a batch without entries."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            outcome = await master.node.apply_consumer_command("mailer", CommitOffset(offset))
            if isinstance(outcome, ConsumerState):
                return
            await asyncio.sleep(0.01)


async def lose_master(nodes):
    """Delete the master's directory once "ahead" has its whole log, and return that log's end."""
    master = nodes.running["master"]
    ahead = nodes.running["ahead"]
    await until(lambda: ahead.node.head == master.node.head, "the secondary has caught up")
    await nodes.stop("master")
    shutil.rmtree(master.directory)
    return ahead.node.head


async def assert_cluster_resumes(nodes, *, next_id):
    master = await nodes.master(*SECONDARIES)
    stored = await master.stored("resumed", w="all")
    assert stored.first_id == next_id
    for name in SECONDARIES:
        node = nodes.running[name].node
        await until(lambda node=node: node.head == master.node.head, f"{name} has the same log")


@from_each_secondary
@pytest.mark.parametrize("entries", [0, 2])
async def test_restore_includes_offsets_that_only_one_secondary_has(nodes, source, entries):
    master = await start_cluster(nodes, entries=entries)
    await nodes.stop("behind")
    await set_offset(master, EntryId(entries))
    end = await lose_master(nodes)
    behind = await nodes.secondary("behind")
    assert behind.node.head.last_id == end.last_id
    assert behind.node.head != end

    assert await restore(nodes.url(source), str(master.directory)) == end
    await assert_cluster_resumes(nodes, next_id=entries + 1)


@from_each_secondary
async def test_restore_accepts_a_secondary_that_missed_offsets_and_entries(nodes, source):
    master = await start_cluster(nodes, entries=2)
    await nodes.stop("behind")
    await set_offset(master, EntryId(2))
    await master.stored("later", w=2)
    end = await lose_master(nodes)
    await nodes.secondary("behind")

    assert await restore(nodes.url(source), str(master.directory)) == end
    await assert_cluster_resumes(nodes, next_id=4)


@pytest.mark.parametrize("has_lost_its_disk", [False, True])
async def test_restore_accepts_a_secondary_whose_entries_the_other_has_trimmed(
    nodes, monkeypatch, has_lost_its_disk
):
    monkeypatch.setitem(open_directory.__kwdefaults__, "segment_bytes_max", 2000)
    master = await start_cluster(nodes, entries=2)
    behind = nodes.running["behind"]
    await nodes.stop("behind")
    if has_lost_its_disk:
        shutil.rmtree(behind.directory)
    for number in range(28):
        await master.stored(f"more {number}", w=2)
    first_id = master.node.trim(EntryId(30))
    assert first_id > 3
    await until(lambda: nodes.running["ahead"].node.first_id == first_id, "the log is trimmed")
    end = await lose_master(nodes)
    await nodes.secondary("behind")

    source = "ahead" if has_lost_its_disk else "behind"  # An empty node knows no members.
    assert await restore(nodes.url(source), str(master.directory)) == end
    await assert_cluster_resumes(nodes, next_id=31)


async def commit_batches(nodes, name, *batches):
    """Give a new secondary these batches, and tell the secondary that they are committed."""
    secondary = await nodes.secondary(name)
    members = ("http://127.0.0.1:1", *map(nodes.url, SECONDARIES))
    last_id = batches[-1].head.last_id
    async with await FakeMaster.connect(nodes.url(name)) as master:
        await master.welcome(epoch=LINK_EPOCH, members=members)
        await master.stream()
        for message in batches:
            await master.send(message)
            await master.acknowledged(message.head)
        await master.send(CommitUpdate(Epoch(LINK_EPOCH), last_id))
        await until(partial(has_committed, secondary, last_id), f"{name} has committed")


@from_each_secondary
async def test_restore_accepts_logs_that_differ_only_in_empty_batches(nodes, tmp_path, source):
    shared = batch_on_link(GENESIS, "shared")
    newer = batch_on_link(shared.head, epoch=3)
    await commit_batches(nodes, "ahead", shared, newer)
    await commit_batches(nodes, "behind", shared, batch_on_link(shared.head, epoch=2))

    assert await restore(nodes.url(source), str(tmp_path / "restored")) == newer.head


@from_each_secondary
@pytest.mark.parametrize(
    "newer_messages",
    [
        pytest.param((), id="the newer log lacks the entry"),
        pytest.param(("other",), id="the newer log has another entry"),
        pytest.param(("other", "later"), id="the newer log has no batch end at the entry"),
    ],
)
async def test_restore_refuses_a_committed_entry_that_the_newer_log_does_not_have(
    nodes, tmp_path, source, newer_messages
):
    shared = batch_on_link(GENESIS, "shared")
    newer = batch_on_link(shared.head, *newer_messages, epoch=3)
    await commit_batches(nodes, "ahead", shared, newer, batch_on_link(newer.head, epoch=4))
    older = batch_on_link(shared.head, "committed")
    await commit_batches(nodes, "behind", shared, older, batch_on_link(older.head, epoch=2))

    with pytest.raises(RestoreError, match="different entries under the same id"):
        await restore(nodes.url(source), str(tmp_path / "restored"))
