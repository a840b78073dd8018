"""`PeerClient`: requests that are cancelled while they connect."""

import asyncio
from contextlib import closing

import pytest

from replog.http import peer_client
from replog.http.peer_client import IDLE_CONNECTIONS_MAX, PeerClient
from tests.support.nodes import until


class SlowNetwork:
    """A server that answers 204, and whose connections open only once `is_open` is set."""

    def __init__(self):
        self.is_open = asyncio.Event()
        self.attempts = self.connecting = 0
        self.url = ""
        self._connect = peer_client._connect

    async def connect(self, url):
        self.attempts += 1
        self.connecting += 1
        try:
            await self.is_open.wait()
            return await self._connect(url)
        finally:
            self.connecting -= 1

    async def serve(self, reader, writer):
        with closing(writer):
            if await reader.read(4096):
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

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


async def test_connection_of_a_cancelled_request_serves_the_next_one(network):
    with closing(PeerClient()) as client:
        await network.cancel_request(client)
        network.is_open.set()
        await until(lambda: not client._abandoned_connects, "the connection is open")
        assert (await client(network.url, "GET", "/")).status == 204
        assert network.attempts == 1


async def test_abandoned_connection_attempts_are_limited_and_end_on_close(network):
    with closing(PeerClient()) as client:
        for _ in range(IDLE_CONNECTIONS_MAX + 3):
            await network.cancel_request(client)
        await until(lambda: network.connecting == IDLE_CONNECTIONS_MAX, "the excess has ended")
    await until(lambda: network.connecting == 0, "all attempts have ended")
