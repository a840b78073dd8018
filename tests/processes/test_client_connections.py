"""The clients release their connections to a real node, with the garbage collector off."""

import asyncio
import gc
import os
import re
import socket
import stat
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import count

import anyio
import httpx2
import pytest

from replog import AsyncClient, Client, ClosedError
from replog.client.http_pools import IDLE_CONNECTIONS_MAX
from replog.credentials.tokens import add_token
from replog.testing import free_ports
from tests.project.source import ROOT
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, ProcessCluster, call, clean_environment, responds
from tests.support.waiting import DEADLINE_S, wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("connections")
    authority, tokens = Authority(directory / "tls"), str(directory / "tokens")
    authority.certify("IP:127.0.0.1")
    add_token(tokens, "nodes", "node")
    with ProcessCluster(
        directory,
        secondaries=0,
        master_options=["--tokens", tokens],
        token=add_token(tokens, "app", "admin"),
        authority=authority,
    ) as cluster:
        cluster.start_all()
        cluster.login = {"token": cluster.token, "ca": str(authority.file)}
        with Client(cluster.urls, **cluster.login) as client:
            client.append("first")
        yield cluster


@pytest.fixture(autouse=True)
def without_garbage_collector(monkeypatch):
    monkeypatch.setattr("replog.client.connections.UNUSED_STREAM_CHECK_S", 0.05)
    gc.disable()
    yield
    gc.enable()


def subscribers(cluster):
    metrics = cluster.request(MASTER, "GET", "/metrics").text
    return float(re.search(r"(?m)^replog_followers (.*)", metrics)[1])


def wait_for_subscribers(cluster, number):
    wait_until(lambda: subscribers(cluster) == number, f"the node has {number} subscribers")


def open_sockets():
    """Return the inodes of this process's sockets."""
    inodes = set()
    for name in os.listdir("/dev/fd"):
        with suppress(OSError):
            if stat.S_ISSOCK((status := os.fstat(int(name))).st_mode):
                inodes.add(status.st_ino)
    return inodes


async def wait_until_closed(before):
    await asyncio.to_thread(wait_until, lambda: open_sockets() <= before, "the sockets are closed")


# --- in a web service -----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def service(cluster):
    [port] = free_ports(1)
    settings = {f"REPLOG_{name.upper()}": value for name, value in cluster.login.items()}
    command = ["uvicorn", "tests.processes.web_service:app", "--no-access-log", "--port", str(port)]
    environment = clean_environment({"REPLOG_URL": cluster.urls[0], **settings})
    with subprocess.Popen([sys.executable, "-m", *command], cwd=ROOT, env=environment) as process:
        try:
            url = f"http://127.0.0.1:{port}"
            wait_until(lambda: responds(f"{url}/sockets"), "the service starts")
            yield url
        finally:
            process.kill()


def sockets_of(service):
    return call("GET", f"{service}/sockets").json()


@pytest.mark.slow
@pytest.mark.parametrize("route", ["burst", "burst-of-threads"])
def test_service_keeps_few_connections_after_a_burst(service, route):
    limit = sockets_of(service) + IDLE_CONNECTIONS_MAX
    assert call("GET", f"{service}/{route}").is_success
    wait_until(lambda: sockets_of(service) <= limit, "the surplus is closed")


@pytest.mark.slow
@pytest.mark.parametrize("route", ["events", "events-of-own-client", "events-of-thread"])
def test_service_releases_the_streams_of_callers_that_disconnect(cluster, service, route):
    limit = sockets_of(service) + (0 if "own" in route else IDLE_CONNECTIONS_MAX)
    with Client(cluster.urls, **cluster.login) as client, httpx2.Client(trust_env=False) as browser:
        with ExitStack() as responses:
            for _ in range(12):
                responses.enter_context(browser.stream("GET", f"{service}/{route}", timeout=None))
            wait_for_subscribers(cluster, 12)

        def is_released():
            if "thread" in route:  # Nothing but an entry can wake a waiting thread.
                client.append("x")
            return subscribers(cluster) == 0

        wait_until(is_released, "the subscribers are gone")
    wait_until(lambda: sockets_of(service) <= limit, "the sockets are closed")


# --- iterators ------------------------------------------------------------------------------------


def test_unused_iterator_releases_its_stream_and_continues_without_a_retry(cluster):
    retries = []
    with Client(cluster.urls, on_retry=retries.append, **cluster.login) as client:
        first = client.append("a").id
        with closing(client.follow(first, retry_for=0)) as entries:
            assert next(entries).message == "a"
            wait_for_subscribers(cluster, 0)
            client.append("b")
            assert next(entries).message == "b"
    assert retries == []


async def test_cancelled_wait_releases_the_stream_and_the_iterator_continues(cluster):
    retries = []
    async with AsyncClient(cluster.urls, on_retry=retries.append, **cluster.login) as client:
        entries = client.follow((await client.append("a")).id + 1, retry_for=0)
        waiting = asyncio.ensure_future(anext(entries))
        await asyncio.to_thread(wait_for_subscribers, cluster, 1)
        waiting.cancel()
        await asyncio.to_thread(wait_for_subscribers, cluster, 0)
        await client.append("b")
        assert (await anext(entries)).message == "b"
    assert retries == []


def test_dropped_iterator_releases_its_stream_at_once(cluster, monkeypatch):
    monkeypatch.setattr("replog.client.connections.UNUSED_STREAM_CHECK_S", 3600)
    with Client(cluster.urls, **cluster.login) as client:
        before = open_sockets()
        next(client.follow(1))
        assert open_sockets() <= before


def test_stopped_consumer_releases_its_stream_at_once(cluster):
    stop = threading.Event()
    with Client(cluster.urls, **cluster.login) as client, ThreadPoolExecutor() as threads:
        consuming = threads.submit(client.consume, "idle", print, if_new="now", stop=stop)
        try:
            wait_for_subscribers(cluster, 1)
        finally:
            stop.set()
        consuming.result(DEADLINE_S)
        client.get(1)  # The node has now seen the stream end.
        assert subscribers(cluster) == 0


# --- cancellation and closing ---------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["task", "scope"])
async def test_client_leaves_no_socket_wherever_it_is_cancelled(cluster, kind):
    async def work():
        with scope:
            async with AsyncClient(cluster.urls, **cluster.login) as client:
                await client.get(1)
                await anext(client.follow(1))

    before = open_sockets()
    for steps in count(1):
        scope = anyio.CancelScope()  # Starlette cancels with one, and every later await fails too.
        task = asyncio.create_task(work())
        for _ in range(steps):
            await asyncio.sleep(0.001)
        if task.done():
            break
        (task if kind == "task" else scope).cancel()
        await asyncio.wait({task})
    task.result()
    await wait_until_closed(before)


def test_end_of_an_event_loop_closes_its_connections(cluster):
    client, before = AsyncClient(cluster.urls, **cluster.login), open_sockets()
    assert asyncio.run(client.get(1)).message == "first"
    assert open_sockets() <= before


async def test_async_client_can_be_closed_from_another_thread(cluster):
    client, before = AsyncClient(cluster.urls, **cluster.login), open_sockets()
    waiting = asyncio.ensure_future(anext(client.follow(1, topic="unused")))
    await asyncio.to_thread(wait_for_subscribers, cluster, 1)
    await client.get(1)
    await asyncio.to_thread(asyncio.run, client.close())
    with pytest.raises(ClosedError):
        await asyncio.wait_for(waiting, DEADLINE_S)
    await wait_until_closed(before)


def test_close_ends_the_streams_of_other_threads(cluster):
    with ThreadPoolExecutor() as threads:
        with Client(cluster.urls, **cluster.login) as client:
            before = open_sockets()
            waiting = threads.submit(next, client.follow(1, topic="unused"))
            wait_for_subscribers(cluster, 1)
        assert isinstance(waiting.exception(DEADLINE_S), ClosedError)
    assert open_sockets() <= before
    wait_for_subscribers(cluster, 0)


def test_close_interrupts_the_tls_handshake_of_another_thread(cluster, monkeypatch):
    monkeypatch.setattr("replog.client.retry.RESPONSE_TIMEOUT_S", 3600)
    monkeypatch.setattr("replog.client.connections.WRITE_TIMEOUT_S", 3600)
    with ThreadPoolExecutor() as threads, socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(DEADLINE_S)
        url = f"https://127.0.0.1:{server.getsockname()[1]}"
        client = Client(url, connect_timeout=3600, **cluster.login)
        waiting = threads.submit(client.get, 1)
        with server.accept()[0] as connection:
            connection.recv(1)
            client.close()
            assert isinstance(waiting.exception(DEADLINE_S), ClosedError)
