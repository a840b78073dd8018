"""One direction of a proxied connection, and the faults that can be applied to its bytes.

Everything here runs on the event loop of `tests.support.network`.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections import deque

QUEUED_BYTES_MAX = 4 * 1024 * 1024
"""The buffer per direction while traffic is held, like two kernel socket buffers."""
CHUNK_BYTES = 1024
"""The chunk size on a bandwidth-limited connection."""
_RESET = struct.pack("ii", 1, 0)


class DirectionFaults:
    """The faults applied to all connections of a proxy in one direction.

    Attributes:
        is_held: Bytes are buffered, as if the packets were retransmitted later.
        is_lost: Bytes are dropped, along with all later bytes on the same connection.
        delay_s: The latency of each byte.
        bytes_per_s: The bandwidth limit, if any.
        hides_closes: A close is not forwarded to the other end.
        corrupt_after: The number of bytes that pass before one bit is flipped, once.
        bit: The bit to flip within that byte.
        corrupted: The number of bits flipped so far.
    """

    def __init__(self) -> None:
        self.corrupted = 0
        self.pass_all()

    def pass_all(self) -> None:
        self.is_held = False
        self.is_lost = False
        self.delay_s = 0.0
        self.bytes_per_s: float | None = None
        self.hides_closes = False
        self.corrupt_after: int | None = None
        self.bit = 0

    def corrupt(self, data: bytes) -> bytes:
        if self.corrupt_after is None:
            return data
        if self.corrupt_after >= len(data):
            self.corrupt_after -= len(data)
            return data
        changed = bytearray(data)
        changed[self.corrupt_after] ^= 1 << self.bit
        self.corrupt_after = None
        self.corrupted += 1
        return bytes(changed)


class Stream:
    """One direction of one connection. It forwards bytes from `source` to `sink` in order."""

    def __init__(self, faults: DirectionFaults) -> None:
        self.faults = faults
        self.is_held = False
        self.hides_close = False
        self.is_dead = False
        self.source: asyncio.Transport | None = None
        self.sink: asyncio.Transport | None = None
        self.opposite: Stream | None = None
        self.has_ended = False
        self.was_reset = False
        self.is_over = False
        self._is_sink_full = False
        self._queue: deque[tuple[float, bytes]] = deque()
        self._queued_bytes = 0
        self._free_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def held_bytes(self) -> int:
        """The number of bytes received but not yet forwarded."""
        return self._queued_bytes

    def receive(self, data: bytes) -> None:
        faults = self.faults
        if self.is_dead or faults.is_lost:
            self.is_dead = True
            return
        data = faults.corrupt(data)
        now = asyncio.get_running_loop().time()
        size = len(data) if faults.bytes_per_s is None else CHUNK_BYTES
        for start in range(0, len(data), size):
            chunk = data[start : start + size]
            due = max(now + faults.delay_s, self._free_at)
            self._free_at = due + (len(chunk) / faults.bytes_per_s if faults.bytes_per_s else 0.0)
            self._queue.append((due, chunk))
        self._queued_bytes += len(data)
        if self._queued_bytes > QUEUED_BYTES_MAX and self.source is not None:
            self.source.pause_reading()
        self.flush()

    def end(self, *, is_reset: bool) -> None:
        if not self.has_ended:
            self.has_ended = True
            self.was_reset = is_reset
            self.flush()

    def sink_is_full(self, is_full: bool) -> None:
        self._is_sink_full = is_full
        self.flush()

    def flush(self) -> None:
        """Forward the bytes that may pass now."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.sink is None or self.is_held or self.faults.is_held or self.is_dead:
            return
        loop = asyncio.get_running_loop()
        while self._queue and not self._is_sink_full:
            due, data = self._queue[0]
            if due > loop.time():
                self._timer = loop.call_at(due, self.flush)
                return
            self._queue.popleft()
            self._queued_bytes -= len(data)
            if not self.sink.is_closing():
                self.sink.write(data)
        if self.source is not None and self._queued_bytes <= QUEUED_BYTES_MAX:
            self.source.resume_reading()
        forwards_close = (
            not self.hides_close and not self.faults.hides_closes and not self.faults.is_lost
        )
        if self.has_ended and not self._queue and forwards_close and not self.is_over:
            self.is_over = True
            if self.was_reset:
                reset(self.sink)
            elif not self.sink.is_closing():
                with contextlib.suppress(OSError):  # the peer has just reset the connection
                    self.sink.write_eof()
            self._close_if_both_are_over()

    def _close_if_both_are_over(self) -> None:
        """Close both ends once both directions have ended, because asyncio would keep them open."""
        if self.opposite is not None and self.opposite.is_over:
            for end in (self.source, self.sink):
                if end is not None:
                    end.close()


def reset(transport: asyncio.Transport) -> None:
    """Close a connection with a TCP reset, and drop its unsent bytes."""
    sock = transport.get_extra_info("socket")
    if not transport.is_closing() and sock is not None:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    transport.abort()
