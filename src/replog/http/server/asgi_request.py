"""The scope, the body and the response of one HTTP request, for the ASGI application."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, Protocol

from replog.http.access_log import RECORD_SCOPE_KEY, AccessLog
from replog.http.request_parser import (
    Headers,
    RequestHead,
)
from replog.http.responses import (
    CONNECTION_CLOSE,
    SEND_NOWAIT_SCOPE_KEY,
    SHARED_BODY_ASGI_KEY,
)

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Scope

log = logging.getLogger("replog.http")

BODY_DELIVERY_BYTES_MIN: Final = 4 * 1024
"""Body data is collected up to this size before it wakes the application."""

INTERNAL_ERROR_LOG: Final = "internal error while handling %s %s"
_CONTINUE_RESPONSE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


class Connection(Protocol):
    """The attributes and methods of `HttpProtocol` that a request uses."""

    client: tuple[str, int] | None
    server: tuple[str, int] | None
    closes_after_response: bool
    is_response_shared: bool

    @property
    def is_closing(self) -> bool: ...

    @property
    def is_drained(self) -> bool: ...

    def resume_reading_body(self) -> None: ...

    def encode_response_head(self, status: int, headers: Headers) -> bytes: ...

    def write(self, *parts: bytes) -> None: ...

    def report_written_body(self, body: bytes) -> None: ...

    async def drain(self) -> None: ...

    async def flush(self) -> None: ...

    def must_close_after(self, request: AsgiRequest) -> bool: ...

    def end_response(self) -> None: ...

    def close_after_incomplete_response(self, request: AsgiRequest) -> None: ...


class AsgiRequest:
    """Adapts one HTTP request to the ASGI `receive` and `send` callables.

    Attributes:
        task: Runs the application. It is cancelled if the client disconnects.
        waiting_bytes: Body bytes that have arrived but that the application has not read.
        needs_continue: The client is waiting for `100 Continue` before it sends the body.
        has_started_response: The first byte of the response has been written.
        is_response_complete: The last byte of the response has been written.
        is_disconnected: The client has disconnected.
    """

    __slots__ = (
        "_access_log",
        "_access_record",
        "_body_chunks",
        "_connection",
        "_has_body",
        "_has_delivered_end",
        "_is_body_complete",
        "_is_chunked",
        "_is_recorded",
        "_receive_event",
        "_response_bytes_left",
        "_start",
        "has_started_response",
        "head",
        "is_disconnected",
        "is_response_complete",
        "needs_continue",
        "task",
        "waiting_bytes",
    )  # fmt: skip

    def __init__(
        self, connection: Connection, head: RequestHead, body: bytes | None, access_log: AccessLog
    ) -> None:
        self._connection = connection
        self._access_log = access_log
        self._access_record = access_log.begin(head)
        self._is_recorded = False
        self._body_chunks = [body] if body else []
        self._receive_event: asyncio.Event | None = None
        self._start: Message | None = None
        self._response_bytes_left: int | None = None
        self._is_body_complete = body is not None
        self._has_body = self._has_delivered_end = self._is_chunked = False
        self.task: asyncio.Task[None] | None = None
        self.waiting_bytes = 0
        self.head = head
        self.needs_continue = body is None and head.awaits_continue
        self.has_started_response = self.is_response_complete = self.is_disconnected = False

    async def run(self, app: ASGIApp) -> None:
        """Run the application, and close the connection if it leaves the response incomplete."""
        try:
            await app(self._scope(), self.receive, self.send)
        except Exception:
            log.exception(INTERNAL_ERROR_LOG, self.head.method, self.head.raw_path.decode())
        if not self.is_response_complete and not self.is_disconnected:
            self._connection.close_after_incomplete_response(self)

    def _scope(self) -> Scope:
        head = self.head
        return {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.3"},
            "http_version": head.version,
            "method": head.method,
            "scheme": "http",
            "path": head.path,
            "raw_path": head.raw_path,
            "query_string": head.query,
            "root_path": "",
            "headers": list(head.headers),
            "client": self._connection.client,
            "server": self._connection.server,
            SEND_NOWAIT_SCOPE_KEY: self.send_nowait,
            RECORD_SCOPE_KEY: self._access_record,
        }

    def record_status(self, status: int | None) -> None:
        """Tell the access log the outcome, unless it knows one. None is a disconnect."""
        if not self._is_recorded:
            self._is_recorded = True
            self._access_log.finish(self._access_record, self.head, self._connection.client, status)

    # --- the body ------------------------------------------------------------------------------

    def add_body_chunk(self, chunk: bytes) -> None:
        self._body_chunks.append(chunk)
        self.waiting_bytes += len(chunk)
        self.needs_continue = False
        if self.waiting_bytes >= BODY_DELIVERY_BYTES_MIN:
            self._wake_receiver()

    def end_body(self) -> None:
        self._is_body_complete = True
        self._wake_receiver()

    def handle_disconnect(self) -> None:
        """Cancel the application, because the client has disconnected."""
        if self.is_disconnected:
            return
        self.is_disconnected = True
        self.record_status(None)
        self._drop_body()
        if self.task is not None:
            self.task.cancel()
            # The task's traceback refers to this request and to the response data. A reference
            # cycle would keep that data in memory until the next garbage collection.
            self.task = None

    def _drop_body(self) -> None:
        """Discard the buffered body, and wake a pending `receive`."""
        self._body_chunks.clear()
        self.waiting_bytes = 0
        self._wake_receiver()

    def _wake_receiver(self) -> None:
        if self._receive_event is not None:
            self._receive_event.set()
            self._receive_event = None

    async def receive(self) -> Message:
        """Return the buffered body data, or wait for more data or a disconnect."""
        if self.needs_continue and not self.has_started_response and not self.is_disconnected:
            self.needs_continue = False
            self._connection.write(_CONTINUE_RESPONSE)
        while not self._can_receive():
            if self._receive_event is None:
                self._receive_event = asyncio.Event()
            await self._receive_event.wait()
        if self.is_disconnected or self.is_response_complete:
            return {"type": "http.disconnect"}
        body = b"".join(self._body_chunks)  # Joining a single piece does not copy it.
        self._body_chunks.clear()
        self.waiting_bytes = 0
        self._has_delivered_end = self._is_body_complete
        self._connection.resume_reading_body()
        return {"type": "http.request", "body": body, "more_body": not self._is_body_complete}

    def _can_receive(self) -> bool:
        has_end = self._is_body_complete and not self._has_delivered_end
        has_enough_data = self.waiting_bytes >= BODY_DELIVERY_BYTES_MIN
        return has_enough_data or has_end or self.is_disconnected or self.is_response_complete

    # --- the response --------------------------------------------------------------------------

    @property
    def is_close_delimited(self) -> bool:
        """Whether only closing the connection marks the end of the response body."""
        return self._has_body and not self._is_chunked and self._response_bytes_left is None

    async def send(self, message: Message) -> None:
        """Send part of the response, after the client has read most of the previous part."""
        if message["type"] == "http.response.start":
            self._start = message  # Sent with the first body part, to save a write and a packet.
            return
        await self._connection.drain()
        if self.is_disconnected or self.is_response_complete:
            return
        has_more = message.get("more_body", False)
        parts = [] if self._start is None else [self._start_response(self._start)]
        parts += self._frame_body_part(message.get("body", b""), has_more=has_more)
        self._start = None
        self.has_started_response = True
        if parts:
            self._connection.write(*parts)
            self._connection.report_written_body(message.get("body", b""))
        if not has_more:
            await self._connection.flush()
            self.is_response_complete = True
            self._drop_body()
            self._connection.end_response()

    def send_nowait(self, body: bytes) -> bool:
        """Write a part of the body without waiting, and return whether another part may follow."""
        connection = self._connection
        if not connection.is_closing:
            connection.write(*self._frame_body_part(body, has_more=True))
            connection.report_written_body(body)
        return connection.is_drained

    def _start_response(self, start: Message) -> bytes:
        """Return the response head, and choose the framing: length, chunks or connection close."""
        status = start["status"]
        headers = list(start.get("headers", ()))
        self.record_status(status)
        self._connection.is_response_shared = start.get(SHARED_BODY_ASGI_KEY, False)
        fields = dict(headers)
        is_last = self._connection.must_close_after(self) or fields.get(b"connection") == b"close"
        self._has_body = self.head.method != "HEAD" and status not in (204, 304)
        if b"content-length" in fields:
            self._response_bytes_left = int(fields[b"content-length"])
        elif self.head.version == "1.0":  # HTTP/1.0 has no chunked encoding (RFC 9112, 6.1).
            is_last = True
        elif self._has_body:
            self._is_chunked = True
            headers.append((b"transfer-encoding", b"chunked"))
        if is_last:
            self._connection.closes_after_response = True
            if b"connection" not in fields:
                headers.append(CONNECTION_CLOSE)
        return self._connection.encode_response_head(status, headers)

    def _frame_body_part(self, body: bytes, *, has_more: bool) -> list[bytes]:
        """Return the byte strings to write for a part of the body, with any chunk framing."""
        if not self._has_body:
            return []
        if self._is_chunked:
            parts = [b"%x\r\n" % len(body), body, b"\r\n"] if body else []
            return parts if has_more else [*parts, b"0\r\n\r\n"]
        if self._response_bytes_left is not None:
            self._response_bytes_left -= len(body)
            if self._response_bytes_left < 0 or (self._response_bytes_left and not has_more):
                raise RuntimeError(
                    "the length of the response body does not match its Content-Length"
                )
        return [body] if body else []
