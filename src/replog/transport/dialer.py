"""Keep an outgoing link to a peer open, reconnecting with exponential backoff.

One task per peer runs `Dialler.run`. It never gives up, so a peer that returns always catches up.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import ssl
from collections.abc import Callable, Iterator
from functools import partial
from ipaddress import ip_address
from threading import Thread
from typing import Final
from urllib.parse import urlsplit

from replog.core.errors import ConfigurationError
from replog.core.events import PeerIndex
from replog.transport import partitions
from replog.transport.connection import LINK_PATH, Connection, ConnectionLostError, connect
from replog.transport.link import Link, LinkOwner

_PORTS: Final = {"http": 80, "https": 443}

CONNECT_WITHIN_S: Final = 2.0
"""Connect timeout. It allows one SYN retransmission, and does not exceed the longest backoff."""

BACK_OFF_FIRST_S: Final = 0.1
BACK_OFF_LONGEST_S: Final = 2.0
_STEADY_S: Final = 1.0
"""A link that stays open this long resets the backoff."""


def back_off(generator: random.Random) -> Iterator[float]:
    """Yield an endless sequence of retry delays that double up to a limit.

    Jitter keeps many nodes from reconnecting to a restarted host at the same moment.
    """
    pause = BACK_OFF_FIRST_S
    while True:
        yield max(BACK_OFF_FIRST_S, pause * generator.uniform(0.6, 1.0))
        pause = min(BACK_OFF_LONGEST_S, 2 * pause)


async def dial(
    url: str, names: NameLookup | None = None, *, token: str | None = None
) -> Connection:
    """Connect to the HTTP port of the node at `url`, and upgrade the connection to a link.

    Args:
        names: a resolver to reuse across attempts for the same host.
        token: the access token to send, if any.

    Raises:
        ConnectionLostError: the node is unreachable or refuses the upgrade.
        ConfigurationError: `url` is not a valid node URL.
    """
    parts = urlsplit(url)
    host = parts.hostname
    if parts.scheme not in _PORTS or not host:
        raise ConfigurationError(
            f"{url!r} is not the URL of a node; write it like http://127.0.0.1:8001"
        )
    try:
        link = partial(
            connect,
            port=parts.port or _PORTS[parts.scheme],
            host=host,
            path=parts.path.rstrip("/") + LINK_PATH,
            is_secret=parts.scheme == "https",
            token=token,
        )
        async with asyncio.timeout(CONNECT_WITHIN_S):
            *others, last = await (names or NameLookup()).addresses(host)
            for address in others:
                with contextlib.suppress(OSError):
                    return await link(address)
            return await link(last)
    except (OSError, ValueError) as error:
        raise ConnectionLostError(_why_unreachable(error)) from error


NodeToken = Callable[[], str | None]
"""A function that returns this node's current access token for its peers, if it has one."""


class Dialler:
    """Maintains the link to one peer, and reconnects whenever it closes."""

    def __init__(
        self,
        secondary: PeerIndex,
        url: str,
        owner: LinkOwner,
        token: NodeToken = lambda: None,
    ) -> None:
        self._secondary = secondary
        self._url = url
        self._owner = owner
        self._token = token
        self._names = NameLookup()
        self._generator = random.Random()  # noqa: S311 - jitter, no secret

    async def run(self) -> None:
        """Run until cancelled."""
        pauses = back_off(self._generator)
        loop = asyncio.get_running_loop()
        while True:
            started = loop.time()
            if await self._link_once() and loop.time() - started >= _STEADY_S:
                pauses = back_off(self._generator)
            await asyncio.sleep(next(pauses))

    async def _link_once(self) -> bool:
        """Connect and run the link until it closes. Return False if connecting failed."""
        if partitions.is_cut(self._url):
            self._owner.dial_failed(
                self._secondary, "a simulated network partition blocks the connection"
            )
            return False
        try:
            connection = await dial(self._url, self._names, token=self._token())
        except ConnectionLostError as error:
            self._owner.dial_failed(self._secondary, str(error))
            return False
        partitions.register(connection, self._url)
        link = Link(self._owner.new_link_id(), connection, name=self._url)
        await link.run(self._owner, self._secondary)
        return True


def _why_unreachable(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {CONNECT_WITHIN_S:g} s"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: nothing listens there"
    if isinstance(error, socket.gaierror):
        return f"the name does not resolve: {error.strerror}"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted: {error.verify_message}"
    if isinstance(error, UnicodeError):
        return f"the host name is invalid: {error}"
    return f"{type(error).__name__}: {error}"


# The event loop's resolver uses a small shared thread pool, and a lookup keeps its thread even
# after a timeout. Hanging lookups for one host would then block connections to all others.


class NameLookup:
    """Resolves one host name in a dedicated thread, with at most one lookup in flight."""

    def __init__(self) -> None:
        self._running: asyncio.Future[list[str]] | None = None

    async def addresses(self, host: str) -> list[str]:
        """Return the addresses of `host` in order of preference.

        If the caller is cancelled, the lookup continues and the next call uses its result.

        Raises:
            OSError, UnicodeError: the name cannot be resolved.
        """
        with contextlib.suppress(ValueError):
            return [str(ip_address(host))]
        if self._running is None:
            self._running = asyncio.get_running_loop().create_future()
            Thread(target=_look_up, args=(host, self._running), daemon=True).start()
        lookup = self._running
        try:
            return await asyncio.shield(lookup)
        finally:
            if lookup.done():
                self._running = None


def _look_up(host: str, found: asyncio.Future[list[str]]) -> None:
    addresses: list[str] = []
    problem: Exception | None = None
    try:
        infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = list(dict.fromkeys(str(info[4][0]) for info in infos))
    except (OSError, UnicodeError) as error:
        problem = error

    def deliver() -> None:
        if problem is not None:
            found.set_exception(problem)
            found.exception()  # mark it as retrieved, in case no caller is waiting
        else:
            found.set_result(addresses)

    with contextlib.suppress(RuntimeError):  # raised if the event loop has been closed
        found.get_loop().call_soon_threadsafe(deliver)
