"""An httpcore network backend that sends each request with a single write.

httpcore writes the headers and the body separately. If the process were killed in between, the
receiver would get a request without a body, and a simple server would handle it as complete.
"""

from __future__ import annotations

import ssl
from collections.abc import Iterable
from contextlib import suppress

import httpcore2


class SingleWriteBackend(httpcore2.AsyncNetworkBackend):
    """Opens connections that hold back a request until its response is read."""

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[httpcore2.SOCKET_OPTION] | None = None,
    ) -> httpcore2.AsyncNetworkStream:
        backend = httpcore2.AnyIOBackend()
        return _BufferedStream(
            await backend.connect_tcp(host, port, timeout, local_address, socket_options)
        )


class _BufferedStream(httpcore2.AsyncNetworkStream):
    def __init__(self, stream: httpcore2.AsyncNetworkStream) -> None:
        self._stream = stream
        self._unsent = b""

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        del timeout
        self._unsent += buffer

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        request = self._unsent
        self._unsent = b""
        # A server may respond and close before it has read the body. Its response still counts.
        with suppress(httpcore2.WriteError):
            await self._stream.write(request, timeout)
        return await self._stream.read(max_bytes, timeout)

    async def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,
    ) -> httpcore2.AsyncNetworkStream:
        return _BufferedStream(await self._stream.start_tls(ssl_context, server_hostname, timeout))

    async def aclose(self) -> None:
        await self._stream.aclose()

    def get_extra_info(self, info: str) -> object:
        return self._stream.get_extra_info(info)
