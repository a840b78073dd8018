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
from contextlib import ExitStack, suppress
from itertools import count

import anyio
import httpx2
import pytest

from replog import AsyncClient, Client, ClosedError, TrimmedError
from replog.client.network.connections import Connections
from replog.client.network.http_pools import IDLE_CONNECTIONS_MAX
from replog.credentials.tokens import add_token
from replog.testing import free_ports
from tests.project.source import ROOT
from tests.support.certificates import Authority
from tests.support.cluster import MASTER, ProcessCluster, call, clean_environment, responds
from tests.support.patched import patch
from tests.support.waiting import DEADLINE_S, wait_until, within_deadline

pytestmark = pytest.mark.slow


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
    monkeypatch.setattr("replog.client.network.connections.UNUSED_STREAM_CHECK_S", 0.05)
    monkeypatch.setattr("replog.client.network.connections.POLL_INTERVAL_S", 0.05)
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


@pytest.mark.parametrize("route", ["burst", "burst-of-threads"])
def test_service_keeps_few_connections_after_a_burst(service, route):
    limit = sockets_of(service) + IDLE_CONNECTIONS_MAX
    assert call("GET", f"{service}/{route}").is_success
    wait_until(lambda: sockets_of(service) <= limit, "the surplus is closed")


@pytest.mark.parametrize(
    ("route", "query"),
    [
        ("events", ""),
        ("events", "topic=news"),
        ("events-of-own-client", "contains=x"),
    ],
)
def test_service_releases_the_streams_of_callers_that_disconnect(cluster, service, route, query):
    url = f"{service}/{route}?{query}"
    limit = sockets_of(service) + (0 if "own" in route else IDLE_CONNECTIONS_MAX)
    with httpx2.Client(trust_env=False) as browser, ExitStack() as responses:
        for _ in range(12):
            responses.enter_context(browser.stream("GET", url, timeout=None))
        wait_for_subscribers(cluster, 12)
    wait_for_subscribers(cluster, 0)
    wait_until(lambda: sockets_of(service) <= limit, "the sockets are closed")


# --- iterators ------------------------------------------------------------------------------------


async def test_unused_iterator_releases_its_stream_and_continues_without_a_retry(cluster):
    retries = []
    async with AsyncClient(cluster.urls, on_retry=retries.append, **cluster.login) as client:
        entries = client.follow((await client.append("a")).id, retry_for=0)
        assert (await anext(entries)).message == "a"
        await asyncio.to_thread(wait_for_subscribers, cluster, 0)
        await client.append("b")
        assert (await anext(entries)).message == "b"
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


@pytest.fixture(scope="module")
def trimming_cluster(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("trimming"), secondaries=0) as cluster:
        patch(cluster.master, "small_segments")
        yield cluster.start_all()


def trim_after_a_poll(cluster, polled_ids):
    """Append other entries, and trim the log once a paused iterator has polled past them."""
    with Client(cluster.urls) as client:
        last_id = [client.append("-" * 100_000, topic="other").id for _ in range(3)][-1]
        wait_until(lambda: last_id + 1 in polled_ids, "the iterator has polled")
        cluster.request(cluster.current_master(), "POST", "/trim", body=f'{{"to":{last_id}}}')
        wait_until(
            lambda: all(node.first_id >= last_id - 1 for node in client.status().nodes),
            "it is trimmed",
        )


@pytest.fixture
def polled_ids(monkeypatch):
    """The ids of the cursors from which the clients of this process have read."""
    ids, fetch = set(), Connections.fetch

    async def record_and_fetch(connections, call):
        ids.update(map(int, re.findall(r"[?&]from=(\d+)-", call.request.path)))
        return await fetch(connections, call)

    monkeypatch.setattr(Connections, "fetch", record_and_fetch)
    return ids


FILTERS = [{"topic": "news"}, {"contains": "match"}]


@pytest.mark.parametrize("filters", FILTERS)
async def test_paused_follow_releases_its_stream_and_passes_a_trim(
    trimming_cluster, polled_ids, filters
):
    cluster = trimming_cluster
    async with AsyncClient(cluster.urls) as client:
        first_id = (await client.append("match 1", topic="news")).id
        entries = client.follow(first_id, details=True, **filters)
        assert (await anext(entries)).message == "match 1"
        await asyncio.to_thread(wait_for_subscribers, cluster, 0)
        await client.append("match 2", topic="news")
        await asyncio.to_thread(trim_after_a_poll, cluster, polled_ids)
        await client.append("match 3", topic="news")
        received = [await anext(entries), await anext(entries)]
    assert [(one.message, one.topic) for one in received] == [
        ("match 2", "news"),
        ("match 3", "news"),
    ]


@pytest.mark.parametrize("filters", FILTERS)
async def test_follow_passes_a_trim_after_a_cancelled_wait(trimming_cluster, polled_ids, filters):
    cluster = trimming_cluster
    async with AsyncClient(cluster.urls) as client:
        entries = client.follow(**filters)
        waiting = asyncio.ensure_future(anext(entries))
        await asyncio.to_thread(wait_for_subscribers, cluster, 1)
        waiting.cancel()
        await asyncio.to_thread(wait_for_subscribers, cluster, 0)
        await asyncio.to_thread(trim_after_a_poll, cluster, polled_ids)
        waiting = asyncio.ensure_future(anext(entries))
        await asyncio.to_thread(wait_for_subscribers, cluster, 1)
        await client.append("match", topic="news")
        assert (await waiting).message == "match"


async def test_paused_follow_passes_a_failover_and_a_trim(tmp_path, polled_ids):
    with ProcessCluster(tmp_path, failover=True) as cluster:
        for node in cluster.node.values():
            patch(node, "small_segments")
        cluster.start_all().wait_voting()
        async with AsyncClient(cluster.urls) as client:
            entries = client.follow((await client.append("first", topic="news")).id, topic="news")
            client.calls.nodes.record_read_success((await client.status()).master.url)
            await anext(entries)
            cluster.kill(cluster.current_master())
            await asyncio.to_thread(trim_after_a_poll, cluster, polled_ids)
            await client.append("second", topic="news")
            assert (await anext(entries)).message == "second"


async def test_paused_follow_from_id_1_does_not_skip_a_trimmed_match(tmp_path, monkeypatch):
    polls = []
    monkeypatch.setattr(
        "replog.client.network.connections.call_later", lambda *a: polls.append(a[-1])
    )
    with ProcessCluster(tmp_path, secondaries=0) as cluster:
        patch(cluster.master, "small_segments")
        async with AsyncClient(cluster.start_all().urls) as client:
            entries = client.follow(1, topic="news")
            waiting = asyncio.ensure_future(anext(entries))
            await asyncio.to_thread(wait_for_subscribers, cluster, 1)
            waiting.cancel()
            await asyncio.to_thread(wait_until, lambda: polls, "the first poll is done")
            await client.append("match", topic="news")
            await asyncio.to_thread(trim_after_a_poll, cluster, range(10))
            await polls[0]()
            with pytest.raises(TrimmedError):
                await within_deadline(anext(entries))


def test_dropped_iterator_releases_its_stream_at_once(cluster):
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
        await within_deadline(waiting)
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


def test_close_ends_the_stream_of_a_paused_iterator(cluster):
    before = open_sockets()
    with Client(cluster.urls, **cluster.login) as client:
        entries = client.follow(1)
        next(entries)
    assert open_sockets() <= before
    with pytest.raises(ClosedError):
        list(entries)


@pytest.mark.parametrize("is_async", [False, True])
def test_close_interrupts_the_tls_handshake_of_another_thread(cluster, monkeypatch, is_async):
    monkeypatch.setattr("replog.client.retries.retry.RESPONSE_TIMEOUT_S", 3600)
    monkeypatch.setattr("replog.client.network.connections.WRITE_TIMEOUT_S", 3600)
    with ThreadPoolExecutor() as threads, socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(DEADLINE_S)
        url = f"https://127.0.0.1:{server.getsockname()[1]}"
        client = (AsyncClient if is_async else Client)(url, connect_timeout=3600, **cluster.login)
        run = asyncio.run if is_async else lambda result: result
        waiting = threads.submit(lambda: run(client.get(1)))
        with server.accept()[0] as connection:
            connection.recv(1)
            run(client.close())
            assert isinstance(waiting.exception(DEADLINE_S), ClosedError)
