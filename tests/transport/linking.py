"""Helpers for transport tests: a connection, a fake transport, a link owner and sample messages."""

import asyncio
from binascii import crc32
from contextlib import asynccontextmanager
from pathlib import Path

from replog.core.events import LinkId
from replog.transport.codec import Codec
from replog.transport.connection import accept
from replog.transport.dialer import dial
from tests.support.link_server import accept_links, port_of


@asynccontextmanager
async def linked():
    """Yield the connecting end and the accepting end of a connection."""
    accepted = []

    def upgrade(transport, head, rest):
        connection = accept(transport, head, rest)
        assert connection is not None
        accepted.append(connection)
        return True

    server = await accept_links(upgrade)
    async with server:
        master = await dial(f"http://127.0.0.1:{port_of(server)}")
        [secondary] = accepted
        secondary.raise_frame_limit()
        try:
            yield master, secondary
        finally:
            for end in (master, secondary):
                end.abort()
                await end.close("the test ends")


class FakeTransport(asyncio.Transport):
    """A transport that records all writes and never applies backpressure."""

    def __init__(self):
        super().__init__()
        self.written = bytearray()
        self.is_reading = True
        self.is_aborted = False

    def write(self, data):
        self.written += data

    def get_write_buffer_size(self):
        return 0

    def set_write_buffer_limits(self, high=None, low=None):
        pass

    def set_protocol(self, protocol):
        pass

    def is_closing(self):
        return self.is_aborted

    def pause_reading(self):
        self.is_reading = False

    def resume_reading(self):
        self.is_reading = True

    def abort(self):
        self.is_aborted = True

    close = abort


# --- the owner of a link ------------------------------------------------------------------


class Owner:
    """A `LinkOwner` that records every callback."""

    def __init__(self):
        self.calls = []
        self.messages = []
        self.links = []
        self.on_message = lambda _: None
        self.takes_now = True
        self.opened = asyncio.Event()
        self.taking = asyncio.Event()
        self.may_take = asyncio.Event()
        self.may_take.set()

    def new_link_id(self):
        return LinkId(1)

    def link_opened(self, link, secondary):
        self.links.append(link)
        self.calls.append("opened")
        self.opened.set()

    def try_handle_message(self, link, message):
        if self.takes_now:
            self.messages.append(message)
        return self.takes_now

    async def handle_message(self, link, message):
        self.taking.set()
        await self.may_take.wait()
        self.messages.append(message)
        self.on_message(link)

    def handle_invalid_frame(self, link, reason):
        self.calls.append("bad")

    def link_closed(self, link, reason):
        self.calls.append(f"closed: {reason}")

    def dial_failed(self, secondary, reason, *, is_refused=False):
        self.calls.append(f"failed: {reason}")


def decode(frame):
    """Decode a frame as the first one of a link."""
    return Codec().decode(frame)


def sealed(line):
    """Add the checksum that a line needs as the first frame of a link."""
    return b"%b %08x" % (line, crc32(line))


LINES = Path(__file__).with_name("link-1.jsonl").read_bytes().splitlines()
"""One message of each type, as encoded by version 1 of the link protocol."""

MESSAGES_OF_VERSION_1 = [decode(sealed(b"o" + line)) for line in LINES]
