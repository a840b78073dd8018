"""What subscribers share: wake-up rounds, reads and encoded events."""

import asyncio
import gc
import json
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replog.core.errors import DamagedLogError
from replog.core.types import EntryId
from replog.credentials.tokens import UNRESTRICTED
from replog.http.problems import HttpError
from replog.http.routes.read.stream_format import StreamFormat, encode_sse_events
from replog.http.routes.read.subscribers import (
    IN_FLIGHT_BYTES_MAX,
    WAKE_GROUP_SIZE,
    OpenStream,
    Subscribers,
)
from replog.node.reading.read_plan import WHOLE_LOG, Selection
from replog.storage.format.lines import encode_message, entry_line
from tests.http.fake_node import HEALTH, FakeNode
from tests.support.nodes import until
from tests.support.topic_filters import as_filter
from tests.support.waiting import DEADLINE_S

FIRST = EntryId(1)
MESSAGES = st.lists(st.text(st.characters(exclude_categories=["Cs"]), max_size=20), max_size=5)


def _lines(messages, *, first=1):
    return [entry_line(EntryId(n), encode_message(text)) for n, text in enumerate(messages, first)]


def _run(scenario, *messages):
    async def within_the_deadline():
        node = FakeNode()
        subscribers = Subscribers(node, followers_max=200)
        node.lines = _lines(list(messages))
        node.commit_watcher.make_visible(node.head.last_id)
        async with asyncio.timeout(DEADLINE_S):
            await scenario(node, subscribers)
        assert node.open_reads == subscribers.count == len(subscribers._waiting) == 0

    asyncio.run(within_the_deadline())


# --- rounds ---------------------------------------------------------------------------------


def test_subscribers_are_woken_in_groups_and_see_the_same_last_id():
    async def scenario(node, subscribers):
        count = 5 * WAKE_GROUP_SIZE
        visible_ids = []

        async def follow():
            await subscribers.wait(FIRST, DEADLINE_S)
            visible_ids.append(subscribers.shown_id)

        tasks = [asyncio.create_task(follow()) for _ in range(count)]
        await until(lambda: len(subscribers._waiting) == count, "all requests wait")
        node.commit_watcher.make_visible(FIRST)
        largest_group = before = 0
        while len(visible_ids) < count:
            await asyncio.sleep(0)
            largest_group = max(largest_group, len(visible_ids) - before)
            before = len(visible_ids)
            if before == WAKE_GROUP_SIZE:
                node.commit_watcher.make_visible(EntryId(2))
        await asyncio.gather(*tasks)
        assert largest_group == WAKE_GROUP_SIZE
        assert set(visible_ids) == {1}

    _run(scenario)


def _wait_with_streams(subscribers, count, send_nowait, selection=WHOLE_LOG):
    """Return the tasks of `count` streams. Each one reads a chunk if it is woken, and then ends."""

    async def follow():
        stream = OpenStream(selection, StreamFormat.LINES, FIRST, send_nowait, HEALTH.log_id)
        await subscribers.wait(FIRST, DEADLINE_S, stream)
        if not subscribers._node.stopping.is_set():
            return await subscribers.read_chunk(stream.next_id, selection)
        return None

    return [asyncio.create_task(follow()) for _ in range(count)]


@pytest.mark.parametrize(
    ("extra", "entries_per_group", "reads"),
    [(100, [1, 101, 101, 100], 3), (101, [1, 1, 1, 101, 101, 101], 2)],
)
def test_later_groups_get_up_to_100_entries_that_became_visible_during_the_round(
    extra, entries_per_group, reads
):
    async def scenario(node, subscribers):
        count, writes = 3 * WAKE_GROUP_SIZE, []
        node.lines, node.in_memory_entries = _lines((1 + extra) * "a"), 1000
        node.reader.try_read_page = Mock(wraps=node.reader.try_read_page)

        def send_nowait(body):
            writes.append(body.count(b"\n"))
            if len(writes) == WAKE_GROUP_SIZE:
                node.commit_watcher.make_visible(EntryId(1 + extra))
            return True

        tasks = _wait_with_streams(subscribers, count, send_nowait)
        await until(lambda: len(subscribers._waiting) == count, "all streams wait")
        node.commit_watcher.make_visible(FIRST)
        await until(lambda: sum(writes) == (1 + extra) * count, "all streams have all entries")
        assert writes[::WAKE_GROUP_SIZE] == entries_per_group
        assert node.reader.try_read_page.call_count == reads
        node.stopping.set()
        assert not any(await asyncio.gather(*tasks))

    _run(scenario)


def test_only_the_first_group_is_woken_to_read_entries_with_metadata(monkeypatch):
    monkeypatch.setattr("replog.http.routes.read.subscribers.SHARED_READ_WAIT_S", DEADLINE_S)

    async def scenario(node, subscribers):
        count, send_nowait = 3 * WAKE_GROUP_SIZE, Mock(return_value=True)
        node.lines = _lines("a")
        node.topics = Mock(lines_for_range=AsyncMock(return_value=(node.lines[0], FIRST)))
        tasks = _wait_with_streams(subscribers, count, send_nowait, Selection(as_filter("*")))
        await until(lambda: len(subscribers._waiting) == count, "all streams wait")
        node.commit_watcher.make_visible(FIRST)
        await until(lambda: send_nowait.call_count == 2 * WAKE_GROUP_SIZE, "the round ends")
        send_nowait.assert_called_with(node.lines[0])
        node.stopping.set()
        assert sum(map(bool, await asyncio.gather(*tasks))) == WAKE_GROUP_SIZE

    _run(scenario)


def test_failed_page_read_is_reported_by_the_task_of_each_stream():
    async def scenario(node, subscribers):
        node.lines = _lines("a")
        node.reader.try_read_page = Mock(side_effect=RuntimeError)
        tasks = _wait_with_streams(subscribers, 2, Mock())
        node.commit_watcher.make_visible(FIRST)
        errors = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(error) for error in errors] == 2 * [RuntimeError]

    _run(scenario)


def test_shutdown_wakes_all_subscribers_and_refuses_new_ones():
    async def scenario(node, subscribers):
        tasks = [asyncio.create_task(subscribers.wait(FIRST, 3600)) for _ in range(150)]
        await until(lambda: len(subscribers._waiting) == 150, "all requests wait")
        node.stopping.set()
        await asyncio.gather(*tasks)
        with pytest.raises(HttpError, match="is stopping"):
            subscribers.occupy_slot(UNRESTRICTED)

    _run(scenario)


# --- shared reads ---------------------------------------------------------------------------


async def _wait_for_round(subscribers):
    """Wait for a round that makes all stored entries visible to subscribers."""
    await subscribers.wait(FIRST, DEADLINE_S)


def test_disconnect_does_not_cancel_a_shared_read():
    async def scenario(node, subscribers):
        await _wait_for_round(subscribers)
        first, second = (asyncio.ensure_future(subscribers.read_chunk(FIRST)) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait((first,))
        assert (await second).next_id == 3
        assert node.chunks_read == 1

    _run(scenario, "a", "b")


@pytest.mark.parametrize("next_id", [FIRST, EntryId(2)])
def test_read_that_fails_after_its_subscriber_left_is_neither_logged_nor_cached(next_id, caplog):
    async def scenario(node, subscribers):
        await _wait_for_round(subscribers)
        node.damaged_id = 1
        async with subscribers._disk_read_lock:
            subscriber = asyncio.create_task(subscribers.read_chunk(FIRST))
            await until(lambda: subscribers._latest_read, "the read has started")
            subscriber.cancel()
            await asyncio.wait((subscriber,))
        await asyncio.wait((subscribers._latest_read,))
        node.damaged_id = None
        assert (await subscribers.read_chunk(next_id)).next_id == 3

    gc.collect()  # The garbage of earlier tests must not log its errors here.
    caplog.clear()
    _run(scenario, "a", "b")
    gc.collect()  # A task reports an unretrieved exception when it is freed.
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []


def test_each_subscriber_gets_a_share_of_the_send_budget():
    async def scenario(node, subscribers):
        await _wait_for_round(subscribers)
        node.chunk_entries = 256
        subscribers.slots.count = 1000
        next_id, bodies = FIRST, []
        while next_id <= subscribers.shown_id:
            chunk = await subscribers.read_chunk(next_id)
            bodies.append(chunk.body(StreamFormat.LINES))
            next_id = chunk.next_id
        subscribers.slots.count = 0
        assert b"".join(bodies) == b"".join(node.lines)
        share = IN_FLIGHT_BYTES_MAX // 1000
        assert max(map(len, bodies[:-1])) <= share < len(bodies[-1]), (
            "a large entry gets its own chunk"
        )

    _run(scenario, *(1000 * ["x" * 1000]), "x" * 100_000)


def test_corruption_reaches_all_subscribers_and_is_not_cached_after_repair():
    async def scenario(node, subscribers):
        await _wait_for_round(subscribers)
        node.damaged_id = 1
        reads = (subscribers.read_chunk(FIRST) for _ in range(3))
        actual = await asyncio.gather(*reads, return_exceptions=True)
        assert [type(item) for item in actual] == 3 * [DamagedLogError]
        node.damaged_id = None
        assert (await subscribers.read_chunk(FIRST)).next_id == 2

    _run(scenario, "a")


# --- event encoding -------------------------------------------------------------------------


@given(MESSAGES)
def test_no_message_breaks_out_of_its_event(messages):
    """This covers newlines, form feeds, U+2028 and other characters that can split lines."""
    encoded = encode_sse_events(b"".join(_lines(messages, first=5)))
    assert b"\r" not in encoded
    blocks = encoded.split(b"\n\n")
    assert blocks.pop() == b""
    for next_id, (block, message) in enumerate(zip(blocks, messages, strict=True), 5):
        id_line, data_line = block.split(b"\n")
        assert id_line == b"id: %d" % next_id
        assert json.loads(data_line.removeprefix(b"data: ")) == {"id": next_id, "message": message}
