"""A server that accepts replication links as a node does, and serves nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from replog.transport.connection import Headers

Upgrade = Callable[[asyncio.Transport, Headers, bytes], bool]


async def accept_links(upgrade: Upgrade, port: int = 0) -> asyncio.Server:
    """Pass the head of each request at `port` to `upgrade`, which takes the connection over."""
    loop = asyncio.get_running_loop()
    return await loop.create_server(lambda: _RequestHeadProtocol(upgrade), "127.0.0.1", port)


def port_of(server: asyncio.Server) -> int:
    return server.sockets[0].getsockname()[1]


class _RequestHeadProtocol(asyncio.Protocol):
    def __init__(self, upgrade: Upgrade) -> None:
        self._upgrade = upgrade
        self._data = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._data += data
        head, end, rest = self._data.partition(b"\r\n\r\n")
        if not end:
            return
        lines = [line.partition(b": ") for line in head.split(b"\r\n")[1:]]
        headers = [(name.lower(), value) for name, _, value in lines]
        if not self._upgrade(self._transport, headers, rest):
            self._transport.write(
                b"HTTP/1.1 426 Upgrade Required\r\nUpgrade: replog-link/1\r\n\r\n"
            )
            self._transport.close()
