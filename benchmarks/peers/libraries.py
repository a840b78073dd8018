"""Measures the single appends that one application process gets through a client library."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from statistics import median

from benchmarks.events import next_event
from benchmarks.peers import HOST, BenchmarkError
from benchmarks.peers.clusters import Cluster, Postgres, Replog
from replog import AsyncClient, Client

POOL_CONNECTIONS_MAX = 32

Append = Callable[[str], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Library:
    """A client library with its options.

    Attributes:
        connect: Takes the leader's port and the number of tasks.
        is_blocking: It is measured with only one task.
    """

    title: str
    connect: Callable[[int, int], AbstractAsyncContextManager[Append]]
    is_blocking: bool = False


@dataclass(frozen=True, slots=True)
class LibrarySample:
    per_second: float
    p50_ms: float
    client_cpu_us: float


@asynccontextmanager
async def _client(port: int, _tasks: int) -> AsyncIterator[Append]:
    async def append(message: str) -> None:
        client.append(message)

    with Client(f"http://{HOST}:{port}") as client:
        yield append


@asynccontextmanager
async def _async_client(port: int, _tasks: int, *, combines: bool) -> AsyncIterator[Append]:
    async with AsyncClient(f"http://{HOST}:{port}", combine_appends=combines) as client:
        yield client.append


@asynccontextmanager
async def _asyncpg(port: int, tasks: int) -> AsyncIterator[Append]:
    try:
        import asyncpg  # noqa: PLC0415 - the other comparisons run without it
    except ImportError as error:
        raise BenchmarkError("asyncpg is missing: `make bench-peers` installs it") from error
    url = f"postgresql://bench@{HOST}:{port}/postgres"
    size = min(tasks, POOL_CONNECTIONS_MAX)
    async with asyncpg.create_pool(url, min_size=size, max_size=size) as pool:
        yield partial(pool.fetchval, "INSERT INTO log (message) VALUES ($1) RETURNING id")


LIBRARIES: dict[type[Cluster], tuple[Library, ...]] = {
    Replog: (
        Library("`combine_appends`", partial(_async_client, combines=True)),
        Library("`AsyncClient`", partial(_async_client, combines=False)),
        Library("`Client`", _client, is_blocking=True),
    ),
    Postgres: (Library("asyncpg", _asyncpg),),
}


def measure_library(
    cluster: Cluster, library: Library, *, tasks: int, seconds: float
) -> LibrarySample:
    """Open the connections with one append for each task, and then measure for `seconds`.

    Raises:
        BenchmarkError: The cluster did not store exactly the confirmed appends.
    """
    port = cluster.leader_port()
    stored_before = cluster.stored(port)
    latencies_s: list[float] = []

    async def append_until(append: Append, end: float) -> None:
        while not latencies_s or time.perf_counter() < end:
            message = next_event().decode()
            sent_at = time.perf_counter()
            await append(message)
            latencies_s.append(time.perf_counter() - sent_at)

    async def run() -> LibrarySample:
        async with library.connect(port, tasks) as append:
            await asyncio.gather(*(append(next_event().decode()) for _ in range(tasks)))
            cpu_before_s = time.process_time()
            started = time.perf_counter()
            await asyncio.gather(*(append_until(append, started + seconds) for _ in range(tasks)))
            return LibrarySample(
                per_second=len(latencies_s) / (time.perf_counter() - started),
                client_cpu_us=1e6 * (time.process_time() - cpu_before_s) / len(latencies_s),
                p50_ms=1e3 * median(latencies_s),
            )

    sample = asyncio.run(run())
    confirmed = tasks + len(latencies_s)
    if (stored := cluster.stored(port) - stored_before) != confirmed:
        raise BenchmarkError(f"{confirmed} appends were confirmed, but {stored} were stored")
    return sample
