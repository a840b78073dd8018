"""The HTTP server of the lesson: a page for the presenter, and a read-only page for viewers.

It runs in `replog up` rather than in a node, because scenes kill nodes, and because no node sees
both sides of a network partition.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Final

import msgspec
import segno

from replog.http.routes.administration.console import lesson_page
from replog.tools.lesson.player import Lesson

HEAD_BYTES_MAX: Final = 16 * 1024
HEAD_TIMEOUT_S: Final = 10.0
PAGES_MAX: Final = 500
"""Limit on connected pages: enough for a lecture hall, and below the usual open-file limit."""


class PageSetup(msgspec.Struct, frozen=True):
    """The first event of a page's stream.

    Attributes:
        is_presenter: whether this page controls the lesson.
        viewer_url: the URL for viewers, or "" without `--room`.
        viewer_qr_code: that URL as a QR code in a data URI.
    """

    scenes: tuple[str, ...]
    is_presenter: bool
    viewer_url: str
    viewer_qr_code: str


class LessonServer:
    """Serves a lesson on one socket. It accepts commands only if `is_presenter` is true.

    Attributes:
        viewer_url: the URL for viewers, or "" without `--room`.
    """

    def __init__(self, lesson: Lesson, listener: socket.socket, *, is_presenter: bool) -> None:
        self.viewer_url = ""
        self._lesson = lesson
        self._listener = listener
        self._host, self._port = listener.getsockname()
        self._is_presenter = is_presenter
        self._page_count = 0

    @property
    def url(self) -> str:
        return f"http://{self._host}:{self._port}/"

    @property
    def announcement(self) -> str:
        """The line that `replog up` prints to announce this page."""
        return (
            f"{'the lesson' if self._is_presenter else 'to watch it from elsewhere'}:  {self.url}"
        )

    async def run(self) -> None:
        """Serve until cancelled."""
        server = await asyncio.start_server(
            self._handle_connection, sock=self._listener, limit=HEAD_BYTES_MAX
        )
        async with server:
            await server.serve_forever()

    def close(self) -> None:
        """Release the port of a server that was never run."""
        self._listener.close()

    async def _handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            async with asyncio.timeout(HEAD_TIMEOUT_S):
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
            await self._handle_request(writer, head)
            await writer.drain()
        except OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError:
            pass  # the client disconnected or did not speak HTTP
        finally:
            writer.close()

    async def _handle_request(self, writer: asyncio.StreamWriter, head: str) -> None:
        request_line, *lines = head.split("\r\n")
        headers = {
            name.lower(): value.strip()
            for name, _, value in (line.partition(":") for line in lines)
        }
        method, _, rest = request_line.partition(" ")
        path = rest.partition(" ")[0]
        if (method, path) == ("GET", "/"):
            text, policy = lesson_page()
            kind = "Content-Type: text/html; charset=utf-8"
            _write_response(writer, "200 OK", text, kind, f"Content-Security-Policy: {policy}")
        elif (method, path) == ("GET", "/watch"):
            await self._stream_updates(writer)
        elif method == "POST" and path.startswith("/do/") and self._can_control(headers):
            self._lesson.handle_command(path.removeprefix("/do/"))
            _write_response(writer, "204 No Content", "")
        else:
            _write_response(
                writer, "404 Not Found", "The lesson is at /\n", "Content-Type: text/plain"
            )

    def _can_control(self, headers: dict[str, str]) -> bool:
        """Accept only the presenter's own page, which blocks CSRF and DNS rebinding."""
        is_own = headers.get("host") in {f"127.0.0.1:{self._port}", f"localhost:{self._port}"}
        return self._is_presenter and is_own and headers.get("sec-fetch-site") == "same-origin"

    async def _stream_updates(self, writer: asyncio.StreamWriter) -> None:
        """Send updates as server-sent events until the page disconnects."""
        if self._page_count >= PAGES_MAX:
            _write_response(writer, "503 Service Unavailable", "Too many viewers are connected.\n")
            return
        self._page_count += 1
        titles = tuple(scene.title for scene in self._lesson.scenes)
        qr_code = segno.make_qr(self.viewer_url).svg_data_uri(border=2) if self.viewer_url else ""
        setup = PageSetup(titles, self._is_presenter, self.viewer_url, qr_code)
        try:
            writer.write(_response_head("200 OK", "Content-Type: text/event-stream"))
            writer.write(b"event: setup\ndata: %b\n\n" % msgspec.json.encode(setup))
            async with contextlib.aclosing(self._lesson.watch()) as updates:
                async for update in updates:
                    line = b":" if update is None else b"data: " + msgspec.json.encode(update)
                    writer.write(line + b"\n\n")
                    await writer.drain()
        finally:
            self._page_count -= 1


def _response_head(status: str, *headers: str) -> bytes:
    fixed = ("Connection: close", "Cache-Control: no-store", "X-Content-Type-Options: nosniff")
    return "".join(f"{line}\r\n" for line in (f"HTTP/1.1 {status}", *headers, *fixed, "")).encode()


def _write_response(writer: asyncio.StreamWriter, status: str, text: str, *headers: str) -> None:
    body = text.encode()
    writer.write(_response_head(status, f"Content-Length: {len(body)}", *headers) + body)
