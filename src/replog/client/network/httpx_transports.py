"""Send a request through an httpx2 client and transport, where tracers and mocks can see it.

The transport is either the caller's own, or one connection of a `ConnectionPool`.
"""

from __future__ import annotations

import inspect
import socket
import ssl
import struct
import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from http.cookiejar import CookieJar
from typing import Protocol
from weakref import WeakSet

import httpcore2
import httpx2

from replog.client.network.signals import reraise_if_from_signal_handler

CHUNK_BYTES = 256 * 1024
"""The chunk size for large request bodies. Each chunk has its own write timeout, so that a slow
connection can still send a large batch."""

IS_ENDLESS = "replog_is_endless"
"""The request extension that marks a response as one that never ends."""

IDLE_TIMEOUT_S = 45.0
"""How long an idle connection is reused, which saves a quiet application a TLS handshake for each
request. Nodes close one after 75 s, and most proxies after 60 s."""

READ_METHODS = frozenset({"GET", "HEAD"})
"""The methods of requests that change nothing, so that a late or repeated one is harmless."""

_LIMITS = httpx2.Limits(keepalive_expiry=IDLE_TIMEOUT_S)

_CONNECTED_EVENTS = (".connect_tcp.complete", ".start_tls.complete")
"""The events of httpcore2's `trace` extension whose `return_value` is a new network stream."""


class ChunkedBody(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __init__(self, body: bytes) -> None:
        self._body = body

    def __iter__(self) -> Iterator[bytes]:
        for offset in range(0, len(self._body), CHUNK_BYTES):
            yield self._body[offset : offset + CHUNK_BYTES]

    async def __aiter__(self) -> AsyncIterator[bytes]:
        for chunk in self:
            yield chunk


@dataclass(slots=True)
class HttpResponse:
    """A response whose body is still unread. The caller must call `aclose`, once.

    Another thread or task may call it while `read` is waiting.
    """

    status: int
    headers: Mapping[str, str]
    chunks: AsyncIterator[bytes]
    release: Callable[[HttpResponse], Awaitable[None]]
    watching: Callable[[], AbstractContextManager[None]] = nullcontext
    is_reading: bool = False
    is_complete: bool = False

    async def read(self) -> bytes:
        """Return the next chunk of the decoded body, or empty bytes at its end."""
        try:
            self.is_reading = True
            with self.watching():
                chunk = await anext(self.chunks, b"")
        finally:
            self.is_reading = False
        self.is_complete = not chunk
        return chunk

    async def aclose(self) -> None:
        try:
            if isinstance(self.chunks, AsyncGenerator) and not self.is_reading:
                await self.chunks.aclose()
        finally:
            await self.release(self)


class HttpSender(Protocol):
    """Sends requests. Closing it fails those that are running."""

    async def send(self, request: httpx2.Request) -> HttpResponse: ...

    async def aclose(self) -> None: ...


class AsyncioSender:
    """The `HttpSender` of an `AsyncClient`. It stores the cookies of responses in `cookies`."""

    def __init__(self, transport: httpx2.AsyncBaseTransport, cookies: CookieJar) -> None:
        self._transport = transport
        self._client = httpx2.AsyncClient(transport=transport, cookies=cookies, trust_env=False)

    @classmethod
    def with_new_transport(cls, tls: ssl.SSLContext, cookies: CookieJar) -> AsyncioSender:
        return cls(_AsyncioTransport(tls), cookies)

    async def send(self, request: httpx2.Request) -> HttpResponse:
        response = await self._client.send(request, stream=True)
        headers = dict(response.headers.items())
        chunks = response.aiter_bytes()
        return HttpResponse(response.status_code, headers, chunks, lambda _: response.aclose())

    async def aclose(self) -> None:
        await self._transport.aclose()


class BlockingSender:
    """The `HttpSender` of a `Client`. Any thread or signal handler may close it."""

    def __init__(self, transport: httpx2.BaseTransport, cookies: CookieJar) -> None:
        self._transport = transport
        self._client = httpx2.Client(transport=transport, cookies=cookies, trust_env=False)
        self._lock = threading.RLock()  # A signal handler may interrupt the thread that holds it.
        self._sockets: WeakSet[socket.socket] = WeakSet()
        self._user_count = 0
        self._is_closed = self._is_transport_closed = False

    @classmethod
    def with_new_transport(cls, tls: ssl.SSLContext, cookies: CookieJar) -> BlockingSender:
        return cls(_BlockingTransport(tls), cookies)

    async def send(self, request: httpx2.Request) -> HttpResponse:
        with self._using_transport(httpx2.ConnectError), ExitStack() as duplicates:
            request.extensions["trace"] = partial(self._trace, duplicates)
            response = self._client.send(request, stream=True)

        async def read_chunks() -> AsyncGenerator[bytes]:
            chunks = response.iter_bytes()
            while True:
                with self._using_transport(httpx2.ReadError):
                    chunk = next(chunks, b"")
                if not chunk and self._is_closed:  # This must not look like the end of the body.
                    raise httpx2.ReadError("the client is closed")
                yield chunk

        async def release(_: HttpResponse) -> None:
            response.close()

        headers = dict(response.headers.items())
        return HttpResponse(response.status_code, headers, read_chunks(), release)

    def _trace(self, duplicates: ExitStack, event: str, info: Mapping[str, object]) -> None:
        """Record each new socket. httpcore2 calls this at every step of a request."""
        if isinstance(error := info.get("exception"), Exception):
            reraise_if_from_signal_handler(error)  # httpcore2 would ignore it during a write.
        elif event.endswith(".send_request_headers.started"):
            request = info["request"]
            assert isinstance(request, httpcore2.Request), request
            if request.method != b"CONNECT":  # Through a proxy, the TLS handshake comes later.
                with self._lock:
                    duplicates.close()
        elif event.endswith(_CONNECTED_EVENTS):
            stream = info["return_value"]
            assert isinstance(stream, httpcore2.NetworkStream), stream
            sock = stream.get_extra_info("socket")
            with self._lock:
                self._sockets.add(sock)
                # A TLS handshake detaches `sock`, so only a duplicate can interrupt it.
                with _ignore_socket_errors():
                    self._sockets.add(duplicates.enter_context(_duplicate(sock)))
            if self._is_closed:
                stream.close()
                raise httpx2.ConnectError("the client is closed")

    @contextmanager
    def _using_transport(self, error_if_closed: type[httpx2.TransportError]) -> Iterator[None]:
        try:
            with self._lock:
                self._user_count += 1
            if self._is_closed:
                raise error_if_closed("the client is closed")
            yield
        finally:
            with self._lock:
                self._user_count -= 1
            if self._is_closed:
                self._close_transport()

    async def aclose(self) -> None:
        with self._lock:
            self._is_closed = True
            for sock in list(self._sockets):
                _interrupt(sock)
        self._close_transport()

    def _close_transport(self) -> None:
        """Close the transport, unless an interrupted thread still uses a socket and will do so.

        If a socket were closed under that thread, a new file could take over its descriptor.
        """
        with self._lock:
            if self._is_transport_closed or (self._user_count and self._sockets):
                return
            self._is_transport_closed = True
        self._transport.close()


def _duplicate(sock: socket.socket) -> socket.socket:
    return socket.fromfd(sock.fileno(), sock.family, sock.type)


def _interrupt(sock: socket.socket) -> None:
    """Wake the thread that is blocked on a socket. Only closing the socket would not do that."""
    # A TLS socket's own `shutdown` would first turn encryption off under that thread.
    with _ignore_socket_errors(), _duplicate(sock) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)


@contextmanager
def _ignore_socket_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:  # The socket is already closed, or no descriptor is free.
        reraise_if_from_signal_handler(error)


# --- the transports of pooled connections -------------------------------------------------------


def _socket_options() -> list[tuple[int, int, int]]:
    """Return socket options that detect a dead host within half a minute.

    A subscriber's connection may be idle for long, but must fail if the host has vanished.
    Keep-alive does not probe while sent data is unacknowledged, so TCP_USER_TIMEOUT (in
    milliseconds) covers that case on systems that have it.
    """
    options = [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)]
    for name, value in (("TCP_KEEPIDLE", 15), ("TCP_KEEPALIVE", 15), ("TCP_KEEPINTVL", 5),
                        ("TCP_KEEPCNT", 3), ("TCP_USER_TIMEOUT", 30_000)):  # fmt: skip
        number: object = getattr(socket, name, None)
        if isinstance(number, int):  # macOS uses TCP_KEEPALIVE for TCP_KEEPIDLE
            options.append((socket.IPPROTO_TCP, number, value))
    return options


SOCKET_OPTIONS = _socket_options()


def _must_bypass_vcr(request: httpx2.Request) -> bool:
    """VCR.py reads each response to its end, so `follow` would hang inside a cassette."""
    return bool(request.extensions.get(IS_ENDLESS)) and "vcr" in sys.modules


class _UnsentDataGuard:
    """Makes closing a connection discard its unsent data, while a write awaits its response.

    Safety: after an ordinary close, the kernel keeps retransmitting. It would deliver an abandoned
    append when the network returns, and the key may have expired by then. The option is set in
    advance, so it covers a timeout, a cancellation and the end of the process alike.
    """

    def __init__(self) -> None:
        self._socket: socket.socket | None = None

    def observe(self, method: str, event: str, info: Mapping[str, object]) -> None:
        """Handle an event of httpcore2's `trace` extension, for a request with this `method`."""
        if event.endswith(_CONNECTED_EVENTS):
            stream = info["return_value"]
            assert isinstance(stream, httpcore2.NetworkStream | httpcore2.AsyncNetworkStream)
            self._socket = stream.get_extra_info("socket")
        elif method not in READ_METHODS:
            if event.endswith(".send_request_headers.started"):
                self._set_reset_on_close(is_enabled=True)
            elif event.endswith(".receive_response_headers.complete"):
                self._set_reset_on_close(is_enabled=False)

    def _set_reset_on_close(self, *, is_enabled: bool) -> None:
        # For a closed socket, uvloop would raise ValueError.
        if self._socket is not None and self._socket.fileno() >= 0:
            linger = struct.pack("ii", is_enabled, 0)
            with _ignore_socket_errors():
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)


class _AsyncioTransport(httpx2.AsyncHTTPTransport):
    """Unlike its base class, it also closes a connection that is still being established."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        super().__init__(tls, limits=_LIMITS, socket_options=SOCKET_OPTIONS)
        self._stream: httpcore2.AsyncNetworkStream | None = None
        self._unsent_data = _UnsentDataGuard()
        self._is_closed = False

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        request.extensions["trace"] = partial(self._trace, request.method)
        handle = super().handle_async_request
        if _must_bypass_vcr(request):
            handle = partial(inspect.unwrap(httpx2.AsyncHTTPTransport.handle_async_request), self)
        return await handle(request)

    async def _trace(self, method: str, event: str, info: Mapping[str, object]) -> None:
        self._unsent_data.observe(method, event, info)
        if event.endswith(".connect_tcp.failed") and isinstance(info["exception"], AttributeError):
            # If the node resets a new connection, uvloop drops the socket before httpcore2 sets
            # its options. That must lead to a retry, like any other failure to connect.
            raise httpx2.ConnectError("the connection was reset")
        if event.endswith(_CONNECTED_EVENTS):
            stream = info["return_value"]
            assert isinstance(stream, httpcore2.AsyncNetworkStream), stream
            self._stream = stream
        if self._is_closed and event.endswith((*_CONNECTED_EVENTS, ".start_tls.failed")):
            await self.aclose()
            raise httpx2.ConnectError("the client is closed")

    async def aclose(self) -> None:
        self._is_closed = True
        await super().aclose()
        if self._stream is not None:
            await self._stream.aclose()


class _BlockingTransport(httpx2.HTTPTransport):
    def __init__(self, tls: ssl.SSLContext) -> None:
        super().__init__(tls, limits=_LIMITS, socket_options=SOCKET_OPTIONS)
        self._unsent_data = _UnsentDataGuard()

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        method = request.method
        sender_trace = request.extensions["trace"]

        def trace(event: str, info: Mapping[str, object]) -> None:
            sender_trace(event, info)
            self._unsent_data.observe(method, event, info)

        request.extensions["trace"] = trace
        handle = super().handle_request
        if _must_bypass_vcr(request):
            handle = partial(inspect.unwrap(httpx2.HTTPTransport.handle_request), self)
        return handle(request)
