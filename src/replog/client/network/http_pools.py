"""A pool of connections, each of which is an httpx2 transport that has one request at a time.

One shared transport would get slower with each task, because its pool examines every connection
for each request.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial

import httpx2

from replog.client.background import call_later
from replog.client.network.http_logs import suppress_http_logs
from replog.client.network.httpx_transports import (
    IDLE_TIMEOUT_S,
    READ_METHODS,
    HttpResponse,
    HttpSender,
)
from replog.client.network.signals import reraise_if_from_signal_handler
from replog.client.network.watcher import Watcher
from replog.client.wire import NodeRequest

MAY_BE_STALE_AFTER_S = 0.5
"""A proxy may have dropped a connection that was idle for this long. httpx2 notices that before the
request only if the proxy has said so, and that packet has already arrived."""

IDLE_CONNECTIONS_MAX = 8
"""How many idle connections to each node a pool keeps for longer than `SURPLUS_IDLE_S`."""

SURPLUS_IDLE_S = 0.5
"""Closing the surplus at once would make every wave of concurrent requests connect again."""

_CLOSED_BY_PEER_ERRORS = (httpx2.ReadError, httpx2.WriteError, httpx2.RemoteProtocolError)


class StaleConnectionError(httpx2.RemoteProtocolError):
    """A connection that had been idle broke before the response began. A new one may work."""


class ConnectionPool:
    """Gives each request a connection of its own, in constant time.

    There is no limit on connections in use. Each subscriber holds one, so a limit could leave none
    for appends. Threads and signal handlers share the pool without a lock, because each operation
    on its collections is atomic, and whoever removes an idle connection owns it.

    Args:
        loop: the event loop of an `AsyncClient`, or None for a `Client`.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop | None, create: Callable[[], HttpSender]
    ) -> None:
        self._loop = loop
        self._create = create
        self._watcher = Watcher(loop)
        self._released_at: dict[HttpSender, float] = {}
        """Every open connection, with the time at which its last request ended."""
        self._idle: dict[bytes, deque[HttpSender]] = defaultdict(deque)
        """The idle connections to each host and port, oldest first."""
        self._is_closed = self._is_trim_scheduled = False

    async def send(self, request: httpx2.Request, call: NodeRequest) -> HttpResponse:
        """Send `request`, which encodes `call`. A read is repeated if its connection was stale.

        Raises:
            StaleConnectionError: for any other request, which may still have arrived.
        """
        idle = self._idle[request.url.netloc]
        try:
            connection = idle.pop()
        except IndexError:
            return await self._send_on(await self._new_connection(), idle, request, call)
        if time.monotonic() - self._released_at.get(connection, 0.0) < MAY_BE_STALE_AFTER_S:
            return await self._send_on(connection, idle, request, call)
        is_read = request.method in READ_METHODS
        if call.is_sent_once and not is_read:
            await self._discard(connection)
        else:
            try:
                return await self._send_on(connection, idle, request, call)
            except _CLOSED_BY_PEER_ERRORS as error:
                reraise_if_from_signal_handler(error)
                if self._is_closed:
                    raise
                await self._close_oldest(MAY_BE_STALE_AFTER_S, keep=0)  # They may be stale too.
                if not is_read:
                    raise StaleConnectionError("the connection was closed") from error
        return await self._send_on(await self._new_connection(), idle, request, call)

    async def _new_connection(self) -> HttpSender:
        await self._close_oldest(IDLE_TIMEOUT_S, keep=0)  # Other nodes may be gone.
        self._released_at[connection := self._create()] = 0.0
        return connection

    async def _send_on(
        self,
        connection: HttpSender,
        idle: deque[HttpSender],
        request: httpx2.Request,
        call: NodeRequest,
    ) -> HttpResponse:
        if self._is_closed:
            await self._discard(connection)
            raise httpx2.ConnectError("the client is closed")
        watch = call.watch
        watching = partial(self._watcher.watching, connection, watch) if watch else nullcontext
        try:
            with watching():
                response = await connection.send(request)
        except BaseException:
            await self._discard(connection)
            raise
        response.release = partial(self._release, connection, idle)
        response.watching = watching
        return response

    async def _release(
        self, connection: HttpSender, idle: deque[HttpSender], response: HttpResponse
    ) -> None:
        if response.is_complete and not self._is_closed:
            self._released_at[connection] = time.monotonic()
            idle.append(connection)
            self._schedule_trim(idle)
        else:
            await self._discard(connection)

    def _schedule_trim(self, idle: deque[HttpSender]) -> None:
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
                while len(idle) > keep and self._released_at.get(idle[0], 0.0) <= deadline:
                    await self._discard(idle.popleft())

    async def _discard(self, connection: HttpSender) -> None:
        self._released_at.pop(connection, None)
        with suppress_http_logs():  # Idle connections are closed outside any request.
            await connection.aclose()

    async def close_idle(self) -> None:
        await self._close_oldest(0.0, keep=0)

    async def aclose(self) -> None:
        self._is_closed = True
        for connection in self._released_at.copy():
            await self._discard(connection)
        await self._watcher.aclose()
