"""A single connection: timeouts, limits and invalid HTTP."""

import asyncio
import logging
import threading
import time
from contextlib import ExitStack
from itertools import pairwise

import pytest

from replog.http.limits import ClientTimeouts
from replog.http.request_parser import CHUNKS_PER_CALL_MAX
from replog.http.server import clock, listener
from replog.http.server.clock import SWEEP_INTERVAL_S
from replog.http.server.connection import DISCARD_TIMEOUT_S, HttpProtocol
from tests.http.raw import request_bytes
from tests.http.server_pool import TIMEOUTS
from tests.support.waiting import DEADLINE_S, wait_until

HELLO = b'{"message":"x"}'


def is_open(server, connection):
    """Return whether the server keeps the connection open."""
    address = connection.socket.getsockname()
    return server.on_loop(
        lambda: any(
            one.client == address and not one.is_closing for one in server.state.connections
        )
    )


def expire(server, connection, timeout_s):
    """Advance the clock, and check that the connection closes after `timeout_s` but not before."""
    server.wait_until_received(connection)
    server.clock.advance(timeout_s)
    assert is_open(server, connection)
    server.clock.advance_past(0)
    assert not is_open(server, connection)


def test_stalled_headers_get_408_and_the_connection_closes(master):
    with master.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Le")
        expire(master, connection, TIMEOUTS.headers_s)
        response = connection.read_response()
        assert (response.status, response.headers["connection"]) == (408, "close")
        assert response.problem()["type"] == "/problems/request-timeout"
        assert connection.is_closed()


@pytest.mark.parametrize("sent_bytes", [10, 10_000])
def test_stalled_body_gets_408_and_nothing_is_stored(master, caplog, sent_bytes):
    """The larger part is enough to start the request, which then holds memory."""
    caplog.set_level(logging.INFO, logger="replog.http")
    caplog.clear()
    with master.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 20000\r\n\r\n")
        connection.send(b" " * sent_bytes)
        expire(master, connection, TIMEOUTS.body_s)
        response = connection.read_response()
        assert (response.status, response.headers["connection"]) == (408, "close")
        assert response.problem()["retryable"] is True
        assert connection.is_closed()
        assert master.node.append_calls == []
        wait_until(
            lambda: master.bytes_in_flight == 0,
            "the body's bytes are released",
        )
    [line] = [text for text in caplog.messages if "refused" in text]
    assert line.startswith("append refused with 408 request-timeout")
    assert "The body stopped arriving" in line


@pytest.mark.parametrize("sent_bytes", [40, 200, 10_000], ids=["head", "body", "started request"])
@pytest.mark.parametrize("path", ["/ingest/t", "/ingest/t/v1/logs"])
def test_stalled_ingestion_gets_503_which_its_sender_retries(master, path, sent_bytes):
    request = request_bytes("POST", path, b"{}".ljust(20_000), {"Content-Type": "application/json"})
    refusals = master.app.log_routes.ingest.refusals
    refused_count = refusals.total()
    with master.connect() as connection:
        connection.send(request[:sent_bytes])
        expire(master, connection, TIMEOUTS.headers_s if sent_bytes == 40 else TIMEOUTS.body_s)
        response = connection.read_response()
        assert (response.status, response.headers["retry-after"]) == (503, "1")
        assert connection.is_closed()
    assert master.node.append_calls == []
    assert refusals.total() == refused_count


@pytest.mark.parametrize(
    ("chunk_bytes", "status"), [(1, 408), (TIMEOUTS.body_progress_bytes_min, 200)]
)
def test_only_a_body_that_arrives_fast_enough_extends_its_deadline(master, chunk_bytes, status):
    body = HELLO.ljust(3 * TIMEOUTS.body_progress_bytes_min)
    request = request_bytes("POST", "/logs", body)
    with master.connect() as connection:
        connection.send(request[: -len(body)])
        for start in (0, chunk_bytes):
            connection.send(body[start : start + chunk_bytes])
            master.wait_until_received(connection)
            master.clock.advance(TIMEOUTS.body_s)
        if status == 200:
            connection.send(body[2 * chunk_bytes :])
        assert connection.read_response().status == status


@pytest.mark.parametrize("framing", [b"Content-Length: 1000000000", b"Transfer-Encoding: chunked"])
def test_endless_refused_body_is_discarded_only_briefly(master, framing):
    with master.connect() as connection:
        connection.send(b"POST /nowhere HTTP/1.1\r\nHost: x\r\n%b\r\n\r\n" % framing)
        assert connection.read_response().status == 404
        expire(master, connection, DISCARD_TIMEOUT_S)
        assert connection.is_closed()


def test_client_with_a_refused_head_is_dropped_as_soon_as_a_silent_one(master):
    with master.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nPadding: " + b"x" * 100_000)
        assert connection.read_response().status == 431
        master.clock.advance_past(ClientTimeouts().headers_s)
        wait_until(lambda: not master.state.connections, "the server drops the connection")


def test_connection_stays_open_after_a_refused_body_has_ended(master):
    with master.connect() as connection:
        connection.send(b"POST /nowhere HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        assert connection.read_response().status == 404
        connection.send(b"0\r\n\r\n")
        expire(master, connection, TIMEOUTS.idle_s)


def test_refused_body_that_never_arrives_closes_its_connection(master):
    with master.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 30000000\r\n\r\n")
        assert connection.read_response().status == 413
        expire(master, connection, TIMEOUTS.body_s)
        assert connection.is_closed()


@pytest.mark.parametrize(
    ("method", "body", "count"), [("GET", None, 1), ("POST", HELLO, 1), ("POST", HELLO, 2)]
)
def test_idle_connection_is_closed_without_a_response(master, method, body, count):
    """The head of the second append is served from the cache."""
    with master.connect() as connection:
        for _ in range(count):
            assert connection.request(method, "/logs", body).status == 200
        expire(master, connection, TIMEOUTS.idle_s)
        assert connection.is_closed()


def test_connection_without_a_request_gets_the_header_timeout(master):
    with master.connect() as silent:
        expire(master, silent, TIMEOUTS.headers_s)
        assert silent.is_closed()


def test_stalled_client_is_disconnected_within_15_seconds_by_default():
    """With the default settings, a missed deadline is detected at most two sweeps late."""
    timeouts = ClientTimeouts()
    for seconds in (timeouts.headers_s, timeouts.body_s, timeouts.unread_response_s):
        assert seconds + 2 * SWEEP_INTERVAL_S < 15


@pytest.mark.parametrize("count", [1, 2])
def test_waiting_append_has_no_deadline_even_with_a_pipelined_request(master, count):
    """The pipelined body has arrived, and is only waiting for its turn."""
    master.node.reachable = 1
    with master.connect() as waiting:
        waiting.send(request_bytes("POST", "/logs", HELLO) * count)
        master.wait_until_received(waiting)
        master.clock.advance_past(TIMEOUTS.unread_response_s)
        master.on_loop(lambda: setattr(master.node, "reachable", 3))
        master.on_loop(master.node.release)
        for _ in range(count):
            assert waiting.read_response().status == 200


async def test_real_clock_ticks_until_the_stop(monkeypatch):
    monkeypatch.setattr(clock, "SWEEP_INTERVAL_S", 0.01)
    stop, ticked_at = asyncio.Event(), []
    async for _ in clock.real_time(stop):
        ticked_at.append(time.monotonic())
        if len(ticked_at) == 4:
            stop.set()
    assert len(ticked_at) == 4
    assert ticked_at[-1] - ticked_at[1] > 0.005


def test_trailers_are_not_treated_as_headers(master):
    with master.connect() as connection:
        connection.send(
            b"POST /logs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
            b'f\r\n{"message":"x"}\r\n0\r\nContent-Type: text/plain\r\n\r\n'
        )
        assert connection.read_response().status == 200


def test_empty_lines_before_a_request_are_skipped_in_one_step(master):
    """Skipping them one at a time would block the node for seconds."""
    data = b"\r\n" * 100_000 + request_bytes("GET", "/logs")
    with master.connect() as connection:
        connection.send(data)
        assert connection.read_response().body == b"[]"


def test_discarding_many_chunks_does_not_block_other_requests(master):
    with master.connect() as connection:
        connection.send(b"POST /none HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        assert connection.read_response().status == 404
        connection.send(b"10\r\n0123456789abcdef\r\n" * 10 * CHUNKS_PER_CALL_MAX + b"0\r\n\r\n")
        assert connection.request("GET", "/logs").body == b"[]"


def test_trailers_without_end_are_cut_off(master):
    with master.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
        connection.send(b"0\r\n")
        with pytest.raises((BrokenPipeError, ConnectionResetError)):
            connection.send_repeatedly(b"Trailer: x\r\n" * 1000)


@pytest.mark.parametrize(
    "garbage",
    [
        b"hello\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",  # a TLS client
        b"GET /logs\xff HTTP/1.1\r\nHost: x\r\n\r\n",
        b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: x\r\n\r\n",
        b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        b"POST /logs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nnot a size\r\n",
        b"CONNECT a:443 HTTP/1.1\r\nHost: x\r\n\r\n",  # would make a tunnel of what follows
        b"CONNECT x HTTP/1.1\r\nHost: x\r\n\r\n" + request_bytes("GET", "/logs"),
        b"GET http://a#b HTTP/1.1\r\nHost: x\r\n\r\n",
    ],
)
def test_invalid_http_gets_an_error_and_the_connection_closes(master, garbage):
    with master.connect() as connection:
        connection.send(garbage)
        response = connection.read_response()
        assert response.status == 400
        assert response.problem()["type"] == "/problems/bad-request"
        assert connection.is_closed()
    assert master.append(b'{"message":"x"}').status == 200
    assert len(master.node.lines) == 1


@pytest.mark.parametrize(
    ("target", "status"),
    [("http://x/logs", 200), ("http://x/logs?from=1", 200), ("http://x", 200), ("http://x?y", 400)],
)
def test_absolute_url_is_routed_by_its_path(master, target, status):
    """An empty path means `/` (RFC 9112, section 3.2.2)."""
    with master.connect() as connection:
        for _ in range(2):
            assert connection.request("GET", target).status == status


def _pipelined(rest):
    """Return an 80 KB append followed by `rest`, to arrive in a single read."""
    return request_bytes("POST", "/logs", b'{"message":"%b"}' % (b"x" * 80_000)) + rest


def test_body_does_not_count_against_the_header_limit_of_the_next_request(master):
    request = request_bytes("POST", "/logs", b'{"message":"y"}')
    for split in (20, request.index(b"\r\n\r\n") + 5):  # in the next head, in the next body
        with master.connect() as connection:
            connection.send(_pipelined(request[:split]))
            assert connection.read_response().status == 200
            connection.send(request[split:])
            assert connection.read_response().status == 200


def test_header_limit_applies_to_a_request_after_a_body(master):
    with master.connect() as connection:
        connection.send(_pipelined(b"GET /logs HTTP/1.1\r\nX: "))
        assert connection.read_response().status == 200
        connection.send(b"x" * 70_000)
        assert connection.read_response().status == 431


def test_sweep_pauses_between_groups_of_connections(master, monkeypatch):
    """Sweeping 10,000 idle connections must not delay an append.

    A loop that only yields keeps the GIL from the thread that calls fsync.
    """
    swept_at = []
    sweep = HttpProtocol.sweep

    def record_sweep(self):
        swept_at.append(time.monotonic())
        sweep(self)

    monkeypatch.setattr(listener, "SWEEP_GROUP_SIZE", 1)
    monkeypatch.setattr(listener, "SWEEP_PAUSE_S", 0.01)
    monkeypatch.setattr(HttpProtocol, "sweep", record_sweep)
    with ExitStack() as stack:
        master.wait_until_received(*(stack.enter_context(master.connect()) for _ in range(4)))
        master.clock.advance(SWEEP_INTERVAL_S)
    assert len(swept_at) == 4
    assert min(later - sooner for sooner, later in pairwise(swept_at)) > 0.005


def test_a_stop_does_not_wait_for_a_sweep(master, monkeypatch):
    swept = threading.Event()
    monkeypatch.setattr(listener, "SWEEP_GROUP_SIZE", 1)
    monkeypatch.setattr(listener, "SWEEP_PAUSE_S", 3600.0)
    monkeypatch.setattr(HttpProtocol, "sweep", lambda _: swept.set())
    with master.connect() as connection:
        master.wait_until_received(connection)
        master.clock.start_advancing(SWEEP_INTERVAL_S)
        assert swept.wait(DEADLINE_S)
        master.stop()


def test_connection_limit_evicts_the_oldest_idle_connection(master, monkeypatch):
    monkeypatch.setattr(master.state, "connections_max", 2)
    with master.connect() as first, master.connect() as second:
        for connection in (first, second):
            assert connection.request("GET", "/livez").status == 200
        assert master.request("GET", "/livez").status == 200
        assert first.is_closed()
        assert second.request("GET", "/livez").status == 200


def test_new_connection_is_refused_if_all_others_are_busy(master, monkeypatch):
    monkeypatch.setattr(master.state, "connections_max", 1)
    with master.waiting_append(uses_fast_path=True) as waiting, master.connect() as refused:
        assert refused.read_response().problem()["type"] == "/problems/overloaded"
        assert refused.is_closed()
        master.on_loop(master.node.release)
        assert waiting.read_response().status == 200
