"""Listening, serving and stopping: the connections of one node.

SHELL. An event stops it, in bounded time; signals are the caller's.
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
"""How long running answers may take after a stop; then they are broken off."""

SWEEP_INTERVAL_S = 1.0
"""A deadline of a connection is seen at most two of these late."""

SWEPT_AT_ONCE = 100
SWEEP_REST_S = 0.002
"""So many connections are swept at once, and then the loop rests: to close them takes it 15 ms. It
must rest, for a thread waits up to 5 ms for the interpreter of a loop that only gives way, and each
sync needs it twice: with 10,000 idle connections honest appends took three times as long."""

FILES_BESIDE: Final = 256
"""Open files beside the connections of clients: segments, links, reads."""

_CLOSE_S = 0.1
"""How long the requests of dropped connections may take to end."""

_POLL_S = 0.005

_HANDSHAKE: Final = b"\x16"
"""The first byte of a client that speaks TLS (RFC 8446, section 5.1)."""

_WITHOUT_ROOM: Final = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}
"""Errors that the next connection would meet as well."""


class ServedProcess(Protocol):
    """What the server needs from a node or a notary."""

    stopping: asyncio.Event

    def upgrade(self, transport: asyncio.Transport, head: Headers, rest: bytes) -> bool:
        """Take over a connection that asks for replication, or return False to decline."""


def listen(host: str, port: int) -> list[socket.socket]:
    """Return sockets that listen at every address of `host`, port 0 being any free one.

    They listen already: a second process gets its error at once, and clients that come
    before `serve` wait instead of being refused.

    Raises:
        ConfigurationError: one line that says what to do.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (socket.gaierror, UnicodeError) as error:
        raise ConfigurationError(
            f"The host {host!r} is no address of this machine ({error}). Use 127.0.0.1 for this "
            "machine only, 0.0.0.0 for all networks."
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
                break  # an address family that this machine lacks is no failure, the rest is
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
    """Serve `app` until `stop` is set; return when every connection is gone.

    On the stop no connection is taken any more, `node.stopping` is set, so that the node
    answers its waiting appends and reads; what is still running after `grace_s` is broken
    off. Signals are the caller's.

    Args:
        listeners: from `listen`; without them `host` and `port` are listened at first.
        on_listening: called once with the port, when requests are answered.
        access: says who may ask what; everybody everything, if it is not given.
        certificate: what connections are encrypted with, if they are.

    Raises:
        ConfigurationError: the port cannot be listened at.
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
    securing: list[asyncio.Task[None]] = []
    try:
        for listener in sockets:
            bound_unread(listener, after_s=serving.deadlines.unread_s)  # accepted ones inherit it
            if certificate is not None:
                securing.append(loop.create_task(_accept(listener, serving, certificate)))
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
                serving.check_anew()
            await _sweep(serving, stop)
            await _rest(stop, due - loop.time())
    finally:
        for server in servers:
            server.close()
        for task in securing:
            task.cancel()
        for listener in sockets:
            listener.close()
        node.stopping.set()
        await _end(serving, grace_s)
        if isinstance(app, App):
            app.close()


async def _accept(listener: socket.socket, serving: ServerState, certificate: Certificate) -> None:
    """Take connections on which TLS is spoken, until this is cancelled.

    Those that have not come so far as to ask something give way to new ones, the oldest first.
    """
    loop = asyncio.get_running_loop()
    beginning: dict[asyncio.Task[None], None] = {}
    try:
        while True:
            try:
                connection, _ = await loop.sock_accept(listener)
            except OSError as error:
                await asyncio.sleep(SWEEP_INTERVAL_S if error.errno in _WITHOUT_ROOM else 0)
                continue
            if beginning and len(beginning) + len(serving.connections) >= serving.connections_max:
                next(iter(beginning)).cancel()
            task = loop.create_task(_begin(connection, serving, certificate))
            beginning[task] = None
            task.add_done_callback(beginning.pop)
            await asyncio.sleep(0)  # many that wait must not hold up the others
    finally:
        for task in beginning:
            task.cancel()


async def _begin(connection: socket.socket, serving: ServerState, certificate: Certificate) -> None:
    """Begin TLS on a connection, or refuse what comes without."""
    loop, within_s = asyncio.get_running_loop(), serving.deadlines.headers_s
    has_come = asyncio.Event()
    loop.add_reader(connection, has_come.set)
    try:
        try:
            async with asyncio.timeout(within_s):
                await has_come.wait()
        finally:
            loop.remove_reader(connection)
        if connection.recv(1, socket.MSG_PEEK) == _HANDSHAKE:
            make = partial(HttpProtocol, serving)
            await loop.connect_accepted_socket(
                make, connection, ssl=certificate.context, ssl_handshake_timeout=within_s
            )
        elif connection.recv(HEAD_BYTES_MAX):  # what is left unread may cost the client its answer
            await loop.connect_accepted_socket(partial(PlainProtocol, serving), connection)
        else:
            connection.close()
    except OSError:  # the client is gone, too slow, or does not take the certificate
        connection.close()
    except asyncio.CancelledError:
        connection.close()
        raise


async def _sweep(serving: ServerState, stop: asyncio.Event) -> None:
    """Sweep all connections, with rests; behind a stop without."""
    for number, connection in enumerate(list(serving.connections), start=1):
        if connection in serving.connections:
            connection.sweep()
        if number % SWEPT_AT_ONCE == 0:
            await _rest(stop, SWEEP_REST_S)


async def _rest(stop: asyncio.Event, seconds: float) -> None:
    """Return after so long, or at the stop."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await stop.wait()


async def _end(serving: ServerState, grace_s: float) -> None:
    """End all connections within `grace_s` and a little."""
    for connection in list(serving.connections):
        connection.shut_down()
    if await _is_quiet_within(grace_s, serving):
        return
    log.info("stop: breaking off %d connections", len(serving.connections))
    for connection in list(serving.connections):
        connection.abort()  # its request ends as on any hang-up
    await _is_quiet_within(_CLOSE_S, serving)


async def _is_quiet_within(seconds: float, serving: ServerState) -> bool:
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
    """Return how many connections leave the node files enough for its log and its links."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit - min(limit // 2, FILES_BESIDE)


def _listen_at(family: int, address: tuple[object, ...]) -> socket.socket:
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Accepted sockets inherit both: answers leave at once, and a host that vanished
        # without a word is noticed in the end.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if family == socket.AF_INET6:
            # "::" alone is every address of this machine, those of IPv4 as well.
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
                f"Port {port} on {host} needs more rights than this user has. Choose a port from "
                "1024 on with --port."
            )
        case _:
            return ConfigurationError(
                f"Cannot listen at {host} port {port}: {failure.strerror}. Choose another --host "
                "or --port."
            )
