"""Response framing, and sending a response in a single write."""

import sys
import threading
from contextlib import contextmanager

import pytest

from replog.http.server.connection import ZERO_COPY_BYTES_MIN
from tests.http.server_pool import PooledServer
from tests.support.waiting import DEADLINE_S


@contextmanager
def _fixed_response(headers, body=b"body"):
    """Serve an application that returns this response to every request."""

    async def app(scope, receive, send):
        del scope, receive
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    with _serving(app) as connection:
        yield connection


@contextmanager
def _serving(app):
    with PooledServer() as server:
        server.state.app = app
        with server.connect() as connection:
            yield connection


def test_ordinary_response_is_complete_and_keeps_the_connection_open():
    with _fixed_response([(b"content-length", b"4"), (b"x", b"y")]) as connection:
        for _ in range(2):
            response = connection.request("GET", "/")
            assert (response.body, response.headers["x"]) == (b"body", "y")
            assert "date" in response.headers


def test_connection_close_header_closes_the_connection():
    with _fixed_response([(b"content-length", b"4"), (b"connection", b"close")]) as connection:
        assert connection.request("GET", "/").body == b"body"
        assert connection.is_closed()


def test_response_without_a_length_is_chunked():
    with _fixed_response([]) as connection:
        response = connection.request("GET", "/")
        assert response.headers["transfer-encoding"] == "chunked"
        assert response.body == b"body"


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_chunks_of_any_length_come_as_they_were_sent(method):
    sizes = (1, ZERO_COPY_BYTES_MIN - 1, ZERO_COPY_BYTES_MIN, 5 * ZERO_COPY_BYTES_MIN)
    bodies = [bytes([number]) * size for number, size in enumerate(sizes)]

    async def app(scope, receive, send):
        del scope, receive
        await send({"type": "http.response.start", "status": 200, "headers": []})
        for body in (*bodies, bodies[-1]):
            await send({"type": "http.response.body", "body": body, "more_body": True})
        await send({"type": "http.response.body", "body": bodies[-1]})

    with _serving(app) as connection:
        for _ in range(2):
            response = connection.request(method, "/")
            expected = b"".join((*bodies, bodies[-1], bodies[-1]))
            assert response.body == (expected if method == "GET" else b"")


def test_stalled_clients_share_unsent_chunks():
    body = bytes(16 * 1024 * 1024)
    references = []
    is_sent = threading.Event()

    async def app(scope, receive, send):
        del scope
        before = sys.getrefcount(body)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": body, "more_body": True})
        references.append(sys.getrefcount(body) - before)
        is_sent.set()
        await receive()
        await receive()

    with _serving(app) as connection:
        connection.send(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert is_sent.wait(DEADLINE_S)
    assert references == [1], "the transport holds the same bytes object, not a copy"


@pytest.mark.parametrize(
    "headers",
    [
        [(b"content-length", b"3")],
        [(b"content-length", b"5")],
        [(b"content-length", b"4"), (b"x", b"y\r\nz: injected")],
    ],
)
def test_response_with_a_wrong_head_never_arrives_complete(headers):
    with _fixed_response(headers) as connection:
        try:
            response = connection.request("GET", "/")
        except EOFError:
            return  # aborted
        assert response.status == 500
        assert "z" not in response.headers
