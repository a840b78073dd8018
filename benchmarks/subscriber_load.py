"""Subscribers that run in a separate process and record when each entry arrives.

They search the bytes instead of parsing them, because a thousand subscribers share the CPU with the
nodes.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import re
import time
from dataclasses import dataclass
from multiprocessing.connection import Connection
from types import TracebackType
from typing import TYPE_CHECKING, Self, cast

import uvloop

if TYPE_CHECKING:
    type Pipe = Connection[object, object]

REQUEST = b"GET /logs/stream HTTP/1.1\r\nhost: localhost\r\n\r\n"
DEADLINE_S = 30.0

_ID = re.compile(rb"\nid: (\d+)-\w+\n(?!\n)")
"""Matches the id of an entry, but not the id without data that starts a stream.

With `^` instead of the first newline, the search is so slow that the subscribers fall behind.
"""


@dataclass(frozen=True, slots=True)
class Arrival:
    """The ids that arrived in one read, and its time on the monotonic clock."""

    at: float
    ids: tuple[int, ...]


class _Subscriber(asyncio.Protocol):
    def __init__(self) -> None:
        self.arrivals: list[Arrival] = []
        self.subscribed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._partial_event = b""

    @property
    def last_id(self) -> int:
        return self.arrivals[-1].ids[-1] if self.arrivals else 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).write(REQUEST)  # uvloop's is not a subclass

    def data_received(self, data: bytes) -> None:
        at = time.monotonic()
        data = self._partial_event + data
        stop = data.rfind(b"\n\n") + 2
        if stop == 1:
            self._partial_event = data
            return
        self._partial_event = data[stop:]
        if not self.subscribed.done() and b"retry:" in data:
            self.subscribed.set_result(None)
        ids = tuple(map(int, _ID.findall(b"\n" + data[:stop])))
        if ids:
            self.arrivals.append(Arrival(at, ids))


async def _subscribe(port: int, count: int, pipe: Pipe) -> None:
    loop = asyncio.get_running_loop()
    subscribers: list[_Subscriber] = []
    for _ in range(count):
        _, subscriber = await loop.create_connection(_Subscriber, "127.0.0.1", port)
        subscribers.append(subscriber)
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.gather(*(subscriber.subscribed for subscriber in subscribers))
    pipe.send(None)
    last_id = cast(int, await loop.run_in_executor(None, pipe.recv))
    end = loop.time() + DEADLINE_S
    while loop.time() < end and any(  # noqa: ASYNC110
        subscriber.last_id < last_id for subscriber in subscribers
    ):
        await asyncio.sleep(0.05)
    await asyncio.sleep(0.2)  # allow time for duplicates to arrive
    pipe.send([subscriber.arrivals for subscriber in subscribers])


def _run(port: int, count: int, pipe: Pipe) -> None:
    uvloop.run(_subscribe(port, count, pipe))


class SubscriberLoad:
    """Runs `count` subscribers of the node at `port` while the context is open."""

    def __init__(self, port: int, count: int) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, self._child_pipe = context.Pipe()
        self._process = context.Process(target=_run, args=(port, count, self._child_pipe))

    def __enter__(self) -> Self:
        self._process.start()
        self._child_pipe.close()  # so that `recv` fails if the child exits
        self._pipe.recv()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._process.terminate()
        self._process.join()

    def collect(self, *, last_id: int) -> list[list[Arrival]]:
        """Return what each subscriber received, once all have reached `last_id` or timed out."""
        self._pipe.send(last_id)
        return cast(list[list[Arrival]], self._pipe.recv())
