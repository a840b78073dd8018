"""A client that gives up on a write resets its connection, so that its kernel stops sending it."""

import asyncio
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import uvloop

from replog import AsyncClient, Client
from replog.client.background import run_blocking
from replog.client.wire import NodeRequest, Request, TransportFailure, Watch
from tests.support.waiting import DEADLINE_S, wait_until

CERTIFICATE = Path(__file__).with_name("self_signed.pem")
RUNNERS = {"asyncio": asyncio.run, "uvloop": uvloop.run}


class Server:
    """Responds to the first write of one connection, and ignores the second."""

    def __init__(self, scheme, listener, threads):
        self.url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"
        self.write = NodeRequest(self.url, Request("POST", "/logs"), DEADLINE_S)
        self.connection = None
        self.serving = threads.submit(self._serve, scheme, listener)

    def _serve(self, scheme, listener):
        connection, _ = listener.accept()
        connection.settimeout(DEADLINE_S)
        if scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(CERTIFICATE)
            connection = context.wrap_socket(connection, server_side=True)
        self.connection = connection
        assert connection.recv(4096).startswith(b"POST")
        connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        # OpenSSL would answer the end of the stream with an alert, and so provoke a reset.
        return socket.socket.recv(connection, 1, socket.MSG_PEEK) and connection.recv(4096)

    def is_reset(self):
        return self.connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0

    def wait_for_reset(self):
        assert self.serving.result(DEADLINE_S).startswith(b"POST")
        wait_until(self.is_reset, "the connection is reset")


@pytest.fixture(params=["http", "https"])
def server(request):
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        listener.settimeout(DEADLINE_S)
        server = Server(request.param, listener, threads)
        yield server
    server.connection.close()


def run(kind, url, work):
    """Run the coroutine function `work` with the connections of a new client, and close them."""
    if kind == "blocking":
        with Client(url, ca=CERTIFICATE) as client:
            return run_blocking(work(client.connections))

    async def main():
        async with AsyncClient(url, ca=CERTIFICATE) as client:
            return await work(client.connections)

    return RUNNERS[kind](main())


@pytest.mark.parametrize("kind", ["blocking", *RUNNERS])
@pytest.mark.parametrize("cause", ["timeout", "lost node"])
def test_failed_write_resets_its_connection(server, kind, cause):
    if cause == "timeout":
        second = replace(server.write, read_timeout_s=0.1)
    else:
        is_lost = AsyncMock(side_effect=server.serving.done)
        second = replace(server.write, watch=Watch(is_lost, 0))

    async def work(connections):
        assert (await connections.fetch(server.write)).status == 200
        assert isinstance(await connections.fetch(second), TransportFailure)

    run(kind, server.url, work)
    server.wait_for_reset()


@pytest.mark.parametrize("kind", RUNNERS)
def test_cancelled_write_resets_its_connection(server, kind):
    async def work(connections):
        await connections.fetch(server.write)
        writing = asyncio.create_task(connections.fetch(server.write))
        await asyncio.wrap_future(server.serving)
        writing.cancel()
        await asyncio.wait([writing])

    run(kind, server.url, work)
    server.wait_for_reset()


def test_closing_the_client_resets_the_connection_of_a_running_write(server):
    with ThreadPoolExecutor(1) as threads, closing(Client(server.url, ca=CERTIFICATE)) as client:
        run_blocking(client.connections.fetch(server.write))
        threads.submit(run_blocking, client.connections.fetch(server.write))
        server.serving.result(DEADLINE_S)
    server.wait_for_reset()


@pytest.mark.parametrize("server", ["http"], indirect=True)
def test_killed_process_resets_the_connection_of_a_running_write(server):
    program = f"""
from replog import Client
from replog.client.background import run_blocking
from replog.client.wire import NodeRequest, Request
connections = Client("{server.url}").connections
for _ in range(2):
    run_blocking(connections.fetch(NodeRequest("{server.url}", Request("POST", "/logs"), None)))
"""
    with subprocess.Popen([sys.executable, "-c", program]) as process:
        try:
            server.serving.result(DEADLINE_S)
        finally:
            process.kill()
    server.wait_for_reset()


@pytest.mark.parametrize("kind", ["blocking", *RUNNERS])
def test_ordinary_close_after_a_write_is_graceful(server, kind):
    assert run(kind, server.url, lambda connections: connections.fetch(server.write)).status == 200
    assert server.serving.result(DEADLINE_S) == b""
    assert not server.is_reset()
