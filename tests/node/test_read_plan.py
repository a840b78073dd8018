"""Pages and steps of a read plan on a stored log, compared with filtering the appended entries."""

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replog.node.read_plan import ReadPlan, Selection
from replog.node.reads import CommitWatcher
from replog.node.topics import TopicReader
from replog.storage.files import PosixFilesystem
from replog.storage.reading.search import SearchFilter
from tests.storage.logs import append, open_log


@pytest.fixture
def log(tmp_path):
    log = open_log(PosixFilesystem(), directory=str(tmp_path), segment_bytes_max=4000)
    yield log
    log.close()


def sources_of(log):
    watcher = CommitWatcher()
    watcher.visible_id = log.head.last_id
    topics = TopicReader(log, None, watcher, stopping=asyncio.Event())
    return SimpleNamespace(reader=None, topics=topics)


async def read_page(plan, first, end, *, last_count=None, limit=None, within_s=None):
    """Return the ids of a page, and the id at which the next one starts."""
    page = await plan.find_page(first, end, last_count=last_count, limit=limit, within_s=within_s)
    lines = b"".join([chunk async for chunk in plan.entries(page.first, page.last)])
    return [json.loads(line)["id"] for line in lines.splitlines()], page.next_id


@pytest.mark.parametrize("search", [None, SearchFilter(contains="x")])
@pytest.mark.parametrize("bounds", [{}, {"limit": 9}, {"last_count": 9}])
async def test_page_that_ends_inside_a_batch_that_is_not_indexed_yet_is_complete(
    log, search, bounds
):
    append(log, "x", "x", "x", topics={"t": (1, 2, 3)})
    plan = ReadPlan(sources_of(log), Selection("t", search=search))
    assert await read_page(plan, 1, 2, **bounds) == ([1, 2], None)


async def test_page_of_a_topic_queries_the_index_once(log, monkeypatch):
    for entry_id in range(1, 101):
        append(log, "x" * 2000, topics={"t": (entry_id,)} if entry_id % 2 else {})
    sources = sources_of(log)
    while not log.topics.advance(100):
        pass
    monkeypatch.setattr(log.topics, "ids", Mock(wraps=log.topics.ids))
    plan = ReadPlan(sources, Selection("t"))
    assert await read_page(plan, 1, 100, limit=100) == ([*range(1, 100, 2)], None)
    assert log.topics.ids.call_count == 1
