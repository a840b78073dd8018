"""Subscribing to the log with `GET /logs/stream` and with long polls."""

import json
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from replog.http.limits import Limits
from replog.http.routes.read import stream as follow
from replog.node.monitoring.status import Role
from tests.http.entries import append, make_visible, store
from tests.http.fake_node import LOG_PREFIX
from tests.http.raw import request_bytes
from tests.http.server_pool import PooledServer
from tests.support.subscribers import Stream, open_stream
from tests.support.waiting import wait_until

LINES = {"Accept": "application/x-ndjson"}


def subscribers_of(server):
    return server.app.log_routes.streams.subscribers


@pytest.fixture
def frequent_heartbeats(monkeypatch):
    """Shorten the heartbeat interval."""
    monkeypatch.setattr(follow, "HEARTBEAT_INTERVAL_S", 0.02)


@pytest.fixture(params=list(Role))
def node(request):
    with PooledServer(request.param) as server:
        yield server


# --- stream content -------------------------------------------------------------------------


def test_stream_sends_only_new_entries_by_default(node):
    append(node, "before")
    with open_stream(lambda: Stream(node.port)) as stream:
        assert stream.status == 200
        assert stream.headers["content-type"] == "text/event-stream"
        assert stream.headers["cache-control"] == "no-store"
        assert stream.headers["log-committed"] == "1"
        append(node, "one", "zwei\n\r ö😀")
        assert stream.message() == (2, "one")
        assert stream.message() == (3, "zwei\n\r ö😀")
        append(node, "")
        assert stream.message() == (4, "")


def test_stream_with_from_sends_stored_entries_and_then_new_ones(node):
    append(node, *"abcdefg")
    with Stream(node.port, "?from=3") as stream:
        assert stream.ids(5) == [3, 4, 5, 6, 7]
        append(node, "h")
        assert stream.ids(1) == [8]


def test_last_event_id_overrides_from(master):
    append(master, *"abc")
    for headers in ({"Last-Event-ID": "2"}, {"last-event-id": "2", **LINES}):
        with Stream(master.port, "?from=1", headers) as stream:
            entry = stream.line() if "Accept" in headers else stream.message()
            assert entry in (b'{"id":3,"message":"c"}', (3, "c"))
    with Stream(master.port, headers={"Last-Event-ID": "0"}) as stream:
        assert stream.ids(3) == [1, 2, 3]


@pytest.mark.parametrize("before", [0, 2])
def test_browser_disconnected_before_its_first_entry_misses_none(node, before):
    """A browser resumes from the last id it received, even if that came without data."""
    append(node, *"ab"[:before])
    with Stream(node.port) as stream:
        preamble = stream.event()
    assert (preamble.kind, preamble.id, preamble.data) == ("retry", before, "")
    append(node, "x")
    with Stream(node.port, headers={"Last-Event-ID": str(preamble.id)}) as stream:
        assert stream.event().id == before
        assert stream.message() == (before + 1, "x")


def test_ndjson_stream_sends_entries_unchanged(node):
    append(node, "a", "b")
    for accept in ("application/x-ndjson", "application/jsonl", "application/ndjson;q=1"):
        with Stream(node.port, "?from=1", {"Accept": accept}) as stream:
            assert stream.headers["content-type"] == "application/x-ndjson"
            assert stream.line() == b'{"id":1,"message":"a"}'
            assert stream.line() == b'{"id":2,"message":"b"}'


@pytest.mark.usefixtures("frequent_heartbeats")
def test_stream_does_not_send_uncommitted_entries(node):
    store(node, "a", "b", "c")
    make_visible(node, 2)
    with Stream(node.port, "?from=1", LINES) as stream:
        assert json.loads(stream.line())["id"] == 1
        assert json.loads(stream.line())["id"] == 2
        assert [stream.line(), stream.line()] == [b"", b""], "the stream sent more than heartbeats"
        make_visible(node)
        while not (line := stream.line()):
            pass
        assert json.loads(line)["id"] == 3


def test_stream_skips_old_entries_that_become_visible_late(master):
    """A node that has just started learns the commit index a moment later."""
    store(master, "a", "b", "c")
    with open_stream(lambda: Stream(master.port)) as stream:
        make_visible(master)
        append(master, "d")
        assert stream.message() == (4, "d")


def test_subscriber_ahead_of_the_log_waits_for_its_entry(master):
    with open_stream(lambda: Stream(master.port, "?from=3")) as stream:
        for message in "abcd":
            append(master, message)
        assert stream.ids(2) == [3, 4]


def test_subscribers_wait_while_a_corrupt_tail_is_hidden(master):
    append(master, "a", "b")
    with Stream(master.port, "?from=1") as stream:
        assert stream.ids(2) == [1, 2]
        store(master, "c", "d")
        make_visible(master, 1)
        make_visible(master, 4)
        assert stream.ids(2) == [3, 4]


@pytest.mark.usefixtures("frequent_heartbeats")
def test_idle_stream_sends_heartbeats(node):
    with open_stream(lambda: Stream(node.port)) as events, Stream(node.port, "", LINES) as lines:
        assert [events.event().kind for _ in range(3)] == [":", ":", ":"]
        assert [lines.line() for _ in range(3)] == [b"", b"", b""]


@pytest.mark.usefixtures("frequent_heartbeats")
def test_caught_up_subscriber_is_not_treated_as_slow(master, monkeypatch):
    monkeypatch.setattr(follow, "SEND_TIMEOUT_S", 0.01)
    with open_stream(lambda: Stream(master.port)) as stream:
        assert {stream.event().kind for _ in range(5)} == {":"}
        append(master, "a")
        assert stream.message() == (1, "a")


def test_entry_is_read_once_for_all_subscribers(master):
    master.node.chunk_entries = 100
    with ExitStack() as stack:
        streams = [stack.enter_context(open_stream(lambda: Stream(master.port))) for _ in range(50)]
        append(master, "a", "b", "c")
        for stream in streams:
            assert stream.ids(3) == [1, 2, 3]
        assert master.node.chunks_read == 1


def test_http_1_0_stream_is_unchunked_and_ends_with_the_connection():
    with PooledServer() as server:
        append(server, "a")
        with Stream(server.port, "?from=1", version="1.0") as stream:
            assert "transfer-encoding" not in stream.headers
            assert stream.ids(1) == [1]
            append(server, "b")
            assert stream.ids(1) == [2]
            server.request_stop()
            assert stream.bye() == {"reason": "stopping", "next": 3}


# --- ending a stream ------------------------------------------------------------------------


def test_shutdown_sends_bye_with_the_next_id():
    with PooledServer() as server:
        append(server, "a", "b")
        with (
            Stream(server.port, "?from=1") as behind,
            open_stream(lambda: Stream(server.port, "?from=9")) as ahead,
            Stream(server.port, "?from=1", LINES) as lines,
        ):
            assert behind.ids(2) == [1, 2]
            assert [lines.line()[:7], lines.line()[:7]] == [b'{"id":1', b'{"id":2']
            server.request_stop()
            assert behind.bye() == {"reason": "stopping", "next": 3}
            assert ahead.bye() == {"reason": "stopping", "next": 9}
            assert lines.rest() == b""
            assert lines.is_complete
            assert behind.headers["connection"] == "close"


def test_stream_ends_before_a_corrupt_entry_with_the_reason(node):
    append(node, *"abcd")
    node.node.damaged_id = 3
    with Stream(node.port, "?from=1") as stream:
        assert stream.ids(2) == [1, 2]
        assert stream.bye() == {"reason": "damaged", "next": 3}
    wait_until(
        lambda: node.on_loop(lambda: subscribers_of(node).count) == 0, "the subscriber is released"
    )


def test_corruption_aborts_an_ndjson_stream(node):
    append(node, *"abcd")
    node.node.damaged_id = 3
    with Stream(node.port, "?from=1", LINES) as stream:
        assert [stream.line()[:7], stream.line()[:7]] == [b'{"id":1', b'{"id":2']
        assert stream.rest() == b""
        assert not stream.is_complete


def test_disconnected_subscriber_is_released(node):
    """Nothing is appended, so no failed write can reveal the disconnect."""
    with (
        closing(open_stream(lambda: Stream(node.port)).socket),
        open_stream(lambda: Stream(node.port)),
    ):
        assert node.on_loop(lambda: subscribers_of(node).count) == 2
    wait_until(
        lambda: node.on_loop(lambda: subscribers_of(node).count) == 0,
        "both subscribers are released",
    )


@pytest.fixture
def task_reads(master, monkeypatch):
    """Let the node read small pages, and record each read by a stream's own task."""
    master.node.in_memory_entries = 1000
    reads, read_chunk = [], follow.Subscribers.read_chunk

    def record(self, first, *arguments):
        reads.append(first)
        return read_chunk(self, first, *arguments)

    monkeypatch.setattr(follow.Subscribers, "read_chunk", record)
    return reads


def wait_until_idle(server, count=1):
    wait_until(lambda: len(subscribers_of(server)._waiting) == count, "all streams wait")


def test_caught_up_streams_get_entries_without_waking_their_tasks(master, task_reads):
    with ExitStack() as stack:
        streams = [stack.enter_context(open_stream(lambda: Stream(master.port))) for _ in range(50)]
        lines = stack.enter_context(Stream(master.port, "", LINES))
        cursors = stack.enter_context(Stream(master.port, f"?from=1-{master.node.log_id[:8]}"))
        wait_until_idle(master, 52)
        for entry_id, message in enumerate("abc", 1):
            append(master, message)
            assert {stream.message() for stream in streams} == {(entry_id, message)}
            assert json.loads(lines.line()) == {"id": entry_id, "message": message}
        assert task_reads == []
        master.on_loop(master.node.stopping.set)
        assert streams[0].bye() == {"reason": "stopping", "next": 4}
        assert b"id: 3-%b\n" % master.node.log_id[:8].encode() in cursors.rest()


def test_stream_continues_in_its_task_when_a_direct_write_is_not_possible(master, task_reads):
    with open_stream(lambda: Stream(master.port)) as stream:
        for master.node.in_memory_entries in (1000, 0, 1000):
            wait_until_idle(master)
            append(master, "a", "b")
            first = len(master.node.lines) - 1
            assert stream.ids(2) == [first, first + 1]
        assert task_reads == [3]


def test_direct_writes_stop_when_the_client_stalls_and_no_entry_is_lost(master, task_reads):
    budget = master.state.shared_body_budget
    with open_stream(lambda: Stream(master.port, receive_buffer=4096)) as stream:
        for _ in range(100):
            append(master, 10_000 * "x")
        wait_until(lambda: budget.size > 0, "the client is stalled")
        assert task_reads == []
        [connection] = budget._by_connection
        assert master.on_loop(connection._transport.get_write_buffer_size) < 2 * budget.size
        assert stream.ids(100) == list(range(1, 101))


@pytest.mark.usefixtures("frequent_heartbeats", "task_reads")
def test_heartbeats_resume_after_a_direct_write(master):
    with open_stream(lambda: Stream(master.port)) as stream:
        append(master, "a")
        assert stream.message() == (1, "a")
        assert stream.event().kind == ":"


BIG = 64 * 1024 * "x"


@pytest.fixture
def stalled(master, monkeypatch):
    """A stream whose client reads none of the 8 MB that are waiting for it."""
    monkeypatch.setattr(follow, "SEND_TIMEOUT_S", 0.2)
    append(master, *(120 * [BIG]))
    with open_stream(lambda: Stream(master.port, "?from=1", receive_buffer=4096)) as stream:
        yield stream


def test_stalled_subscriber_uses_little_memory_and_is_disconnected(master, monkeypatch, request):
    monkeypatch.setattr(follow, "FINAL_EVENT_TIMEOUT_S", 0.1)
    stalled = request.getfixturevalue("stalled")
    wait_until(lambda: subscribers_of(master).count == 0, "the subscriber is disconnected")
    assert master.node.chunks_read < 60, "the node read ahead for a stalled subscriber"
    ids = stalled.ids_to_the_end()
    assert ids == list(range(1, len(ids) + 1))
    assert len(ids) < 120
    assert not stalled.is_complete
    monkeypatch.undo()  # The next client must not race the short timeouts.
    with Stream(master.port, headers={"Last-Event-ID": str(len(ids))}) as stream:
        assert stream.ids(120 - len(ids)) == list(range(len(ids) + 1, 121))


def test_slow_subscriber_gets_bye_with_the_reason_slow(caplog, request):
    caplog.set_level(logging.INFO, "replog.http")
    stalled = request.getfixturevalue("stalled")
    wait_until(
        lambda: "the client reads too slowly" in caplog.text, "the node starts to close the stream"
    )
    ids, bye = stalled.ids_to_the_bye()
    assert ids == list(range(1, len(ids) + 1))
    assert bye == {"reason": "slow", "next": len(ids) + 1}


# --- rejected requests ----------------------------------------------------------------------


def test_subscribers_over_the_limit_are_refused_until_one_leaves():
    with PooledServer(limits=Limits(followers_max=2)) as server, server.connect() as connection:
        with open_stream(lambda: Stream(server.port)), open_stream(lambda: Stream(server.port)):
            for target in ("/logs/stream", "/logs?from=1&wait=10"):
                response = connection.request("GET", target)
                assert (response.status, response.headers["retry-after"]) == (503, "1")
                assert response.problem()["type"] == "/problems/overloaded"
        wait_until(
            lambda: server.on_loop(lambda: subscribers_of(server).count) == 0,
            "both subscribers are released",
        )
        with open_stream(lambda: Stream(server.port)):
            pass


def test_refused_browser_gets_a_retry_delay_and_the_next_id():
    """An `EventSource` does not reconnect after any status other than 200."""
    with PooledServer(limits=Limits(followers_max=1)) as server:
        append(server, *"abc")
        with open_stream(lambda: Stream(server.port)):
            browser = {"Accept": "text/event-stream", "Last-Event-ID": "2"}
            with Stream(server.port, headers=browser) as refused:
                assert refused.status == 200
                preamble = refused.event()
                assert (preamble.kind, preamble.id) == ("retry", 2)
                assert refused.bye() == {"reason": "overloaded", "next": 3}
        wait_until(
            lambda: server.on_loop(lambda: subscribers_of(server).count) == 0,
            "the subscriber is released",
        )
        with Stream(server.port, headers={**browser, "Last-Event-ID": str(preamble.id)}) as again:
            assert again.ids(1) == [3]


@pytest.mark.parametrize(
    "header_value", ["", "x", "-1", "1.5", "01", "1e3", "1000000000000000", "1,2"]
)
def test_invalid_last_event_id_is_refused(master, header_value):
    response = master.request("GET", "/logs/stream", headers={"Last-Event-ID": header_value})
    assert response.status == 400
    problem = response.problem()
    assert (problem["type"], problem["header"]) == ("/problems/bad-header", "Last-Event-ID")


@pytest.mark.parametrize(
    ("target", "accept", "status", "name"),
    [
        ("?from=0", "*/*", 400, "bad-parameter"),
        ("?from=x", "*/*", 400, "bad-parameter"),
        ("?limit=3", "*/*", 400, "bad-parameter"),
        ("?from=1&from=2", "*/*", 400, "bad-parameter"),
        ("", "application/json", 406, "not-acceptable"),
        ("", "text/event-stream;q=0", 406, "not-acceptable"),
    ],
)
def test_invalid_stream_request_is_refused(master, target, accept, status, name):
    response = master.request("GET", f"/logs/stream{target}", headers={"Accept": accept})
    assert (response.status, response.problem()["type"]) == (status, f"/problems/{name}")


def test_head_returns_the_headers_without_subscribing(master):
    with master.connect() as connection:
        response = connection.request("HEAD", "/logs/stream", headers=LINES)
        assert response.status == 200
        assert response.headers["content-type"] == "application/x-ndjson"
        assert connection.request("HEAD", "/logs/stream").status == 200
    assert master.on_loop(lambda: subscribers_of(master).count) == 0


# --- long polls ---------------------------------------------------------------------------------


def wait_for_subscribers(server, count=1):
    wait_until(
        lambda: server.on_loop(lambda: subscribers_of(server).count) == count, f"{count} wait"
    )


@pytest.fixture
def poll():
    return request_bytes("GET", "/logs?from=2&wait=300")


def test_long_poll_returns_the_first_entry_that_becomes_visible(node, poll):
    append(node, "a")
    with node.connect() as connection:
        connection.send(poll)
        wait_for_subscribers(node)
        append(node, "b")
        response = connection.read_response()
        assert response.body == b'[{"id":2,"message":"b"}]'
        assert "etag" not in response.headers
        assert response.headers["cache-control"] == "no-store"
        assert connection.request("GET", "/logs?from=9&wait=0").body == b"[]", (
            "the connection is not usable after a long poll"
        )
    wait_for_subscribers(node, 0)


def test_long_poll_for_a_later_entry_ignores_earlier_ones(master):
    with master.connect() as late, master.connect() as early:
        late.send(request_bytes("GET", "/logs?from=3&wait=300"))
        early.send(request_bytes("GET", "/logs?from=1&wait=300"))
        wait_for_subscribers(master, 2)
        append(master, "a", "b")
        assert early.read_response().body.count(b'"id"') == 2
        wait_for_subscribers(master, 1)
        append(master, "c")
        assert late.read_response().body == b'[{"id":3,"message":"c"}]'


def test_long_poll_ignores_uncommitted_entries(node, poll):
    append(node, "a")
    with node.connect() as connection:
        connection.send(poll)
        wait_for_subscribers(node)
        store(node, "b", "c")
        make_visible(node, 1)
        wait_for_subscribers(node)
        make_visible(node)
        assert b'"id":2' in connection.read_response().body


def test_long_poll_returns_an_empty_list_on_timeout(node):
    with node.connect() as connection:
        assert connection.request("GET", "/logs?from=1&wait=0.05").body == b"[]"
        lines = connection.request(
            "GET", "/logs?from=1&wait=0.05", headers={"Accept": "application/x-ndjson"}
        )
        assert (lines.headers["content-type"], lines.body) == ("application/x-ndjson", b"")


def test_long_poll_respects_limit(node, poll):
    with node.connect() as connection:
        connection.send(request_bytes("GET", "/logs?from=1&limit=1&wait=300"))
        wait_for_subscribers(node)
        append(node, "a", "b")
        response = connection.read_response()
        assert response.body == b'[{"id":1,"message":"a"}]'
        assert "from=2" in response.headers["link"]


def test_long_polls_get_a_response_on_shutdown(poll):
    with PooledServer() as server, ExitStack() as stack:
        connections = [stack.enter_context(server.connect()) for _ in range(20)]
        for connection in connections:
            connection.send(poll)
        wait_for_subscribers(server, 20)
        server.request_stop()
        for connection in connections:
            response = connection.read_response()
            assert (response.status, response.body) == (200, b"[]")


def test_long_poll_is_released_when_the_client_disconnects(node, poll):
    with node.connect() as connection:
        connection.send(poll)
        wait_for_subscribers(node)
    wait_for_subscribers(node, 0)


def test_long_poll_with_a_pipelined_request_is_released_on_disconnect(poll):
    """The server pauses reading for the pipelined request, so it does not see the EOF directly."""
    with PooledServer() as server:
        with server.connect() as connection:
            connection.send(poll)
            wait_for_subscribers(server)
            connection.send(poll)
        wait_for_subscribers(server, 0)


def test_long_polls_count_against_the_subscriber_limit(poll):
    with PooledServer(limits=Limits(followers_max=1)) as server, server.connect() as first:
        first.send(poll)
        wait_for_subscribers(server)
        with server.connect() as second:
            response = second.request("GET", "/logs?from=2&wait=300")
            assert response.problem()["type"] == "/problems/overloaded"
            for target in ("/logs?from=2", "/logs?from=2&wait=0"):
                assert second.request("GET", target).body == b"[]", (
                    "a read without `wait` needs no subscriber slot"
                )
            append(server, "a")
            assert b'"id":1' in second.request("GET", "/logs?from=1&wait=300").body


@pytest.mark.parametrize("wait", ["-1", "x", "301", "nan", ""])
def test_wait_is_limited_to_300_seconds(master, wait):
    response = master.request("GET", f"/logs?from=1&wait={wait}")
    assert (response.status, response.problem()["parameter"]) == (400, "wait")


def test_long_poll_is_refused_if_the_log_gets_a_new_id_meanwhile(master):
    append(master, *"abc")
    with ThreadPoolExecutor() as threads:
        poll = threads.submit(master.request, "GET", f"/logs?from=5-{LOG_PREFIX}&wait=20")
        wait_for_subscribers(master)
        master.node.give_new_log_id("d" * 32, 3)
        append(master, *"de")
        assert json.loads(poll.result().body)["resume"] == f"4-{LOG_PREFIX}"
