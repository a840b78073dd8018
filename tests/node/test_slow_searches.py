"""A slow search ends its steps in time, stops when its client leaves, and delays nothing else."""

import asyncio
import json
import math
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest

from replog.node.node import READER_THREADS
from replog.node.reading import search as node_search
from replog.node.reading import search_steps
from replog.node.reading.read_plan import ReadPlan, Selection
from replog.node.reading.reads import CommitWatcher
from replog.node.reading.search_steps import SearchSteps
from replog.node.reading.topics import SEARCH_THREADS, TopicReader
from replog.query.condition_parser import parse_conditions
from replog.storage.files import PosixFilesystem
from replog.storage.reading.lookup import batches_at
from replog.storage.search import range_index
from replog.storage.search import search as storage_search
from replog.storage.search.search import SearchFilter, matching_ids
from tests.storage.logs import append, build_field_index, open_log
from tests.support.nodes import until
from tests.support.topic_filters import as_filter
from tests.support.waiting import DEADLINE_S, within_deadline

LAST_ID = 120
ALL_IDS = range(1, LAST_ID + 1)


def where(*texts, **others):
    return SearchFilter(where=parse_conditions(texts), **others)


def message(id_):
    """Every message has the texts of all searches, and a NaN, so it must be decoded in full."""
    day = 10 + id_ % 7
    name = "Zoë" if id_ % 5 else "ëoZ"
    fields = {"n": id_ % 3, "at": f"2026-03-{day}T12:00:00Z", "name": name, "x": [0, 1, 2, "Zo"]}
    return json.dumps({**fields, "rare": id_ % 11 == 0, "y": math.nan}, ensure_ascii=id_ % 4 != 0)


SEARCHES = {
    "equal": (where("n=1"), lambda id_: id_ % 3 == 1),
    "rare": (where("rare=true"), lambda id_: id_ % 11 == 0),
    "negated": (where("rare!=true"), lambda id_: id_ % 11 != 0),
    "time": (where("at>=2026-03-14T00:00:00Z"), lambda id_: id_ % 7 >= 4),
    "text": (SearchFilter(contains="Zoë"), lambda id_: id_ % 5 != 0),
    "all": (where("n>0", words=("Zoë", "2026"), by="shop"), lambda id_: id_ % 3 and id_ % 5),
}


@pytest.fixture
def log(tmp_path):
    """Return a log of one batch, in which the topic `own` has the even ids."""
    with closing(open_log(PosixFilesystem(), directory=str(tmp_path), segment_bytes_max=1)) as log:
        topics = {"own": [*ALL_IDS[1::2]], "other": [*ALL_IDS[::2]]}
        append(log, *map(message, ALL_IDS), topics=topics, authors=((1, "shop"),))
        append(log, "This entry seals the first segment.")
        while not log.topics.advance(LAST_ID):
            pass
        yield log


@pytest.fixture
def reader(log):
    watcher = CommitWatcher()
    watcher.visible_id = log.head.last_id
    return TopicReader(log, None, watcher, stopping=asyncio.Event())


def plan_of(reader, selection):
    return ReadPlan(SimpleNamespace(reader=None, topics=reader), selection)


def ids_in(lines):
    return [json.loads(line)["id"] for line in lines.splitlines()]


# --- steps that run out of time -----------------------------------------------------------------


@pytest.fixture
def out_of_time(monkeypatch):
    monkeypatch.setattr(storage_search, "PASS_TIMEOUT_S", 0)
    monkeypatch.setattr(storage_search, "YIELDING_SCAN_BYTES", 1000)
    monkeypatch.setattr(range_index, "PASS_TIMEOUT_S", 0)
    monkeypatch.setattr(range_index, "ZONE_ENTRIES", 7)
    monkeypatch.setattr(search_steps, "SEGMENT_STEP_TIMEOUT_S", 0)


@pytest.mark.usefixtures("out_of_time")
@pytest.mark.parametrize("name", SEARCHES)
@pytest.mark.parametrize("method", ["scan", "yielding", "field-index", "topic", "limited"])
async def test_steps_that_run_out_of_time_find_each_match_once(log, reader, name, method):
    search, is_match = SEARCHES[name]
    topic = "own" if method in ("topic", "limited") else None
    if method == "field-index":
        build_field_index(log)
    steps = SearchSteps(
        reader,
        search,
        as_filter(topic),
        always_yields=method == "yielding",
        hides_other_topics=method == "limited",
    )
    ids, first, step_count = [], 1, 0
    while first <= LAST_ID:
        step = await steps.run(first, LAST_ID)
        assert first <= step.matches.last <= LAST_ID
        assert step.lines is None or ids_in(step.lines) == [*step.matches.ids]
        ids += step.matches.ids
        first = step.matches.last + 1
        step_count += 1
    assert ids == [*filter(is_match, ALL_IDS[1::2] if topic else ALL_IDS)]
    assert step_count >= 5


@pytest.mark.usefixtures("out_of_time")
@pytest.mark.parametrize("name", SEARCHES)
def test_search_of_a_backup_is_complete_although_its_passes_run_out_of_time(log, name):
    search, is_match = SEARCHES[name]
    payload, _ = batches_at(log.segment_set, 1, 1, needs_entries=True)
    assert [*matching_ids(payload, 1, LAST_ID, search)] == [*filter(is_match, ALL_IDS)]


@pytest.mark.usefixtures("out_of_time")
async def test_step_of_a_limited_token_does_not_end_at_a_candidate_of_another_topic(reader):
    steps = SearchSteps(reader, where("rare=true"), as_filter("own"), hides_other_topics=True)
    assert (await steps.run(1, LAST_ID)).matches.last == 32  # The candidates are 22 and 44.


@pytest.mark.parametrize("last_count", [None, 100])
@pytest.mark.parametrize("topic", [None, "own"])
async def test_page_ends_after_its_time_within_a_batch_of_slow_messages(
    reader, monkeypatch, topic, last_count
):
    tested = []
    monkeypatch.setattr(storage_search, "has_fields", lambda text, **_: bool(tested.append(text)))
    for module in (storage_search, search_steps, node_search):
        monkeypatch.setattr(module, "monotonic", tested.__len__)  # A message takes a second.
    selection = Selection(as_filter(topic), search=where("n=1"), hides_other_topics=bool(topic))
    page = await plan_of(reader, selection).find_page(
        1, LAST_ID, last_count=last_count, limit=100, within_s=3
    )
    assert 3 <= len(tested) <= 10
    assert page.unfinished if last_count else page.next_id


# --- steps that hang ----------------------------------------------------------------------------

SLOW = where("n=1")


@pytest.fixture
def hanging(monkeypatch):
    """Make each test of a message's fields wait until `resumes` is set."""
    hanging = SimpleNamespace(resumes=threading.Event(), messages=[])

    def has_fields(text, conditions):
        hanging.messages.append(text)
        assert hanging.resumes.wait(2 * DEADLINE_S)
        return False

    monkeypatch.setattr(storage_search, "has_fields", has_fields)
    yield hanging
    hanging.resumes.set()


def start_search(reader, search, token_name):
    plan = plan_of(reader, Selection(search=search, token_name=token_name))
    return asyncio.create_task(plan.page_bounds(1, reader.visible_id, 0))


@pytest.mark.usefixtures("out_of_time")
async def test_search_stops_after_its_current_step_when_its_client_has_left(reader, hanging):
    search = start_search(reader, SLOW, "acme")
    await until(lambda: hanging.messages, "the search has reached a message")
    search.cancel()
    hanging.resumes.set()
    await within_deadline(asyncio.wait([search]))
    assert search.cancelled()
    assert len(hanging.messages) == 1


async def test_retries_of_a_slow_search_do_not_delay_the_search_of_another_name(reader, hanging):
    searches = [start_search(reader, SLOW, "acme")]
    await until(lambda: hanging.messages, "the search has reached a message")
    for _ in range(4):
        searches[-1].cancel()
        searches.append(start_search(reader, SLOW, "acme"))
        other = start_search(reader, SearchFilter(contains="seals"), "admin")
        assert await within_deadline(other) == (0, LAST_ID + 1)
    assert len(hanging.messages) == 1
    hanging.resumes.set()
    await within_deadline(asyncio.wait(searches))
    assert searches[-1].result() == (0, None)


async def test_replication_and_reads_continue_while_every_search_hangs(nodes, hanging):
    secondary = await nodes.secondary("s1")
    master = await nodes.master("s1")
    await master.stored(message(1))
    await until(lambda: secondary.node.topics.visible_id == 1, "the secondary shows the entry")
    searches = [
        start_search(running.node.topics, SLOW, f"name-{number}")
        for number in range(2 * READER_THREADS)
        for running in (master, secondary)
    ]
    await until(lambda: len(hanging.messages) == 2 * SEARCH_THREADS, "all search threads hang")
    for search in searches[:READER_THREADS]:
        search.cancel()

    await master.stored("x" * 1_000_000, w="all")  # A thread verifies a batch of this size.

    assert await within_deadline(master.ids()) == [1, 2]
    hanging.resumes.set()
    await within_deadline(asyncio.wait(searches))


async def test_secondary_catches_up_while_every_reader_thread_hangs(nodes, hanging):
    await nodes.secondary("s1")
    master = await nodes.master("s1")
    await master.stored("one")
    await nodes.stop("s1")
    await master.stored("x" * 1_000_000, w=1)
    await nodes.stop("master")
    master = await nodes.master("s1")
    secondary = await nodes.secondary("s1")
    for running in (master, secondary):
        for _ in range(READER_THREADS):
            running.node._reader_threads.submit(hanging.resumes.wait)

    await master.linked()
    await master.stored("y" * 1_000_000, w="all")

    assert secondary.segments() == master.segments()
    hanging.resumes.set()
