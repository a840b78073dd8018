"""HTTP load generators: many clients with one request in flight each, and a whole-log reader."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from http import HTTPStatus

from tests.support.connection import Connection, status_code


@dataclass(slots=True)
class Round:
    """The results of one round of requests."""

    elapsed_s: float = 0.0
    latencies_s: list[float] = field(default_factory=list)
    failures: int = 0
    """The number of error responses and broken connections."""
    first_failure: bytes = b""

    def record(self, _label: str, response: bytes, latency_s: float) -> None:
        if status_code(response) == HTTPStatus.OK:
            self.latencies_s.append(latency_s)
        else:
            self.failures += 1
            self.first_failure = self.first_failure or response

    @property
    def per_second(self) -> float:
        return len(self.latencies_s) / self.elapsed_s

    def percentile_ms(self, percent: float) -> float:
        ascending = sorted(self.latencies_s)
        return 1000 * ascending[min(len(ascending) - 1, int(len(ascending) * percent / 100))]


async def closed_loop(
    host: str,
    port: int,
    *,
    clients: int,
    seconds: float,
    next_request: Callable[[], bytes],
    tls: ssl.SSLContext | None = None,
    on_connected: Callable[[], None] = lambda: None,
) -> Round:
    """Send requests on `clients` connections for `seconds`, and wait for the last responses.

    Once all connections are open, `on_connected` is called and the clock starts, so that each
    makes at least one request.
    """
    loop = asyncio.get_running_loop()
    result = Round()

    def next_in_time() -> tuple[bytes, str] | None:
        return (next_request(), "") if time.perf_counter() < start + seconds else None

    connections = await asyncio.gather(
        *(
            loop.create_connection(
                lambda: Connection(next_in_time, result.record), host, port, ssl=tls
            )
            for _ in range(clients)
        )
    )
    on_connected()
    start = time.perf_counter()
    for _, client in connections:
        client.send_next()
    finished = await asyncio.gather(*(client.ended for _, client in connections))
    result.elapsed_s = time.perf_counter() - start
    result.failures += finished.count(False)
    await asyncio.gather(*(client.closed for _, client in connections))  # wait for the TLS shutdown
    return result


def read_all(host: str, port: int, path: str) -> None:
    """Read a whole JSON array over one connection, and discard it."""
    buffer = bytearray(1 << 20)
    with socket.create_connection((host, port), timeout=60) as connection:
        request = f"GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"
        connection.sendall(request.encode())
        size, first, last = 0, b"", b""
        while received := connection.recv_into(buffer):
            first = first or bytes(buffer[: min(received, 12)])
            last = (last + bytes(buffer[max(0, received - 16) : received]))[-16:]
            size += received
    if first != b"HTTP/1.1 200" or not last.endswith((b"]", b"]\r\n0\r\n\r\n")):
        raise SystemExit(f"GET {path} on port {port} failed after {size} bytes: {first!r}")
