"""The topic index in a running node, and which requests wait for it."""

import asyncio
import sqlite3
import threading
from contextlib import closing

import pytest

from replog.core.effects import RefusalReason, Refused, Stored
from replog.core.errors import TopicsNotReadyError
from replog.core.types import EntryId, ticks
from replog.node.disk.directory import open_directory
from replog.node.pending_requests import AppendCommand
from replog.node.reading import topics as module
from replog.storage.format.lines import encode_message
from replog.storage.topics import pacing
from replog.storage.topics.topic_index import INDEX_FILE_NAME, Topic, TopicIndex
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S, within_deadline


async def append(node, topic, *, expect=None, timeout_s=None):
    outcome = node.node.append(
        AppendCommand(
            (encode_message("x"),),
            concern=1,
            expect=None if expect is None else EntryId(expect),
            topics=(topic,),
        ),
        timeout_s=timeout_s,
    )
    return await within_deadline(outcome)


@pytest.fixture
def hang(monkeypatch):
    """Block every index query until the returned event is set."""

    def start():
        resume, advance = threading.Event(), TopicIndex.advance

        def hanging(index, last_id):
            resume.wait()
            return advance(index, last_id)

        monkeypatch.setattr(TopicIndex, "advance", hanging)
        monkeypatch.setattr("replog.core.leader.append.pipeline.TIMEOUT_GRACE_PERIOD", ticks(0.2))
        return resume

    return start


async def test_hung_index_does_not_block_requests_that_do_not_need_it(nodes, hang):
    master = await nodes.master()
    assert isinstance(await append(master, "a", expect=0), Stored)
    resume = hang()
    try:
        reads = [asyncio.ensure_future(master.node.topics.list_topics("", after="", count=9))]
        reads += [asyncio.ensure_future(append(master, "b", expect=0)) for _ in range(20)]
        late = await append(master, "c", expect=0, timeout_s=0.01)
        assert isinstance(late, Refused)
        assert isinstance(await append(master, "b"), Stored)
        assert isinstance(await append(master, "a", expect=1), Stored), (
            "the topic's last id is known"
        )
        assert await master.ids() == [1, 2, 3]
        assert not any(read.done() for read in reads)
    finally:
        resume.set()
    refused = await within_deadline(asyncio.gather(*reads[1:]))
    assert {one.last_id for one in refused} == {2}
    assert (await reads[0])[0].topic == "a"


async def test_node_stops_while_its_topic_index_hangs(nodes, hang):
    master = await nodes.master()
    resume = hang()
    try:
        waiting = asyncio.ensure_future(append(master, "a", expect=0))
        await asyncio.sleep(0)
        await within_deadline(nodes.stop("master"))
        refused = await waiting
        assert isinstance(refused, Refused)
        assert refused.reason is RefusalReason.STOPPING
    finally:
        resume.set()


async def test_only_conditional_appends_are_refused_while_the_index_is_behind(nodes, monkeypatch):
    master = await nodes.master()
    assert isinstance(await append(master, "a"), Stored)
    with monkeypatch.context() as patch:
        patch.setattr(module, "INDEX_WAIT_TIMEOUT_S", 0.01)
        patch.setattr(TopicIndex, "advance", lambda *given: False)
        refused = await append(master, "a", expect=1)
        assert isinstance(refused, Refused)
        assert refused.reason is RefusalReason.NOT_READY
        with pytest.raises(TopicsNotReadyError):
            await master.node.topics.list_topics("", after="", count=9)
        assert isinstance(await append(master, "a"), Stored)
    assert isinstance(await append(master, "a", expect=2), Stored)


async def test_idle_node_builds_its_topic_index_in_the_background(nodes):
    secondary = await nodes.secondary("s")
    master = await nodes.master("s")
    await master.stored("without a topic")
    await append(master, "a")
    await nodes.stop("s")
    secondary = await nodes.secondary("s")  # the start finds that the log now has topics
    await until((secondary.directory / INDEX_FILE_NAME).exists, "the node builds its index")
    await until(lambda: secondary.node.commit_watcher.visible_id == 2, "all entries are visible")
    assert await secondary.node.topics.list_topics("", after="", count=9) == [
        Topic("a", 1, EntryId(2))
    ]


async def test_query_is_complete_when_the_index_is_rebuilt_during_it(nodes, monkeypatch):
    master = await nodes.master()
    for _ in range(3):
        await append(master, "a")
    advance, left = TopicIndex.advance, iter([True, True])

    def spoiled(index, last_id):
        is_done = advance(index, last_id)
        if is_done and next(left, False):
            index.discard()
        return is_done

    monkeypatch.setattr(TopicIndex, "advance", spoiled)
    listed = await master.node.topics.list_topics("", after="", count=9)
    assert listed == [Topic("a", 3, EntryId(3))]


# --- the same log gives the same answer ---------------------------------------------------


async def master_with_old_topics(nodes, monkeypatch):
    """Start a master whose entries 1 and 2 have the topics "cached" and "uncached"."""
    monkeypatch.setitem(open_directory.__kwdefaults__, "segment_bytes_max", 1000)
    master = await nodes.master()
    await master.ready()
    assert isinstance(await append(master, "cached", expect=0), Stored)
    for topic in ("uncached", *["other"] * 8):
        await append(master, topic)
    await master.node.topics.wait_until_indexed(EntryId(10))
    return master


@pytest.mark.parametrize("topic", ["cached", "uncached"])
async def test_topic_whose_entries_were_all_trimmed_is_empty(nodes, monkeypatch, topic):
    master = await master_with_old_topics(nodes, monkeypatch)
    first_id = master.node.trim(EntryId(10))
    await until(lambda: master.node.first_id == first_id, "the log is trimmed")

    assert (await append(master, topic, expect=2)).reason is RefusalReason.TRIMMED
    assert (await append(master, topic, expect=99)).last_id == 0
    assert isinstance(await append(master, topic, expect=0), Stored)


async def delete_oldest_segment(master):
    (master.directory / "segments" / min(master.segments())).unlink()
    master.node._executor.scrub()
    await until(lambda: master.node._core.state.repair.missing_range, "the loss is noticed")


@pytest.mark.parametrize("topic", ["cached", "uncached", "new"])
async def test_condition_that_missing_segments_cannot_affect_is_decided(nodes, monkeypatch, topic):
    master = await master_with_old_topics(nodes, monkeypatch)
    await delete_oldest_segment(master)

    assert (await append(master, topic, expect=2)).reason is RefusalReason.TRIMMED
    assert isinstance(await append(master, topic, expect=master.node.first_id), Stored)
    assert (await append(master, topic, expect=0)).last_id == 11


@pytest.mark.parametrize("topic", ["cached", "uncached"])
async def test_topic_is_not_empty_because_its_segment_is_missing(nodes, monkeypatch, topic):
    master = await master_with_old_topics(nodes, monkeypatch)
    await delete_oldest_segment(master)

    refused = await append(master, topic, expect=0)
    assert refused.reason is RefusalReason.NOT_READY
    assert f"replog trim --to {master.node.first_id}" in refused.detail

    master.node.trim(master.node.first_id)
    await until(lambda: master.node._core.state.retention.first_id, "the trim is committed")
    assert isinstance(await append(master, topic, expect=0), Stored)


async def test_condition_is_decided_from_the_log_if_the_index_is_corrupt(
    nodes, monkeypatch, caplog
):
    master = await master_with_old_topics(nodes, monkeypatch)
    monkeypatch.setattr(module, "INDEX_WAIT_TIMEOUT_S", DEADLINE_S)
    with closing(sqlite3.connect(master.directory / INDEX_FILE_NAME)) as database:
        database.executescript("DELETE FROM topics")

    refused = await append(master, "uncached", expect=0)

    assert (refused.reason, refused.last_id) == (RefusalReason.PRECONDITION_FAILED, 2)
    assert "is corrupt, and is being rebuilt" in caplog.text


async def test_background_update_pauses_until_a_conditional_append_needs_the_index(
    nodes, monkeypatch
):
    is_pausing = threading.Event()

    class EndlessPause(threading.Event):
        def wait(self, timeout=None):
            if not self.is_set():
                is_pausing.set()
            return super().wait()

    monkeypatch.setattr(pacing, "Event", EndlessPause)
    master = await nodes.master()
    topics = tuple(f"order-{number}" for number in range(pacing.TOPICS_BETWEEN_PAUSES))
    batch = AppendCommand((encode_message("x"),) * len(topics), concern=1, topics=topics)
    await within_deadline(master.node.append(batch, timeout_s=None))
    await until(is_pausing.is_set, "a pause of the index update")

    assert isinstance(await append(master, "another", expect=0), Stored)
