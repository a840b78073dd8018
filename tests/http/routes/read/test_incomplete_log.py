"""A node that knows that it lacks entries serves only the reads that do not depend on them."""

import json

import pytest

from replog.node.reading.completeness import IncompleteLog
from tests.http.server_pool import PooledServer


@pytest.fixture
def server():
    """Entries 1 to 5 of 9 are intact."""
    with PooledServer() as server:
        server.node.lines = [b'{"id":%d,"message":"a"}\n' % number for number in range(1, 6)]
        server.node.times_ms = [1000 * number for number in range(1, 6)]
        server.node.incomplete = IncompleteLog("lost", is_damaged=True, intact_id=5, committed_id=9)
        yield server


@pytest.mark.parametrize(
    "target",
    [
        *("/logs", "/logs/6", "/logs/10", "/logs?from=6", "/logs?limit=6", "/logs?limit=0"),
        *("/logs?last=1", "/logs?last=3&limit=1", "/logs?to=6", "/logs?until=2000-01-01"),
        *("/logs?since=2000-01-01&limit=1", "/logs?topic=a", "/logs?topic=a&last=0"),
        *("/logs/stream", "/logs/stream?from=6", "/topics", "/consumers", "/consumers/mailer"),
        "/segments/6",
    ],
)
def test_read_that_depends_on_lost_entries_is_refused(server, target):
    problem = server.request("GET", target).problem()
    assert (problem["type"], problem["retryable"]) == ("/problems/damaged", True)


@pytest.mark.parametrize(
    ("query", "ids", "has_next_page"),
    [
        ("limit=2", [1, 2], True),
        ("from=4&limit=2&min_id=9", [4, 5], True),
        ("from=4&limit=2&to=5", [4, 5], False),
        ("last=1&to=5", [5], False),
        ("until=1970-01-01T00:00:03Z", [1, 2], False),
    ],
)
def test_intact_part_is_served_with_the_true_end_of_the_log(server, query, ids, has_next_page):
    response = server.request("GET", f"/logs?{query}")
    assert [entry["id"] for entry in json.loads(response.body)] == ids
    assert (response.headers["log-committed"], "link" in response.headers) == ("9", has_next_page)


def after_read_point(node, change):
    """Call `change` once, when the next read has got its point."""

    async def read_point(freshness):
        del node.read_point
        point = await node.read_point(freshness)
        change()
        return point

    node.read_point = read_point


@pytest.mark.parametrize("query", ["until=2999-01-01", "since=1970-01-01T00:00:05Z&to=5"])
def test_time_range_is_refused_if_more_damage_is_found_while_it_is_resolved(server, query):
    node = server.node
    after_read_point(node, lambda: setattr(node, "lines", node.lines[:2]))
    assert server.request("GET", f"/logs?{query}").problem()["type"] == "/problems/damaged"


def test_read_is_complete_if_damage_is_found_and_repaired_while_it_waits(server):
    node, lines = server.node, server.node.lines
    node.incomplete, node.lines = None, lines[:2]
    after_read_point(node, lambda: vars(node).update(lines=lines, corruptions_found=1))
    assert len(json.loads(server.request("GET", "/logs?min_id=1").body)) == 5


def test_page_needs_an_explicit_end_if_the_true_end_is_unknown(server):
    server.node.incomplete = IncompleteLog("lost", is_damaged=True, intact_id=5)
    expected = {"/logs?limit=2": 503, "/logs?to=5": 200, "/logs/5": 200}
    assert {target: server.request("GET", target).status for target in expected} == expected


@pytest.mark.parametrize("query", ["from=1", "from=1&topic=a"])
def test_stream_ends_after_the_intact_part(server, query, monkeypatch):
    monkeypatch.setattr("replog.http.routes.read.stream.HEARTBEAT_INTERVAL_S", 0.01)
    assert b'"reason":"damaged"' in server.request("GET", f"/logs/stream?{query}").body


@pytest.mark.parametrize(
    ("status", "queries"),
    [
        (410, ["topic=a", "topic=b&last=1", "topic=a&last=3", "topic=a&last=3&limit=1"]),
        (200, ["topic=a&last=2", "topic=a&last=0", "topic=a&limit=0", "topic=a&from=3"]),
        (410, ["last=4", "to=2", "since=1970-01-01", "until=1970-01-01T00:00:02Z"]),
        (200, ["", "last=3", "from=3&to=4", "since=1970-01-01T00:00:04Z"]),
    ],
)
def test_selection_is_refused_if_deleted_segments_may_hold_part_of_it(server, status, queries):
    node = server.node
    node.incomplete, node.first_id, node.has_missing_segments = None, 3, True
    node.topic_index.by_id.update({4: "a", 5: "a"})
    for query in queries:
        assert server.request("GET", f"/logs?{query}").status == status, query
