"""A long read streams its pages, and otherwise behaves like a read that requests each page."""

import asyncio
from itertools import islice

import httpx2
import pytest

from replog.client import (
    Client,
    NotANodeError,
    TrimmedError,
    UnreachableError,
)
from replog.client.consumer import source
from replog.client.network.connections import Connections
from replog.client.reading import pagination, read_ahead
from replog.query.topic_filter import MATCH_ALL_FILTER
from tests.client.fake_cluster import (
    URLS,
    Stream,
    entries,
    line,
    messages,
    perform,
    problem,
    refuse,
    respond_with,
    stream,
)

A, B, C = URLS
ENTRIES = 2000
EVERYTHING = entries(*range(1, ENTRIES + 1))


class Clock:
    now = 0.0


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(Connections, "clock", lambda _: clock.now)
    return clock


@pytest.fixture(autouse=True)
def small_pages(monkeypatch, harness):
    """A page has 100 entries, a stream 1,600, and a streamed page about 130."""
    monkeypatch.setattr(pagination, "PAGE_ENTRIES_MAX", 100)
    monkeypatch.setattr(source, "PAGE_ENTRIES", 100)
    monkeypatch.setattr(read_ahead, "STREAMED_PAGE_BYTES", 1000)
    harness.cluster.messages = messages(ENTRIES)


def ranges(harness):
    """Return the node, the first id and the limit of each request."""
    return [
        (one.url.host, int(one.url.params.get("from", 1)), int(one.url.params["limit"]))
        for one in harness.cluster.requests
    ]


def lines(first, last):
    return b"".join(map(line, range(first, last + 1)))


def test_long_read_streams_the_entries_that_were_committed_at_its_start(harness):
    with harness.client() as client:
        reading = client.read()
        first = next(reading)
        harness.cluster.messages = messages(ENTRIES + 500)
        assert [first, *reading] == EVERYTHING
    assert ranges(harness) == [("a", 1, 100), ("a", 101, 1600), ("a", 1701, 300)]


def test_stream_ends_at_the_limit(harness):
    with harness.client() as client:
        assert list(client.read(11, 777)) == EVERYTHING[10:787]
    assert ranges(harness) == [("a", 11, 100), ("a", 111, 677)]


@pytest.mark.parametrize("arguments", [{"page": 100}, {"contains": "m"}, {"limit": 300}])
def test_short_read_search_and_explicit_page_size_are_not_streamed(harness, arguments):
    with harness.client() as client:
        assert list(client.read(**arguments)) == EVERYTHING[: arguments.get("limit")]
    first, *later = (limit for *_, limit in ranges(harness))
    assert (first, {*later}) == (1000 if "contains" in arguments else 100, {100})


def test_only_the_first_page_has_the_read_level_and_the_rest_require_its_end(harness):
    with harness.client() as client:
        list(client.read(level="master", max_lag=1.0))
    first, *others = (request.url.params for request in harness.cluster.requests)
    assert (first["level"], first["max_lag_ms"]) == ("master", "1000")
    assert {(one["min_id"], "level" in one, "max_lag_ms" in one) for one in others} == {
        (str(ENTRIES), False, False)
    }


@pytest.mark.parametrize("every", [1, 3, 20])
def test_topic_read_stops_at_its_end_although_the_stream_has_later_matches(harness, every):
    harness.cluster.topics = dict.fromkeys(range(1, ENTRIES + 500, every), "t")
    with harness.client() as client:
        reading = client.read(topic="t")
        ids = [next(reading).id]
        harness.cluster.messages = messages(ENTRIES + 500)
        ids += [entry.id for entry in reading]
    assert ids == list(range(1, ENTRIES + 1, every))
    assert len(ranges(harness)) <= 3


def test_topic_read_continues_after_a_stream_that_ends_with_a_full_page(harness):
    harness.cluster.fail(A, perform, stream(lines(101, 200)))
    with harness.client() as client:
        assert list(client.read(topic="*")) == EVERYTHING


@pytest.mark.parametrize(
    "fault",
    [
        respond_with(problem("bad-parameter", parameter="limit")),
        respond_with(problem("stopping")),
        respond_with(httpx2.Response(502, text="the response is too large for this gateway")),
        refuse,
        stream(lines(101, 105), None),
        stream(lines(101, 105)[:-9]),
    ],
    ids=["rejected", "unavailable", "proxy", "no connection", "broken", "cut inside a line"],
)
def test_failed_stream_falls_back_to_pages_without_using_a_retry(harness, fault):
    harness.cluster.fail(A, perform, fault)
    with harness.client(A, retry_for=0) as client:
        assert list(client.read()) == EVERYTHING
    assert ranges(harness)[2:] == [("a", first, 100) for first in range(101, ENTRIES, 100)]
    assert harness.cluster.open_streams == 0


def test_read_resumes_at_a_node_that_has_caught_up_when_the_streaming_node_dies(harness):
    harness.cluster.fail(A, perform, stream(lines(101, 300) + line(301)[:9], None), refuse)
    harness.cluster.behind[B] = 1
    with harness.client() as client:
        assert list(client.read()) == EVERYTHING
    assert ranges(harness)[2:] == [
        ("a", 301, 100),
        ("b", 301, 100),
        ("c", 301, 100),
        ("c", 401, 1600),
    ]


def test_stream_that_hangs_uses_the_timeout_of_one_page_only(harness, clock):
    def hang(cluster, request):
        def chunks():
            yield lines(101, 300)
            clock.now += request.extensions["timeout"]["read"]
            yield None

        return httpx2.Response(200, stream=Stream(chunks(), lambda: None))

    harness.cluster.fail(A, perform, hang)
    with harness.client(A) as client:
        reading = client.read(timeout=2)
        assert list(islice(reading, 300)) == EVERYTHING[:300]
        with pytest.raises(UnreachableError):
            next(reading)
    assert (clock.now, len(ranges(harness))) == (3, 2)


def test_caller_that_pauses_notices_a_trim_at_its_next_page(harness, clock):
    harness.cluster.fail(A, perform, stream(lines(101, 200), lines(201, 300)))
    with harness.client() as client:
        reading = client.read()
        assert list(islice(reading, 200)) == EVERYTHING[:200]
        clock.now += 2
        harness.cluster.first_ids = dict.fromkeys(URLS, 1000)
        with pytest.raises(TrimmedError):
            next(reading)
    assert harness.cluster.open_streams == 0


def test_leaving_the_iterator_closes_a_stream_that_was_read_no_further(harness):
    unread = iter([lines(101, 200), lines(201, 300)])
    harness.cluster.open_streams = 1
    body = Stream(unread, harness.cluster.stream_ended)
    harness.cluster.fail(A, perform, lambda cluster, request: httpx2.Response(200, stream=body))
    with harness.client() as client:
        reading = client.read()
        assert list(islice(reading, 150)) == EVERYTHING[:150]
        reading.close()
        assert harness.cluster.open_streams == 0
    assert list(unread) == [lines(201, 300)]


def test_streamed_line_that_exceeds_a_page_is_requested_alone(harness, monkeypatch):
    monkeypatch.setattr(pagination, "PAGE_BYTES_MAX", 20_000)
    harness.cluster.messages[499] = 50_000 * "x"
    with harness.client() as client:
        assert [entry.message for entry in client.read()] == harness.cluster.messages
    assert ("a", 500, 1) in ranges(harness)


def test_stream_of_something_else_is_an_error(harness):
    harness.cluster.fail(A, perform, stream(b"<html>\n"))
    with harness.client() as client, pytest.raises(NotANodeError):
        list(client.read())


@pytest.mark.parametrize("make_client", [Client])
@pytest.mark.parametrize("end_id", [None, ENTRIES])
def test_consumer_catches_up_from_a_stream(harness, end_id):
    async def catch_up(retrier):
        return [
            one
            async for one in source.ConsumerSource(retrier, MATCH_ALL_FILTER).catch_up(1, end_id)
        ]

    with harness.client() as client:
        chunks = asyncio.run(catch_up(client.calls.retrier))
    assert [entry for chunk in chunks for entry in chunk.entries] == EVERYTHING
    assert all(chunk.scanned_id == chunk.entries[-1].id for chunk in chunks[:-1])
    assert chunks[-1].scanned_id == ENTRIES
    assert [first for _, first, _ in ranges(harness)[:3]] == [1, 101, 1701]
