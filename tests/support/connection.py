"""An HTTP client that is cheap enough to share two cores with three nodes.

It sends prebuilt HTTP/1.1 requests over raw asyncio protocols and parses responses only as far
as needed. Each keep-alive connection has one request in flight.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Sequence
from typing import cast

NextRequest = Callable[[], tuple[bytes, str] | None]
"""Returns the bytes of a request and a label for its response, or None to stop."""

ResponseCallback = Callable[[str, bytes, float], None]
"""Called with the label, the bytes and the latency in seconds of each response."""

_LAST_CHUNK = b"\r\n0\r\n\r\n"


def append_request(message: str, *, query: str = "") -> bytes:
    """Return the bytes of `POST /logs` for `message`."""
    return _post({"message": message}, query)


def batch_request(messages: Sequence[str], *, query: str = "") -> bytes:
    """Return the bytes of `POST /logs` for `messages` as one batch."""
    return _post([{"message": message} for message in messages], query)


def _post(content: object, query: str) -> bytes:
    body = json.dumps(content, ensure_ascii=False).encode()
    return (
        f"POST /logs{query} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
        f"content-length: {len(body)}\r\n\r\n"
    ).encode() + body


class Connection(asyncio.Protocol):
    """One connection that sends each request after the previous response is complete.

    Attributes:
        ended: Becomes True when there was nothing more to send, False when the connection broke.
        closed: Resolves when the connection is gone.
    """

    def __init__(self, next_request: NextRequest, on_response: ResponseCallback) -> None:
        self._next_request = next_request
        self._on_response = on_response
        self._buffer = b""
        self._label = ""
        self._sent_at = 0.0
        self._transport: asyncio.Transport | None = None
        self.ended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set_result(None)
        if not self.ended.done():
            self.ended.set_result(False)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        buffer = self._buffer + data if self._buffer else data
        stop = response_end(buffer)
        self._buffer = buffer[stop:]
        if stop:
            self._on_response(self._label, buffer[:stop], time.perf_counter() - self._sent_at)
            self.send_next()

    def send_next(self) -> None:
        """Send a request. The owner calls this once to start, and each response calls it again."""
        assert self._transport is not None
        if self._transport.is_closing():
            return  # `connection_lost` reports it.
        upcoming = self._next_request()
        if upcoming is None:
            self.ended.set_result(True)
            self._transport.close()
            return
        request, self._label = upcoming
        self._sent_at = time.perf_counter()
        self._transport.write(request)


def response_end(received: bytes) -> int:
    """Return the offset at which the first response ends, or 0 if it is incomplete.

    A chunked body must contain no line breaks.
    """
    head_end = received.find(b"\r\n\r\n")
    if head_end < 0:
        return 0
    try:
        stop = head_end + 4 + content_length(received[:head_end])
    except ValueError:  # A large page uses chunked encoding.
        last_chunk = received.find(_LAST_CHUNK, head_end + 2)
        return last_chunk + len(_LAST_CHUNK) if last_chunk >= 0 else 0
    return stop if stop <= len(received) else 0


def status_code(response: bytes) -> int:
    return int(response[9:12])


def content_length(head: bytes) -> int:
    """Return the Content-Length header, which every response to an append has."""
    lower = head.lower()
    start = lower.index(b"\r\ncontent-length:") + 17
    stop = lower.find(b"\r\n", start)
    return int(lower[start : stop if stop >= 0 else None])
