"""A node knows when it has lost entries, and when they are back."""

import shutil

import pytest

from replog.core.errors import OutOfSpaceError
from replog.node.disk.directory import open_directory
from replog.storage.log import Log
from tests.support.nodes import until


async def write_and_stop(nodes):
    await nodes.secondary("s1")
    await nodes.secondary("s2")
    master = await nodes.master("s1", "s2")
    running = nodes.running.values()
    await until(lambda: not master.node.readiness(needs_caught_up=True), "the cluster has formed")
    for text in ("one", "two", "three"):
        await master.stored(text)
    await until(lambda: all(one.node.health().committed_id == 3 for one in running), "committed")
    for name in list(nodes.running):
        await nodes.stop(name)


async def wait_until_complete(node):
    await until(lambda: node.incomplete_log() is None, "the log is complete", node.health)
    assert (await node.read_point()).committed_id == 3


@pytest.mark.parametrize("failover", [pytest.param("new", marks=pytest.mark.slow), "off"])
async def test_secondary_with_a_corrupt_tail_stays_incomplete_across_restarts(
    nodes, tmp_path, failover
):
    """A voter keeps a tail that was committed, and any other secondary discards it."""
    nodes.failover = failover
    await write_and_stop(nodes)
    [segment] = (tmp_path / "s1/segments").iterdir()
    segment.write_bytes(segment.read_bytes().partition(b"three")[0])
    node = (await nodes.secondary("s1")).node
    if failover == "off":
        await until(lambda: not node.health().damage, "the tail is truncated")
    incomplete = node.incomplete_log()
    assert (incomplete.is_damaged, incomplete.intact_id, incomplete.committed_id) == (True, 2, 3)
    assert node.readiness()
    for _ in range(2):
        await nodes.stop("s1")
        node = (await nodes.secondary("s1")).node
        assert node.incomplete_log().is_damaged
        assert bool(node.health().damage) is (failover == "new")
        assert node.readiness()
    assert (await nodes.secondary("s2")).node.incomplete_log() is None
    await nodes.master("s1", "s2")
    await wait_until_complete(node)


async def test_fixed_master_on_an_old_copy_is_incomplete_until_it_has_recovered(nodes, tmp_path):
    await (await nodes.master()).ready()
    await nodes.stop("master")
    shutil.copytree(tmp_path / "master", tmp_path / "copy")
    await write_and_stop(nodes)
    await nodes.secondary("s1")
    node = (await nodes.master("s1", "s2", name="copy")).node
    await until(lambda: node.incomplete_log().is_damaged, "s1 has reported more entries")
    await nodes.secondary("s2")
    await wait_until_complete(node)


async def test_lag_directly_after_the_first_copy_is_not_part_of_it(nodes, monkeypatch):
    monkeypatch.setattr("replog.node.node.Node._sample_health", lambda _: None)
    node = (await nodes.secondary("s1")).node
    await (await nodes.master("s1")).stored("one")
    await until(lambda: node.commit_watcher.visible_id == 1, "s1 has copied the log")

    node._core.state.leader_commit = 2

    assert node.incomplete_log() is None


async def test_node_that_has_caught_up_with_the_empty_log_only_lags_afterwards(nodes, monkeypatch):
    monkeypatch.setattr("replog.node.node.Node._sample_health", lambda _: None)
    node = (await nodes.secondary("s1")).node
    await nodes.master("s1")
    reads = node._core.follower.reads  # Neither a read nor a health sample observes this moment.
    await until(lambda: reads.lag is not None, "s1 knows that the log is empty")

    node._core.state.leader_commit = 1

    assert node.incomplete_log() is None


async def test_voter_that_has_served_the_empty_log_only_lags_afterwards(nodes, monkeypatch):
    monkeypatch.setattr("replog.core.follower.reads.FollowerReads.lag", None)
    nodes.failover = "new"
    node = (await nodes.secondary("s1")).node
    await nodes.secondary("s2")
    await nodes.master("s1", "s2")
    await until(lambda: node.incomplete_log() is None, "s1 is a voter")

    node._core.state.leader_commit = 1

    assert node.incomplete_log() is None


async def test_empty_node_is_incomplete_during_its_first_copy(nodes, tmp_path, monkeypatch):
    monkeypatch.setitem(open_directory.__kwdefaults__, "segment_bytes_max", 1)
    monkeypatch.setattr("replog.core.receive_buffer.PERSIST_BYTES_MAX", 1)
    await write_and_stop(nodes)
    shutil.rmtree(tmp_path / "s1")
    node, is_incomplete_at = (await nodes.secondary("s1")).node, {}

    def observe():
        is_incomplete_at[node.commit_watcher.visible_id] = node.incomplete_log() is not None

    node.commit_watcher.subscribe(observe)
    await nodes.master("s1")
    await wait_until_complete(node)
    assert is_incomplete_at == {1: True, 2: True, 3: False}


@pytest.mark.parametrize("failover", [pytest.param("new", marks=pytest.mark.slow), "off"])
async def test_first_copy_stays_unfinished_after_a_restart(nodes, tmp_path, monkeypatch, failover):
    nodes.failover = failover
    monkeypatch.setitem(open_directory.__kwdefaults__, "segment_bytes_max", 1)
    monkeypatch.setattr("replog.core.receive_buffer.PERSIST_BYTES_MAX", 1)
    await write_and_stop(nodes)
    shutil.rmtree(tmp_path / "s1")
    append_batches = Log.append_batches

    def stop_after_one_entry(log, batches):
        if log.head.last_id == 1:
            raise OutOfSpaceError("the disk is full")
        return append_batches(log, batches)

    with monkeypatch.context() as patch:
        patch.setattr(Log, "append_batches", stop_after_one_entry)
        node = (await nodes.secondary("s1")).node
        await nodes.secondary("s2")
        await nodes.master("s1", "s2")
        await until(lambda: node.health().committed_id == 1, "the copy has begun")
        for name in list(nodes.running):
            await nodes.stop(name)
    node = (await nodes.secondary("s1")).node
    assert "at entry 1 of 3" in node.incomplete_log().reason
    await nodes.secondary("s2")
    await nodes.master("s1", "s2")
    await wait_until_complete(node)


@pytest.mark.parametrize(
    ("text", "is_complete"),
    [
        ('{"last_id":3,"is_damaged":true}', True),  # An earlier release completed the log.
        ('{"last_id":9,"is_damaged":true}', False),  # The master has given up these entries.
        ("{", False),  # The file existed, so any number of entries may be missing.
    ],
)
async def test_outdated_record_of_missing_entries_is_dropped(nodes, tmp_path, text, is_complete):
    await write_and_stop(nodes)
    record = tmp_path / "s1/incomplete.json"
    record.write_text(text)
    node = (await nodes.secondary("s1")).node
    assert (node.incomplete_log() is None) is is_complete
    await nodes.master("s1")
    await wait_until_complete(node)
    await until(lambda: not record.exists(), "the record is deleted")
