"""A single connection: timeouts, limits and invalid HTTP."""

import logging
import threading
import time
from contextlib import ExitStack
from itertools import pairwise

import pytest

from replog.http.limits import ClientTimeouts
from replog.http.server import connection as protocol
from replog.http.server import listener
from replog.http.server.connection import HttpProtocol
from replog.http.server.listener import SWEEP_INTERVAL_S
from replog.http.server.parser import CHUNKS_PER_CALL_MAX
from tests.http.each import each
from tests.http.raw import request_bytes
from tests.http.server_pool import PooledServer
from tests.support.waiting import DEADLINE_S, wait_until

LONG_TIMEOUT_S = 3600.0


def _server_with(**timeouts):
    merged = {
        "headers_s": LONG_TIMEOUT_S,
        "body_s": LONG_TIMEOUT_S,
        "idle_s": LONG_TIMEOUT_S,
        **timeouts,
    }
    return PooledServer(
        timeouts=ClientTimeouts(
            headers_s=merged["headers_s"],
            body_s=merged["body_s"],
            idle_s=merged["idle_s"],
        ),
        sweep_interval_s=0.02,
    )


def test_stalled_headers_get_408_and_the_connection_closes():
    with _server_with(headers_s=0.1) as server, server.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Le")
        response = connection.read_response()
        assert (response.status, response.headers["connection"]) == (408, "close")
        assert response.problem()["type"] == "/problems/request-timeout"
        assert connection.is_closed()


def test_stalled_body_gets_408_and_nothing_is_stored(caplog):
    caplog.set_level(logging.INFO, logger="replog.http")
    with _server_with(body_s=0.1) as server, server.connect() as connection:
        connection.send(b'POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 15\r\n\r\n{"message":')
        response = connection.read_response()
        assert (response.status, response.headers["connection"]) == (408, "close")
        assert response.problem()["retryable"] is True
        assert connection.is_closed()
        assert server.node.append_calls == []
        wait_until(
            lambda: server.app.log_routes.appends.bytes_in_flight == 0,
            "the body's bytes are released",
        )
    [line] = [text for text in caplog.messages if "refused" in text]
    assert line.startswith("append refused, nothing stored: The body stopped arriving")


def test_trickling_body_does_not_count_as_progress():
    with _server_with(body_s=0.1) as server, server.connect() as connection:
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n")
        connection.socket.settimeout(0.01)
        received = b""
        while not received:
            connection.send(b" ")
            try:
                received = connection.socket.recv(1000)
            except TimeoutError:
                continue
        assert received.startswith(b"HTTP/1.1 408 ")


def test_half_received_body_does_not_get_a_second_deadline(monkeypatch):
    """Data from the start of the body does not count as progress when the deadline is reached."""
    sweeps = 0
    sweep, data_received = HttpProtocol.sweep, HttpProtocol.data_received

    def count(self):
        nonlocal sweeps
        sweeps += 1
        return sweep(self)

    def count_from_here(self, data):
        nonlocal sweeps
        sweeps = 0
        data_received(self, data)

    monkeypatch.setattr(HttpProtocol, "sweep", count)
    monkeypatch.setattr(HttpProtocol, "data_received", count_from_here)
    with _server_with(body_s=0.2) as server, server.connect() as connection:
        half = b"x" * 10_000
        connection.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 20000\r\n\r\n" + half)
        assert connection.read_response().status == 408
        assert sweeps <= 10 + 2  # ten sweeps of 0.02 s, plus the first and the last one


@each("framing", [b"Content-Length: 1000000000", b"Transfer-Encoding: chunked"])
def test_endless_refused_body_is_discarded_only_briefly(framing, monkeypatch):
    monkeypatch.setattr(protocol, "DISCARD_TIMEOUT_S", 0.1)
    with _server_with() as server, server.connect() as connection:
        connection.send(b"POST /nowhere HTTP/1.1\r\nHost: x\r\n%b\r\n\r\n" % framing)
        assert connection.read_response().status == 404
        assert connection.is_closed()


def test_idle_connection_is_closed_without_a_response():
    with _server_with(idle_s=0.1) as server, server.connect() as reads, server.connect() as appends:
        assert reads.request("GET", "/logs").status == 200
        assert appends.append(b'{"message":"x"}').status == 200
        assert reads.is_closed()
        assert appends.is_closed()


def test_fast_path_append_counts_as_a_request_for_the_idle_timeout():
    with (
        _server_with(headers_s=0.1) as server,
        server.connect() as first,
        server.connect() as second,
    ):
        for connection in (first, second):  # The second head is served from the cache.
            assert connection.append(b'{"message":"x"}').status == 200
        with server.connect() as silent:
            assert silent.is_closed(), "idle connections time out"
        assert second.append(b'{"message":"x"}').status == 200


def test_connection_without_a_request_gets_the_header_timeout():
    with (
        _server_with(headers_s=0.1) as server,
        server.connect() as active,
        server.connect() as silent,
    ):
        assert active.request("GET", "/logs").status == 200
        assert silent.is_closed()
        assert active.request("GET", "/logs").status == 200


def test_stalled_client_is_disconnected_within_15_seconds_by_default():
    """With the default settings, a missed deadline is detected at most two sweeps late."""
    timeouts = ClientTimeouts()
    for seconds in (timeouts.headers_s, timeouts.body_s, timeouts.unread_response_s):
        assert seconds + 2 * SWEEP_INTERVAL_S < 15


def test_a_refused_body_that_never_comes_closes_its_connection():
    with _server_with(body_s=0.1) as server, server.connect() as connection:
        connection.send(
            b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Length: 90000000\r\n"
            b"Content-Type: text/plain\r\n\r\n"
        )
        assert connection.read_response().status == 413
        assert connection.is_closed()


@each("count", [1, 2])
def test_waiting_append_has_no_deadline_even_with_a_pipelined_request(count):
    """The pipelined body has arrived, and is only waiting for its turn."""
    with _server_with(headers_s=0.02, body_s=0.02, idle_s=0.02) as server:
        server.node.reachable = 1
        with server.connect() as waiting:
            waiting.send(request_bytes("POST", "/logs", b'{"message":"x"}') * count)
            for _ in range(3):
                with server.connect() as idle:
                    assert idle.is_closed(), "idle connections time out"
            server.on_loop(server.node.release)
            server.on_loop(lambda: setattr(server.node, "reachable", 3))
            for _ in range(count):
                assert waiting.read_response().status == 200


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


@each(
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


@each(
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


def test_sweep_pauses_between_groups_of_connections(monkeypatch):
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
    with _server_with(headers_s=0.1) as server, ExitStack() as stack:
        idle = [stack.enter_context(server.connect()) for _ in range(7)]
        assert all(connection.is_closed() for connection in idle)
    assert len(swept_at) > 7
    assert min(later - sooner for sooner, later in pairwise(swept_at)) > 0.005


def test_a_stop_does_not_wait_for_a_sweep(monkeypatch):
    swept = threading.Event()
    monkeypatch.setattr(listener, "SWEEP_GROUP_SIZE", 1)
    monkeypatch.setattr(listener, "SWEEP_PAUSE_S", LONG_TIMEOUT_S)
    monkeypatch.setattr(HttpProtocol, "sweep", lambda _: swept.set())
    with _server_with() as server, server.connect():
        assert swept.wait(DEADLINE_S)
        server.stop()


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
