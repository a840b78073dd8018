"""Pending appends: disconnects, limits and shutdown."""

import asyncio
import json
from contextlib import ExitStack

import pytest

from replog.core.effects import RefusalReason, Refused
from replog.core.types import EntryId
from replog.http.auth import Access
from replog.http.limits import Limits
from replog.http.peers.forwarding import Forwarder
from replog.http.peers.peer_client import PeerClient
from replog.http.routes.append.route import AppendRoute
from replog.storage.format.lines import entry_line
from tests.http.fake_node import FakeNode
from tests.http.raw import request_bytes
from tests.http.server_pool import PooledServer
from tests.support.waiting import wait_until

WAITING = request_bytes("POST", "/logs", b'{"message":"waits","w":3}')


def _start_waiting_appends(server, count):
    """Return `count` connections, each with an append that waits."""
    server.node.reachable = 2
    before = server.node.waiting
    connections = [server.connect() for _ in range(count)]
    for connection in connections:
        connection.send(WAITING)
    wait_until(lambda: server.node.waiting == before + count, "all requests wait")
    return connections


def test_disconnect_keeps_the_entry_and_releases_the_append(master):
    connections = _start_waiting_appends(master, 20)
    for connection in connections:
        connection.socket.close()
    wait_until(lambda: master.node.abandoned == 20, "the server notices every disconnect")
    wait_until(
        lambda: master.app.log_routes.appends.waiting.count == 0, "no append is counted as waiting"
    )
    assert master.bytes_in_flight == 0
    assert len(json.loads(master.request("GET", "/logs").body)) == 20


def test_disconnect_releases_pipelined_appends(master):
    [connection] = _start_waiting_appends(master, 1)
    connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
    connection.socket.close()
    wait_until(lambda: master.node.abandoned == 1, "the server notices the disconnect")


def test_disconnect_releases_a_waiting_read(secondary):
    secondary.node.holds_reads = True
    with secondary.connect() as connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        wait_until(lambda: secondary.node.waiting == 1, "the read waits")
    wait_until(lambda: secondary.node.abandoned == 1, "the server notices the disconnect")


def test_waiting_read_gets_a_response_on_shutdown(secondary):
    secondary.node.holds_reads = True
    with secondary.connect() as connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        wait_until(lambda: secondary.node.waiting == 1, "the read waits")
        secondary.stop()
        assert connection.read_response().body == b"[]"


def test_pipelined_requests_are_answered_in_order(master):
    [connection] = _start_waiting_appends(master, 1)
    with connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        connection.send(request_bytes("POST", "/logs", b'{"message":"second","w":1}'))
        master.on_loop(master.node.release)
        assert json.loads(connection.read_response().body)["log"]["id"] == 1
        assert json.loads(connection.read_response().body) == [{"id": 1, "message": "waits"}]
        assert json.loads(connection.read_response().body)["log"]["id"] == 2


@pytest.mark.parametrize("uses_fast_path", [False, True])
def test_garbage_after_a_waiting_append_is_refused_after_its_response(master, *, uses_fast_path):
    with master.waiting_append(uses_fast_path=uses_fast_path) as connection:
        connection.send(b"garbage\r\n\r\n")
        master.on_loop(master.node.release)
        assert connection.read_response().status == 200
        assert connection.read_response().status == 400
        assert connection.is_closed()


def test_more_waiting_appends_than_the_limit_are_refused_before_they_are_stored():
    """Each write concern has its own limit, so an unreachable node does not block lower ones."""
    with PooledServer(limits=Limits(waiting_appends_max=3)) as server:
        waiting = _start_waiting_appends(server, 3)
        with server.connect() as connection:
            response = connection.append(b'{"message":"one too many"}')
            assert response.status == 503
            assert response.headers["retry-after"] == "1"
            problem = response.problem()
            assert (problem["type"], problem["retryable"]) == ("/problems/overloaded", True)
            assert len(server.node.lines) == 3
            for w in (1, 2):
                assert connection.append(b'{"message":"x","w":%d}' % w).status == 200
            waiting.pop().socket.close()
            wait_until(lambda: server.node.abandoned == 1, "the server notices the disconnect")
            server.node.reachable = 3
            assert connection.append(b'{"message":"room again"}').status == 200
        for connection in waiting:
            connection.socket.close()


def test_endless_uploads_do_not_block_complete_requests():
    limits = Limits(message_bytes_max=1000, request_bytes_max=210_000)
    with PooledServer(limits=limits) as server, server.connect() as honest, ExitStack() as stack:
        half = request_bytes("POST", "/logs", b'{"message":"x"}' + b" " * 55_000)[:-15_000]
        first = stack.enter_context(server.connect())
        first.send(half)
        wait_until(lambda: server.bytes_in_flight > 30_000, "the buffered bytes are counted")
        second = stack.enter_context(server.connect())
        second.send(half)
        wait_until(lambda: server.bytes_in_flight > 65_000, "the buffered bytes are counted")
        late = stack.enter_context(server.connect())
        late.send(half)
        assert late.read_response().problem()["type"] == "/problems/overloaded"
        assert honest.append(b'{"message":"here"}' + b" " * 20_000).status == 200
        second.send(b" " * 15_000)
        assert second.read_response().status == 200, "an upload that completes is served"
        stack.close()
        wait_until(lambda: server.bytes_in_flight == 0, "all buffered bytes are released")
        with server.connect() as large:
            large.send(half)
            large.send(b" " * 15_000)
            assert large.read_response().status == 200


@pytest.mark.parametrize("is_chunked", [False, True])
def test_more_request_bytes_than_the_limit_are_refused_before_they_are_stored(*, is_chunked):
    limits = Limits(message_bytes_max=1000, request_bytes_max=71_600)
    assert limits.body_bytes_max <= 71_600
    with (
        PooledServer(limits=limits) as server,
        server.connect() as holder,
        server.connect() as other,
    ):
        padding = b" " * 60_000
        server.node.reachable = 2
        holder.send(request_bytes("POST", "/logs", b'{"message":"x","w":3}' + padding))
        wait_until(lambda: server.node.waiting == 1, "the append waits")
        body = b'{"message":"y","w":3}' + padding
        if is_chunked:
            other.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            held = server.bytes_in_flight
            other.send(b"1388\r\n%b\r\n" % body[:5000])
            wait_until(
                lambda: server.bytes_in_flight == held + 5000,
                "the first bytes are counted",
            )
            other.send(b"%x\r\n%b\r\n0\r\n\r\n" % (len(body) - 5000, body[5000:]))
        else:
            other.send(request_bytes("POST", "/logs", body))
        response = other.read_response()
        assert (response.status, response.headers["retry-after"]) == (503, "1")
        assert response.problem()["type"] == "/problems/overloaded"
        assert len(server.node.lines) == 1
        assert other.append(body.replace(b"3", b"1")).status == 200, (
            "an append with w=1 is not limited by waiting appends"
        )
        server.on_loop(server.node.release)
        assert holder.read_response().status == 200
        assert other.append(body).status == 200


@pytest.mark.parametrize("is_refused", [False, True])
async def test_unread_response_does_not_count_as_bytes_in_flight(*, is_refused):
    """Otherwise one client that does not read could get all other appends rejected."""

    node = FakeNode()
    if is_refused:
        node.refusal = Refused(RefusalReason.STOPPING, "The node stops.")
    appends = AppendRoute(node, Limits(), None, Forwarder(node, PeerClient()), Access())
    is_sending = asyncio.Event()

    async def receive():
        return {"type": "http.request", "body": b'{"message":"x"}', "more_body": False}

    async def send(message):
        del message
        is_sending.set()
        await asyncio.Event().wait()

    scope = {"type": "http", "headers": [], "query_string": b""}
    append_task = asyncio.ensure_future(appends.append(scope, receive, send))
    await is_sending.wait()
    assert (appends.body_budget.reserved_bytes, appends.waiting.size) == (0, 0)
    assert appends.waiting.count == 0
    append_task.cancel()


def test_shutdown_returns_202_to_waiting_appends_and_aborts_streams(caplog):
    with PooledServer() as server:
        waiting = _start_waiting_appends(server, 20)
        stalled = server.connect(receive_buffer=65536)
        server.node.lines += [entry_line(EntryId(21), b'"%b"' % (b"x" * 6_000_000))] * 3
        server.node.chunk_entries = 21
        stalled.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        idle = server.connect()
        idle.request("GET", "/livez")
        wait_until(lambda: server.node.chunks_read == 2, "the stream is stalled")
        server.stop()
        for connection in waiting:
            response = connection.read_response()
            assert (response.status, response.headers["connection"]) == (202, "close")
            assert json.loads(response.body)["status"] == "pending"
            connection.socket.close()
        assert not stalled.read_to_end().endswith(b"]\r\n0\r\n\r\n")
        stalled.socket.close()
        assert idle.is_closed()
        idle.socket.close()
    assert not any(record.exc_info for record in caplog.records)


def test_idle_server_stops_without_waiting_for_the_grace_period():
    """The grace period is an hour, so the test passes only if the server stops early."""
    with PooledServer(grace_s=3600.0) as server, server.connect() as connection:
        connection.request("GET", "/logs")
        waiting = _start_waiting_appends(server, 5)
        server.stop()
        for other in waiting:
            assert other.read_response().status == 202
            other.socket.close()
