"""`PeerClient`: bursts, and requests that are cancelled or lose their connection early."""

import asyncio
import gc
import socket
import ssl
import sys
from contextlib import closing
from functools import partial

import pytest

from replog.http.peers import peer_client
from replog.http.peers.peer_client import (
    ABANDONED_CONNECTS_MAX,
    NoConnectionError,
    NoResponseError,
    PeerClient,
)
from replog.transport import connector
from replog.transport.connector import Connector, PeerAddress
from tests.support.certificates import Authority
from tests.support.nodes import until
from tests.support.waiting import scaled, within_deadline


class SlowNetwork:
    """A server that records requests, and whose connections open only once `is_open` is set."""

    def __init__(self):
        self.is_open = asyncio.Event()
        self.attempts = self.connecting = 0
        self.url = ""
        self.requests = []
        self.loses_connections = False
        self._connect = peer_client._connect

    async def connect(self, connector, url):
        self.attempts += 1
        self.connecting += 1
        try:
            await self.is_open.wait()
            connection = await self._connect(connector, url)
            if self.loses_connections:
                asyncio.get_running_loop().call_soon(connection.close)
            return connection
        finally:
            self.connecting -= 1

    async def serve(self, reader, writer):
        with closing(writer):
            self.requests.append(await reader.read(4096))

    async def cancel_request(self, client):
        expected_attempts = self.attempts + 1
        request = asyncio.ensure_future(client(self.url, "GET", "/"))
        await until(lambda: self.attempts == expected_attempts, "the request connects")
        request.cancel()
        with pytest.raises(asyncio.CancelledError):
            await request


@pytest.fixture
async def network(monkeypatch):
    network = SlowNetwork()
    monkeypatch.setattr(peer_client, "_connect", network.connect)
    async with await asyncio.start_server(network.serve, "127.0.0.1", 0) as server:
        network.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield network


async def test_attempt_of_a_cancelled_request_completes_and_is_closed(network):
    with closing(PeerClient()) as client:
        await network.cancel_request(client)
        network.is_open.set()
        await until(lambda: network.requests == [b""], "a connection opens and closes")


async def test_failure_of_an_abandoned_attempt_is_not_logged(network, caplog):
    gc.collect()  # The garbage of earlier tests may log errors too.
    caplog.clear()
    network.url = "http://"
    with closing(PeerClient()) as client:
        await network.cancel_request(client)
        network.is_open.set()
        await until(lambda: not client._abandoned_connects, "the attempt has failed")
    gc.collect()
    assert caplog.records == []


async def test_request_is_not_sent_on_a_connection_that_is_lost_as_it_opens(network):
    network.is_open.set()
    network.loses_connections = True
    with closing(PeerClient()) as client, pytest.raises(NoConnectionError):
        await client(network.url, "GET", "/", on_send=lambda: pytest.fail("it was sent"))


async def test_abandoned_connection_attempts_are_limited_and_end_on_close(network):
    with closing(PeerClient()) as client:
        for _ in range(ABANDONED_CONNECTS_MAX + 3):
            await network.cancel_request(client)
        await until(lambda: network.connecting == ABANDONED_CONNECTS_MAX, "the excess has ended")
    await until(lambda: network.connecting == 0, "all attempts have ended")


async def test_request_waits_for_a_handshake_for_longer_than_a_link(tmp_path, monkeypatch):
    authority = Authority(tmp_path)
    authority.certify("IP:127.0.0.1")
    monkeypatch.setenv("REPLOG_CA", str(authority.file))
    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", scaled(0.3))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")

    async def serve(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener, closing(PeerClient()) as client:
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        request = asyncio.ensure_future(client(url, "POST", "/logs"))
        for _ in range(2):
            with pytest.raises(TimeoutError):
                await Connector().connect(PeerAddress.from_url(url), asyncio.Protocol)
        async with await asyncio.start_server(serve, sock=listener, ssl=context):
            assert (await within_deadline(request)).status == 204


async def test_requests_that_keep_arriving_are_written_in_order_in_bounded_bursts():
    bursts, written, counts = peer_client._WriteBursts(), [], set()
    size = peer_client.BURST_REQUESTS_MAX

    for number in range(2 * size + 1):
        bursts.add(partial(written.append, number))
        await asyncio.sleep(0)
        counts.add(len(written))

    assert counts == {0, size, 2 * size}
    await until(lambda: written == [*range(2 * size + 1)], "the last request is written alone")


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux (TCP_USER_TIMEOUT)")
async def test_connection_fails_if_the_peer_takes_no_more_data(monkeypatch):
    monkeypatch.setattr(peer_client, "UNACKNOWLEDGED_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent, closing(PeerClient()) as client:
        silent.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(NoResponseError) as raised:
            await within_deadline(client(url, "POST", "/", body=bytes(1024 * 1024)))
    assert not isinstance(raised.value, NoConnectionError), "the request may have arrived"


@pytest.mark.parametrize(
    ("is_answered", "ending"), [(True, "graceful close"), (False, "reset")], ids=["idle", "waiting"]
)
async def test_only_an_abandoned_request_resets_its_connection(*, is_answered, ending):
    events = []

    async def serve(reader, writer):
        with closing(writer):
            events.append(await reader.readuntil(b"\r\n\r\n"))
            if is_answered:
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
            try:
                await reader.read()
                events.append("graceful close")
            except ConnectionResetError:
                events.append("reset")

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with closing(PeerClient()) as client:
            request = asyncio.ensure_future(client(url, "POST", "/logs"))
            await until(request.done if is_answered else lambda: events, "the request arrives")
            request.cancel()
        await until(lambda: len(events) == 2, "the connection ends")
    assert events[1] == ending
