"""Send one HTTP request over a pooled connection of httpcore2.

httpcore2's own pool is not used, because that examines every connection for each request.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections import defaultdict, deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
)
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import AsyncGeneratorType
from typing import Protocol, TypeAlias

import httpcore2
import msgspec

from replog.client.background import call_later
from replog.client.sockets import AsyncioSocket, BlockingSocket

CHUNK_BYTES = 256 * 1024
"""The chunk size for large request bodies. Each chunk has its own write timeout, so that a slow
connection can still send a large batch."""

IDLE_TIMEOUT_S = 5.0
"""A connection that was idle for longer is not used again."""

IDLE_CONNECTIONS_MAX = 8
"""How many idle connections to each node a pool keeps for longer than `SURPLUS_IDLE_S`."""

SURPLUS_IDLE_S = 0.5
"""Closing the surplus at once would make every wave of concurrent requests connect again."""


Headers: TypeAlias = list[tuple[bytes, bytes]]


class HttpRequest(msgspec.Struct, frozen=True):
    """A request with all of its headers. `timeouts` is httpcore2's extension `timeout`."""

    method: str
    url: httpcore2.URL
    headers: Headers
    body: bytes
    timeouts: Mapping[str, float | None]


@dataclass(slots=True)
class HttpResponse:
    """A response whose body is still unread. The caller must call `aclose`, once.

    While another thread or task is reading the body, call `release` instead.
    """

    status: int
    headers: Headers
    chunks: AsyncIterator[bytes]
    release: Callable[[], Awaitable[None]]

    async def aclose(self) -> None:
        try:
            if isinstance(self.chunks, AsyncGeneratorType):
                await self.chunks.aclose()
        finally:
            await self.release()


class HttpPool(Protocol):
    """Sends requests. The coroutines of a blocking pool never suspend."""

    async def send(self, request: HttpRequest) -> HttpResponse: ...

    async def aclose(self) -> None: ...


class PooledConnection(HttpPool, Protocol):
    """Sends one request at a time. Raises `ConnectionNotAvailable` if it ended while idle."""

    idle_since: float

    def is_idle(self) -> bool: ...


ConnectionClass: TypeAlias = Callable[[httpcore2.Origin, ssl.SSLContext], PooledConnection]


async def iterate_async(chunks: Iterable[bytes]) -> AsyncGenerator[bytes, None]:
    for chunk in chunks:
        yield chunk


def split_body(body: bytes) -> Iterator[bytes]:
    return (body[offset : offset + CHUNK_BYTES] for offset in range(0, len(body), CHUNK_BYTES))


def _to_core_request(
    request: HttpRequest, body: Iterable[bytes] | AsyncIterable[bytes]
) -> httpcore2.Request:
    converted = httpcore2.Request(
        request.method, request.url, content=body, extensions={"timeout": request.timeouts}
    )
    converted.headers = request.headers  # The constructor would check each header's type.
    return converted


class AsyncioConnection:
    """One connection of an `AsyncClient`. It connects when it is first used."""

    def __init__(self, origin: httpcore2.Origin, tls: ssl.SSLContext) -> None:
        self._tls, self._socket = tls, AsyncioSocket()
        self._http = httpcore2.AsyncHTTP11Connection(origin, self._socket, IDLE_TIMEOUT_S)
        self.idle_since = 0.0

    def is_idle(self) -> bool:
        return self._http.is_idle()

    async def send(self, request: HttpRequest) -> HttpResponse:
        if self._http.has_expired():
            raise httpcore2.ConnectionNotAvailable
        if not self._http.is_idle():
            await self._socket.connect(request.url.origin, self._tls, request.timeouts["connect"])
        body = iterate_async(split_body(request.body))
        response = await self._http.handle_async_request(_to_core_request(request, body))
        assert isinstance(response.stream, AsyncIterable)
        return HttpResponse(
            response.status, response.headers, aiter(response.stream), response.aclose
        )

    async def aclose(self) -> None:
        await self._socket.aclose()


class BlockingConnection:
    """One connection of a `Client`. Another thread may close it to interrupt its request."""

    def __init__(self, origin: httpcore2.Origin, tls: ssl.SSLContext) -> None:
        self._tls, self._socket = tls, BlockingSocket()
        self._http = httpcore2.HTTP11Connection(origin, self._socket, IDLE_TIMEOUT_S)
        self.idle_since = 0.0

    def is_idle(self) -> bool:
        return self._http.is_idle()

    async def send(self, request: HttpRequest) -> HttpResponse:
        if self._http.has_expired():
            raise httpcore2.ConnectionNotAvailable
        if not self._http.is_idle():
            self._socket.connect(request.url.origin, self._tls, request.timeouts["connect"])
        response = self._http.handle_request(_to_core_request(request, split_body(request.body)))

        async def release() -> None:
            response.close()

        assert isinstance(response.stream, Iterable)
        chunks = iterate_async(response.stream)
        return HttpResponse(response.status, response.headers, chunks, release)

    async def aclose(self) -> None:
        self._socket.shut_down()


class ConnectionPool:
    """Gives each request a connection of its own, in constant time.

    There is no limit on connections in use. Each subscriber holds one, so a limit could leave none
    for appends. Threads and signal handlers share the pool without a lock, because each operation
    on its collections is atomic, and whoever removes an idle connection owns it.

    Args:
        loop: the event loop of an `AsyncClient`, or None for a `Client`.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop | None, tls: ssl.SSLContext, create: ConnectionClass
    ) -> None:
        self._loop, self._tls, self._create = loop, tls, create
        tls.set_alpn_protocols(["http/1.1"])
        self._all: set[PooledConnection] = set()
        self._idle: dict[tuple[bytes, int | None], deque[PooledConnection]] = defaultdict(deque)
        """The idle connections to each host and port, oldest first."""
        self._is_closed = self._is_trim_scheduled = False

    async def send(self, request: HttpRequest) -> HttpResponse:
        idle = self._idle[request.url.host, request.url.port]
        while True:
            try:
                connection = idle.pop()
            except IndexError:
                await self._close_oldest(IDLE_TIMEOUT_S, keep=0)  # Other nodes may be gone.
                self._all.add(connection := self._create(request.url.origin, self._tls))
            if self._is_closed:
                await self._discard(connection)
                raise httpcore2.ConnectError("the client is closed")
            try:
                response = await connection.send(request)
            except BaseException as error:
                await self._discard(connection)
                # This error means that the connection ended while it was idle. Nothing was sent.
                if not isinstance(error, httpcore2.ConnectionNotAvailable):
                    raise
            else:
                response.release = partial(self._release, connection, idle, response.release)
                return response

    async def _release(
        self,
        connection: PooledConnection,
        idle: deque[PooledConnection],
        end_response: Callable[[], Awaitable[None]],
    ) -> None:
        try:
            await end_response()
        finally:
            if connection.is_idle() and not self._is_closed:
                connection.idle_since = time.monotonic()
                idle.append(connection)
                self._schedule_trim(idle)
            else:
                await self._discard(connection)

    def _schedule_trim(self, idle: deque[PooledConnection]) -> None:
        if len(idle) > IDLE_CONNECTIONS_MAX and not self._is_trim_scheduled:
            self._is_trim_scheduled = True
            call_later(self._loop, SURPLUS_IDLE_S, partial(self._trim, os.getpid()))

    async def _trim(self, pid: int) -> None:
        if pid == os.getpid():  # A forked child may inherit the timer.
            self._is_trim_scheduled = False
            await self._close_oldest(SURPLUS_IDLE_S, keep=IDLE_CONNECTIONS_MAX)
            for idle in list(self._idle.values()):
                self._schedule_trim(idle)

    async def _close_oldest(self, idle_for_s: float, *, keep: int) -> None:
        deadline = time.monotonic() - idle_for_s
        for idle in list(self._idle.values()):
            with suppress(IndexError):  # Another thread has taken the last one.
                while len(idle) > keep and idle[0].idle_since <= deadline:
                    await self._discard(idle.popleft())

    async def _discard(self, connection: PooledConnection) -> None:
        self._all.discard(connection)
        await connection.aclose()

    async def close_idle(self) -> None:
        await self._close_oldest(0.0, keep=0)

    async def aclose(self) -> None:
        self._is_closed = True
        for connection in self._all.copy():
            await self._discard(connection)
