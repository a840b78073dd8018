"""A program that acts as misbehaving clients of one test node, over raw sockets.

Run it as `python -m reliability.attacks KIND PORT COUNT SEED`. It prints one line once all
connections are open, and keeps them until its standard input closes.
"""

from __future__ import annotations

import errno
import gzip
import resource
import selectors
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random

from reliability.subprogram import stdin_closed_event

READ_ALL = b"GET /logs HTTP/1.1\r\nHost: x\r\n\r\n"
READ_PAGE = b"GET /logs?from=1&limit=240 HTTP/1.1\r\nHost: x\r\n\r\n"
FOLLOW = b"GET /logs/stream?from=1 HTTP/1.1\r\nHost: x\r\n\r\n"
POST = b"POST /logs HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
UPGRADE = (
    b"GET /replication HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: replog-link/1\r\n\r\n"
)
PIECE = b"x" * (64 * 1024)
CHUNK = b"%x\r\n%b\r\n" % (len(PIECE), PIECE)
GIB = 1 << 30

HALF_CLOSING_ATTACKS = frozenset({"smuggled", "gzip-bombs"})
"""The attacks that get an immediate response. Their clients half-close after sending."""

Bytes = Iterator[bytes]
"""The pieces that one client sends. An empty piece skips one round of 20 ms."""


def _slowly(head: bytes, piece: bytes) -> Bytes:
    yield head
    while True:
        yield from (b"",) * 25  # half a second
        yield piece


def _endlessly(head: bytes, piece: bytes) -> Bytes:
    yield head
    while True:
        yield piece


def _once(*data: bytes) -> Bytes:
    yield from data


def _bomb() -> bytes:
    """Return a request with a small gzip body that expands to 100 MiB of zeros."""
    body = gzip.compress(b"\0" * (10 << 20)) * 10
    return POST + b"Content-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(body) + body


def _smuggled(random: Random) -> bytes:
    """Return a request with an ambiguous length, followed by a second request."""
    inner = b'{"message":"smuggled"}'
    hidden = POST + b"Content-Length: %d\r\n\r\n%b" % (len(inner), inner)
    chunked = b"0\r\n\r\n" + hidden
    framings = (
        b"Content-Length: %d\r\nTransfer-Encoding: chunked\r\n" % len(chunked),
        b"Transfer-Encoding: chunked\r\nContent-Length: %d\r\n" % len(chunked),
        b"Transfer-Encoding: chunked\r\nTransfer-Encoding: identity\r\n",
        b"Transfer-Encoding: xchunked\r\nContent-Length: 5\r\n",
        b"Transfer-Encoding : chunked\r\nContent-Length: %d\r\n" % len(chunked),
        b"Transfer-Encoding:\x0bchunked\r\nContent-Length: %d\r\n" % len(chunked),
        b"Content-Length: 5\r\nContent-Length: %d\r\n" % len(chunked),
        b"Content-Length: 5, %d\r\n" % len(chunked),
        b"Content-Length: +5\r\n",
        b"Content-Length: 0x5\r\n",
        b"Content-Length: -1\r\n",
        b" Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
    )
    return POST + random.choice(framings) + b"\r\n" + chunked


def _invalid_peer(random: Random) -> Bytes:
    """Open a replication link and send invalid messages on it."""
    frames = (
        b"",
        b"\0\0",
        (40 << 20).to_bytes(4, "big") + b"o" + PIECE,
        b"\xff\xff\xff\xff",
        b"\0\0\0\x06ohello",
        b"\0\0\0\x06+hello",
        b"\0\0\0\x06?hello",
    )
    frame = random.choice(frames)
    if frame.startswith(b"\0\0\0\x06+"):
        return _endlessly(UPGRADE, frame * 100)
    return _once(UPGRADE, frame)


def script_for(kind: str, random: Random) -> Bytes:
    """Return what one client of the attack `kind` sends."""
    makers: dict[str, Callable[[], Bytes]] = {
        "declared-bodies": lambda: _endlessly(POST + b"Content-Length: %d\r\n\r\n" % GIB, PIECE),
        "chunked-bodies": lambda: _endlessly(POST + b"Transfer-Encoding: chunked\r\n\r\n", CHUNK),
        "slow-bodies": lambda: _slowly(POST + b"Content-Length: 900000\r\n\r\n", b"x"),
        "tiny-chunks": lambda: _endlessly(
            POST + b"Transfer-Encoding: chunked\r\n\r\n", b"1;%b\r\nx\r\n" % (b"e" * 500)
        ),
        "gzip-bombs": lambda: _once(_bomb()),
        "half-heads": lambda: _once((POST + b"X: " + b"x" * 200)[: random.randint(1, 280)]),
        "long-half-heads": lambda: _once(POST + b"X: " + PIECE[:15_000]),
        "many-headers": lambda: _once(b"GET /livez HTTP/1.1\r\n" + b"a:b\r\n" * 9_000 + b"\r\n"),
        "long-trailers": lambda: _endlessly(
            POST + b"Transfer-Encoding: chunked\r\n\r\n" + CHUNK * 10 + b"0\r\nX: ", PIECE[:1_000]
        ),
        "half-bodies": lambda: _once(POST + b"Content-Length: 65536\r\n\r\n" + PIECE[:32_768]),
        "header-floods": lambda: _endlessly(
            b"GET /logs HTTP/1.1\r\n", b"X: %b\r\n" % (b"y" * 8000)
        ),
        "stopped-readers": lambda: _once(READ_ALL),
        "stopped-pages": lambda: _once(READ_PAGE),
        "stopped-subscribers": lambda: _once(FOLLOW),
        "idle": _once,
        "pipelines": lambda: _endlessly(READ_ALL, READ_ALL * 50),
        "smuggled": lambda: _once(_smuggled(random)),
        "invalid-peers": lambda: _invalid_peer(random),
    }
    return makers[kind]()


class Client:
    """One connection that never reads its responses."""

    def __init__(self, port: int, script: Bytes) -> None:
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * 1024)
        self.socket.setblocking(False)  # noqa: FBT003 - its only parameter
        with suppress(BlockingIOError):
            self.socket.connect(("127.0.0.1", port))
        self._script = script
        self._unsent = b""

    def send(self) -> bool:
        """Send as much as the socket accepts, and return whether more remains."""
        try:
            if not self._unsent:
                self._unsent = next(self._script)
                if not self._unsent:
                    return True  # the script skips this round
            self._unsent = self._unsent[self.socket.send(self._unsent) :]
        except StopIteration, ConnectionError:
            return False
        except BlockingIOError:
            pass
        return True


def attack(kind: str, port: int, count: int, seed: int, stop_event: threading.Event) -> None:
    random = Random(seed)
    selector = selectors.DefaultSelector()
    clients: list[Client] = []
    while len(clients) < count and not stop_event.is_set():
        try:
            client = Client(port, script_for(kind, random))
        except OSError as error:
            if error.errno not in {errno.EAGAIN, errno.EADDRNOTAVAIL}:
                raise
            stop_event.wait(0.01)
            continue
        clients.append(client)
        selector.register(client.socket, selectors.EVENT_WRITE, client)
        if len(clients) % 100 == 0:
            _send_round(selector, kind)
            stop_event.wait(0.02)  # the backlog of one node is 2,048
    print(len(clients), flush=True)
    while not stop_event.is_set():
        _send_round(selector, kind)
        stop_event.wait(0.02)


def _send_round(selector: selectors.BaseSelector, kind: str) -> None:
    if not selector.get_map():
        return
    for key, _ in selector.select(0):
        client = key.data
        if not client.send():
            selector.unregister(client.socket)
            if kind in HALF_CLOSING_ATTACKS:  # otherwise the connection would stay idle
                with suppress(OSError):
                    client.socket.shutdown(socket.SHUT_WR)


def main() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    kind, port, count, seed = sys.argv[1:]
    attack(kind, int(port), int(count), int(seed), stdin_closed_event())


if __name__ == "__main__":
    main()
