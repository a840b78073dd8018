"""Bind the listening sockets, accept connections, and shut down gracefully.

Setting an event stops the server in bounded time. The caller handles signals.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import resource
import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from email.utils import formatdate
from functools import partial
from typing import Final, Protocol

from starlette.types import ASGIApp

from replog.core.errors import ConfigurationError
from replog.http.app import App
from replog.http.auth import Access
from replog.http.limits import Deadlines
from replog.http.server.connection import HttpProtocol, PlainProtocol, ServerState, bound_unread
from replog.http.server.parser import HEAD_BYTES_MAX, Headers
from replog.tls import Certificate

log = logging.getLogger("replog.http")

BACKLOG = 2048

STOP_GRACE_S = 0.3
"""How long running responses may continue after a stop before they are aborted."""

SWEEP_INTERVAL_S = 1.0
"""A missed deadline is detected at most two intervals late."""

SWEPT_AT_ONCE = 100
SWEEP_REST_S = 0.002
"""The pause after each `SWEPT_AT_ONCE` connections, which can take 15 ms to close.

Yielding is not enough. A thread waits up to 5 ms for the GIL while the loop is busy, and each fsync
needs the GIL twice, so sweeping 10,000 idle connections would triple append latency.
"""

FILES_BESIDE: Final = 256
"""File descriptors reserved for segments, replication and reads rather than for clients."""

_CLOSE_S = 0.1
"""How long the requests on aborted connections may take to finish."""

_POLL_S = 0.005

_HANDSHAKE: Final = b"\x16"
"""The first byte of a client that speaks TLS (RFC 8446, section 5.1)."""

_RESOURCE_ERRORS: Final = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
"""Resource errors from `accept`, after which retrying immediately would fail too."""


class ServedProcess(Protocol):
    """What the server needs from a node or a notary."""

    stopping: asyncio.Event

    def upgrade(self, transport: asyncio.Transport, head: Headers, rest: bytes) -> bool:
        """Take over a connection that asks for replication, or return False to decline."""


def listen(host: str, port: int) -> list[socket.socket]:
    """Return sockets that listen on every address of `host`. Port 0 selects a free port.

    The sockets already listen, so a second process fails immediately, and clients that connect
    before `serve` runs are queued instead of refused.

    Raises:
        ConfigurationError: The host cannot be resolved, or the port cannot be bound.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (socket.gaierror, UnicodeError) as error:
        raise ConfigurationError(
            f"The host {host!r} is not an address of this machine ({error}). Use 127.0.0.1 for "
            "local access only, or 0.0.0.0 for all networks."
        ) from error
    listeners: list[socket.socket] = []
    failure: OSError | None = None
    for family, _, _, _, address in dict.fromkeys(found):
        shared_port = port_of(listeners) if listeners else port
        try:
            listeners.append(_listen_at(family, (address[0], shared_port, *address[2:])))
        except OSError as error:
            failure = error
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                break  # Only an unavailable address or address family is skipped.
    if not listeners or (failure is not None and failure.errno == errno.EADDRINUSE):
        assert failure is not None
        for listener in listeners:
            listener.close()
        raise _listen_error(host, port, failure) from failure
    return listeners


def port_of(listeners: Sequence[socket.socket]) -> int:
    """Return the port that `listeners` share."""
    port: int = listeners[0].getsockname()[1]
    return port


async def serve(
    app: ASGIApp,
    node: ServedProcess,
    *,
    host: str = "127.0.0.1",
    port: int = 8000,
    stop: asyncio.Event,
    listeners: Sequence[socket.socket] | None = None,
    on_listening: Callable[[int], None] | None = None,
    access: Access | None = None,
    certificate: Certificate | None = None,
    deadlines: Deadlines | None = None,
    sweep_interval_s: float = SWEEP_INTERVAL_S,
    grace_s: float = STOP_GRACE_S,
) -> None:
    """Serve `app` until `stop` is set, and return when all connections have closed.

    On stop, the server stops accepting connections and sets `node.stopping`, so that the node
    responds to its pending appends and reads. Requests still running after `grace_s` are aborted.

    Args:
        listeners: Sockets from `listen`. By default, `host` and `port` are bound here.
        on_listening: Called once with the port, when the server is ready for requests.
        access: Authorizes requests. By default, every request is allowed.
        certificate: Enables TLS.

    Raises:
        ConfigurationError: The port cannot be bound.
    """
    sockets = list(listeners) if listeners is not None else listen(host, port)
    serving = ServerState(
        app,
        direct=app.log_routes.direct if isinstance(app, App) else None,
        upgrade=node.upgrade,
        deadlines=deadlines or Deadlines(),
        sweep_interval_s=sweep_interval_s,
        connections_max=_connections_max(),
        access=access or Access(),
        date=_date(),
    )
    version = serving.access.version
    loop = asyncio.get_running_loop()
    servers: list[asyncio.Server] = []
    tls_acceptors: list[asyncio.Task[None]] = []
    try:
        for listener in sockets:
            # Accepted sockets inherit these options.
            bound_unread(listener, after_s=serving.deadlines.unread_s)
            if certificate is not None:
                tls_acceptors.append(loop.create_task(_accept(listener, serving, certificate)))
                continue
            make = partial(HttpProtocol, serving)
            servers.append(await loop.create_server(make, sock=listener, backlog=BACKLOG))
        if on_listening is not None:
            on_listening(port_of(sockets))
        while not stop.is_set():
            due = loop.time() + sweep_interval_s
            serving.date = _date()
            if version != serving.access.version:
                version = serving.access.version
                serving.reauthorize()
            await _sweep(serving, stop)
            await _sleep_unless_stopped(stop, due - loop.time())
    finally:
        for server in servers:
            server.close()
        for task in tls_acceptors:
            task.cancel()
        for listener in sockets:
            listener.close()
        node.stopping.set()
        await _close_connections(serving, grace_s)
        if isinstance(app, App):
            app.close()


async def _accept(listener: socket.socket, serving: ServerState, certificate: Certificate) -> None:
    """Accept connections on a TLS listener until cancelled.

    At the connection limit, the oldest connection that has not finished its handshake is dropped.
    """
    loop = asyncio.get_running_loop()
    beginning: dict[asyncio.Task[None], None] = {}
    try:
        while True:
            try:
                connection, _ = await loop.sock_accept(listener)
            except OSError as error:
                await asyncio.sleep(SWEEP_INTERVAL_S if error.errno in _RESOURCE_ERRORS else 0)
                continue
            if beginning and len(beginning) + len(serving.connections) >= serving.connections_max:
                next(iter(beginning)).cancel()
            task = loop.create_task(_start_tls(connection, serving, certificate))
            beginning[task] = None
            task.add_done_callback(beginning.pop)
            await asyncio.sleep(0)  # A full backlog must not starve other tasks.
    finally:
        for task in beginning:
            task.cancel()


async def _start_tls(
    connection: socket.socket, serving: ServerState, certificate: Certificate
) -> None:
    """Start the TLS handshake, or send an error if the client uses plaintext."""
    loop, within_s = asyncio.get_running_loop(), serving.deadlines.headers_s
    is_readable = asyncio.Event()
    loop.add_reader(connection, is_readable.set)
    try:
        try:
            async with asyncio.timeout(within_s):
                await is_readable.wait()
        finally:
            loop.remove_reader(connection)
        if connection.recv(1, socket.MSG_PEEK) == _HANDSHAKE:
            make = partial(HttpProtocol, serving)
            await loop.connect_accepted_socket(
                make, connection, ssl=certificate.context, ssl_handshake_timeout=within_s
            )
        # Closing with unread data would reset the connection and lose the error.
        elif connection.recv(HEAD_BYTES_MAX):
            await loop.connect_accepted_socket(partial(PlainProtocol, serving), connection)
        else:
            connection.close()
    except OSError:  # The client disconnected, timed out, or rejected the certificate.
        connection.close()
    except asyncio.CancelledError:
        connection.close()
        raise


async def _sweep(serving: ServerState, stop: asyncio.Event) -> None:
    """Check the deadlines of all connections, pausing between groups unless `stop` is set."""
    for number, connection in enumerate(list(serving.connections), start=1):
        if connection in serving.connections:
            connection.sweep()
        if number % SWEPT_AT_ONCE == 0:
            await _sleep_unless_stopped(stop, SWEEP_REST_S)


async def _sleep_unless_stopped(stop: asyncio.Event, seconds: float) -> None:
    """Sleep for `seconds`, or until `stop` is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await stop.wait()


async def _close_connections(serving: ServerState, grace_s: float) -> None:
    """Close all connections, aborting those that are still busy after `grace_s`."""
    for connection in list(serving.connections):
        connection.shut_down()
    if await _wait_until_closed(grace_s, serving):
        return
    log.info("stop: aborting %d connections", len(serving.connections))
    for connection in list(serving.connections):
        connection.abort()  # This cancels the request, like a client disconnect.
    await _wait_until_closed(_CLOSE_S, serving)


async def _wait_until_closed(seconds: float, serving: ServerState) -> bool:
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    while serving.connections or serving.tasks:
        if loop.time() >= end:
            return False
        await asyncio.sleep(_POLL_S)
    return True


def _date() -> bytes:
    return b"date: %b\r\n" % formatdate(usegmt=True).encode()


def _connections_max() -> int:
    """Return the connection limit that leaves enough file descriptors for the node's own use."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit - min(limit // 2, FILES_BESIDE)


def _listen_at(family: int, address: tuple[object, ...]) -> socket.socket:
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Accepted sockets inherit both options. Responses are sent without delay, and a peer that
        # has vanished is eventually detected.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if family == socket.AF_INET6:
            # "::" also accepts IPv4 connections.
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, address[0] != "::")
        listener.bind(address)
        listener.listen(BACKLOG)
        listener.settimeout(0)
    except OSError:
        listener.close()
        raise
    return listener


def _listen_error(host: str, port: int, failure: OSError) -> ConfigurationError:
    match failure.errno:
        case errno.EADDRINUSE:
            return ConfigurationError(
                f"Port {port} on {host} is taken by another process. Stop that one, or choose "
                "another port with --port."
            )
        case errno.EACCES:
            return ConfigurationError(
                f"This user does not have the rights to bind port {port} on {host}. Choose port "
                "1024 or higher with --port."
            )
        case _:
            return ConfigurationError(
                f"Cannot listen at {host} port {port}: {failure.strerror}. Choose another --host "
                "or --port."
            )
