"""One connection between two nodes: an HTTP upgrade, then frames in both directions.

NETWORK. The node that dials asks the other one's HTTP server for a link:

    GET /replication HTTP/1.1            HTTP/1.1 101 Switching Protocols
    Host: s1:8001                        Connection: Upgrade
    Connection: Upgrade                  Upgrade: replog-link/1
    Upgrade: replog-link/1

From then on both ends are a `Connection`, and either sends frames:

    4 bytes: the length of the rest, big-endian | 1 byte: the kind | content

`wire` makes the kinds IN_ORDER and PASSING of messages. Of a message that is longer than
`PART_BYTES` all but the end travels in frames of the kind PART, and PASSING ones may stand between
them. A CLOSE says why its sender ends the link; whoever gets it closes the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from http import HTTPStatus
from typing import Final, cast

from replog.transport.codec import FRAME_BYTES_MAX, PASSING

LINK_PATH: Final = "/replication"
PROTOCOL: Final = b"replog-link/1"
UPGRADE_ALL: Final = "stop all nodes, upgrade them, start them again"

PART: Final = b"+"
CLOSE: Final = b"x"

PART_BYTES: Final = 128 * 1024
"""What is sent in one go: handing it to the kernel takes some 0.1 ms."""

AT_ONCE_BYTES: Final = 4 * PART_BYTES
"""Behind each part of a longer frame the event loop looks after others; what clients wait for is
seldom as long."""

SEND_BUFFER_BYTES: Final = 1024 * 1024
"""What a connection takes before `send` waits: one full batch, so that the next one is
encoded while this one travels."""

READ_AHEAD_FRAMES: Final = 16
READ_AHEAD_FRAME_BYTES: Final = 256 * 1024
"""What arrives while so many frames wait for the link, or one that is longer, stays with the
kernel: 4 MiB and one frame are about what a peer can make this node hold (P10)."""

GREETING_FRAME_BYTES_MAX: Final = 64 * 1024
"""Until it said that it is a master, a peer's frames are no longer: 64 KiB is what a stranger can
make this node hold."""

FRAME_WITHIN_S: Final = 10.0
"""So long a frame may take that has begun: 100 kbit/s. Where its length was changed on its way, all
that follows is taken for its content until then."""

_LENGTH_BYTES: Final = 4
_ANSWER_BYTES_MAX: Final = 16 * 1024
_REASON_BYTES_MAX: Final = 1024
_NAME_BYTES_MAX: Final = 40

_REQUEST: Final = (
    b"GET %b HTTP/1.1\r\nHost: %b\r\n%bConnection: Upgrade\r\nUpgrade: " + PROTOCOL + b"\r\n\r\n"
)
_ANSWER: Final = (
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: " + PROTOCOL + b"\r\n\r\n"
)
_ANSWER_TO_WEBSOCKET: Final = (
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Accept: the node is of a later version: " + UPGRADE_ALL.encode() + b"\r\n\r\n"
)
"""Nodes that ask for a WebSocket log what they do not accept in this header, and nothing else."""

Headers = Sequence[tuple[bytes, bytes]]
"""Names in small letters, and values."""

Take = Callable[[bytes], bool]
"""Takes a frame that just came; False leaves it to be received."""


class ConnectionLostError(Exception):
    """The peer or the network ended the connection; the text says how."""


class Connection(asyncio.Protocol):
    """One end. Frames arrive whole, or not at all.

    Attributes:
        received_bytes: how much has come, also of frames that are not whole yet.
    """

    def __init__(self, transport: asyncio.Transport, rest: bytes, *, is_stranger: bool) -> None:
        """Take `transport` over, and `rest`, which came behind the upgrade."""
        self.received_bytes = 0
        self._transport = transport
        is_plain = transport.get_extra_info("sslcontext") is None
        self._socket = transport.get_extra_info("socket") if is_plain else None
        self._take: Take | None = None
        self._frames: deque[bytes] = deque()
        """Those that came and wait to be received."""
        self._begun = bytearray()
        """Of a frame that is not whole; it is at `_whole_at` bytes."""
        self._whole_at = 0
        self._begun_at = 0.0
        self._loop = asyncio.get_running_loop()
        self._parts: list[memoryview] = []
        self._parts_bytes = 0
        self._is_stranger = is_stranger
        self._frame_bytes_max = GREETING_FRAME_BYTES_MAX if is_stranger else FRAME_BYTES_MAX
        self._is_reading = True
        self._is_silent = False
        self._end: str | None = None
        """Why nothing more is received or sent."""
        self._news = asyncio.Event()
        """Set when a frame came, or the end."""
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._is_gone = asyncio.Event()
        if not is_stranger:
            transport.set_write_buffer_limits(SEND_BUFFER_BYTES)
        transport.set_protocol(self)
        if rest:
            self.data_received(rest)

    def expect_batches(self) -> None:
        """Take frames of any length from now on: the peer said that it is a master."""
        self._is_stranger = False
        self._frame_bytes_max = FRAME_BYTES_MAX
        self._transport.set_write_buffer_limits(SEND_BUFFER_BYTES)

    # --- frames in ------------------------------------------------------------------------

    def offer_to(self, take: Take) -> None:
        """Offer a frame to `take` as it comes, where no other frame waits to be received."""
        self._take = take

    async def receive(self) -> bytes:
        """Return the next frame.

        Raises:
            ConnectionLostError: the connection is gone.
        """
        while not self._frames:
            if self._end is not None:
                raise ConnectionLostError(self._end)
            self._news.clear()
            await self._news.wait()
        frame = self._frames.popleft()
        if not self._frames:
            self._read_on()
        return frame

    def data_received(self, data: bytes) -> None:
        if self._is_silent:
            return
        self.received_bytes += len(data)
        if self._begun:
            self._begun += data
            if len(self._begun) < self._whole_at:
                if self._loop.time() > self._begun_at + FRAME_WITHIN_S:
                    self._break_off(f"a frame has not come whole in {FRAME_WITHIN_S:g} s")
                return
            data = bytes(self._begun)
            self._begun.clear()
        start, size = 0, len(data)
        while self._end is None:  # behind it all is read and dropped, until the peer has closed
            begin = start + _LENGTH_BYTES
            if begin > size:
                self._whole_at = _LENGTH_BYTES
                break
            stop = begin + int.from_bytes(data[start:begin], "big")
            if stop - begin > min(self._frame_bytes_max, 1 + PART_BYTES):
                self._break_off(f"the other end sends a frame of {stop - begin} bytes")
            elif stop > size:
                self._whole_at = stop - start
                break
            else:
                self._frame_came(data[begin:stop])
                start = stop
        else:
            return
        self._begun += data[start:]
        self._begun_at = self._loop.time()

    def _frame_came(self, frame: bytes) -> None:
        kind = frame[:1]
        if kind == PART:
            self._parts.append(memoryview(frame)[1:])
            self._parts_bytes += len(frame)
            if self._parts_bytes > self._frame_bytes_max:
                self._break_off(f"the other end sends a frame of over {self._parts_bytes} bytes")
            return
        if kind == CLOSE:
            self._finish(f"closed by the other end: {frame[1:].decode(errors='replace')}")
            self._transport.close()
            return
        if self._parts and kind != PASSING:
            frame = b"".join((kind, *self._parts, memoryview(frame)[1:]))
            self._parts.clear()
            self._parts_bytes = 0
        if self._take is not None and not self._frames and self._take(frame):
            return
        self._frames.append(frame)
        self._news.set()
        if len(self._frames) >= READ_AHEAD_FRAMES or len(frame) > READ_AHEAD_FRAME_BYTES:
            self._rest_from_reading()

    def _rest_from_reading(self) -> None:
        if self._is_stranger and len(self._frames) > READ_AHEAD_FRAMES:
            self._break_off("a stranger sends many frames at once")  # a master waits for answers
        elif self._is_reading and not self._transport.is_closing():
            self._is_reading = False
            self._transport.pause_reading()

    def _read_on(self) -> None:
        if not self._is_reading and not self._transport.is_closing():
            self._is_reading = True
            self._begun_at = self._loop.time()  # it was not the other end that took so long
            self._transport.resume_reading()

    # --- frames out -----------------------------------------------------------------------

    def try_send(self, frame: bytes) -> bool:
        """Send one frame where that needs no waiting; return whether it did.

        One that is PASSING may go while `send` is at another one.
        """
        if self._end is not None or self._transport.is_closing() or len(frame) > AT_ONCE_BYTES:
            return False
        if not self._has_room.is_set() and not (
            frame.startswith(PASSING)
            and self._transport.get_write_buffer_size() < 2 * SEND_BUFFER_BYTES
        ):
            return False
        is_whole = len(frame) <= PART_BYTES
        self._write(_whole(frame) if is_whole else b"".join(_parts_of(frame)))
        return True

    async def send(self, frame: bytes, *, rest_s: float = 0.0) -> None:
        """Send one frame; returns when there is room for the next.

        Args:
            rest_s: how long to rest before each part of a frame that goes in several.

        Raises:
            ConnectionLostError: the connection is gone.
        """
        is_long = len(frame) > AT_ONCE_BYTES
        for part in _parts_of(frame) if is_long else (b"".join(_parts_of(frame)),):
            if is_long:
                await asyncio.sleep(rest_s)
            await self._has_room.wait()
            if self._end is not None:
                raise ConnectionLostError(self._end)
            self._write(part)
        await self._has_room.wait()

    def _write(self, data: bytes) -> None:
        """Write `data`; where nothing is before it, give the interpreter away meanwhile.

        The kernel runs who receives it first, perhaps in the place of this process. uvloop
        would keep the interpreter all the while, and the thread that is to sync the very
        batch in `data` waits for it.
        """
        if self._is_silent:
            return
        written = 0
        if self._socket is not None and not self._transport.get_write_buffer_size():
            with contextlib.suppress(OSError):  # the transport meets it again, and tells
                written = os.write(self._socket.fileno(), data)
        if written < len(data):
            self._transport.write(data[written:])

    def pause_writing(self) -> None:
        self._has_room.clear()

    def resume_writing(self) -> None:
        self._has_room.set()

    # --- the end --------------------------------------------------------------------------

    async def close(self, reason: str) -> None:
        """Tell the other end why this one closes; returns when the connection is gone."""
        if self._end is None and not self._transport.is_closing():
            content = CLOSE + reason.encode()[:_REASON_BYTES_MAX]
            self._write(b"".join(_parts_of(content)))
            self._finish(reason)
            self._read_on()
        await self._is_gone.wait()

    def abort(self) -> None:
        """Drop the connection at once."""
        if not self._is_gone.is_set():
            self._transport.abort()

    def fall_silent(self) -> None:
        """Lose what comes and goes from now on, as a cut cable does: see `cables`."""
        self._is_silent = True

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's
        self._finish("the connection broke off")
        self._is_gone.set()

    def _break_off(self, reason: str) -> None:
        self._finish(reason)
        self._transport.abort()

    def _finish(self, reason: str) -> None:
        if self._end is None:
            self._end = reason
        self._begun.clear()
        self._parts.clear()
        self._news.set()
        self._has_room.set()


def _parts_of(frame: bytes) -> Iterator[bytes]:
    """Yield what travels for `frame`, in order."""
    start, size = 1, len(frame)
    while size - start > PART_BYTES:
        stop = start + PART_BYTES
        yield b"".join((_length(PART_BYTES), PART, memoryview(frame)[start:stop]))
        start = stop
    if start == 1:
        yield _whole(frame)
    else:
        yield b"".join((_length(size - start), frame[:1], memoryview(frame)[start:]))


def _whole(frame: bytes) -> bytes:
    return len(frame).to_bytes(_LENGTH_BYTES, "big") + frame


def _length(content_bytes: int) -> bytes:
    return (1 + content_bytes).to_bytes(_LENGTH_BYTES, "big")


# --- how it begins ------------------------------------------------------------------------


def accept(transport: asyncio.Transport, headers: Headers, rest: bytes) -> Connection | None:
    """Make a link of a connection on which another node asks an HTTP server for one.

    None where it asks for links of another version. Unless `transport` is closing then, the HTTP
    server is to answer with 426 and `Upgrade: replog-link/1`.

    Args:
        rest: what came behind the head of the request.
    """
    asked = asked_for(headers)
    if asked == PROTOCOL:
        transport.write(_ANSWER)
        return Connection(transport, rest, is_stranger=True)
    if asked == b"websocket":
        transport.write(_ANSWER_TO_WEBSOCKET)
        transport.close()
    return None


def asked_for(headers: Headers) -> bytes:
    """Return what a request offers to speak from now on."""
    return b", ".join(value for name, value in headers if name == b"upgrade").lower()


async def connect(
    address: str,
    port: int,
    *,
    host: str,
    path: str,
    is_secret: bool = False,
    token: str | None = None,
) -> Connection:
    """Connect to a node, and ask it for a link.

    Args:
        host: the name that it is known by.
        is_secret: whether there is TLS before it.
        token: what this node shows there.

    Raises:
        OSError: it cannot be reached.
        ConnectionLostError: it gives no link.
    """
    name = f"[{host}]" if ":" in host else host.encode("idna").decode()
    shown = b"" if token is None else b"Authorization: Bearer %b\r\n" % token.encode()
    request = _REQUEST % (path.encode("ascii"), f"{name}:{port}".encode(), shown)
    transport, asking = await asyncio.get_running_loop().create_connection(
        lambda: _Asking(request),
        address,
        port,
        ssl=is_secret or None,
        server_hostname=host if is_secret else None,
    )
    with contextlib.ExitStack() as unless_linked:
        unless_linked.callback(transport.abort)
        connection = await asking.answered
        unless_linked.pop_all()
    return connection


class _Asking(asyncio.Protocol):
    """Asks for a link, and reads the answer; then the connection is a `Connection`'s."""

    def __init__(self, request: bytes) -> None:
        self._request = request
        self._answer = b""
        self.answered: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is none by inheritance
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        self._answer += data
        head, end, rest = self._answer.partition(b"\r\n\r\n")
        if self.answered.done() or (not end and len(head) <= _ANSWER_BYTES_MAX):
            return
        why = _why_no_link(head)
        if why is None:
            self.answered.set_result(Connection(self._transport, rest, is_stranger=False))
        else:
            self.answered.set_exception(ConnectionLostError(why))

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's
        if not self.answered.done():
            self.answered.set_exception(ConnectionLostError("it hangs up on who asks for a link"))


def _why_no_link(head: bytes) -> str | None:
    """Return what is wrong with the answer to a request for a link."""
    first, *lines = head.split(b"\r\n")
    version, _, status = first.partition(b" ")
    if not version.startswith(b"HTTP/1.") or not status[:3].isdigit():
        return "it does not answer in HTTP: is it a replog node?"
    code = int(status[:3])
    fields = [line.partition(b":") for line in lines]
    offered = asked_for([(name.strip().lower(), value.strip()) for name, _, value in fields])
    if code == HTTPStatus.SWITCHING_PROTOCOLS and offered == PROTOCOL:
        return None
    if code in {HTTPStatus.SWITCHING_PROTOCOLS, HTTPStatus.UPGRADE_REQUIRED}:
        return other_version(offered)
    if code in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
        return "it links to nodes alone whose token it knows: give all nodes the same --tokens"
    return f"it answers HTTP {code} to a link: is it a replog node?"


def other_version(protocol: bytes) -> str:
    """Return what to do about a node whose links speak `protocol`."""
    name = protocol[:_NAME_BYTES_MAX].decode("ascii", "replace")
    return f"its links are {name!r}, not {PROTOCOL.decode()!r}: {UPGRADE_ALL}"
