"""Clients that do not read their responses are disconnected, and their buffers are freed."""

import gc
import json
import socket
import sys
import tracemalloc
import weakref
from contextlib import ExitStack
from functools import partial

import pytest

from replog.core.types import EntryId
from replog.http.limits import ClientTimeouts
from replog.http.server.connection import BUDGET_EXEMPT_BYTES
from replog.storage.format.lines import encode_message, entry_line
from tests.http.raw import request_bytes
from tests.http.server_pool import TIMEOUTS, PooledServer
from tests.support.subscribers import Stream, open_stream
from tests.support.waiting import wait_until

READ = request_bytes("GET", "/logs")
LINK = {"Connection": "Upgrade", "Upgrade": "replog-link/1"}
MIB = 1024 * 1024
SIZE = 6_000_000

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's TCP options")


def _fill(server):
    """Fill the log so that a read from memory far exceeds the socket buffers."""
    server.node.in_memory_entries = 1
    server.node.lines = [entry_line(EntryId(1), encode_message("x" * SIZE))]


def _expire_unread_response(server):
    """Wait until a response is stuck, and advance the clock until its connection is dropped."""
    connections = server.state.connections
    wait_until(
        lambda: server.on_loop(lambda: any(not one.is_drained for one in connections)),
        "the response waits for the client",
    )
    server.clock.advance(TIMEOUTS.unread_response_s)
    assert connections, "no shorter timeout applies"

    def is_dropped():  # The timeout restarts for as long as the kernel accepts more data.
        server.clock.advance_past(TIMEOUTS.unread_response_s)
        return not connections

    wait_until(is_dropped, "the server drops the connection")


@pytest.mark.parametrize(
    "pipelined", [b"", READ, request_bytes("POST", "/logs", b'{"message":"x"}')]
)
def test_unread_response_closes_the_connection_before_any_pipelined_request(master, pipelined):
    with master.connect(receive_buffer=65536) as connection:
        _fill(master)
        connection.send(READ + pipelined)
        _expire_unread_response(master)
        assert len(connection.read_to_end()) < SIZE
        assert len(master.node.lines) == 1


@pytest.mark.parametrize("target", ["/logs", "/logs/1", "/logs/stream?from=1"])
def test_unread_stream_is_aborted_and_frees_its_slot(master, target):
    with master.connect(receive_buffer=65536) as connection:
        _fill(master)
        master.node.in_memory_entries = 0
        master.on_loop(lambda: master.node.commit_watcher.make_visible(EntryId(1)))
        connection.send(request_bytes("GET", target))
        _expire_unread_response(master)
        routes = master.app.log_routes
        wait_until(lambda: master.node.open_reads == 0, "the read is released")
        wait_until(lambda: routes.streams.subscribers.count == 0, "the subscriber is released")
        assert len(connection.read_to_end()) < SIZE


def test_subscriber_that_keeps_up_is_not_treated_as_stalled(master):
    with master.connect(receive_buffer=65536) as connection:
        connection.send(request_bytes("GET", "/logs/stream?from=1"))
        assert connection.read_response(is_endless=True).status == 200
        for number in range(1, 4):
            master.node.lines.append(entry_line(EntryId(number), encode_message("same")))
            master.on_loop(partial(master.node.commit_watcher.make_visible, EntryId(number)))
            assert b"same" in connection.read_chunk()
            master.clock.advance_past(TIMEOUTS.unread_response_s)


@needs_linux
@pytest.mark.parametrize("headers", [{}, {"Connection": "close"}])
def test_slow_reader_gets_the_complete_response(master, headers):
    """For longer than the timeouts, the server sees the connection as idle or closing."""
    with master.connect(receive_buffer=65536) as connection:
        _fill(master)
        connection.send(request_bytes("GET", "/logs", None, headers))
        for _ in range(SIZE // MIB):
            connection._read_exactly(MIB)  # more than the socket buffers hold
            master.clock.advance(TIMEOUTS.unread_response_s)
        assert connection._read_until(b"]").endswith(b'x"}]')


@needs_linux
def test_client_stalled_only_in_the_kernel_buffers_is_disconnected():
    """The responses fit in the socket buffers, so a sweep cannot see that they are unread."""
    with (
        PooledServer(timeouts=ClientTimeouts(unread_response_s=0.3)) as server,
        server.connect(receive_buffer=4096) as client,
    ):
        server.node.lines = [entry_line(EntryId(1), encode_message("x" * 20_000))]
        client.send(READ * 3)
        server.wait_until_received(client)
        wait_until(lambda: not server.state.connections, "the kernel drops the connection")


@needs_linux
def test_replication_connection_has_no_unread_timeout(master):
    with master.connect() as link:
        link.send(request_bytes("GET", "/replication", None, LINK))
        wait_until(lambda: master.node.links == 1, "the replication connection is established")
        [transport] = master.node.transports
        accepted = transport.get_extra_info("socket")
        timeout = master.on_loop(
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


def test_response_that_exceeds_the_whole_budget_is_still_delivered(master, budget):
    """The response to an append repeats the message, which escaping can make six times as long."""
    budget.limit = MIB
    with master.connect(receive_buffer=65536) as connection:
        connection.send(
            request_bytes("POST", "/logs", b"\x01" * MIB, {"Content-Type": "text/plain"})
        )
        assert len(connection.read_response().body) > 6 * MIB


@pytest.fixture
def large():
    """A server with an 8 MB log, which exceeds the socket buffers."""
    message = encode_message("x" * 50_000)
    with PooledServer() as server:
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
        large.wait_until_received(*stalled)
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


@pytest.mark.parametrize("topic", ["", "&topic=orders"], ids=["whole log", "topic"])
def test_stalled_subscribers_hold_only_the_chunks_that_the_budget_counts(large, request, topic):
    budget = large.state.shared_body_budget
    budget.limit = 512 * MIB
    large.node.topic_index.by_id = dict.fromkeys(range(1, 161), "orders")
    large.on_loop(lambda: large.node.commit_watcher.make_visible(EntryId(160)))
    tracemalloc.start()
    request.addfinalizer(tracemalloc.stop)
    with ExitStack() as stack:
        for first in range(1, 41):
            connection = stack.enter_context(large.connect(receive_buffer=4096))
            connection.send(request_bytes("GET", f"/logs/stream?from={first}{topic}"))
        wait_until(lambda: len(budget._by_connection) == 40, "all subscribers are stalled")
        held_bytes, _ = large.on_loop(tracemalloc.get_traced_memory)
        # The caches of recent reads hold some more chunks.
        assert held_bytes < 1.6 * budget.size


@pytest.mark.slow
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
