"""An interrupted iterator continues from the right position or raises. It never just ends."""

import asyncio
import sys
import threading
from contextlib import aclosing, asynccontextmanager, closing, suppress
from itertools import count, islice

import httpx2
import pytest

from replog import AsyncClient, Client, ClosedError, TrimmedError, UnreachableError
from replog.client import iterators
from replog.client.network import connections
from replog.client.reading import pagination, read_ahead, subscriptions
from replog.client.retries import backoff
from tests.client.fake_cluster import URLS, FakeCluster, line, messages, refuse, stream
from tests.support.waiting import DEADLINE_S

A, B, C = URLS
ITERATIONS = {
    "read": lambda client: client.read(page=2),
    "follow": lambda client: client.follow(1, retry_for=client.calls.retrier.retry_for_s),
    "topics": lambda client: client.topics(),
}
each_iteration = pytest.mark.parametrize("start", ITERATIONS.values(), ids=ITERATIONS)


@pytest.fixture
def cluster():
    return FakeCluster(urls=(A,), messages=messages(4), topics=dict(enumerate("abcd", 1)))


def connect(kind, handler, retry_for=0):
    return kind(A, retry_for=retry_for, transport=httpx2.MockTransport(handler))


def interrupt(cluster, request):
    raise KeyboardInterrupt


@each_iteration
@pytest.mark.parametrize(
    ("fault", "error"), [(refuse, UnreachableError), (interrupt, KeyboardInterrupt)]
)
def test_blocking_iterator_keeps_raising_after_an_error(cluster, start, fault, error):
    with connect(Client, cluster, 0.01) as client, closing(start(client)) as items:
        numbered = enumerate(items)
        next(numbered)
        cluster.always[A] = fault
        with pytest.raises(error):
            list(numbered)
        cluster.always.clear()
        for iterator in (numbered, items):
            with pytest.raises(ClosedError):
                next(iterator)
    assert list(items) == []


@each_iteration
async def test_async_iterator_keeps_raising_after_an_error(cluster, start):
    cluster.always[A] = refuse
    async with connect(AsyncClient, cluster) as client:
        items = start(client)
        for error in (UnreachableError, ClosedError, ClosedError):
            with pytest.raises(error):
                await anext(items)


@each_iteration
async def test_async_iterator_progresses_although_every_request_outlasts_a_timeout(cluster, start):
    has_timed_out, received = asyncio.Event(), []

    async def slow(request):
        has_timed_out.clear()
        await has_timed_out.wait()
        return cluster(request)

    async with connect(AsyncClient, slow) as client, aclosing(start(client)) as items:
        async with asyncio.timeout(DEADLINE_S):
            while len(received) < 4:
                try:
                    item = await asyncio.wait_for(anext(items), 0.001)
                    received.append(item)
                except TimeoutError:
                    has_timed_out.set()
    assert [getattr(item, "id", None) or item.last_id for item in received] == [1, 2, 3, 4]


def test_async_iterator_raises_after_its_event_loop_has_ended(cluster):
    items = connect(AsyncClient, cluster).read(page=1)
    assert asyncio.run(anext(items)).id == 1
    with pytest.raises(ClosedError, match="from_='2'"):
        asyncio.run(anext(items))


async def test_abandoned_iterator_stops_retrying(cluster):
    cluster.always[A], before = refuse, asyncio.all_tasks()
    async with connect(AsyncClient, cluster, None) as client:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await anext(client.follow(1))
        async with asyncio.timeout(DEADLINE_S):
            await asyncio.gather(*asyncio.all_tasks() - before, return_exceptions=True)


@pytest.mark.parametrize("first", [None, 5])
def test_follow_has_a_cursor_before_its_first_entry(cluster, first):
    with connect(Client, cluster) as client:
        entries = client.follow(first, retry_for=0)
        with pytest.raises(UnreachableError):
            next(entries)
        assert entries.place == "5-one"


def test_closing_a_read_ends_its_loop_and_keeps_its_cursor(cluster):
    with connect(Client, cluster) as client:
        entries = client.read()
        for _ in entries:
            entries.close()
        assert entries.place == "2"


def test_follow_of_an_empty_log_reports_entries_that_were_trimmed_during_an_outage(harness):
    def trim_and_disconnect(cluster, request):
        cluster.messages, cluster.first_ids[A] = messages(4), 3
        return stream(None)(cluster, request)

    harness.cluster.fail(A, trim_and_disconnect, stream(b'{"id":3,"message":"m3"}\n'))
    with harness.client(A) as client, pytest.raises(TrimmedError):
        next(client.follow(1))


def test_list_of_topics_does_not_continue_at_a_node_that_lags(harness):
    with harness.client() as client:
        client.append_many(messages(3), topics=list("abc"))
        topics = client.topics()
        next(topics)
        harness.cluster.always[A], harness.cluster.behind[B] = refuse, 1
        list(topics)
    assert harness.cluster.request_lines()[-1].startswith("GET c/topics?after=b&min_id=3&")


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.usefixtures("deferred_garbage_collection")
def test_read_never_ends_silently_wherever_a_signal_interrupts_it(cluster):
    def interrupt_call(frame, event, argument):
        if frame.f_code.co_filename == iterators.__file__ and next(calls) == position:
            raise KeyboardInterrupt

    with connect(Client, cluster) as client:
        for position in count():
            calls, received, tracer = count(), [], sys.gettrace()
            with closing(client.read(page=2)) as entries:
                with suppress(KeyboardInterrupt):
                    sys.settrace(interrupt_call)
                    received.extend(entries)
                sys.settrace(tracer)
                try:
                    received.extend(entries)
                except ClosedError:
                    received.extend(client.read(entries.place))
            assert [entry.id for entry in received] == [1, 2, 3, 4], position
            if next(calls) <= position:
                break


def test_closing_a_generator_closes_the_read_that_it_delegates_to(cluster):
    def delegate():
        yield from entries

    with connect(Client, cluster) as client:
        entries = client.read()
        with closing(delegate()) as outer:
            next(outer)
        assert list(entries) == []


@pytest.mark.parametrize("method", ["read", "follow"])
def test_endless_retries_report_a_trim_although_a_node_stays_down(harness, monkeypatch, method):
    def refuse_a_few_times(cluster, request):
        assert len(cluster.requests) < 20, "the client keeps waiting for this node"
        return refuse(cluster, request)

    monkeypatch.setattr(backoff, "TRIMMED_WAIT_S", 0.01)
    harness.cluster.messages, harness.cluster.always[C] = messages(4), refuse_a_few_times
    harness.cluster.first_ids.update({A: 4, B: 4})
    with harness.client(retry_for=None) as client, pytest.raises(TrimmedError):
        next(getattr(client, method)(2))


def test_follow_forgets_the_trim_of_one_node_once_another_has_served_it(harness):
    harness.cluster.messages, harness.cluster.first_ids[A] = messages(4), 3
    harness.cluster.fail(B, stream(b'{"id":2,"message":"m2"}\n', None))
    with harness.client() as client, closing(client.follow(2)) as entries:
        assert [next(entries).id, next(entries).id] == [2, 3]


# --- pauses ---------------------------------------------------------------------------------------

LOG_ID = "1f3a9c2b"


@pytest.fixture
def next_polls(monkeypatch):
    """The polls that wait for their timer. A stream closes after one idle step of the loop."""
    waiting = []
    monkeypatch.setattr(connections, "UNUSED_STREAM_CHECK_S", 0)
    monkeypatch.setattr(connections, "call_later", lambda _, __, work: waiting.append(work))
    return waiting


async def pause():
    """Leave all iterators unused until their streams are closed and their first polls are done."""
    async with asyncio.timeout(DEADLINE_S):
        while tasks := [t for t in asyncio.all_tasks() if t.get_name().startswith("replog-")]:
            await asyncio.wait(tasks)


async def take(entries, count):
    return [(await anext(entries)).id for _ in range(count)]


@pytest.fixture
def long_cluster(monkeypatch):
    monkeypatch.setattr(read_ahead, "STREAMED_PAGE_BYTES", 1000)
    monkeypatch.setattr(read_ahead, "PAUSE_S_MAX", 3600)
    monkeypatch.setattr(pagination, "PAGE_ENTRIES_MAX", 100)
    return FakeCluster(urls=(A,), messages=messages(1000), log_ids={A: LOG_ID})


@pytest.mark.parametrize("method", ["follow", "read"])
async def test_paused_async_iterator_reconnects_and_loses_nothing(long_cluster, next_polls, method):
    async with connect(AsyncClient, long_cluster) as client:
        entries = getattr(client, method)(1)
        received = await take(entries, 110)
        await pause()
        assert long_cluster.open_streams == 0
        received += await take(entries, 890)
    assert received == list(range(1, 1001))


async def test_async_iterator_keeps_its_stream_while_it_is_advanced(long_cluster, next_polls):
    long_cluster.fail(A, stream(b"".join(map(line, range(1, 1001))), b"\n"))
    async with connect(AsyncClient, long_cluster) as client, aclosing(client.follow(1)) as entries:
        for _ in range(20):
            await anext(entries)
            await asyncio.sleep(0)
        assert (long_cluster.open_streams, next_polls) == (1, [])


@pytest.mark.parametrize("method", ["follow", "read"])
def test_blocking_iterator_starts_no_thread(long_cluster, method):
    before = set(threading.enumerate())
    with connect(Client, long_cluster) as client, closing(getattr(client, method)(1)) as entries:
        assert len(list(islice(entries, 110))) == 110
        assert set(threading.enumerate()) <= before


@asynccontextmanager
async def following():
    """Yield a cluster, its client, and a `follow` that has returned entry 1 and holds a stream."""
    cluster, retries = FakeCluster(messages=messages(1), log_ids=dict.fromkeys(URLS, LOG_ID)), []
    cluster.fail(A, stream(line(1), line(2)))
    transport = httpx2.MockTransport(cluster)
    async with AsyncClient(URLS, on_retry=retries.append, transport=transport) as client:
        client.calls.nodes.record_read_success(A)
        async with aclosing(client.follow(1, retry_for=0)) as entries:
            assert ((await anext(entries)).id, cluster.open_streams) == (1, 1)
            cluster.requests.clear()
            yield cluster, client, entries
    assert retries == []


def trim(cluster, first_id):
    cluster.first_ids = dict.fromkeys(URLS, first_id)


async def test_paused_follow_polls_rarely_but_twice_within_the_shortest_retention(monkeypatch):
    delays_s = []
    monkeypatch.setattr(connections, "UNUSED_STREAM_CHECK_S", 0)
    monkeypatch.setattr(connections, "call_later", lambda _, delay_s, __: delays_s.append(delay_s))
    async with following() as (cluster, _, _):
        await pause()
        assert (cluster.open_streams, len(cluster.requests)) == (0, 1)
    [delay_s] = delays_s
    assert 120 <= delay_s < 600 / 2


async def test_paused_follow_fetches_a_bounded_backlog_and_skips_nothing_after_it(
    next_polls, monkeypatch
):
    monkeypatch.setattr(subscriptions, "BACKLOG_BYTES_MAX", 1000)
    async with following() as (cluster, _, entries):
        cluster.messages = messages(300)
        await pause()
        await next_polls.pop()()
        assert len(cluster.requests) == 1
        trim(cluster, 200)
        assert await take(entries, 5) == [2, 3, 4, 5, 6]
        assert entries.place == f"7-{LOG_ID}"
        with pytest.raises(TrimmedError):
            await anext(entries)


async def test_paused_follow_polls_through_an_outage_and_while_its_backlog_is_read(next_polls):
    async with following() as (cluster, _, entries):
        cluster.always = dict.fromkeys(URLS, refuse)
        await pause()
        timeouts_s = [request.extensions["timeout"]["read"] for request in cluster.requests]
        assert len(timeouts_s) == len(URLS)
        assert max(timeouts_s) <= 2
        del cluster.always[B]
        for last_id in (2, 3):
            cluster.messages = messages(last_id)
            await next_polls.pop()()
            trim(cluster, last_id + 1)
            assert await take(entries, 1) == [last_id]


async def test_paused_follow_reports_entries_that_were_trimmed_between_two_polls(next_polls):
    async with following() as (cluster, _, entries):
        await pause()
        cluster.messages = messages(5)
        trim(cluster, 4)
        await next_polls.pop()()
        assert next_polls == []
        with pytest.raises(TrimmedError):
            await anext(entries)


@pytest.mark.parametrize("closed", ["iterator", "client"])
async def test_polling_ends_with_its_iterator_or_client(next_polls, closed):
    async with following() as (cluster, client, entries):
        await pause()
        await (client.close() if closed == "client" else entries.aclose())
        await next_polls.pop()()
        assert (next_polls, len(cluster.requests)) == ([], 1)
