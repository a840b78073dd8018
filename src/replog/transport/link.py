"""One connection between two nodes: messages out in order, messages in in order, one end.

NETWORK. Both ends of a link run the same code over a `Connection`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from math import inf
from typing import Final, NamedTuple, Protocol

from replog.core.errors import WireError
from replog.core.events import LinkId, PeerIndex, RequestId
from replog.core.messages import Batches, CommitUpdate, Message, Welcome
from replog.core.types import EntryId
from replog.transport import codec
from replog.transport.connection import Connection, ConnectionLostError

TIMED_MAX: Final = 1024
"""Batches on their way to one peer that are timed; of more, the last ones are."""

READS_MAX: Final = 64
"""About what a window takes: reads of a few segments, which are verified again if need be."""

OUTGOING_BYTES_MAX: Final = 192 * 1024 * 1024
"""More than this waiting for one peer ends the link (P10). The window of the stream and one
batch of the format's limit stay below, so only a peer that asks and never reads gets here."""

LONG_FRAME_BYTES: Final = 256 * 1024
"""What is as long takes the node a while: it is not passed on in the call that brings it."""

CLOSE_WITHIN_S: Final = 0.2
"""How long the last frames and the closing handshake may take before the socket is dropped."""


class LinkOwner(Protocol):
    """The node, as its links see it. Every call is made on the event loop."""

    def new_link_id(self) -> LinkId:
        """Return an id that no link of this process had before (R2)."""

    def link_opened(self, link: Link, secondary: PeerIndex | None) -> None:
        """A connection stands; messages may be sent on it from now on."""

    def received_now(self, link: Link, message: Message) -> bool:
        """A message came: take it, or return False where that needs waiting (`received`)."""

    async def received(self, link: Link, message: Message) -> None:
        """A message came. The next one is not read before this returns: the way to slow
        down a peer that sends faster than this node stores."""

    def received_bad(self, link: Link, reason: str) -> None:
        """A frame came that is no message (R5)."""

    def link_closed(self, link: Link, reason: str) -> None:
        """The connection is gone. Called once for each `link_opened`, and nothing after it."""

    def dial_failed(self, secondary: PeerIndex, reason: str) -> None:
        """A secondary could not be reached (R1)."""


class _Outgoing(NamedTuple):
    """A frame that waits to be sent."""

    frame: bytes
    rest_s: float
    is_word: bool
    """Whether it is anything but `Batches`."""


class Link:
    """One end of one connection.

    `send` and `close` never wait: a frame goes out at once where the connection takes it, else
    it is queued, and one task per link sends what is. Likewise what comes in is passed on at
    once where the node takes it and nothing is before it; else one task receives it.

    Messages arrive in order, but for `wire.PASSING_MESSAGES`: these may overtake `Batches`.
    """

    def __init__(self, link_id: LinkId, connection: Connection, *, name: str) -> None:
        self.id = link_id
        self.name = name
        """For people: the URL that was dialled, or the address from where the other end did."""
        self.close_reason: str | None = None
        """Set as soon as either end wants the end; what arrives after that is dropped."""
        self.read_for: deque[EntryId] = deque(maxlen=READS_MAX)
        """Where what was read from the disk for this link last begins, for who doubts it."""
        self.on_way: deque[tuple[EntryId, float]] = deque(maxlen=TIMED_MAX)
        """Where batches end that the other end does not hold yet, and when they were sent."""
        self.told_bytes = 0
        """How many of `received_bytes` the core has heard of."""
        self.delivered_bytes = 0
        """The value of `received_bytes` when the core was last given a complete message."""
        self.questions = 0
        """Of the other end that are not answered yet."""
        self.heard_keeps: str | None = None
        """Of the other end's last heartbeat: its limits, and how far its clock is ahead."""
        self.clock_ahead_ms = 0
        self.pace = SendThrottle()
        self._connection = connection
        self._codec = codec.Codec()
        self._decoded: Message | None = None
        """What the frame says that is to be received next, where that is known already."""
        self._outgoing: deque[_Outgoing] = deque()
        self._outgoing_bytes = 0
        self._words = 0
        """How many of those, and of the one that is being sent, are no `Batches`."""
        self._news: CommitUpdate | None = None
        """Sent at the next turn of the loop, after the answers to clients."""
        self._is_sending = False
        self._owner: LinkOwner | None = None
        self._defect: Exception | None = None
        self._is_waiting = False
        """For the next frame, every one before it being passed on."""
        self._changed = asyncio.Event()
        self._closing = asyncio.Event()

    @property
    def received_bytes(self) -> int:
        return self._connection.received_bytes

    @property
    def waiting_bytes(self) -> int:
        """What the other end has not taken yet."""
        return self._outgoing_bytes

    def send(self, message: Message, *, rest_s: float = 0.0) -> int:
        """Send or queue `message`; return the bytes of its frame, 0 where the link is closed.

        Commit news wait for the next turn of the loop, and return 0 as well.

        Args:
            rest_s: how long to rest before each part of a long frame.
        """
        if isinstance(message, CommitUpdate):
            if self._news is None:
                asyncio.get_running_loop().call_soon(self._send_news)
            self._news = message
            return 0
        if self._news is not None:
            self._send_news()
        return self._send(message, rest_s)

    def stream(self, batches: Batches, *, rest_s: float | None = None) -> int:
        """Send what the other end is to acknowledge, which is timed; see `send`.

        Args:
            rest_s: None where it was written just now, and the other end has all before it.
        """
        if rest_s is None:
            self.pace.least = 0
        self.on_way.append((batches.head.last_id, time.monotonic()))
        return self.send(batches, rest_s=rest_s or 0.0)

    def _send_news(self) -> None:
        news, self._news = self._news, None
        if news is not None:
            self._send(news)

    def _send(self, message: Message, rest_s: float = 0.0) -> int:
        if self.close_reason is not None:
            return 0
        frame = self._codec.encode(message)
        is_first = not self._outgoing and not self._is_sending
        may_pass = frame.startswith(codec.PASSING) and not self._words
        if (is_first or may_pass) and self._connection.try_send(frame):
            return len(frame)
        is_word = not isinstance(message, Batches)
        self._outgoing.append(_Outgoing(frame, rest_s, is_word))
        self._outgoing_bytes += len(frame)
        self._words += is_word
        self._changed.set()
        if self._outgoing_bytes > OUTGOING_BYTES_MAX:
            self.close(f"{self._outgoing_bytes} bytes wait for a peer that does not take them")
        return len(frame)

    def close(self, reason: str) -> None:
        """End the link after what is queued; nothing that arrives from now on is passed on."""
        if self.close_reason is None:
            self._send_news()
            self.close_reason = reason
            self._changed.set()
            self._closing.set()

    async def run(self, owner: LinkOwner, secondary: PeerIndex | None = None) -> None:
        """Carry messages from the opening of the link to its end.

        Cancelling drops the connection at once.
        """
        owner.link_opened(self, secondary)
        receiving = asyncio.ensure_future(self._receive(owner))
        sending = asyncio.ensure_future(self._send_queued())
        closing = asyncio.ensure_future(self._closing.wait())
        tasks = (receiving, sending, closing)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            await self._finish(receiving, sending)
        finally:
            self.close("the node stops")
            for task in tasks:
                task.cancel()
            self._connection.abort()
            self._outgoing.clear()
            owner.link_closed(self, self.close_reason or "")
        for task in (receiving, sending):
            if task.done() and not task.cancelled():
                task.result()  # a defect of ours must not die with its task
        if self._defect is not None:
            raise self._defect

    async def _finish(self, receiving: asyncio.Task[None], sending: asyncio.Task[None]) -> None:
        """Let what was queued before the close (a `Refusal`) reach the peer, for a moment."""
        with contextlib.suppress(TimeoutError, ConnectionLostError):
            async with asyncio.timeout(CLOSE_WITHIN_S):
                if not receiving.done():
                    await asyncio.wait((sending,))
                await self._connection.close(self.close_reason or "")

    def _take(self, frame: bytes) -> bool:
        is_next = self._is_waiting and self.close_reason is None
        if not is_next or len(frame) >= LONG_FRAME_BYTES:
            return False
        assert self._owner is not None, "it waits"
        try:
            message = self._decode(frame)
            is_taken = self._owner.received_now(self, message)
        except WireError:
            return False  # whoever receives it tells
        except Exception as error:  # noqa: BLE001 - raised by `run`, as one met while receiving
            self._defect = error
            self.close("a defect in the program")
            return True
        self._decoded = None if is_taken else message
        return is_taken

    def _decode(self, frame: bytes) -> Message:
        """Decode a frame, each once: its check covers those before it. Raises: WireError."""
        message = self._codec.decode(frame)
        if isinstance(message, Welcome):
            self._connection.expect_batches()
        return message

    async def _receive(self, owner: LinkOwner) -> None:
        self._owner = owner
        self._connection.offer_to(self._take)
        try:
            while True:
                self._is_waiting = True
                frame = await self._connection.receive()
                self._is_waiting = False
                if self.close_reason is not None:
                    return  # R2: bytes of a link that has ended are nobody's news
                try:
                    message = self._decoded or self._decode(frame)
                    self._decoded = None
                except WireError as error:
                    owner.received_bad(self, str(error))
                else:
                    await owner.received(self, message)
        except ConnectionLostError as error:
            self.close(str(error))

    async def _send_queued(self) -> None:
        """Send what is queued, until the link is closed and the queue empty."""
        try:
            while True:
                self._is_sending = True
                while self._outgoing:
                    frame, rest_s, is_word = self._outgoing.popleft()
                    await self._connection.send(frame, rest_s=rest_s)
                    self._outgoing_bytes -= len(frame)
                    self._words -= is_word
                self._is_sending = False
                if self.close_reason is not None:
                    return
                self._changed.clear()
                await self._changed.wait()
        except ConnectionLostError as error:
            self.close(str(error))


# --- how a stream that catches up makes way for appends -------------------------------------------
#
# Sending what a secondary missed takes processor time and the network from those who append
# meanwhile; each part of it rests a moment then, for as long as the secondary gains all the same.

REST_S: Final = 0.004
"""Before each fragment of a frame: some 30 MB/s are left to who catches up."""

APPENDS_COME_S: Final = 0.1
"""So long after an append was answered more of them are expected."""


class SendThrottle:
    """Of one link.

    Invariant: `least` is the least that the other end has been behind, at first as much as can
    be. A frame rests only where it brings that down: who appends faster than frames with rests can
    follow has none of them, and whoever kept up once is never held back again.
    """

    __slots__ = ("_waiting", "least")

    def __init__(self) -> None:
        self.least: float = inf
        self._waiting: RequestId | None = None

    def rest_s(self, *, behind: int, appends_come: bool, waiting: RequestId | None) -> float:
        """Return how long to rest before each fragment of a frame.

        Args:
            behind: entries that are left to be sent after it.
            waiting: who has waited longest for an append. If it did so at the frame before, it
                may well be this secondary that it waits for.
        """
        is_awaited = waiting is not None and waiting == self._waiting
        self._waiting = waiting
        if behind >= self.least:
            return 0.0
        self.least = behind
        return REST_S if behind and appends_come and not is_awaited else 0.0
