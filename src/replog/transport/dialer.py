"""The master's side of the links: dials one secondary, again and again, without limit (R1).

NETWORK. One task per configured secondary runs `Dialler.run`.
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
"""A host that is off answers nothing: longer than a lost SYN's first repeat, no longer than
the longest pause between two dials."""

BACK_OFF_FIRST_S: Final = 0.1
BACK_OFF_LONGEST_S: Final = 2.0
_STEADY_S: Final = 1.0
"""A link that stood this long was good: the next dial is a first one again."""


def back_off(generator: random.Random) -> Iterator[float]:
    """Yield the pauses between dials: doubling, with jitter, without end (R1).

    The jitter keeps the masters of many clusters from dialling a returned host in step.
    """
    pause = BACK_OFF_FIRST_S
    while True:
        yield max(BACK_OFF_FIRST_S, pause * generator.uniform(0.6, 1.0))
        pause = min(BACK_OFF_LONGEST_S, 2 * pause)


async def dial(
    url: str, names: NameLookup | None = None, *, token: str | None = None
) -> Connection:
    """Open a link to the node at `url`, at its HTTP port.

    Args:
        names: what looks its host up, where that is dialled again and again.
        token: what it wants to see of another node, if anything.

    Raises:
        ConnectionLostError: it cannot be reached, or gives no link; the text says why.
        ConfigurationError: `url` is no URL of a node.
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
"""Returns what this node shows to the others, if anything."""


class Dialler:
    """Keeps one secondary linked: dials, runs the link, pauses, dials again."""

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
        """Dial, and run the link to its end; return whether there was one."""
        if partitions.is_cut(self._url):
            self._owner.dial_failed(self._secondary, "the cable is cut")
            return False
        try:
            connection = await dial(self._url, self._names, token=self._token())
        except ConnectionLostError as error:
            self._owner.dial_failed(self._secondary, str(error))
            return False
        partitions.lay(connection, self._url)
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
        return f"it is no name of a host: {error}"
    return f"{type(error).__name__}: {error}"


# --- names: a name server that hangs holds up nobody else -----------------------------------------
#
# The event loop's own look-ups share a few threads, and go on when a dial has given them up: those
# of one lost host would keep all others from being dialled.


class NameLookup:
    """The addresses of one host, looked up in a thread of its own, and once at a time."""

    def __init__(self) -> None:
        self._running: asyncio.Future[list[str]] | None = None

    async def addresses(self, host: str) -> list[str]:
        """Return the addresses of `host`, the likeliest first.

        Whoever does not wait for the answer leaves it to the next call.

        Raises:
            OSError, UnicodeError: there is none.
        """
        with contextlib.suppress(ValueError):
            return [str(ip_address(host))]
        if self._running is None:
            self._running = asyncio.get_running_loop().create_future()
            Thread(target=_look_up, args=(host, self._running), daemon=True).start()
        looking = self._running
        try:
            return await asyncio.shield(looking)
        finally:
            if looking.done():
                self._running = None


def _look_up(host: str, found: asyncio.Future[list[str]]) -> None:
    addresses: list[str] = []
    problem: Exception | None = None
    try:
        infos = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = list(dict.fromkeys(str(info[4][0]) for info in infos))
    except (OSError, UnicodeError) as error:
        problem = error

    def tell() -> None:
        if problem is not None:
            found.set_exception(problem)
            found.exception()  # perhaps nobody waits for it any more
        else:
            found.set_result(addresses)

    with contextlib.suppress(RuntimeError):  # the loop is closed: nobody asks any more
        found.get_loop().call_soon_threadsafe(tell)
