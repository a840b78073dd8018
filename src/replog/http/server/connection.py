"""One HTTP/1.1 connection, from the bytes that arrive to those that leave.

NETWORK. A connection takes one request at a time, once its client has taken most of the answer
before. A request that is here as a whole is offered to `Serving.direct`, which answers appends and
small reads without a task; the others go to the ASGI application. What arrives behind a request
waits as it came, and no more is read until its turn.

    input ──▶ head ──▶ body ──▶ direct ───────▶ answer ──▶ the next head
                 │       └────▶ application ──▶ answer ──▶ the next head
                 └─ an upgrade: the connection is another protocol's

Deadlines are counted in sweeps over all connections, so that no request sets a timer.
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
"""What each connection may hold uncounted: an ordinary head, and a small body that is arriving."""

HEAD_FACTOR: Final = 3
"""How much longer a head is as Python's objects."""

BODY_BYTES_MAX: Final = 64 * 1024
"""How much of a body waits for the application; then no more is read."""

UNSENT_BYTES_MAX: Final = 1024
"""How much of an answer waits for its client; then the application waits, too."""

KERNEL_BYTES_MAX: Final = 64 * 1024
"""… and how much the kernel holds beside it, for a client that has no room for more."""

UNCOPIED_BYTES: Final = 16 * 1024
"""A chunk from here on goes to the transport as it is, between its size and its end: thousands
of stuck followers hold one and the same bytes then, and a long read is copied once less."""

DISCARDED_BYTES_MAX: Final = 64 * 1024 * 1024
"""How long a refused body may be that is read and thrown away, so that its client reads the answer:
where a connection is closed before all came, it is reset."""

DISCARDED_FOR_S: Final = 5.0
"""… and for how long, where it may never end."""

WORTH_BYTES: Final = 4 * 1024
"""Less of a body than that waits for more: each piece wakes the application."""

LIKELY_BYTES_MAX: Final = 16 * 1024 * 1024
"""A request that says that it has a longer body is begun at once: it may be refused for that."""

HELD_BYTES_MAX: Final = 24 * 1024 * 1024
"""What all connections may hold together for clients that are slow or send much (P10)."""

_STATUS_LINES: Final = {
    int(status): b"HTTP/1.1 %d %b\r\n" % (status, status.phrase.encode()) for status in HTTPStatus
}
_EMPTY_LINES: Final = re.compile(rb"[\r\n]*")
_DEFECT: Final = "a defect in the program: %s %s"
_NO_LINGER: Final = struct.pack("ii", 1, 0)
_GO_ON: Final = b"HTTP/1.1 100 Continue\r\n\r\n"

Upgrade = Callable[[asyncio.Transport, Headers, bytes], bool]
"""Takes over, by `transport.set_protocol`, a connection on which another node asks for a link.

It is given the headers of a whole and valid request, and what came behind it, and answers it, the
101 included. False leaves the request to be answered in HTTP/1.1 (RFC 9110, section 7.8)."""


class Waiting(Protocol):
    """A request that is with the node."""

    def hang_up(self) -> None:
        """Take word that nobody waits for the answer any more."""


Direct = Callable[[RequestHead, bytes, Callable[[WholeAnswer], None]], WholeAnswer | Waiting | None]
"""Answers a request that is here as a whole, now or later; None leaves it to the application.

A later answer goes to the function that it is given, once, after this has returned."""


class HeldBytes:
    """What connections hold for their clients: requests that wait, and answers that nobody takes.

    Beyond the limit the connection ends for which nothing has changed for longest.
    """

    __slots__ = ("_by_connection", "limit", "size")

    def __init__(self, limit: int = HELD_BYTES_MAX) -> None:
        self.size = 0
        self.limit = limit
        self._by_connection: dict[HttpProtocol, int] = {}

    def count(self, connection: HttpProtocol, size: int) -> None:
        """Take word that `connection` holds `size` bytes now."""
        self.size += size - self._by_connection.pop(connection, 0)
        if size:
            self._by_connection[connection] = size
        while self.size > self.limit:
            stuck = next(iter(self._by_connection))
            self.size -= self._by_connection.pop(stuck)
            log.warning("a connection that holds much for its client makes room for others")
            stuck.abort()


@dataclass(slots=True)
class ServerState:
    """What the connections of one server share.

    Attributes:
        links: connections that other nodes have now, with what they asked.
        date: the header, as a line.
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
        """Note a link, and forget those that have ended."""
        self.links = {one: its for one, its in self.links.items() if not one.is_closing()}
        self.links[transport] = head

    def check_anew(self) -> None:
        """Other tokens count now: end what may not go on."""
        self.heads.forget()
        for transport, head in self.links.items():
            if not self.access.allows(head):
                transport.abort()
        for connection in list(self.connections):
            connection.check_anew()


class HttpProtocol(asyncio.Protocol):
    """A connection.

    Invariants:
        `_input` is what has arrived from `_start` on, and not been taken.
        `_running` has the request that is being answered. No other is begun meanwhile.
        `_receiver` has the request whose body is arriving, which may have been answered already.
        `_head` is that of a request of whose body too little is here to begin it.
        `_sweeps` counts those since the client last did what it has to do, which changes `_done`.
        `_written_bytes` is what was written last: it is held whole until the client has all of it.

    Attributes:
        is_last: the connection ends behind the answer to what is being asked.
        is_shared: what is written here is held for others, too.
    """

    __slots__ = (
        "_body_bytes", "_chunks", "_done", "_drained", "_head", "_head_bytes", "_input",
        "_is_holding", "_is_in_head", "_is_paused", "_is_resting", "_left", "_receiver",
        "_requests", "_running", "_serving", "_start", "_sweeps", "_transport", "_written_bytes",
        "client", "is_last", "is_shared", "server",
    )  # fmt: skip

    def __init__(self, serving: ServerState) -> None:
        self._serving = serving
        self._input = b""
        self._start = self._left = self._body_bytes = self._head_bytes = 0
        self._requests = self._sweeps = self._written_bytes = 0
        self._done: tuple[int, ...] = ()
        self._head: RequestHead | None = None
        self._chunks: ChunkedDecoder | None = None
        self._running: Waiting | None = None
        self._receiver: _Request | None = None
        self._drained: asyncio.Event | None = None
        self._is_in_head = self._is_paused = self._is_resting = self._is_holding = False
        self.is_last = self.is_shared = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = transport
        self.client: tuple[str, int] | None = _address(transport, "peername")
        self.server: tuple[str, int] | None = _address(transport, "sockname")
        transport.set_write_buffer_limits(high=UNSENT_BYTES_MAX)
        connections = self._serving.connections
        connections[self] = None
        if len(connections) > self._serving.connections_max:
            self._make_room()

    def _make_room(self) -> None:
        """Close the oldest connection on which nothing is asked, or else this one."""
        for other in self._serving.connections:
            if other is not self and other.is_idle:
                other.shut_down()
                return
        self._refuse(
            Problem(PROBLEMS["overloaded"], "The node has as many connections as it can have.")
        )

    # --- what arrives ------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether nothing is being asked or answered."""
        is_asked = self._running is not None or self._receiver is not None or bool(self._input)
        return not is_asked and not self._transport.is_closing()

    def data_received(self, data: bytes) -> None:
        if self.is_last and self._running is not None and self._receiver is None:
            return  # no more requests are answered here; it is read so that a hang-up is noticed
        if self._input:
            data = self._input[self._start :] + data
        self._input, self._start = data, 0
        self._go_on()

    def _go_on(self) -> None:
        """Take a request, or what is here of a body; what is behind it has a turn of its own."""
        if self._is_resting or self._transport.is_closing():
            return
        has_taken = False
        if self._receiver is not None:
            has_taken = self._take_body(self._receiver)
        elif self._running is None and self._drained is None and self._input:
            has_taken = self._take_request()
        if self._start == len(self._input):
            self._input, self._start = b"", 0
        elif has_taken:
            self._is_resting = True
            asyncio.get_running_loop().call_soon(self._go_on_rested)
        if self._input or self._is_holding:
            self._count()
        if self._input or self._is_paused or self._receiver is not None:
            self._read_or_pause()

    def _go_on_rested(self) -> None:
        self._is_resting = False
        self._go_on()

    def _take_request(self) -> bool:
        """Begin the request that is in the input; return False where more of it must come first."""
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
        has_begun = len(data) - start >= WORTH_BYTES
        if not (has_begun or head.awaits_continue or size is None or size > LIKELY_BYTES_MAX):
            self._head = head
            return False
        self._head = None
        self._left = size or 0
        self._chunks = ChunkedDecoder() if size is None else None
        self._receiver = self._run(head, None)
        return self._take_body(self._receiver)

    def _take_head(self) -> RequestHead | None:
        """Return the head that is in the input; None where it is not whole, or no head."""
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
            head = self._serving.heads.parse(data[start:stop])
        except ProblemError as error:
            if isinstance(error, TokenRefusedError):
                address, _ = self.client or ("somebody", 0)
                self._serving.access.log_refused(error, address)
            self._refuse(error.problem)
            return None
        return None if head.offers_upgrade and self._hand_over(head) else head

    def _await_head(self, data: bytes, start: int) -> None:
        """Let more of the head come, unless what is here of it can be none."""
        if len(data) - start >= HEAD_BYTES_MAX:
            self._refuse(too_large().problem)
        elif not data[start : start + 1].isalpha():  # a client that speaks TLS, say
            self._refuse(Problem(PROBLEMS["bad-request"], "What came is no HTTP. Send HTTP/1.1."))
        else:
            self._is_in_head = True

    def _hand_over(self, head: RequestHead) -> bool:
        """Let the node have the connection for a link, where it takes it."""
        if (head.method, head.path, head.body_size) != ("GET", LINK_PATH, 0) or self.is_last:
            return False
        bound_unread(self._transport.get_extra_info("socket"), after_s=0)  # links have heartbeats
        if not self._serving.upgrade(self._transport, head.headers, self._input[self._start :]):
            return False
        self._serving.linked(self._transport, head)
        self._input, self._start = b"", 0
        self._let_go()
        return True

    def _begin(self, head: RequestHead, body: bytes) -> None:
        """Let a request be answered that is here as a whole."""
        direct = self._serving.direct
        if direct is None:
            self._run(head, body)
            return
        self.is_last = self.is_last or head.is_last
        try:
            answer = direct(head, body, self._answer_later)
        except Exception:
            log.exception(_DEFECT, head.method, head.raw_path.decode())
            answer = whole_problem(internal_error())
        if isinstance(answer, WholeAnswer):
            self._write_whole(answer)
        elif answer is not None:
            self._running = answer
        else:
            self._run(head, body)

    def _run(self, head: RequestHead, body: bytes | None) -> _Request:
        """Let the application answer; `body` is None where it is still to come."""
        self.is_last = self.is_last or head.is_last
        request = self._running = _Request(self, head, body)
        if head.size > FREE_BYTES:
            self._head_bytes = HEAD_FACTOR * head.size
            self._count()
        request.task = asyncio.get_running_loop().create_task(request.run(self._serving.app))
        self._serving.tasks.add(request.task)
        request.task.add_done_callback(self._serving.tasks.discard)
        return request

    def _take_body(self, request: _Request) -> bool:
        """Give `request` what is here of its body; return whether there was anything."""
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

    # --- what is held for a client -------------------------------------------------------------

    def _read_or_pause(self) -> None:
        """Read on, unless much has to wait: a hang-up is noticed by reading."""
        if self._receiver is not None:
            is_full = self._receiver.waiting_bytes > BODY_BYTES_MAX
        else:
            has_turn = self._running is None and self._drained is None
            is_full = not has_turn and len(self._input) > FREE_BYTES
        must_pause = self._is_resting or is_full
        if must_pause is not self._is_paused and not self._transport.is_closing():
            self._is_paused = must_pause
            if must_pause:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _count(self) -> None:
        """Tell the server what is held here for the client, but for a body, which others count."""
        waits = 0 if self._receiver is not None else len(self._input) - self._start
        size = self._head_bytes + (waits if waits > FREE_BYTES else 0)
        if self._drained is not None and not self.is_shared:
            size += self._written_bytes
        self._is_holding = size > 0
        self._serving.held.count(self, size)

    # --- what is answered ------------------------------------------------------------------

    def _answer_later(self, answer: WholeAnswer) -> None:
        """See `Direct`."""
        if not self._transport.is_closing():
            self._write_whole(answer)
            if self._input or self._is_holding:
                self._go_on()

    def _write_whole(self, answer: WholeAnswer) -> None:
        headers = [*answer.headers, CLOSE] if self.is_last else answer.headers
        data = self.head_of_answer(answer.status, headers) + answer.body
        self._written_bytes = len(data)
        self._transport.write(data)
        self._end_answer()

    def head_of_answer(self, status: int, headers: Headers) -> bytes:
        return b"%b%b%b" % (_STATUS_LINES[status], self._serving.date, _lines_of(tuple(headers)))

    def _end_answer(self) -> None:
        """Be ready for the next request, or close: an answer has been written as a whole."""
        self._running = None
        self._head_bytes = 0
        if self._drained is not None:
            self._count()
        if self.is_last and self._receiver is None:
            self._transport.close()

    def _refuse(self, problem: Problem) -> None:
        """Answer what is no request, or does not come in time, and close the connection."""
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
        """Close the connection, behind the answer to what is being asked."""
        self.is_last = True
        if self._running is None:
            self._transport.close()

    # --- what an application's request needs -----------------------------------------------------

    def read_on(self) -> None:
        """Take word that the application has taken what was here of a body."""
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
        """Return when the client has taken most of what was written."""
        while self._drained is not None:
            await self._drained.wait()

    def is_last_answer(self, request: _Request) -> bool:
        """Return whether the connection must end, given what has not come of the body."""
        is_coming = self._receiver is request
        is_too_long = is_coming and self._left > DISCARDED_BYTES_MAX
        return self.is_last or is_too_long or (is_coming and request.must_ask)

    def end_answer(self) -> None:
        request = self._receiver
        if request is not None and (self._chunks or self._left > DISCARDED_BYTES_MAX):
            loop = asyncio.get_running_loop()
            loop.call_later(DISCARDED_FOR_S, self._end_endless, request)
        self._end_answer()
        self._go_on()

    def _end_endless(self, request: _Request) -> None:
        """Close the connection of a client that still sends a body which was answered."""
        if self._receiver is request:
            self._transport.close()

    def end_broken(self, request: _Request) -> None:
        """End the connection of a request that the application left without a whole answer."""
        self.is_last = True
        if request.has_begun_answer and request.ends_with_connection:
            self._reset()
        elif request.has_begun_answer:
            self._transport.close()
        else:
            self._write_whole(whole_problem(internal_error()))

    def _reset(self) -> None:
        """End the connection so that its client does not take an answer for whole."""
        connection = self._transport.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
        self._transport.abort()

    def check_anew(self) -> None:
        """End a request that may go on for long, and may not be asked any more."""
        running = self._running
        if isinstance(running, _Request) and not self._serving.access.allows(running.head):
            self.abort()

    def abort(self) -> None:
        """End the connection, and hold nothing of it while others are read in the same moment."""
        self._input, self._start = b"", 0
        self._transport.abort()

    # --- what the transport says ---------------------------------------------------------------

    def pause_writing(self) -> None:
        self._drained = asyncio.Event()
        self._count()

    def resume_writing(self) -> None:
        if self._drained is not None:
            self._drained.set()
            self._drained = None
            self._count()
            self._go_on()

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        for request in (self._running, self._receiver):
            if request is not None:
                request.hang_up()
        self._running = self._receiver = self._head = None
        self._input, self._start = b"", 0
        self._let_go()

    def _let_go(self) -> None:
        """End this protocol's part in the connection."""
        self._serving.connections.pop(self, None)
        self._head_bytes = 0
        self.resume_writing()
        self._count()

    # --- deadlines -------------------------------------------------------------------------

    def sweep(self) -> None:
        """Count one sweep interval, and end the connection where the client was too slow."""
        deadlines = self._serving.deadlines
        unsent = self._transport.get_write_buffer_size()
        is_in_body = self._receiver is not None or self._head is not None
        arrived = self._body_bytes + len(self._input) - self._start if is_in_body else 0
        done = (self._requests, self._is_in_head, unsent, arrived // deadlines.progress_bytes)
        is_nodes_turn = self._is_paused or (self._running is not None and not is_in_body)
        if done != self._done or (is_nodes_turn and not unsent):
            self._done, self._sweeps = done, 0
            return
        self._sweeps += 1
        if unsent or self._transport.is_closing():
            if self._is_over(deadlines.unread_s):
                log.info("a client took nothing of its answer for %g s", deadlines.unread_s)
                self._transport.abort()
        elif is_in_body:
            if self._is_over(deadlines.body_s):
                self._refuse(
                    _late(
                        f"The body stopped arriving for {deadlines.body_s:g} seconds. Nothing was "
                        "stored: send the request again."
                    )
                )
        elif self._is_in_head:
            if self._is_over(deadlines.headers_s):
                self._refuse(_late("The headers did not arrive in time."))
        elif self._is_over(deadlines.idle_s if self._requests else deadlines.headers_s):
            self._transport.close()

    def _is_over(self, seconds: float) -> bool:
        return self._sweeps > ceil(seconds / self._serving.sweep_interval_s)


class PlainProtocol(HttpProtocol):
    """A connection without TLS, where that is spoken: whatever was asked is refused."""

    __slots__ = ()

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        detail = "This port speaks https, and this came without. Send it to the URL with https://."
        self._refuse(Problem(PROBLEMS["bad-request"], detail))


@lru_cache(maxsize=256)
def _lines_of(headers: tuple[tuple[bytes, bytes], ...]) -> bytes:
    """Return headers as they are sent, with the empty line: many answers have the same ones."""
    lines = b"".join([b"%b: %b\r\n" % header for header in headers])
    assert lines.count(b"\n") == len(headers), (headers, "a header holds a line end")
    return lines + b"\r\n"


def _is_append(head: RequestHead) -> bool:
    return is_append(head.method, head.path)


def _past_empty_lines(data: bytes, start: int) -> int:
    """Return where in `data` the next request begins: empty lines before one mean nothing."""
    found = _EMPTY_LINES.match(data, start)
    return start if found is None else found.end()


def _late(detail: str) -> Problem:
    return Problem(PROBLEMS["request-timeout"], detail)


def _address(transport: asyncio.Transport, name: str) -> tuple[str, int] | None:
    address = transport.get_extra_info(name)
    return (str(address[0]), int(address[1])) if isinstance(address, tuple) else None


def bound_unread(connection: socket.socket, *, after_s: float) -> None:
    """Bound what the kernel holds for a client that takes nothing, and for how long; 0 is for ever.

    Some megabytes fit between a node and a client that stopped reading, and until they are full,
    nothing waits in this process that a sweep could see. Where the system cannot do it (macOS),
    sweeps see it later.
    """
    if sys.platform == "linux":
        # Some builds of Python, such as conda-forge's, lack these names. The numbers are Linux's.
        user_timeout = getattr(socket, "TCP_USER_TIMEOUT", 18)
        unsent_limit = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
        for option, value in (user_timeout, ceil(1000 * after_s)), (unsent_limit, KERNEL_BYTES_MAX):
            with suppress(OSError):  # a sandboxed kernel may not implement the option
                connection.setsockopt(socket.IPPROTO_TCP, option, value)


class _Request:
    """A request that the ASGI application answers, by `receive` and `send`.

    Attributes:
        task: runs the application, and is cancelled once nobody waits for the answer.
        waiting_bytes: of the body, that have arrived, and the application has not taken.
        must_ask: the client sends the body once it is told to.
        has_begun_answer, is_answered: its first and its last byte have been written.
        is_gone: nobody waits for the answer.
    """

    __slots__ = (
        "_connection", "_has_body", "_has_told_end", "_is_chunked", "_is_whole", "_missing",
        "_news", "_pieces", "_start", "has_begun_answer", "head", "is_answered", "is_gone",
        "must_ask", "task", "waiting_bytes",
    )  # fmt: skip

    def __init__(self, connection: HttpProtocol, head: RequestHead, body: bytes | None) -> None:
        self._connection = connection
        self._pieces = [body] if body else []
        self._news: asyncio.Event | None = None
        self._start: Message | None = None
        self._missing: int | None = None
        self._is_whole = body is not None
        self._has_body = self._has_told_end = self._is_chunked = False
        self.task: asyncio.Task[None] | None = None
        self.waiting_bytes = 0
        self.head = head
        self.must_ask = body is None and head.awaits_continue
        self.has_begun_answer = self.is_answered = self.is_gone = False

    async def run(self, app: ASGIApp) -> None:
        """Have the request answered; without a whole answer the connection ends."""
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
        self.must_ask = False
        if self.waiting_bytes >= WORTH_BYTES:
            self._tell()

    def end_body(self) -> None:
        self._is_whole = True
        self._tell()

    def hang_up(self) -> None:
        """See `Waiting`."""
        if self.is_gone:
            return
        self.is_gone = True
        self._drop_body()
        if self.task is not None:
            self.task.cancel()

    def _drop_body(self) -> None:
        """Hold nothing of the body any more, and end what waits for it."""
        self._pieces.clear()
        self.waiting_bytes = 0
        self._tell()

    def _tell(self) -> None:
        if self._news is not None:
            self._news.set()
            self._news = None

    async def receive(self) -> Message:
        """Return what is here of the body, or wait for more, or for the client to hang up."""
        if self.must_ask and not self.has_begun_answer and not self.is_gone:
            self.must_ask = False
            self._connection.write(_GO_ON)
        while not self._has_news():
            if self._news is None:
                self._news = asyncio.Event()
            await self._news.wait()
        if self.is_gone or self.is_answered:
            return {"type": "http.disconnect"}
        body = b"".join(self._pieces)  # the piece itself where it is one
        self._pieces.clear()
        self.waiting_bytes = 0
        self._has_told_end = self._is_whole
        self._connection.read_on()
        return {"type": "http.request", "body": body, "more_body": not self._is_whole}

    def _has_news(self) -> bool:
        has_end = self._is_whole and not self._has_told_end
        is_worth_it = self.waiting_bytes >= WORTH_BYTES
        return is_worth_it or has_end or self.is_gone or self.is_answered

    # --- the answer ----------------------------------------------------------------------------

    @property
    def ends_with_connection(self) -> bool:
        """Whether nothing but the end of the connection tells the client that it has all."""
        return self._has_body and not self._is_chunked and self._missing is None

    async def send(self, message: Message) -> None:
        """Send a part of the answer, once the client has taken most of what came before it."""
        if message["type"] == "http.response.start":
            self._start = message  # it leaves with what comes next: one write, one packet
            return
        await self._connection.drain()
        if self.is_gone or self.is_answered:
            return
        has_more = message.get("more_body", False)
        parts = [] if self._start is None else [self._begin_answer(self._start)]
        parts += self._framed(message.get("body", b""), has_more=has_more)
        self._start = None
        self.has_begun_answer = True
        if parts:
            self._connection.write(*parts)
        if not has_more:
            self.is_answered = True
            self._drop_body()
            self._connection.end_answer()

    def _begin_answer(self, start: Message) -> bytes:
        """Return the head of the answer, and settle how its end is told."""
        status, headers = start["status"], list(start.get("headers", ()))
        self._connection.is_shared = start.get(IS_SHARED, False)
        fields = dict(headers)
        is_last = self._connection.is_last_answer(self) or fields.get(b"connection") == b"close"
        self._has_body = self.head.method != "HEAD" and status not in (204, 304)
        if b"content-length" in fields:
            self._missing = int(fields[b"content-length"])
        elif self.head.version == "1.0":  # it knows no chunks (RFC 9112, section 6.1)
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
        """Return a part of the body as it is sent."""
        if not self._has_body:
            return []
        if self._is_chunked:
            parts = [b"%x\r\n" % len(body), body, b"\r\n"] if body else []
            return parts if has_more else [*parts, b"0\r\n\r\n"]
        if self._missing is not None:
            self._missing -= len(body)
            if self._missing < 0 or (self._missing and not has_more):
                raise RuntimeError("the body of an answer is not as long as its head says")
        return [body] if body else []
