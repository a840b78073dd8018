"""Requests of this node to other nodes of its cluster, and their answers.

NETWORK. A client library would take half a second to import, at the first request that needs it.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterable
from functools import cache
from math import inf
from typing import Final
from urllib.parse import urlsplit

import httptools

from replog.http.responses import WholeAnswer
from replog.http.server.parser import Headers
from replog.transport import partitions

CONNECT_WITHIN_S: Final = 2.0
ANSWER_BYTES_MAX: Final = 32 * 1024 * 1024
KEPT_MAX: Final = 64
"""Connections to one node that stay open while nothing is asked; a new one takes longer than a
small append."""
KEPT_FOR_S: Final = 30.0
"""Well below the 75 s after which a node closes an idle connection, maybe as a request leaves."""


class NoAnswerError(Exception):
    """The other node cannot be reached, or what came is no answer. The request may have left."""


class NoConnectionError(NoAnswerError):
    """The other node cannot be reached: nothing was sent."""


class PeerClient:
    """Asks other nodes, and keeps the connections for the next requests."""

    def __init__(self, token: Callable[[], str | None] = lambda: None) -> None:
        """Args: token: what this node shows to the others."""
        self._token = token
        self._kept: dict[str, list[_Connection]] = {}
        self._is_closed = False

    async def __call__(
        self,
        url: str,
        method: str,
        target: str,
        *,
        headers: Iterable[tuple[bytes, bytes]] = (),
        body: bytes = b"",
        connect_until: float = inf,
    ) -> WholeAnswer:
        """Return what the node at `url` answers. A redirect is an answer, and is not followed.

        Args:
            url: of a node that this one knows, or that is to join; no other that a request names.
            target: path and query.
            connect_until: when to give up without a connection, by the clock of the loop.

        Raises:
            NoAnswerError: the text says why. How long it may take is the caller's to limit.
        """
        if partitions.is_cut(url):
            raise NoConnectionError("the cable is cut")
        connection = self._take(url) or await _connect(url, connect_until)
        lines = [f"{method} {target} HTTP/1.1\r\nhost: {connection.host}\r\n".encode("latin-1")]
        lines += [b"%b: %b\r\n" % header for header in headers]
        if (token := self._token()) is not None:
            lines.append(b"authorization: Bearer %b\r\n" % token.encode())
        lines.append(b"content-length: %d\r\n\r\n" % len(body))
        try:
            answer = await connection.ask(b"".join(lines) + body)
        except BaseException:
            connection.abort()  # the other node hears that nobody waits any more
            raise
        self._keep(url, connection)
        return answer

    def _take(self, url: str) -> _Connection | None:
        kept = self._kept.get(url, [])
        while kept:
            connection = kept.pop()
            if connection.is_fresh:
                return connection
            connection.abort()
        return None

    def _keep(self, url: str, connection: _Connection) -> None:
        kept = self._kept.setdefault(url, [])
        if self._is_closed or len(kept) >= KEPT_MAX or not connection.is_fresh:
            connection.abort()
        else:
            kept.append(connection)

    def close(self) -> None:
        """Close the connections on which nothing is asked, and keep no more."""
        self._is_closed = True
        for kept in self._kept.values():
            while kept:
                kept.pop().abort()


async def _connect(url: str, until: float) -> _Connection:
    try:
        netloc, host, port, is_tls = _address(url)
        loop = asyncio.get_running_loop()
        async with asyncio.timeout_at(min(loop.time() + CONNECT_WITHIN_S, until)):
            _, connection = await loop.create_connection(
                lambda: _Connection(netloc), host, port, ssl=_trusted() if is_tls else None
            )
    except (OSError, ValueError) as error:  # what a master tells of its members is any text
        raise NoConnectionError(str(error) or "no connection in time") from error
    return connection


def _address(url: str) -> tuple[str, str, int, bool]:
    """Return what the header Host says, host, port, and whether it speaks TLS."""
    parts = urlsplit(url)
    if parts.hostname is None:
        raise ValueError(f"{url!r} names no host")
    is_tls = parts.scheme == "https"
    return parts.netloc, parts.hostname, parts.port or (443 if is_tls else 80), is_tls


@cache
def _trusted() -> ssl.SSLContext:
    return ssl.create_default_context()


class _Connection(asyncio.Protocol):
    """One connection, on which one request is asked at a time; the parser calls `on_…`."""

    def __init__(self, host: str) -> None:
        self.host = host
        self._loop = asyncio.get_running_loop()
        self._parser = httptools.HttpResponseParser(self)
        self._answer: asyncio.Future[WholeAnswer] | None = None
        self._headers: Headers = []
        self._body = bytearray()
        self._answered_at = self._loop.time()
        self._is_open = True

    async def ask(self, request: bytes) -> WholeAnswer:
        """Raises: NoAnswerError."""
        self._answer = self._loop.create_future()
        self._transport.write(request)
        return await self._answer

    @property
    def is_fresh(self) -> bool:
        """Whether another request can be asked here."""
        return self._is_open and self._loop.time() - self._answered_at < KEPT_FOR_S

    def abort(self) -> None:
        self._is_open = False
        self._transport.abort()

    def _fail(self, reason: str) -> None:
        self._is_open = False
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(NoAnswerError(reason))

    # --- asyncio ----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if self._answer is None or self._answer.done():
            self._is_open = False  # nothing was asked
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            self._fail(str(error))
        if len(self._body) > ANSWER_BYTES_MAX:
            self._fail(f"the answer is longer than {ANSWER_BYTES_MAX} bytes")

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(str(exc or "the connection ended before the answer did"))

    # --- httptools --------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        self._headers, self._body = [], bytearray()

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name.lower(), value))

    def on_body(self, body: bytes) -> None:
        self._body += body

    def on_message_complete(self) -> None:
        self._answered_at = self._loop.time()
        self._is_open = self._is_open and self._parser.should_keep_alive()
        answer = WholeAnswer(self._parser.get_status_code(), self._headers, bytes(self._body))
        self._body.clear()
        if self._answer is not None and not self._answer.done():
            self._answer.set_result(answer)
