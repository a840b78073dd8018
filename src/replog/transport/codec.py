"""Encode link messages as frames, and decode them.

PURE.

A frame consists of one byte for its kind, the message as JSON, and a checksum:

    o{"type":"probe","id":7} 5b1c09d4

A `Batches` frame continues with the raw bytes from the segment file:

    o{"type":"batches","epoch":1,"after":{…},"head":{…},"committed_id":5} 07d1a3ff\\n<payload>

IN_ORDER frames arrive in the order sent. A PASSING frame may overtake them, so that a heartbeat or
an acknowledgement does not wait behind a large batch.

The checksum is the CRC-32 of the kind and the JSON. It is needed because TCP's checksum misses one
corrupt packet in 65,536, and a node that stored a corrupt, higher epoch would reject its leader.
For IN_ORDER frames, the CRC continues from the previous such frame, which also detects lost and
duplicated frames. The payload is not covered, because its hash chain is verified before storing.
"""

from __future__ import annotations

from binascii import crc32
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import structs

from replog.core.errors import WireError
from replog.core.messages import (
    Acknowledgement,
    Batches,
    Heartbeat,
    LeaderCheck,
    LeaderCheckAck,
    Message,
)

FRAME_BYTES_MAX: Final = 40 * 1024 * 1024
"""Largest frame that a link accepts. It leaves room above the 32 MiB limit for a batch."""

_HEADER_BYTES_MAX: Final = 4096
"""Limit for the JSON line before a payload. The decoder looks no further for its newline."""

_CHECK_BYTES: Final = 9
"""A space and 8 hex digits."""

IN_ORDER: Final = b"o"
PASSING: Final = b"p"
PASSING_MESSAGES: Final = (Heartbeat, Acknowledgement, LeaderCheck, LeaderCheckAck)
"""Latency-sensitive messages, which must not wait behind a large batch."""

_encode: Final = msgspec.json.Encoder().encode
_decode: Final[Callable[[bytes], Message]] = msgspec.json.Decoder(Message).decode
_decode_batches: Final = msgspec.json.Decoder(Batches).decode


_last_line: tuple[Batches | None, bytes] = (None, b"")


def _line_of(batches: Batches) -> bytes:
    """Encode the line before a payload, reusing the result when it goes to several peers."""
    global _last_line  # noqa: PLW0603 - a cache that depends only on the argument
    last, line = _last_line
    if last is not batches:
        line = IN_ORDER + _encode(structs.replace(batches, payload=b""))
        _last_line = batches, line
    return line


class Codec:
    """The checksum state of one end of a link. Every frame must pass through once, in order."""

    __slots__ = ("_received", "_sent")

    def __init__(self) -> None:
        self._sent = 0
        self._received = 0

    def encode(self, message: Message) -> bytes:
        """Return the frame for `message`."""
        if isinstance(message, PASSING_MESSAGES):
            line = PASSING + _encode(message)
            return b"%b %08x" % (line, crc32(line))
        if isinstance(message, Batches):
            line = _line_of(message)
            self._sent = crc32(line, self._sent)
            return b"%b %08x\n%b" % (line, self._sent, message.payload)
        line = IN_ORDER + _encode(message)
        self._sent = crc32(line, self._sent)
        return b"%b %08x" % (line, self._sent)

    def decode(self, frame: bytes) -> Message:
        """Return the message in `frame`. The payload of `Batches` is not verified here.

        Raises:
            WireError: the frame is corrupt or out of sequence. The caller must close the link.
        """
        before = self._received
        try:
            end = frame.find(b"\n", 0, _HEADER_BYTES_MAX)
            if end < 0:
                return _decode(self._checked_json(frame))
            batches = _decode_batches(self._checked_json(frame[:end]))
            return structs.replace(batches, payload=frame[end + 1 :])
        except (msgspec.DecodeError, UnicodeError, ValueError, RecursionError) as error:
            self._received = before
            raise WireError(
                f"a frame of {len(frame)} bytes is not a valid message: {error}"
            ) from error

    def _checked_json(self, frame: bytes) -> bytes:
        """Verify the checksum, and return the JSON between the kind byte and the checksum."""
        line = frame[:-_CHECK_BYTES]
        is_passing = line.startswith(PASSING)
        check = crc32(line, 0 if is_passing else self._received)
        if frame[-_CHECK_BYTES:] != b" %08x" % check:
            raise WireError(
                f"a frame has the checksum {frame[-_CHECK_BYTES:]!r} instead of {check:08x}: it "
                "was corrupted in transit, or an earlier frame was lost"
            )
        if not is_passing:
            self._received = check
        return line[1:]
