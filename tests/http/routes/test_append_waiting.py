"""Pending appends: disconnects, limits and shutdown."""

import asyncio
import json
from contextlib import ExitStack

from replog.core.effects import RefusalReason, Refused
from replog.core.types import EntryId
from replog.http.auth import Access
from replog.http.forwarding import Forwarder
from replog.http.limits import Limits
from replog.http.peer_client import PeerClient
from replog.http.routes.append import AppendRoute
from replog.storage.format import entry_line
from tests.http.each import each
from tests.http.fake_node import FakeNode
from tests.http.raw import request_bytes
from tests.http.served import Served
from tests.support.waiting import wait_until

WAITING = request_bytes("POST", "/logs", b'{"message":"waits","w":3}')


def _waiting(served, count):
    """Return `count` connections, each with an append that waits."""
    served.node.reachable = 2
    before = served.node.waiting
    connections = [served.connect() for _ in range(count)]
    for connection in connections:
        connection.send(WAITING)
    wait_until(lambda: served.node.waiting == before + count, "all wait")
    return connections


def test_disconnect_keeps_the_entry_and_releases_the_append(master):
    connections = _waiting(master, 20)
    for connection in connections:
        connection.socket.close()
    wait_until(lambda: master.node.abandoned == 20, "every hang-up is noticed")
    wait_until(lambda: master.app.log_routes.appends.waiting.count == 0, "none is counted")
    assert master.app.log_routes.appends.bytes_in_flight == 0
    assert len(json.loads(master.request("GET", "/logs").body)) == 20


def test_disconnect_releases_pipelined_appends(master):
    [connection] = _waiting(master, 1)
    connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
    connection.socket.close()
    wait_until(lambda: master.node.abandoned == 1, "the hang-up is noticed")


def test_disconnect_releases_a_waiting_read(secondary):
    secondary.node.holds_reads = True
    with secondary.connect() as connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        wait_until(lambda: secondary.node.waiting == 1, "the read waits")
    wait_until(lambda: secondary.node.abandoned == 1, "the hang-up is noticed")


def test_waiting_read_gets_a_response_on_shutdown(secondary):
    secondary.node.holds_reads = True
    with secondary.connect() as connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        wait_until(lambda: secondary.node.waiting == 1, "the read waits")
        secondary.stop()
        assert connection.answer().body == b"[]"


def test_pipelined_requests_are_answered_in_order(master):
    [connection] = _waiting(master, 1)
    with connection:
        connection.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        connection.send(request_bytes("POST", "/logs", b'{"message":"second","w":1}'))
        master.on_loop(master.node.release)
        assert json.loads(connection.answer().body)["log"]["id"] == 1
        assert json.loads(connection.answer().body) == [{"id": 1, "message": "waits"}]
        assert json.loads(connection.answer().body)["log"]["id"] == 2


@each("is_direct", [False, True])
def test_garbage_after_a_waiting_append_is_refused_after_its_response(master, *, is_direct):
    with master.waiting_append(is_direct=is_direct) as connection:
        connection.send(b"garbage\r\n\r\n")
        master.on_loop(master.node.release)
        assert connection.answer().status == 200
        assert connection.answer().status == 400
        assert connection.is_closed()


def test_more_waiting_appends_than_the_limit_are_refused_before_they_are_stored():
    """Each write concern has its own limit, so an unreachable node does not block lower ones."""
    with Served(limits=Limits(waiting_appends_max=3)) as served:
        waiting = _waiting(served, 3)
        with served.connect() as connection:
            answer = connection.append(b'{"message":"one too many"}')
            assert answer.status == 503
            assert answer.headers["retry-after"] == "1"
            problem = answer.problem()
            assert (problem["type"], problem["retryable"]) == ("/problems/overloaded", True)
            assert len(served.node.lines) == 3
            for copies in (1, 2):
                assert connection.append(b'{"message":"x","w":%d}' % copies).status == 200
            waiting.pop().socket.close()
            wait_until(lambda: served.node.abandoned == 1, "the hang-up is noticed")
            served.node.reachable = 3
            assert connection.append(b'{"message":"room again"}').status == 200
        for connection in waiting:
            connection.socket.close()


def test_endless_uploads_do_not_block_complete_requests():
    limits = Limits(message_bytes_max=1000, request_bytes_max=210_000)
    with Served(limits=limits) as served, served.connect() as honest, ExitStack() as stack:
        appends = served.app.log_routes.appends
        half = request_bytes("POST", "/logs", b'{"message":"x"}' + b" " * 55_000)[:-15_000]
        first = stack.enter_context(served.connect())
        first.send(half)
        wait_until(lambda: appends.bytes_in_flight > 30_000, "it is counted")
        second = stack.enter_context(served.connect())
        second.send(half)
        wait_until(lambda: appends.bytes_in_flight > 65_000, "it is counted")
        late = stack.enter_context(served.connect())
        late.send(half)
        assert late.answer().problem()["type"] == "/problems/overloaded"
        assert honest.append(b'{"message":"here"}' + b" " * 20_000).status == 200
        second.send(b" " * 15_000)
        assert second.answer().status == 200, "who goes on is served"
        stack.close()
        wait_until(lambda: appends.bytes_in_flight == 0, "all is given back")
        with served.connect() as large:
            large.send(half)
            large.send(b" " * 15_000)
            assert large.answer().status == 200


@each("is_chunked", [False, True])
def test_more_request_bytes_than_the_limit_are_refused_before_they_are_stored(*, is_chunked):
    limits = Limits(message_bytes_max=1000, request_bytes_max=71_600)
    assert limits.body_bytes_max <= 71_600
    with Served(limits=limits) as served, served.connect() as holder, served.connect() as other:
        padding = b" " * 60_000
        served.node.reachable = 2
        holder.send(request_bytes("POST", "/logs", b'{"message":"x","w":3}' + padding))
        wait_until(lambda: served.node.waiting == 1, "it waits")
        body = b'{"message":"y","w":3}' + padding
        if is_chunked:
            other.send(b"POST /logs HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            held = served.app.log_routes.appends.bytes_in_flight
            other.send(b"1388\r\n%b\r\n" % body[:5000])
            wait_until(
                lambda: served.app.log_routes.appends.bytes_in_flight == held + 5000,
                "the first bytes are counted",
            )
            other.send(b"%x\r\n%b\r\n0\r\n\r\n" % (len(body) - 5000, body[5000:]))
        else:
            other.send(request_bytes("POST", "/logs", body))
        answer = other.answer()
        assert (answer.status, answer.headers["retry-after"]) == (503, "1")
        assert answer.problem()["type"] == "/problems/overloaded"
        assert len(served.node.lines) == 1
        assert other.append(body.replace(b"3", b"1")).status == 200, "it waits for nobody"
        served.on_loop(served.node.release)
        assert holder.answer().status == 200
        assert other.append(body).status == 200


@each("is_refused", [False, True])
async def test_unread_response_does_not_count_as_bytes_in_flight(*, is_refused):
    """Otherwise one client that does not read could get all other appends rejected."""

    node = FakeNode()
    if is_refused:
        node.refusal = Refused(RefusalReason.STOPPING, "The node stops.")
    appends = AppendRoute(node, Limits(), None, Forwarder(node, PeerClient(), Limits()), Access())
    is_sending = asyncio.Event()

    async def receive():
        return {"type": "http.request", "body": b'{"message":"x"}', "more_body": False}

    async def send(message):
        del message
        is_sending.set()
        await asyncio.Event().wait()

    scope = {"type": "http", "headers": [], "query_string": b""}
    answering = asyncio.ensure_future(appends.append(scope, receive, send))
    await is_sending.wait()
    assert (appends.bytes_in_flight, appends.waiting.count) == (0, 0)
    answering.cancel()


def test_shutdown_returns_202_to_waiting_appends_and_aborts_streams(caplog):
    with Served() as served:
        waiting = _waiting(served, 20)
        stalled = served.connect(receive_buffer=65536)
        served.node.lines += [entry_line(EntryId(21), b'"%b"' % (b"x" * 6_000_000))] * 3
        served.node.chunk_entries = 21
        stalled.send(b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n")
        idle = served.connect()
        idle.request("GET", "/livez")
        wait_until(lambda: served.node.chunks_read == 2, "the stream stands")
        served.stop()
        for connection in waiting:
            answer = connection.answer()
            assert (answer.status, answer.headers["connection"]) == (202, "close")
            assert json.loads(answer.body)["status"] == "pending"
            connection.socket.close()
        assert not stalled.read_to_end().endswith(b"]\r\n0\r\n\r\n")
        stalled.socket.close()
        assert idle.is_closed()
        idle.socket.close()
    assert not any(record.exc_info for record in caplog.records)


def test_idle_server_stops_without_waiting_for_the_grace_period():
    """The grace period is an hour, so the test passes only if the server stops early."""
    with Served(grace_s=3600.0) as served, served.connect() as connection:
        connection.request("GET", "/logs")
        waiting = _waiting(served, 5)
        served.stop()
        for other in waiting:
            assert other.answer().status == 202
            other.socket.close()
