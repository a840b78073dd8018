"""What subscribers share: wake-up rounds, reads and encoded events."""

import asyncio
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replog.core.errors import DamagedLogError
from replog.core.types import EntryId
from replog.http.problems import HttpError
from replog.http.routes.stream import (
    IN_FLIGHT_BYTES_MAX,
    WAKE_GROUP_SIZE,
    StreamFormat,
    Subscribers,
    encode_sse_events,
)
from replog.storage.format import encode_message, entry_line
from tests.http.fake_node import FakeNode
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S

FIRST = EntryId(1)
MESSAGES = st.lists(st.text(st.characters(exclude_categories=["Cs"]), max_size=20), max_size=5)


def _lines(messages, *, first=1):
    return [entry_line(EntryId(n), encode_message(text)) for n, text in enumerate(messages, first)]


def _run(story, *messages):
    async def within_the_deadline():
        node = FakeNode()
        followers = Subscribers(node, followers_max=200)
        node.lines = _lines(list(messages))
        node.commit_watcher.make_visible(node.head.last_id)
        async with asyncio.timeout(DEADLINE_S):
            await story(node, followers)
        assert node.open_reads == followers.count == len(followers._waiting) == 0

    asyncio.run(within_the_deadline())


# --- rounds ---------------------------------------------------------------------------------


def test_subscribers_are_woken_in_slices_and_see_the_same_last_id():
    async def story(node, followers):
        count = 5 * WAKE_GROUP_SIZE
        shown = []

        async def follow():
            await followers.wait(FIRST, DEADLINE_S)
            shown.append(followers.shown_id)

        tasks = [asyncio.create_task(follow()) for _ in range(count)]
        await until(lambda: len(followers._waiting) == count, "all wait")
        node.commit_watcher.make_visible(FIRST)
        most = before = 0
        while len(shown) < count:
            await asyncio.sleep(0)
            most = max(most, len(shown) - before)
            before = len(shown)
            if before == WAKE_GROUP_SIZE:
                node.commit_watcher.make_visible(EntryId(2))
        await asyncio.gather(*tasks)
        assert most == WAKE_GROUP_SIZE
        assert set(shown) == {1}

    _run(story)


def test_shutdown_wakes_all_subscribers_and_refuses_new_ones():
    async def story(node, followers):
        tasks = [asyncio.create_task(followers.wait(FIRST, 3600)) for _ in range(150)]
        await until(lambda: len(followers._waiting) == 150, "all wait")
        node.stopping.set()
        await asyncio.gather(*tasks)
        with pytest.raises(HttpError, match="is stopping"), followers.occupy_slot():
            pass

    _run(story)


# --- shared reads ---------------------------------------------------------------------------


async def _shown(followers):
    """Wait for a round that makes all stored entries visible to subscribers."""
    await followers.wait(FIRST, DEADLINE_S)


def test_disconnect_does_not_cancel_a_shared_read():
    async def story(node, followers):
        await _shown(followers)
        first, second = (asyncio.ensure_future(followers.read_chunk(FIRST)) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait((first,))
        assert (await second).next_id == 3
        assert node.chunks_read == 1

    _run(story, "a", "b")


def test_each_subscriber_gets_a_share_of_the_send_budget():
    async def story(node, followers):
        await _shown(followers)
        node.chunk_entries = 256
        followers.count = 1000
        place, bodies = FIRST, []
        while place <= followers.shown_id:
            stretch = await followers.read_chunk(place)
            bodies.append(stretch.body(StreamFormat.LINES))
            place = stretch.next_id
        followers.count = 0
        assert b"".join(bodies) == b"".join(node.lines)
        share = IN_FLIGHT_BYTES_MAX // 1000
        assert max(map(len, bodies[:-1])) <= share < len(bodies[-1]), "a large entry goes alone"

    _run(story, *(1000 * ["x" * 1000]), "x" * 100_000)


def test_corruption_reaches_all_subscribers_and_is_not_cached_after_repair():
    async def story(node, followers):
        await _shown(followers)
        node.damaged_id = 1
        asking = (followers.read_chunk(FIRST) for _ in range(3))
        got = await asyncio.gather(*asking, return_exceptions=True)
        assert [type(one) for one in got] == 3 * [DamagedLogError]
        node.damaged_id = None
        assert (await followers.read_chunk(FIRST)).next_id == 2

    _run(story, "a")


# --- event encoding -------------------------------------------------------------------------


@given(MESSAGES)
def test_no_message_breaks_out_of_its_event(messages):
    """This covers newlines, form feeds, U+2028 and other characters that can split lines."""
    made = encode_sse_events(b"".join(_lines(messages, first=5)))
    assert b"\r" not in made
    blocks = made.split(b"\n\n")
    assert blocks.pop() == b""
    for place, (block, message) in enumerate(zip(blocks, messages, strict=True), 5):
        id_line, data_line = block.split(b"\n")
        assert id_line == b"id: %d" % place
        assert json.loads(data_line.removeprefix(b"data: ")) == {"id": place, "message": message}
