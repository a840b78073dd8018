"""A log's ids after a take-over survive restarts, trims and damage, and wait for late nodes."""

import pytest

from replog.core.types import EntryId
from replog.node.disk.directory import open_directory
from tests.support.nodes import until


async def lose_two_entries(nodes):
    """Leave the stopped `s1` with entries 1 and 2, and the stopped `s2` with entries 1 to 4."""
    for name in ("s1", "s2"):
        await nodes.secondary(name)
    master = await nodes.master("s1", "s2")
    await master.stored("one", "two", w="all")
    await nodes.stop("s1")
    await master.stored("three", "four", w=2)
    first_log_id = master.node.log_id
    await nodes.stop("master")
    await nodes.stop("s2")
    return first_log_id


async def test_new_id_is_stored_after_a_restart_that_precedes_the_first_batch(nodes):
    first_log_id = await lose_two_entries(nodes)
    survivor = await nodes.master(name="s1", take_over=True)
    await survivor.ready()
    assert survivor.node.log_id == first_log_id
    await nodes.stop("s1")

    survivor = await nodes.master(name="s1")
    await survivor.stored("new three")
    assert survivor.node.lineage.shared_ids == {first_log_id: 2}


async def test_node_that_returns_before_the_first_batch_supplies_its_entries(nodes):
    first_log_id = await lose_two_entries(nodes)
    survivor = await nodes.master("s2", name="s1", take_over=True, accept_loss=True)
    await until(lambda: survivor.node.is_loss_unstored, "the survivor serves")
    await nodes.secondary("s2")
    await until(lambda: survivor.node.head.last_id == 4, "the entries are adopted")
    await survivor.stored("five", w="all")
    assert survivor.node.lineage.shared_ids == {first_log_id: 4}


@pytest.fixture
def small_segments(monkeypatch):
    monkeypatch.setitem(open_directory.__kwdefaults__, "segment_bytes_max", 2000)


@pytest.mark.usefixtures("small_segments")
async def test_ids_outlast_the_trim_of_their_record_and_reach_a_new_node(nodes):
    first_log_id = await lose_two_entries(nodes)
    survivor = await nodes.master(name="s1", take_over=True)
    for _ in range(8):
        await survivor.stored(1000 * "x")
    survivor.node.trim(EntryId(9))
    await until(lambda: survivor.node.first_id > 4, "the record is trimmed")
    lineage = survivor.node.lineage
    assert lineage.shared_ids == {first_log_id: 2}
    await nodes.stop("s1")

    newcomer = await nodes.secondary("new")
    survivor = await nodes.master("new", name="s1")
    await survivor.stored("last", w="all")
    assert survivor.node.lineage == newcomer.node.lineage == lineage


async def test_node_that_starts_with_later_corruption_knows_the_id_of_its_intact_entries(nodes):
    await lose_two_entries(nodes)
    survivor = await nodes.master(name="s1", take_over=True)
    for text in ("new three", "corrupt", "new five"):
        await survivor.stored(text)
    lineage = survivor.node.lineage
    await nodes.stop("s1")
    [segment] = (survivor.directory / "segments").iterdir()
    segment.write_bytes(segment.read_bytes().replace(b"corrupt", b"CORRUPT"))

    survivor = await nodes.master(name="s1")
    assert survivor.node.health().damage
    assert survivor.node.lineage == lineage
