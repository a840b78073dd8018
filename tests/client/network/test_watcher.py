"""A request at a silent server ends early only if its watch reports the node lost."""

import asyncio
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from threading import Event, current_thread
from unittest.mock import AsyncMock, Mock

import httpx2
import pytest
import uvloop

from replog import AsyncClient, Client
from replog.client.network.watcher import Watcher
from replog.client.wire import HEALTH_REQUEST, NodeRequest, Request, Watch
from tests.client.fake_cluster import FakeCluster
from tests.client.fake_server import served
from tests.client.program import run
from tests.support.waiting import DEADLINE_S, within_deadline

ALL_CLIENTS = pytest.mark.parametrize(
    ("kind", "new_loop"),
    [(Client, None), (AsyncClient, None), (AsyncClient, uvloop.new_event_loop)],
)


def fetch_from_hung_server(kind, new_loop, *, scheme="http", request=HEALTH_REQUEST, start=b""):
    """Return the failure and the server's socket. The server hangs after it has sent `start`."""
    has_hung = Event()
    verdicts = [True, False, False]

    async def is_lost():
        return has_hung.is_set() and verdicts.pop()

    async def fetch(url):
        connections = kind(url, connect_timeout=DEADLINE_S).connections
        try:
            return await connections.fetch(
                NodeRequest(url, request, DEADLINE_S, watch=Watch(is_lost, 0))
            )
        finally:
            await connections.close()

    def hang(server):
        server.settimeout(DEADLINE_S)
        connection, _ = server.accept()
        connection.recv(1)
        connection.sendall(start)
        has_hung.set()
        return connection

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        ThreadPoolExecutor(1) as threads,
        asyncio.Runner(loop_factory=new_loop) as runner,
    ):
        accepted = threads.submit(hang, server)
        failure = runner.run(fetch(f"{scheme}://127.0.0.1:{server.getsockname()[1]}"))
    assert verdicts == []
    return failure, accepted.result()


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr("replog.client.network.watcher.RECHECK_S", 0.01)


@ALL_CLIENTS
@pytest.mark.parametrize(
    ("hang", "may_have_arrived"),
    [
        pytest.param({"scheme": "https"}, False, id="handshake"),
        pytest.param({}, True, id="head"),
        pytest.param({"start": b"HTTP/1.1 200 OK\r\n\r\npart"}, True, id="body"),
    ],
)
def test_request_times_out_once_its_node_is_lost(kind, new_loop, hang, may_have_arrived):
    failure, connection = fetch_from_hung_server(kind, new_loop, **hang)
    connection.close()
    assert "timed out" in failure.reason
    assert failure.may_have_arrived is may_have_arrived


@ALL_CLIENTS
def test_rest_of_an_abandoned_request_is_never_delivered(kind, new_loop):
    request = Request("POST", "/logs", body=bytes(16_000_000))
    _, connection = fetch_from_hung_server(kind, new_loop, request=request)
    with connection, connection.makefile("rb") as rest, pytest.raises(ConnectionResetError):
        rest.read()


@pytest.fixture
def timers(monkeypatch):
    """The callbacks of the timers that were started. The test runs them."""
    callbacks = []
    monkeypatch.setattr(
        "replog.client.network.watcher.start_timer",
        lambda _, callback, **__: callbacks.append(callback),
    )
    return callbacks


def lost_after(after_s):
    return Watch(AsyncMock(return_value=True), after_s)


def test_requests_share_one_timer_that_ends_with_them(timers):
    watcher = Watcher(None)
    watch = lost_after(3600)
    with watcher.watching(AsyncMock(), watch), watcher.watching(AsyncMock(), watch):
        timers.pop()()
        assert len(timers) == 1
    timers.pop()()
    assert timers == []
    watch.is_lost.assert_not_called()


def test_connection_is_kept_if_its_response_arrives_during_the_check(timers):
    connection = AsyncMock()

    async def is_lost():
        waiting.__exit__(None, None, None)
        return True

    waiting = Watcher(None).watching(connection, Watch(is_lost, 0))
    waiting.__enter__()
    timers.pop()()
    timers.pop()()
    assert timers == []
    connection.aclose.assert_not_called()


def test_forked_child_leaves_the_connections_of_its_parent_alone(timers, monkeypatch):
    connection = AsyncMock()
    with Watcher(None).watching(connection, lost_after(0)):
        timers.pop()()
        monkeypatch.setattr("replog.client.network.watcher.os", Mock(getpid=lambda: -1))
        timers.pop()()
    connection.aclose.assert_not_called()
    assert timers == []


def test_failed_check_is_repeated(timers):
    watch = Watch(AsyncMock(side_effect=[AssertionError("not mocked"), True]), 0)

    def wait():
        with Watcher(None).watching(AsyncMock(), watch):
            for _ in range(3):
                timers.pop()()

    with pytest.raises(httpx2.ReadTimeout):
        wait()


def test_timer_that_could_not_start_is_started_by_the_next_request(monkeypatch):
    start_timer = Mock(side_effect=[KeyboardInterrupt, RuntimeError("no thread"), None])
    monkeypatch.setattr("replog.client.network.watcher.start_timer", start_timer)
    watcher = Watcher(None)
    with pytest.raises(KeyboardInterrupt), watcher.watching(AsyncMock(), lost_after(0)):
        pass
    for _ in range(3):
        with watcher.watching(AsyncMock(), lost_after(0)):
            pass
    assert start_timer.call_count == 3


def test_check_that_logs_leaves_no_thread_that_cannot_be_joined():
    threads = SimpleQueue()

    async def is_lost():
        threads.put(current_thread())  # Each log record makes this call.
        return False

    with Watcher(None).watching(AsyncMock(), Watch(is_lost, 0)):
        thread = threads.get(timeout=DEADLINE_S)
    thread.join(DEADLINE_S)
    assert not thread.is_alive()


async def test_closing_ends_a_running_check():
    is_checking = asyncio.Event()

    async def is_lost():
        is_checking.set()
        await asyncio.Event().wait()

    tasks = asyncio.all_tasks()
    watcher = Watcher(asyncio.get_running_loop())
    with watcher.watching(AsyncMock(), Watch(is_lost, 0)):
        await within_deadline(is_checking.wait())
    await watcher.aclose()
    assert asyncio.all_tasks() <= tasks


FORK_AFTER_A_REQUEST = """
import os, sys, warnings
from replog import Client
from replog.client.network import watcher
start_timer = watcher.start_timer
watcher.start_timer = lambda _, *rest, **options: start_timer(3600, *rest, **options)
warnings.simplefilter("always")
client = Client(sys.argv[1])
for _ in range(2):
    client.append("x")
    before = len(os.listdir("/proc/self/task"))
    if os.fork() == 0:
        os._exit(0)
    print(before, len(os.listdir("/proc/self/task")))
    os.wait()
client.close()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux (it counts threads in /proc)")
def test_idle_thread_ends_before_a_fork_so_that_python_does_not_warn():
    with served(FakeCluster()) as url:
        assert run(FORK_AFTER_A_REQUEST, url) == "2 1\n2 1\n"
