"""Send requests through an httpx2 transport: the caller's own, or one that a tool has patched."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import AsyncIterator, Iterator, Mapping
from types import FunctionType
from weakref import WeakSet

import httpcore2
import httpx2

from replog.client.http_pools import (
    CHUNK_BYTES,
    Headers,
    HttpRequest,
    HttpResponse,
    iterate_async,
    split_body,
)
from replog.client.sockets import SOCKET_OPTIONS, interrupt_socket


def is_httpx_patched() -> bool:
    """Return whether a tool such as VCR.py intercepts the requests of httpx2's transports.

    Otherwise the clients bypass those transports, which would add 40% to the cost of an append.
    """
    return not (
        _is_defined_by_httpx(httpx2.HTTPTransport.handle_request)
        and _is_defined_by_httpx(httpx2.AsyncHTTPTransport.handle_async_request)
    )


def _is_defined_by_httpx(method: object) -> bool:
    # A proxy can deceive `isinstance`, and `functools.wraps` copies `__module__`, but not globals.
    return type(method) is FunctionType and method.__globals__.get("__name__", "").startswith(
        "httpx2."
    )


class _ChunkedBody(httpx2.SyncByteStream, httpx2.AsyncByteStream):
    def __init__(self, body: bytes) -> None:
        self._body = body

    def __iter__(self) -> Iterator[bytes]:
        return split_body(self._body)

    def __aiter__(self) -> AsyncIterator[bytes]:
        return iterate_async(self)


def to_httpx_request(request: HttpRequest, **extensions: object) -> httpx2.Request:
    url = request.url
    converted = httpx2.Request(
        request.method,
        httpx2.URL(
            scheme=url.scheme.decode(), host=url.host.decode(), port=url.port, raw_path=url.target
        ),
        headers=request.headers,
        content=request.body,
        extensions={"timeout": request.timeouts, **extensions},
    )
    if len(request.body) > CHUNK_BYTES:
        converted.stream = _ChunkedBody(request.body)
    return converted


def _decoded_headers(response: httpx2.Response) -> Headers:
    """Return the headers of the decoded body, which is all that remains if a transport read it."""
    return [header for header in response.headers.raw if header[0].lower() != b"content-encoding"]


class AsyncioTransportPool:
    """The `HttpPool` for the transport of an `AsyncClient`."""

    def __init__(self, transport: httpx2.AsyncBaseTransport) -> None:
        self._transport = transport

    async def send(self, request: HttpRequest) -> HttpResponse:
        response = await self._transport.handle_async_request(to_httpx_request(request))
        headers, chunks = _decoded_headers(response), response.aiter_bytes()
        return HttpResponse(response.status_code, headers, chunks, response.aclose)

    async def aclose(self) -> None:
        await self._transport.aclose()


class BlockingTransportPool:
    """The `HttpPool` for the transport of a `Client`. Closing it interrupts waiting threads."""

    def __init__(self, transport: httpx2.BaseTransport) -> None:
        self._transport = transport
        self._lock = threading.RLock()  # A signal handler may close the client.
        self._sockets: WeakSet[socket.socket] = WeakSet()

    async def send(self, request: HttpRequest) -> HttpResponse:
        response = self._transport.handle_request(to_httpx_request(request, trace=self._trace))

        async def release() -> None:
            response.close()

        headers, chunks = _decoded_headers(response), iterate_async(response.iter_bytes())
        return HttpResponse(response.status_code, headers, chunks, release)

    def _trace(self, event: str, info: Mapping[str, httpcore2.NetworkStream]) -> None:
        """Record each new socket. httpcore2 calls this at every step of a request."""
        if event.endswith((".connect_tcp.complete", ".start_tls.complete")):
            with self._lock:
                self._sockets.add(info["return_value"].get_extra_info("socket"))

    async def aclose(self) -> None:
        with self._lock:
            for sock in list(self._sockets):
                interrupt_socket(sock)
        self._transport.close()


class _HttpxConnection:
    """A transport that `ConnectionPool` uses as one connection. It reconnects by itself."""

    idle_since = 0.0

    def is_idle(self) -> bool:
        return True


class AsyncioHttpxConnection(AsyncioTransportPool, _HttpxConnection):
    def __init__(self, _: httpcore2.Origin, tls: ssl.SSLContext) -> None:
        super().__init__(httpx2.AsyncHTTPTransport(tls, socket_options=SOCKET_OPTIONS))


class BlockingHttpxConnection(BlockingTransportPool, _HttpxConnection):
    def __init__(self, _: httpcore2.Origin, tls: ssl.SSLContext) -> None:
        super().__init__(httpx2.HTTPTransport(tls, socket_options=SOCKET_OPTIONS))
