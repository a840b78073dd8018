"""A minimal NATS client that only publishes messages and receives their acknowledgements.

Publishing through `nats-py` costs 40 µs per message, which would be most of the mirror's time. The
mirror still uses `nats-py` for server discovery and stream management.
https://docs.nats.io/reference/reference-protocols/nats-protocol
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, Self
from urllib.parse import ParseResult

import msgspec

DEFAULT_PORT: Final = 4222


class _ServerInfo(msgspec.Struct):
    """The INFO message that a server sends when a client connects."""

    tls_required: bool = False


def encode_publish(subject: str, reply: str, headers: bytes, payload: bytes) -> bytes:
    """Encode an HPUB command. `headers` must include the empty line that ends them."""
    sizes = len(headers), len(headers) + len(payload)
    return b"HPUB %b %b %d %d\r\n%b%b\r\n" % (
        subject.encode(), reply.encode(), *sizes, headers, payload,
    )  # fmt: skip


class Publisher:
    """Publishes to one server and passes its replies to callbacks.

    Attributes:
        is_closed: the connection has closed, so no more replies will arrive.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        on_reply: Callable[[bytes], None],
        on_error: Callable[[str], None],
        on_close: Callable[[], None],
    ) -> None:
        self._reader, self._writer = reader, writer
        self._on_reply, self._on_error, self._on_close = on_reply, on_error, on_close
        self.is_closed = False
        self._reader_task = asyncio.create_task(self._listen())

    @classmethod
    async def connect(
        cls,
        server: ParseResult,
        login: Mapping[str, str],
        inbox: str,
        *,
        on_reply: Callable[[bytes], None],
        on_error: Callable[[str], None],
        on_close: Callable[[], None],
    ) -> Self:
        """Connect to a server that has already accepted `login`, and subscribe to `inbox`.

        Args:
            on_reply: called with the payload of each message in `inbox`.
            on_error: called with the text of each -ERR from the server.
            on_close: called when the connection ends.

        Raises: OSError, or msgspec.DecodeError if the peer is not a NATS server.
        """
        host = server.hostname or "localhost"
        reader, writer = await asyncio.open_connection(host, server.port or DEFAULT_PORT)
        line = await reader.readline()
        info = msgspec.json.decode(line.removeprefix(b"INFO "), type=_ServerInfo)
        if info.tls_required or server.scheme == "tls":
            await writer.start_tls(ssl.create_default_context(), server_hostname=host)
        names = {"user": "user", "password": "pass", "token": "auth_token"}
        options = {
            "verbose": False, "pedantic": False, "headers": True, "no_responders": True,
            "name": "replog mirror", "lang": "python", "version": "1", "protocol": 1,
            **{names[name]: value for name, value in login.items()},
        }  # fmt: skip
        writer.write(b"CONNECT %b\r\nSUB %b 1\r\n" % (msgspec.json.encode(options), inbox.encode()))
        return cls(reader, writer, on_reply=on_reply, on_error=on_error, on_close=on_close)

    async def send(self, messages: Iterable[bytes]) -> None:
        """Send commands from `encode_publish`, waiting for buffer space. Raises: OSError."""
        self._writer.write(b"".join(messages))
        await self._writer.drain()

    async def _listen(self) -> None:
        with suppress(OSError, EOFError, ValueError):  # `on_close` reports all of these.
            while line := await self._reader.readline():
                kind, *words = line.split()
                if kind in {b"MSG", b"HMSG"}:
                    data = await self._reader.readexactly(int(words[-1]) + 2)
                    self._on_reply(data[int(words[-2]) if kind == b"HMSG" else 0 : -2])
                elif kind == b"-ERR":
                    self._on_error(line[len("-ERR") :].decode(errors="replace").strip(" '\r\n"))
                elif kind == b"PING":
                    self._writer.write(b"PONG\r\n")
        self.is_closed = True
        self._on_close()

    def close(self) -> None:
        self._reader_task.cancel()
        self._writer.close()
