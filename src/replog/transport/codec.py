"""Translates between the messages of a link and their frames.

PURE.

A frame is one byte for its kind, a message in JSON, and a check:

    o{"type":"probe","id":7} 5b1c09d4

Behind the line of `Batches` stand the bytes of the segment file as they are, to the end:

    o{"type":"batches","epoch":1,"after":{…},"head":{…},"committed_id":5} 07d1a3ff\\n<payload>

Frames of the kind IN_ORDER arrive as they were sent. A PASSING one may overtake them, so that a
sign of life or an acknowledgement does not wait behind a long batch.

The 8 hex digits are the check: CRC-32 over the kind and the JSON, and IN_ORDER also over those of
every such frame before it that went the same way on the same link. TCP's own sum lets one bad
packet in 65,536 through; a wrong epoch that is believed is stored, and refuses its master for ever.
As the check covers what came before, a frame that was lost or doubled is found with the next one.
A payload needs none: its hashes are compared before it is stored.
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
"""A link takes frames up to here: a batch of 32 MiB (the format's limit) and its lines."""

_HEADER_BYTES_MAX: Final = 4096
"""The JSON line before a payload is shorter than this; it is not searched for beyond."""

_CHECK_BYTES: Final = 9
"""A space and 8 hex digits."""

IN_ORDER: Final = b"o"
PASSING: Final = b"p"
PASSING_MESSAGES: Final = (Heartbeat, Acknowledgement, LeaderCheck, LeaderCheckAck)
"""Signs of life, and what somebody waits for: no long batch holds them up."""

_encode: Final = msgspec.json.Encoder().encode
_decode: Final[Callable[[bytes], Message]] = msgspec.json.Decoder(Message).decode
_decode_batches: Final = msgspec.json.Decoder(Batches).decode


_last_line: tuple[Batches | None, bytes] = (None, b"")


def _line_of(batches: Batches) -> bytes:
    """Return the line before a payload; what goes to several nodes is encoded once."""
    global _last_line  # noqa: PLW0603 - what it holds follows from its argument alone
    last, line = _last_line
    if last is not batches:
        line = IN_ORDER + _encode(structs.replace(batches, payload=b""))
        _last_line = batches, line
    return line


class Codec:
    """One end of one link: all that it sends and receives passes here once, in order."""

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
        """Return the message in `frame`.

        The payload of `Batches` is cut off the frame and not looked into.

        Raises:
            WireError: these bytes are not what was sent next; close the link (R5).
        """
        before = self._received
        try:
            end = frame.find(b"\n", 0, _HEADER_BYTES_MAX)
            if end < 0:
                return _decode(self._opened(frame))
            batches = _decode_batches(self._opened(frame[:end]))
            return structs.replace(batches, payload=frame[end + 1 :])
        except (msgspec.DecodeError, UnicodeError, ValueError, RecursionError) as error:
            self._received = before
            raise WireError(f"a frame of {len(frame)} bytes is no message: {error}") from error

    def _opened(self, frame: bytes) -> bytes:
        """Return the JSON between the kind and the check, which must be right."""
        line = frame[:-_CHECK_BYTES]
        is_passing = line.startswith(PASSING)
        check = crc32(line, 0 if is_passing else self._received)
        if frame[-_CHECK_BYTES:] != b" %08x" % check:
            raise WireError(
                f"a frame whose check is {frame[-_CHECK_BYTES:]!r}, not {check:08x}: "
                f"it was changed on its way, or one before it was lost"
            )
        if not is_passing:
            self._received = check
        return line[1:]
