"""The page of the lesson of `replog up --lab`: who sits at this machine plays, others can watch.

NETWORK. `replog up` serves it, and no node does: no scene ends this process, and where a cable is
cut no node sees both sides.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Final

import msgspec
import segno

from replog.http.routes.console import lesson_page
from replog.lesson.player import Lesson

HEAD_BYTES_MAX: Final = 16 * 1024
HEAD_WITHIN_S: Final = 10.0
PAGES_MAX: Final = 500
"""That watch at once: a lecture hall, and no more than this process may have open."""


class PageSetup(msgspec.Struct, frozen=True):
    """What a page is told first.

    Attributes:
        room: where others can watch, and that as a code for phones; "" where they cannot.
    """

    scenes: tuple[str, ...]
    plays: bool
    room: str
    room_code: str


class LessonServer:
    """Serves a lesson on a socket; only where a page `plays` can it change anything.

    Attributes:
        room: where others can watch; "" where they cannot.
    """

    def __init__(self, lesson: Lesson, listener: socket.socket, *, plays: bool) -> None:
        self.room = ""
        self._lesson = lesson
        self._listener = listener
        self._host, self._port = listener.getsockname()
        self._plays = plays
        self._pages = 0

    @property
    def url(self) -> str:
        return f"http://{self._host}:{self._port}/"

    @property
    def greeting(self) -> str:
        """What `replog up` says of it."""
        return f"{'the lesson' if self._plays else 'to watch it from elsewhere'}:  {self.url}"

    async def run(self) -> None:
        """Serve until cancelled."""
        server = await asyncio.start_server(self._answer, sock=self._listener, limit=HEAD_BYTES_MAX)
        async with server:
            await server.serve_forever()

    def close(self) -> None:
        """Give the port back, where it never ran."""
        self._listener.close()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(HEAD_WITHIN_S):
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
            await self._reply(writer, head)
            await writer.drain()
        except (OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
            pass  # the page is gone, or it was none
        except asyncio.CancelledError:
            pass  # `replog up` ends, and Python 3.11 would show this as an error
        finally:
            writer.close()

    async def _reply(self, writer: asyncio.StreamWriter, head: str) -> None:
        first, *lines = head.split("\r\n")
        fields = {
            name.lower(): value.strip()
            for name, _, value in (line.partition(":") for line in lines)
        }
        method, _, rest = first.partition(" ")
        path = rest.partition(" ")[0]
        if (method, path) == ("GET", "/"):
            text, policy = lesson_page()
            kind = "Content-Type: text/html; charset=utf-8"
            _write(writer, "200 OK", text, kind, f"Content-Security-Policy: {policy}")
        elif (method, path) == ("GET", "/watch"):
            await self._tell(writer)
        elif method == "POST" and path.startswith("/do/") and self._may_play(fields):
            self._lesson.do(path.removeprefix("/do/"))
            _write(writer, "204 No Content", "")
        else:
            _write(writer, "404 Not Found", "The lesson is at /\n", "Content-Type: text/plain")

    def _may_play(self, fields: dict[str, str]) -> bool:
        """Return whether this page asks, and no other one that the same browser shows."""
        is_own = fields.get("host") in {f"127.0.0.1:{self._port}", f"localhost:{self._port}"}
        return self._plays and is_own and fields.get("sec-fetch-site") == "same-origin"

    async def _tell(self, writer: asyncio.StreamWriter) -> None:
        """Tell a page all that is new, until it is closed (server-sent events)."""
        if self._pages >= PAGES_MAX:
            _write(writer, "503 Service Unavailable", "So many watch already.\n")
            return
        self._pages += 1
        titles = tuple(scene.title for scene in self._lesson.scenes)
        code = segno.make_qr(self.room).svg_data_uri(border=2) if self.room else ""
        hello = PageSetup(titles, self._plays, self.room, code)
        try:
            writer.write(_head("200 OK", "Content-Type: text/event-stream"))
            writer.write(b"event: hello\ndata: %b\n\n" % msgspec.json.encode(hello))
            async with contextlib.aclosing(self._lesson.watch()) as all_news:
                async for news in all_news:
                    line = b":" if news is None else b"data: " + msgspec.json.encode(news)
                    writer.write(line + b"\n\n")
                    await writer.drain()
        finally:
            self._pages -= 1


def _head(status: str, *fields: str) -> bytes:
    fixed = ("Connection: close", "Cache-Control: no-store", "X-Content-Type-Options: nosniff")
    return "".join(f"{line}\r\n" for line in (f"HTTP/1.1 {status}", *fields, *fixed, "")).encode()


def _write(writer: asyncio.StreamWriter, status: str, text: str, *fields: str) -> None:
    body = text.encode()
    writer.write(_head(status, f"Content-Length: {len(body)}", *fields) + body)
