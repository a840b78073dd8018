"""An HTTP/1.1 connection: request framing, pipelining, backpressure and timeouts.

A connection handles one request at a time, and starts the next only when the client has read most
of the previous response. A complete request is first offered to `ServerState.direct`, which serves
appends and small reads without a task. Other requests go to the ASGI application. Pipelined
requests stay unparsed in the input buffer, and reading pauses until their turn.

    input ──▶ head ──▶ body ──▶ direct ───────▶ response ──▶ next head
                 │       └────▶ application ──▶ response ──▶ next head
                 └─ upgrade: the replication protocol takes over the connection

Timeouts are counted in periodic sweeps over all connections, so no request needs its own timer.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from http import HTTPStatus
from math import ceil
from typing import TYPE_CHECKING, Final, Protocol

from replog.http.auth import Access, TokenRefusedError
from replog.http.limits import Deadlines
from replog.http.problems import PROBLEMS, Problem, ProblemError, internal_error
from replog.http.responses import (
    CLOSE,
    IS_SHARED,
    WholeAnswer,
    is_append,
    log_refused_append,
    whole_problem,
)
from replog.http.server.parser import (
    END,
    HEAD_BYTES_MAX,
    ChunkedDecoder,
    Headers,
    HeadParser,
    RequestHead,
    too_large,
)
from replog.transport.connection import LINK_PATH

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Scope

log = logging.getLogger("replog.http")

FREE_BYTES: Final = 4 * 1024
"""Bytes that a connection may buffer outside the shared budget: a typical head and a small body."""

HEAD_FACTOR: Final = 3
"""The memory of a parsed head, as a multiple of its size on the wire."""

BODY_BYTES_MAX: Final = 64 * 1024
"""Reading pauses when this much of a body is waiting for the application."""

UNSENT_BYTES_MAX: Final = 1024
"""The application's `send` blocks when this much of a response is waiting for the client."""

KERNEL_BYTES_MAX: Final = 64 * 1024
"""The limit on unsent bytes in the kernel's socket buffer, per connection."""

UNCOPIED_BYTES: Final = 16 * 1024
"""Chunks of this size or more are written without being joined to their framing.

Thousands of stalled subscribers then share one bytes object, and large reads save a copy.
"""

DISCARDED_BYTES_MAX: Final = 64 * 1024 * 1024
"""How much of a rejected body is read and discarded.

Closing a connection with unread data resets it, and the client may then lose the error response.
"""

DISCARDED_FOR_S: Final = 5.0
"""How long a rejected body is discarded if it is chunked or too large."""

WAKE_BYTES_MIN: Final = 4 * 1024
"""Body data is collected up to this size before it wakes the application."""

EARLY_START_BYTES: Final = 16 * 1024 * 1024
"""A request that declares a larger body starts at once, so it can be rejected before the upload."""

HELD_BYTES_MAX: Final = 24 * 1024 * 1024
"""The total that all connections may buffer for slow or pipelining clients."""

_STATUS_LINES: Final = {
    int(status): b"HTTP/1.1 %d %b\r\n" % (status, status.phrase.encode()) for status in HTTPStatus
}
_EMPTY_LINES: Final = re.compile(rb"[\r\n]*")
_DEFECT: Final = "internal error while handling %s %s"
_NO_LINGER: Final = struct.pack("ii", 1, 0)
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"

Upgrade = Callable[[asyncio.Transport, Headers, bytes], bool]
"""Takes over a connection for replication, using `transport.set_protocol`.

It receives the headers of a valid request and any bytes after it, and sends the 101 response
itself. If it returns False, the request is served as plain HTTP/1.1 (RFC 9110, section 7.8).
"""


class Waiting(Protocol):
    """A request whose response is pending."""

    def hang_up(self) -> None:
        """Abandon the request, because the client has disconnected."""


Direct = Callable[[RequestHead, bytes, Callable[[WholeAnswer], None]], WholeAnswer | Waiting | None]
"""The fast path for a complete request, which bypasses ASGI.

It returns the response, a `Waiting` if the response is pending, or None to use the application. A
pending response is passed to the callback exactly once, after this function has returned.
"""


class HeldBytes:
    """The shared budget for pipelined requests and unread responses.

    When it is exceeded, the connection that has been inactive for longest is aborted.
    """

    __slots__ = ("_by_connection", "limit", "size")

    def __init__(self, limit: int = HELD_BYTES_MAX) -> None:
        self.size = 0
        self.limit = limit
        self._by_connection: dict[HttpProtocol, int] = {}

    def count(self, connection: HttpProtocol, size: int) -> None:
        """Record that `connection` now buffers `size` bytes, and enforce the limit."""
        self.size += size - self._by_connection.pop(connection, 0)
        if size:
            self._by_connection[connection] = size
        while self.size > self.limit:
            stuck = next(iter(self._by_connection))
            self.size -= self._by_connection.pop(stuck)
            log.warning("closed a stalled connection to free buffer memory for other clients")
            stuck.abort()


@dataclass(slots=True)
class ServerState:
    """The state that all connections of a server share.

    Attributes:
        links: The connections that were upgraded for replication, each with its upgrade request.
        date: The encoded `Date` header line, which is refreshed on every sweep.
    """

    app: ASGIApp
    direct: Direct | None
    upgrade: Upgrade
    deadlines: Deadlines
    sweep_interval_s: float
    connections_max: int
    access: Access
    held: HeldBytes = field(default_factory=HeldBytes)
    heads: HeadParser = field(init=False)
    connections: dict[HttpProtocol, None] = field(default_factory=dict)
    links: dict[asyncio.Transport, RequestHead] = field(default_factory=dict)
    tasks: set[asyncio.Task[None]] = field(default_factory=set)
    date: bytes = b""

    def __post_init__(self) -> None:
        self.heads = HeadParser(self.access.check)

    def linked(self, transport: asyncio.Transport, head: RequestHead) -> None:
        """Record a replication connection, and forget those that have closed."""
        self.links = {one: its for one, its in self.links.items() if not one.is_closing()}
        self.links[transport] = head

    def reauthorize(self) -> None:
        """After the tokens change, close the connections that are no longer authorized."""
        self.heads.forget()
        for transport, head in self.links.items():
            if not self.access.allows(head):
                transport.abort()
        for connection in list(self.connections):
            connection.reauthorize()


class HttpProtocol(asyncio.Protocol):
    """The server side of an HTTP/1.1 connection.

    Invariants:
        `_input[_start:]` has been received but not yet consumed.
        `_running` is the request being served. No other request starts while it is set.
        `_receiver` is the request whose body is arriving. Its response may already have been sent.
        `_head` is a parsed head that waits for enough of its body before the request starts.
        `_sweeps` counts the sweeps since the client last made progress, which changes `_progress`.
        `_written_bytes` is the size of the last write, which stays in memory until it is all sent.

    Attributes:
        is_last: The connection closes after the current response.
        is_shared: The response bytes are shared with other connections, so they are not counted.
    """

    __slots__ = (
        "_body_bytes",
        "_chunks",
        "_drained",
        "_head",
        "_head_bytes",
        "_input",
        "_is_holding",
        "_is_in_head",
        "_is_paused",
        "_is_yielding",
        "_left",
        "_progress",
        "_receiver",
        "_requests",
        "_running",
        "_server_state",
        "_start",
        "_sweeps",
        "_transport",
        "_written_bytes",
        "client",
        "is_last",
        "is_shared",
        "server",
    )  # fmt: skip

    def __init__(self, serving: ServerState) -> None:
        self._server_state = serving
        self._input = b""
        self._start = self._left = self._body_bytes = self._head_bytes = 0
        self._requests = self._sweeps = self._written_bytes = 0
        self._progress: tuple[int, ...] = ()
        self._head: RequestHead | None = None
        self._chunks: ChunkedDecoder | None = None
        self._running: Waiting | None = None
        self._receiver: _Request | None = None
        self._drained: asyncio.Event | None = None
        self._is_in_head = self._is_paused = self._is_yielding = self._is_holding = False
        self.is_last = self.is_shared = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = transport
        self.client: tuple[str, int] | None = _address(transport, "peername")
        self.server: tuple[str, int] | None = _address(transport, "sockname")
        transport.set_write_buffer_limits(high=UNSENT_BYTES_MAX)
        connections = self._server_state.connections
        connections[self] = None
        if len(connections) > self._server_state.connections_max:
            self._evict_idle_connection()

    def _evict_idle_connection(self) -> None:
        """Close the oldest idle connection. If there is none, reject this one."""
        for other in self._server_state.connections:
            if other is not self and other.is_idle:
                other.shut_down()
                return
        self._refuse(
            Problem(
                PROBLEMS["overloaded"],
                "The node has reached its connection limit. Try again later.",
            )
        )

    # --- receiving requests ------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether the connection is open and has no request in progress."""
        is_asked = self._running is not None or self._receiver is not None or bool(self._input)
        return not is_asked and not self._transport.is_closing()

    def data_received(self, data: bytes) -> None:
        if self.is_last and self._running is not None and self._receiver is None:
            return  # Discard further requests, but keep reading to detect a disconnect.
        if self._input:
            data = self._input[self._start :] + data
        self._input, self._start = data, 0
        self._process_input()

    def _process_input(self) -> None:
        """Consume one request or the available body data, and schedule any remaining input."""
        if self._is_yielding or self._transport.is_closing():
            return
        has_taken = False
        if self._receiver is not None:
            has_taken = self._take_body(self._receiver)
        elif self._running is None and self._drained is None and self._input:
            has_taken = self._take_request()
        if self._start == len(self._input):
            self._input, self._start = b"", 0
        elif has_taken:
            self._is_yielding = True
            asyncio.get_running_loop().call_soon(self._resume_processing)
        if self._input or self._is_holding:
            self._report_buffered()
        if self._input or self._is_paused or self._receiver is not None:
            self._read_or_pause()

    def _resume_processing(self) -> None:
        self._is_yielding = False
        self._process_input()

    def _take_request(self) -> bool:
        """Start the next request in the input. Return False if more data is needed first."""
        head = self._head or self._take_head()
        if head is None:
            return False
        data, start = self._input, self._start
        size = head.body_size
        if size is not None and start + size <= len(data):
            self._head = None
            self._start = start + size
            self._begin(head, data[start : start + size])
            return True
        self._body_bytes = 0
        has_begun = len(data) - start >= WAKE_BYTES_MIN
        if not (has_begun or head.awaits_continue or size is None or size > EARLY_START_BYTES):
            self._head = head
            return False
        self._head = None
        self._left = size or 0
        self._chunks = ChunkedDecoder() if size is None else None
        self._receiver = self._run(head, None)
        return self._take_body(self._receiver)

    def _take_head(self) -> RequestHead | None:
        """Consume the next request head. Return None if it is incomplete, rejected or upgraded."""
        data = self._input
        start = self._start
        if data.startswith((b"\r", b"\n"), start):
            start = self._start = _past_empty_lines(data, start)
            if start == len(data):
                return None
        stop = data.find(END, start, start + HEAD_BYTES_MAX) + len(END)
        if stop < len(END):
            self._await_head(data, start)
            return None
        self._is_in_head = False
        self._start = stop
        self._requests += 1
        try:
            head = self._server_state.heads.parse(data[start:stop])
        except ProblemError as error:
            if isinstance(error, TokenRefusedError):
                address, _ = self.client or ("somebody", 0)
                self._server_state.access.log_refused(error, address)
            self._refuse(error.problem)
            return None
        return None if head.offers_upgrade and self._try_upgrade(head) else head

    def _await_head(self, data: bytes, start: int) -> None:
        """Wait for the rest of the head, unless it is already too large or clearly not HTTP."""
        if len(data) - start >= HEAD_BYTES_MAX:
            self._refuse(too_large().problem)
        elif not data[start : start + 1].isalpha():  # for example, a TLS handshake
            self._refuse(
                Problem(PROBLEMS["bad-request"], "The data received is not HTTP. Send HTTP/1.1.")
            )
        else:
            self._is_in_head = True

    def _try_upgrade(self, head: RequestHead) -> bool:
        """Offer the connection to the node for replication, and return whether it was accepted."""
        if (head.method, head.path, head.body_size) != ("GET", LINK_PATH, 0) or self.is_last:
            return False
        # Replication detects stalls with its own heartbeats.
        bound_unread(self._transport.get_extra_info("socket"), after_s=0)
        if not self._server_state.upgrade(
            self._transport, head.headers, self._input[self._start :]
        ):
            return False
        self._server_state.linked(self._transport, head)
        self._input, self._start = b"", 0
        self._unregister()
        return True

    def _begin(self, head: RequestHead, body: bytes) -> None:
        """Serve a complete request, on the fast path if possible."""
        direct = self._server_state.direct
        if direct is None:
            self._run(head, body)
            return
        self.is_last = self.is_last or head.is_last
        try:
            answer = direct(head, body, self._send_pending_response)
        except Exception:
            log.exception(_DEFECT, head.method, head.raw_path.decode())
            answer = whole_problem(internal_error())
        if isinstance(answer, WholeAnswer):
            self._write_response(answer)
        elif answer is not None:
            self._running = answer
        else:
            self._run(head, body)

    def _run(self, head: RequestHead, body: bytes | None) -> _Request:
        """Run the ASGI application in a task. `body` is None if it is still arriving."""
        self.is_last = self.is_last or head.is_last
        request = self._running = _Request(self, head, body)
        if head.size > FREE_BYTES:
            self._head_bytes = HEAD_FACTOR * head.size
            self._report_buffered()
        request.task = asyncio.get_running_loop().create_task(request.run(self._server_state.app))
        self._server_state.tasks.add(request.task)
        request.task.add_done_callback(self._server_state.tasks.discard)
        return request

    def _take_body(self, request: _Request) -> bool:
        """Pass the buffered body data to `request`, and return whether any input was consumed."""
        data, start = self._input, self._start
        if self._chunks is None:
            piece = data[start : start + self._left]
            self._start += len(piece)
            self._left -= len(piece)
            has_ended = not self._left
        else:
            try:
                piece, self._start = self._chunks.take(data, start)
            except ProblemError as error:
                self._refuse(error.problem)
                return False
            has_ended = self._chunks.has_ended
        self._body_bytes += len(piece)
        if request.is_answered:
            if self._body_bytes > DISCARDED_BYTES_MAX:
                self._transport.close()
        elif piece:
            request.take(piece)
        if has_ended:
            self._receiver = self._chunks = None
            request.end_body()
            if request.is_answered and self.is_last:
                self._transport.close()
        return self._start > start

    # --- backpressure --------------------------------------------------------------------------

    def _read_or_pause(self) -> None:
        """Pause reading only while the buffers are full, since reading detects a disconnect."""
        if self._receiver is not None:
            is_full = self._receiver.waiting_bytes > BODY_BYTES_MAX
        else:
            has_turn = self._running is None and self._drained is None
            is_full = not has_turn and len(self._input) > FREE_BYTES
        must_pause = self._is_yielding or is_full
        if must_pause is not self._is_paused and not self._transport.is_closing():
            self._is_paused = must_pause
            if must_pause:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _report_buffered(self) -> None:
        """Report this connection's buffers to `HeldBytes`. Request bodies have their own budget."""
        waits = 0 if self._receiver is not None else len(self._input) - self._start
        size = self._head_bytes + (waits if waits > FREE_BYTES else 0)
        if self._drained is not None and not self.is_shared:
            size += self._written_bytes
        self._is_holding = size > 0
        self._server_state.held.count(self, size)

    # --- sending responses -----------------------------------------------------------------

    def _send_pending_response(self, answer: WholeAnswer) -> None:
        """Send a response that the fast path has completed asynchronously."""
        if not self._transport.is_closing():
            self._write_response(answer)
            if self._input or self._is_holding:
                self._process_input()

    def _write_response(self, answer: WholeAnswer) -> None:
        headers = [*answer.headers, CLOSE] if self.is_last else answer.headers
        data = self.head_of_answer(answer.status, headers) + answer.body
        self._written_bytes = len(data)
        self._transport.write(data)
        self._finish_response()

    def head_of_answer(self, status: int, headers: Headers) -> bytes:
        return b"%b%b%b" % (
            _STATUS_LINES[status],
            self._server_state.date,
            _encode_headers(tuple(headers)),
        )

    def _finish_response(self) -> None:
        """After a complete response, prepare for the next request or close the connection."""
        self._running = None
        self._head_bytes = 0
        if self._drained is not None:
            self._report_buffered()
        if self.is_last and self._receiver is None:
            self._transport.close()

    def _refuse(self, problem: Problem) -> None:
        """Send an error for an invalid or late request, and close the connection."""
        if self._transport.is_closing():
            return
        request = self._receiver
        if request is None or not request.has_begun_answer:
            head = self._head if request is None else request.head
            if head is not None and _is_append(head):
                log_refused_append(self.client, problem)
            answer = whole_problem(problem)
            headers = [*answer.headers, CLOSE]
            self._transport.write(self.head_of_answer(answer.status, headers) + answer.body)
        if self._running is not None:
            self._running.hang_up()
        self._transport.close()

    def shut_down(self) -> None:
        """Close the connection after the current response, or now if there is none."""
        self.is_last = True
        if self._running is None:
            self._transport.close()

    # --- methods for _Request --------------------------------------------------------------------

    def read_on(self) -> None:
        """Resume reading after the application has consumed the buffered body data."""
        self._read_or_pause()

    def write(self, *parts: bytes) -> None:
        self._written_bytes = sum(map(len, parts))
        if len(parts) == 1:
            self._transport.write(parts[0])
        elif self._written_bytes < UNCOPIED_BYTES:
            self._transport.write(b"".join(parts))
        else:
            self._transport.writelines(parts)

    async def drain(self) -> None:
        """Wait until the client has read most of the written data."""
        while self._drained is not None:
            await self._drained.wait()

    def is_last_answer(self, request: _Request) -> bool:
        """Return whether to close after this response, for example to avoid a large unread body."""
        is_coming = self._receiver is request
        is_too_long = is_coming and self._left > DISCARDED_BYTES_MAX
        return self.is_last or is_too_long or (is_coming and request.needs_continue)

    def end_answer(self) -> None:
        request = self._receiver
        if request is not None and (self._chunks or self._left > DISCARDED_BYTES_MAX):
            loop = asyncio.get_running_loop()
            loop.call_later(DISCARDED_FOR_S, self._close_if_still_receiving, request)
        self._finish_response()
        self._process_input()

    def _close_if_still_receiving(self, request: _Request) -> None:
        """Close the connection if the client is still sending the body of a finished request."""
        if self._receiver is request:
            self._transport.close()

    def end_broken(self, request: _Request) -> None:
        """Close the connection after the application returned without completing its response."""
        self.is_last = True
        if request.has_begun_answer and request.ends_with_connection:
            self._reset()
        elif request.has_begun_answer:
            self._transport.close()
        else:
            self._write_response(whole_problem(internal_error()))

    def _reset(self) -> None:
        """Send a TCP reset, so that the client cannot mistake a truncated response for complete."""
        connection = self._transport.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        self._transport.abort()

    def reauthorize(self) -> None:
        """Abort the running request, such as a stream, if its token is no longer authorized."""
        running = self._running
        if isinstance(running, _Request) and not self._server_state.access.allows(running.head):
            self.abort()

    def abort(self) -> None:
        """Abort the connection, and free its input now rather than on the next loop iteration."""
        self._input, self._start = b"", 0
        self._transport.abort()

    # --- transport callbacks -------------------------------------------------------------------

    def pause_writing(self) -> None:
        self._drained = asyncio.Event()
        self._report_buffered()

    def resume_writing(self) -> None:
        if self._drained is not None:
            self._drained.set()
            self._drained = None
            self._report_buffered()
            self._process_input()

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        for request in (self._running, self._receiver):
            if request is not None:
                request.hang_up()
        self._running = self._receiver = self._head = None
        self._input, self._start = b"", 0
        self._unregister()

    def _unregister(self) -> None:
        """Unregister the connection and release its share of the buffer budget."""
        self._server_state.connections.pop(self, None)
        self._head_bytes = 0
        self.resume_writing()
        self._report_buffered()

    # --- deadlines -------------------------------------------------------------------------

    def sweep(self) -> None:
        """Count one sweep interval, and close the connection if the client missed a deadline."""
        deadlines = self._server_state.deadlines
        unsent = self._transport.get_write_buffer_size()
        is_in_body = self._receiver is not None or self._head is not None
        arrived = self._body_bytes + len(self._input) - self._start if is_in_body else 0
        done = (self._requests, self._is_in_head, unsent, arrived // deadlines.progress_bytes)
        is_nodes_turn = self._is_paused or (self._running is not None and not is_in_body)
        if done != self._progress or (is_nodes_turn and not unsent):
            self._progress, self._sweeps = done, 0
            return
        self._sweeps += 1
        if unsent or self._transport.is_closing():
            if self._has_exceeded(deadlines.unread_s):
                log.info(
                    "closed a connection whose client read nothing for %g s", deadlines.unread_s
                )
                self._transport.abort()
        elif is_in_body:
            if self._has_exceeded(deadlines.body_s):
                self._refuse(
                    _timeout_problem(
                        f"The body stopped arriving for {deadlines.body_s:g} seconds. Nothing was "
                        "stored: send the request again."
                    )
                )
        elif self._is_in_head:
            if self._has_exceeded(deadlines.headers_s):
                self._refuse(_timeout_problem("The headers did not arrive in time."))
        elif self._has_exceeded(deadlines.idle_s if self._requests else deadlines.headers_s):
            self._transport.close()

    def _has_exceeded(self, seconds: float) -> bool:
        return self._sweeps > ceil(seconds / self._server_state.sweep_interval_s)


class PlainProtocol(HttpProtocol):
    """A plaintext connection to a TLS port. It only receives an error response."""

    __slots__ = ()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        detail = "This port accepts only HTTPS. Use the URL with https://."
        self._refuse(Problem(PROBLEMS["bad-request"], detail))


@lru_cache(maxsize=256)
def _encode_headers(headers: tuple[tuple[bytes, bytes], ...]) -> bytes:
    """Encode headers and the final empty line. Many responses have the same headers."""
    lines = b"".join([b"%b: %b\r\n" % header for header in headers])
    assert lines.count(b"\n") == len(headers), (headers, "a header contains a newline")
    return lines + b"\r\n"


def _is_append(head: RequestHead) -> bool:
    return is_append(head.method, head.path)


def _past_empty_lines(data: bytes, start: int) -> int:
    """Return the index at which the next request starts, skipping empty lines (RFC 9112, 2.2)."""
    found = _EMPTY_LINES.match(data, start)
    return start if found is None else found.end()


def _timeout_problem(detail: str) -> Problem:
    return Problem(PROBLEMS["request-timeout"], detail)


def _address(transport: asyncio.Transport, name: str) -> tuple[str, int] | None:
    address = transport.get_extra_info(name)
    return (str(address[0]), int(address[1])) if isinstance(address, tuple) else None


def bound_unread(connection: socket.socket, *, after_s: float) -> None:
    """Limit how much unread data the kernel buffers for a client, and for how long (0: forever).

    Socket buffers can hold megabytes, and a sweep cannot see a stalled client until they are full.
    On systems without these options (macOS), stalled clients are detected later.
    """
    if sys.platform == "linux":
        # Some builds of Python, such as conda-forge's, lack these names. The numbers are Linux's.
        user_timeout = getattr(socket, "TCP_USER_TIMEOUT", 18)
        unsent_limit = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
        for option, value in (user_timeout, ceil(1000 * after_s)), (unsent_limit, KERNEL_BYTES_MAX):
            with suppress(OSError):  # a sandboxed kernel may not implement the option
                connection.setsockopt(socket.IPPROTO_TCP, option, value)


class _Request:
    """Adapts one request to the ASGI `receive` and `send` callables.

    Attributes:
        task: Runs the application. It is cancelled if the client disconnects.
        waiting_bytes: Body bytes that have arrived but that the application has not read.
        needs_continue: The client is waiting for `100 Continue` before it sends the body.
        has_begun_answer: The first byte of the response has been written.
        is_answered: The last byte of the response has been written.
        is_gone: The client has disconnected.
    """

    __slots__ = (
        "_connection",
        "_has_body",
        "_has_delivered_end",
        "_is_body_complete",
        "_is_chunked",
        "_missing",
        "_pieces",
        "_receive_event",
        "_start",
        "has_begun_answer",
        "head",
        "is_answered",
        "is_gone",
        "needs_continue",
        "task",
        "waiting_bytes",
    )  # fmt: skip

    def __init__(self, connection: HttpProtocol, head: RequestHead, body: bytes | None) -> None:
        self._connection = connection
        self._pieces = [body] if body else []
        self._receive_event: asyncio.Event | None = None
        self._start: Message | None = None
        self._missing: int | None = None
        self._is_body_complete = body is not None
        self._has_body = self._has_delivered_end = self._is_chunked = False
        self.task: asyncio.Task[None] | None = None
        self.waiting_bytes = 0
        self.head = head
        self.needs_continue = body is None and head.awaits_continue
        self.has_begun_answer = self.is_answered = self.is_gone = False

    async def run(self, app: ASGIApp) -> None:
        """Run the application, and close the connection if it leaves the response incomplete."""
        try:
            await app(self._scope(), self.receive, self.send)
        except Exception:
            log.exception(_DEFECT, self.head.method, self.head.raw_path.decode())
        if not self.is_answered and not self.is_gone:
            self._connection.end_broken(self)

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
        }

    # --- the body ------------------------------------------------------------------------------

    def take(self, piece: bytes) -> None:
        self._pieces.append(piece)
        self.waiting_bytes += len(piece)
        self.needs_continue = False
        if self.waiting_bytes >= WAKE_BYTES_MIN:
            self._wake_receiver()

    def end_body(self) -> None:
        self._is_body_complete = True
        self._wake_receiver()

    def hang_up(self) -> None:
        """Cancel the application, because the client has disconnected."""
        if self.is_gone:
            return
        self.is_gone = True
        self._drop_body()
        if self.task is not None:
            self.task.cancel()

    def _drop_body(self) -> None:
        """Discard the buffered body, and wake a pending `receive`."""
        self._pieces.clear()
        self.waiting_bytes = 0
        self._wake_receiver()

    def _wake_receiver(self) -> None:
        if self._receive_event is not None:
            self._receive_event.set()
            self._receive_event = None

    async def receive(self) -> Message:
        """Return the buffered body data, or wait for more data or a disconnect."""
        if self.needs_continue and not self.has_begun_answer and not self.is_gone:
            self.needs_continue = False
            self._connection.write(_CONTINUE)
        while not self._can_receive():
            if self._receive_event is None:
                self._receive_event = asyncio.Event()
            await self._receive_event.wait()
        if self.is_gone or self.is_answered:
            return {"type": "http.disconnect"}
        body = b"".join(self._pieces)  # Joining a single piece does not copy it.
        self._pieces.clear()
        self.waiting_bytes = 0
        self._has_delivered_end = self._is_body_complete
        self._connection.read_on()
        return {"type": "http.request", "body": body, "more_body": not self._is_body_complete}

    def _can_receive(self) -> bool:
        has_end = self._is_body_complete and not self._has_delivered_end
        is_worth_it = self.waiting_bytes >= WAKE_BYTES_MIN
        return is_worth_it or has_end or self.is_gone or self.is_answered

    # --- the response --------------------------------------------------------------------------

    @property
    def ends_with_connection(self) -> bool:
        """Whether only closing the connection marks the end of the response body."""
        return self._has_body and not self._is_chunked and self._missing is None

    async def send(self, message: Message) -> None:
        """Send part of the response, after the client has read most of the previous part."""
        if message["type"] == "http.response.start":
            self._start = message  # Sent with the first body part, to save a write and a packet.
            return
        await self._connection.drain()
        if self.is_gone or self.is_answered:
            return
        has_more = message.get("more_body", False)
        parts = [] if self._start is None else [self._start_response(self._start)]
        parts += self._framed(message.get("body", b""), has_more=has_more)
        self._start = None
        self.has_begun_answer = True
        if parts:
            self._connection.write(*parts)
        if not has_more:
            self.is_answered = True
            self._drop_body()
            self._connection.end_answer()

    def _start_response(self, start: Message) -> bytes:
        """Return the response head, and choose the framing: length, chunks or connection close."""
        status, headers = start["status"], list(start.get("headers", ()))
        self._connection.is_shared = start.get(IS_SHARED, False)
        fields = dict(headers)
        is_last = self._connection.is_last_answer(self) or fields.get(b"connection") == b"close"
        self._has_body = self.head.method != "HEAD" and status not in (204, 304)
        if b"content-length" in fields:
            self._missing = int(fields[b"content-length"])
        elif self.head.version == "1.0":  # HTTP/1.0 has no chunked encoding (RFC 9112, 6.1).
            is_last = True
        elif self._has_body:
            self._is_chunked = True
            headers.append((b"transfer-encoding", b"chunked"))
        if is_last:
            self._connection.is_last = True
            if b"connection" not in fields:
                headers.append(CLOSE)
        return self._connection.head_of_answer(status, headers)

    def _framed(self, body: bytes, *, has_more: bool) -> list[bytes]:
        """Return the byte strings to write for a part of the body, with any chunk framing."""
        if not self._has_body:
            return []
        if self._is_chunked:
            parts = [b"%x\r\n" % len(body), body, b"\r\n"] if body else []
            return parts if has_more else [*parts, b"0\r\n\r\n"]
        if self._missing is not None:
            self._missing -= len(body)
            if self._missing < 0 or (self._missing and not has_more):
                raise RuntimeError(
                    "the length of the response body does not match its Content-Length"
                )
        return [body] if body else []
