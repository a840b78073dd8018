"""Serve the notary's public files and its metrics with the node's HTTP server.

The server has a thread of its own, so that hashing and fsync do not delay responses.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from threading import Thread
from typing import Final

from prometheus_client import CollectorRegistry, generate_latest
from starlette.types import Receive, Scope, Send

from replog.http.request_parser import Headers
from replog.http.responses import send_response
from replog.http.server.listener import listen, serve
from replog.tools.notary.directory import (
    ARCHIVE_INDEX,
    ARCHIVED_PATH_PATTERN,
    CHECKPOINT_FILE,
    NEWEST_COSIGNED_FILE,
    VERIFIER_KEY_FILE,
    NotaryDirectory,
)
from replog.tools.notary.errors import NotaryFileError

_TILE_PATH_PATTERN: Final = re.compile(r"tile/[0-7]/(?:x[0-9]{3}/){0,6}[0-9]{3}(?:\.p/[0-9]{1,3})?")
_TEXT_FILES: Final = frozenset(
    {CHECKPOINT_FILE, VERIFIER_KEY_FILE, NEWEST_COSIGNED_FILE, ARCHIVE_INDEX}
)


class _NotaryApp:
    """The notary's ASGI application. It also acts as the `ServedProcess` of the HTTP server."""

    def __init__(self, directory: NotaryDirectory, metrics: CollectorRegistry) -> None:
        self._directory = directory
        self._metrics = metrics
        self.stopping = asyncio.Event()

    def upgrade(self, transport: asyncio.Transport, head: Headers, rest: bytes) -> bool:
        """Decline replication connections."""
        del transport, head, rest
        return False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del receive
        name = scope["path"].removeprefix("/")
        is_allowed = scope["method"] in {"GET", "HEAD"}
        status, body = self._get(name) if is_allowed else (HTTPStatus.METHOD_NOT_ALLOWED, b"")
        is_tile = status is HTTPStatus.OK and name.startswith("tile/")
        content_type = b"application/octet-stream" if is_tile else b"text/plain; charset=utf-8"
        cache_control = b"public, max-age=31536000, immutable" if is_tile else b"no-store"
        headers = [
            (b"content-type", content_type),
            (b"content-length", b"%d" % len(body)),
            (b"cache-control", cache_control),
        ]
        if not is_allowed:
            headers.append((b"allow", b"GET, HEAD"))
        await send_response(send, status, headers, body)

    def _get(self, name: str) -> tuple[HTTPStatus, bytes]:
        if name == "metrics":
            return HTTPStatus.OK, generate_latest(self._metrics)
        if name == "livez":
            return HTTPStatus.OK, b"alive\n"
        is_public = (
            name in _TEXT_FILES
            or ARCHIVED_PATH_PATTERN.fullmatch(name)
            or _TILE_PATH_PATTERN.fullmatch(name)
        )
        try:
            data = self._directory.read(name) if is_public else None
        except NotaryFileError:
            return HTTPStatus.INTERNAL_SERVER_ERROR, b"the file cannot be read\n"
        return (HTTPStatus.NOT_FOUND, b"not found\n") if data is None else (HTTPStatus.OK, data)


@contextmanager
def serve_in_thread(
    directory: NotaryDirectory, metrics: CollectorRegistry, host: str, port: int
) -> Iterator[None]:
    """Serve HTTP while the context is open. Raise ConfigurationError if binding fails."""
    listeners = listen(host, port)
    app = _NotaryApp(directory, metrics)
    loop = asyncio.new_event_loop()
    server = serve(app, app, stop=app.stopping, listeners=listeners)
    thread = Thread(target=loop.run_until_complete, args=(server,), name="http", daemon=True)
    thread.start()
    try:
        yield
    finally:
        loop.call_soon_threadsafe(app.stopping.set)
        thread.join()
        loop.close()
