"""Clients that do not read their responses are disconnected, and their buffers are freed."""

import gc
import json
import socket
import sys
import threading
import weakref
from contextlib import ExitStack
from functools import partial

import pytest

from replog.core.types import EntryId
from replog.http.limits import ClientTimeouts
from replog.http.server.connection import BUDGET_EXEMPT_BYTES, HttpProtocol
from replog.storage.format import encode_message, entry_line
from tests.http.each import each
from tests.http.raw import request_bytes
from tests.http.server_pool import PooledServer
from tests.support.subscribers import Stream, open_stream
from tests.support.waiting import DEADLINE_S, wait_until

READ = request_bytes("GET", "/logs")
LINK = {"Connection": "Upgrade", "Upgrade": "replog-link/1"}
LONG_TIMEOUT_S = 3600.0
SIZE = 6_000_000


@pytest.fixture
def connection_lost(monkeypatch):
    """An event that is set when the server drops a connection, even if the client cannot tell."""
    connection_lost = threading.Event()
    original = HttpProtocol.connection_lost

    def record_loss(self, exc):
        original(self, exc)
        connection_lost.set()

    monkeypatch.setattr(HttpProtocol, "connection_lost", record_loss)
    return connection_lost


needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP_USER_TIMEOUT")


def _server_with(*, unread_response_s, idle_s=LONG_TIMEOUT_S):
    return PooledServer(
        timeouts=ClientTimeouts(
            headers_s=LONG_TIMEOUT_S,
            body_s=LONG_TIMEOUT_S,
            idle_s=idle_s,
            unread_response_s=unread_response_s,
        ),
        sweep_interval_s=0.02,
    )


def _fill(server):
    """Fill the log so that a read from memory far exceeds the socket buffers."""
    server.node.in_memory_entries = 1
    server.node.lines = [entry_line(EntryId(1), encode_message("x" * SIZE))]


def test_unread_responses_close_a_pipelined_connection(connection_lost):
    with (
        _server_with(unread_response_s=0.1) as server,
        server.connect(receive_buffer=65536) as connection,
    ):
        _fill(server)
        connection.send(READ * 3)
        assert connection_lost.wait(DEADLINE_S)
        assert len(connection.read_to_end()) < SIZE


def test_append_after_an_unread_response_is_not_stored(connection_lost):
    with (
        _server_with(unread_response_s=0.1) as server,
        server.connect(receive_buffer=65536) as connection,
    ):
        _fill(server)
        connection.send(READ + request_bytes("POST", "/logs", b'{"message":"x"}'))
        assert connection_lost.wait(DEADLINE_S)
        assert len(server.node.lines) == 1


def test_idle_connection_with_an_unread_response_is_closed(connection_lost):
    with (
        _server_with(unread_response_s=0.1, idle_s=0.1) as server,
        server.connect(receive_buffer=65536) as connection,
    ):
        _fill(server)
        connection.send(READ)
        assert connection_lost.wait(DEADLINE_S)
        assert len(connection.read_to_end()) < SIZE


@pytest.mark.parametrize("target", ["/logs", "/logs/1", "/logs/stream?from=1"])
def test_unread_stream_is_aborted_and_frees_its_slot(connection_lost, target):
    with (
        _server_with(unread_response_s=0.1) as server,
        server.connect(receive_buffer=65536) as connection,
    ):
        _fill(server)
        server.node.in_memory_entries = 0
        server.on_loop(lambda: server.node.commit_watcher.make_visible(EntryId(1)))
        connection.send(request_bytes("GET", target))
        assert connection_lost.wait(DEADLINE_S)
        routes = server.app.log_routes
        wait_until(lambda: server.node.open_reads == 0, "the read is released")
        wait_until(lambda: routes.streams.subscribers.count == 0, "the subscriber is released")
        assert len(connection.read_to_end()) < SIZE


def test_subscriber_with_a_constant_backlog_is_not_treated_as_stalled():
    with (
        _server_with(unread_response_s=0.1) as server,
        server.connect(receive_buffer=65536) as connection,
    ):
        connection.send(request_bytes("GET", "/logs/stream?from=1"))
        assert connection.read_response(is_endless=True).status == 200
        for number in range(1, 200):
            server.node.lines.append(entry_line(EntryId(number), encode_message("same")))
            server.on_loop(partial(server.node.commit_watcher.make_visible, EntryId(number)))
            assert b"same" in connection._read_chunk()


@each("headers", [{}, {"Connection": "close"}])
def test_slow_reader_gets_the_complete_response(headers):
    """For longer than the timeouts, the server sees the connection as idle or closing."""
    with (
        _server_with(unread_response_s=0.6, idle_s=0.1) as server,
        server.connect(receive_buffer=65536) as connection,
    ):
        _fill(server)
        connection.send(request_bytes("GET", "/logs", None, headers))
        received = 0
        pause = threading.Event()
        while data := connection.socket.recv(1 << 18):
            received += len(data)
            pause.wait(0.02)
        assert received > SIZE


@needs_linux
def test_client_stalled_only_in_the_kernel_buffers_is_disconnected(connection_lost):
    """The responses fit in the socket buffers, so a sweep cannot see that they are unread."""
    timeouts = ClientTimeouts(unread_response_s=0.3)
    with (
        PooledServer(timeouts=timeouts, sweep_interval_s=LONG_TIMEOUT_S) as server,
        server.connect(receive_buffer=4096) as client,
    ):
        server.node.lines = [entry_line(EntryId(1), encode_message("x" * 20_000))]
        client.send(READ * 3)
        assert connection_lost.wait(DEADLINE_S)


@needs_linux
def test_replication_connection_has_no_unread_timeout():
    with _server_with(unread_response_s=0.1) as server, server.connect() as link:
        link.send(request_bytes("GET", "/replication", None, LINK))
        wait_until(lambda: server.node.links == 1, "the replication connection is established")
        [transport] = server.node.transports
        accepted = transport.get_extra_info("socket")
        timeout = server.on_loop(
            lambda: accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        )
        assert timeout == 0


# --- the buffer budget --------------------------------------------------------------------------


LONG_READ = request_bytes("GET", "/logs", None, {"X": "x" * BUDGET_EXEMPT_BYTES})


@pytest.fixture
def budget(master):
    """The buffer budget of `master`, which must be empty after its connections have closed."""
    budget = master.state.buffer_budget
    yield budget
    wait_until(lambda: budget.size == 0, "all buffered bytes are released")


@pytest.mark.parametrize("request_", [LONG_READ, READ * 1000], ids=["head", "requests"])
def test_full_buffer_budget_evicts_the_longest_stalled_connection(master, budget, request_):
    master.node.holds_reads = True
    with master.connect() as first, master.connect() as second:
        first.send(request_)
        wait_until(lambda: budget.size > 0, "the buffered bytes are counted")
        budget.limit = budget.size + 10
        second.send(request_)
        assert first.is_closed()
        assert master.request("GET", "/livez").status == 200
        assert budget.size > 0, "the second connection stays open"
        master.on_loop(master.node.release)
        assert second.read_response().body == b"[]"


def test_response_counts_against_the_budget_until_read_or_disconnected(master, budget):
    with master.connect() as connection:
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * 1024)
        assert connection.append(b'{"message":"%b"}' % (b"x" * 200_000)).status == 200
        read = request_bytes("GET", "/logs/1")
        for _ in range(2):
            connection.send(read * 20)
            wait_until(lambda: budget.size > 0, "unread responses are counted")
            for _ in range(20):
                assert connection.read_response().status == 200
            wait_until(lambda: budget.size == 0, "the client has read all responses")
        connection.send(read * 20)
        wait_until(lambda: budget.size > 0, "unread responses are counted")


# --- large responses ----------------------------------------------------------------------------


MIB = 1024 * 1024


@pytest.fixture
def large():
    """An 8 MB log, which exceeds the socket buffers, on a server with a long read timeout."""
    message = encode_message("x" * 50_000)
    with PooledServer(timeouts=ClientTimeouts(unread_response_s=3600)) as server:
        server.node.lines = [entry_line(EntryId(entry_id), message) for entry_id in range(1, 161)]
        server.node.chunk_entries = 20
        server.state.buffer_budget.limit = 3 * MIB
        yield server


def test_large_reads_evict_the_longest_stalled_client(large):
    """Each client holds a chunk of 1 MB."""
    with ExitStack() as stack:
        stalled = [stack.enter_context(large.connect(receive_buffer=65536)) for _ in range(6)]
        for connection in stalled:
            connection.send(request_bytes("GET", "/logs"))
        wait_until(lambda: large.node.open_reads in (2, 3), "the stalled readers are disconnected")
        assert len(json.loads(large.request("GET", "/logs").body)) == 160
        for connection in stalled[:3]:
            with pytest.raises((EOFError, ConnectionResetError)):
                connection.read_response()
        assert len(json.loads(stalled[-1].read_response().body)) == 160


def test_shared_stream_chunks_do_not_count_against_the_budget(large):
    large.on_loop(lambda: large.node.commit_watcher.make_visible(EntryId(160)))
    with ExitStack() as stack:
        stalled = [
            stack.enter_context(
                open_stream(lambda: Stream(large.port, "?from=1", receive_buffer=4096))
            )
            for _ in range(30)
        ]
        with Stream(large.port, "?from=1") as other:
            assert other.ids(160) == list(range(1, 161))
        assert stalled[0].ids(160) == list(range(1, 161))


@pytest.mark.parametrize("has_cursor", [False, True])
def test_stalled_subscribers_at_one_position_hold_one_chunk_and_read_no_other(large, has_cursor):
    budget, subscribers = large.state.shared_body_budget, large.app.log_routes.streams.subscribers
    large.on_loop(lambda: large.node.commit_watcher.make_visible(EntryId(160)))
    query = f"?from=1-{large.node.log_id[:8]}" if has_cursor else "?from=1"
    with ExitStack() as stack:
        for _ in range(3):
            connection = stack.enter_context(large.connect(receive_buffer=4096))
            connection.send(request_bytes("GET", f"/logs/stream{query}"))
        wait_until(lambda: len(budget._by_connection) == 3, "all three are stalled")
        assert large.request("GET", "/livez").status == 200
        assert 0 < budget.size < MIB
        assert [first for _, first, _ in large.on_loop(lambda: [*subscribers._cached_reads])] == [1]
    wait_until(lambda: budget.size == 0, "the chunk is released")


def test_stalled_subscribers_with_different_chunks_are_closed_oldest_first(large):
    budget = large.state.shared_body_budget
    budget.limit = 2 * MIB
    large.on_loop(lambda: large.node.commit_watcher.make_visible(EntryId(160)))
    with ExitStack() as stack:
        streams = []
        for first in (1, 21, 41):
            streams.append(
                stack.enter_context(Stream(large.port, f"?from={first}", receive_buffer=4096))
            )
            if first < 41:
                wait_until(lambda: len(budget._by_connection) == len(streams), "it is stalled")
        wait_until(lambda: large.app.log_routes.streams.subscribers.count == 2, "one is closed")
        assert budget.size <= budget.limit
        assert streams[1].ids(140) == list(range(21, 161))
        assert streams[2].ids(120) == list(range(41, 161))
        received = streams[0].ids_to_the_end()
        with Stream(large.port, headers={"Last-Event-ID": str(len(received))}) as resumed:
            assert received + resumed.ids(160 - len(received)) == list(range(1, 161))


def test_disconnect_frees_a_stalled_response_without_a_garbage_collection(large, request):
    large.on_loop(lambda: large.node.commit_watcher.make_visible(EntryId(160)))
    gc.disable()
    request.addfinalizer(gc.enable)
    with large.connect(receive_buffer=4096) as connection:
        connection.send(request_bytes("GET", "/logs/stream?from=1"))
        wait_until(lambda: large.state.shared_body_budget.size > 0, "the client is stalled")
        [task] = large.on_loop(lambda: [*map(weakref.ref, large.state.tasks)])
    wait_until(lambda: task() is None, "the task and its chunk are freed")
