"""Size and verification state decide whether a read runs on the loop or in a thread (P8)."""

import threading

import pytest

from replog.core.types import EntryId
from replog.storage.format.entry_metadata import MERKLE_LEAF_FIELDS
from replog.storage.reading import lookup
from replog.storage.reading.reader import EntryReader

MIB = "x" * (1024 * 1024)


def thread():
    return threading.current_thread().name.rpartition("_")[0]


@pytest.fixture
def streamed(monkeypatch):
    """The threads in which batches for a link were read from the disk."""
    names = []
    read_batches = lookup.read_batches

    def recording(contents, after, *, through, size_max):
        names.append(thread())
        return read_batches(contents, after, through=through, size_max=size_max)

    monkeypatch.setattr(lookup, "read_batches", recording)
    return names


@pytest.fixture
def read(monkeypatch):
    """The threads in which entries were read."""
    names = []
    next_chunk = EntryReader.next_chunk

    def recording(self):
        names.append(thread())
        return next_chunk(self)

    monkeypatch.setattr(EntryReader, "next_chunk", recording)
    return names


async def reopened_with_a_secondary_behind(nodes):
    s1 = await nodes.secondary("s1")
    master = await nodes.master("s1")
    await master.stored("one")
    await nodes.stop("s1")
    for number in range(20):
        await master.stored(f"{number} {'x' * 1000}", w=1)
    await nodes.stop("master")
    master = await nodes.master("s1")
    s1 = await nodes.secondary("s1")
    await master.linked()
    await master.stored("last")
    assert s1.segments() == master.segments()
    return master


async def test_entries_from_before_a_restart_are_read_in_a_replication_thread(nodes, streamed):
    await reopened_with_a_secondary_behind(nodes)
    assert set(streamed) == {"replog-replication"}


async def test_a_stream_that_keeps_up_reads_nothing_from_the_disk(nodes, streamed):
    master = await reopened_with_a_secondary_behind(nodes)
    streamed.clear()
    for number in range(50):
        await master.stored(f"new {number}")
    assert streamed == []


async def test_small_page_is_read_on_the_event_loop_unless_its_entries_are_large(nodes):
    master = await nodes.master()
    await master.stored("one", "two", "three")
    page = master.node.reader.try_read_page(EntryId(1), EntryId(3))
    assert page is not None
    assert page.lines.count(b"\n") == 3
    await master.stored(MIB[:-20])
    assert master.node.reader.try_read_page(EntryId(1), EntryId(4)) is None
    assert await master.ids() == [1, 2, 3, 4]


async def test_entry_with_metadata_is_read_on_the_event_loop_unless_it_is_large(nodes):
    master = await nodes.master()
    await master.stored("one")
    await master.stored(MIB[:-20])
    reader, topics = master.node.reader, master.node.topics
    await master.stored("three")
    expected, _ = await topics.lines_for_range(3, 3, MERKLE_LEAF_FIELDS)
    assert reader.try_read_entries(3, 3, MERKLE_LEAF_FIELDS) == expected
    assert reader.try_read_entries(2, 2, MERKLE_LEAF_FIELDS) is None
    assert reader.try_read_entries(1, 3, MERKLE_LEAF_FIELDS) is None
    await master.stored("four")
    expected, _ = await topics.lines_for_range(3, 4, MERKLE_LEAF_FIELDS)
    assert reader.try_read_entries(3, 4, MERKLE_LEAF_FIELDS) == expected


async def test_unverified_page_is_not_read_on_the_event_loop(nodes, read):
    master = await nodes.master()
    for _ in range(17):  # a segment is sealed at 16 MiB
        await master.stored(MIB[:-20])
    await master.stored("last")
    await nodes.stop("master")
    master = await nodes.master()
    await master.ready()
    assert len(master.segments()) == 2
    assert master.node.reader.try_read_page(EntryId(1), EntryId(1)) is None
    assert master.node.reader.try_read_entries(1, 1, MERKLE_LEAF_FIELDS) is None
    lines = [chunk async for chunk in master.node.reader.read(EntryId(1), EntryId(1))]
    assert sum(map(len, lines)) > len(MIB)
    assert set(read) == {"replog-reader"}
