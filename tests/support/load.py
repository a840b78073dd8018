"""Many concurrent appending clients, and the responses that they received.

The event loop of each load runs in a thread of its own.
"""

from __future__ import annotations

import asyncio
import threading
from dataclasses import dataclass, field
from types import TracebackType
from typing import Self

import msgspec
import uvloop

from tests.support.connection import Connection, append_request, batch_request, status_code


@dataclass(slots=True)
class Acknowledged:
    """The acknowledged message for each id, and the number of responses with each status."""

    messages: dict[int, str] = field(default_factory=dict)
    statuses: dict[int, int] = field(default_factory=dict)
    duplicate_ids: list[int] = field(default_factory=list)
    """Ids that were assigned to two different appends. This list must stay empty."""


class Load:
    """Appends `prefix-0`, `prefix-1`, … over `clients` connections until stopped.

    A client does not reconnect. The load ends when all connections are broken, when `total`
    messages have been answered, or at `stop`.

    Args:
        batch: Messages per request. `total` must be a multiple of it.
    """

    def __init__(
        self,
        url: str,
        *,
        prefix: str,
        clients: int,
        query: str = "",
        total: int | None = None,
        padding: str = "",
        batch: int = 1,
    ) -> None:
        assert total is None or total % batch == 0, (total, batch)
        host, port = url.removeprefix("http://").split(":")
        self._address = (host, int(port))
        self._prefix = prefix
        self._clients = clients
        self._query = query
        self._total = total
        self._padding = padding
        self._batch = batch
        self._sent = 0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"load {prefix}")
        self.acknowledged = Acknowledged()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    @property
    def count(self) -> int:
        """The number of messages acknowledged with status 200 so far."""
        return len(self.acknowledged.messages)

    def stop(self) -> None:
        """Stop sending, abandon the requests in flight, and wait for the thread to exit."""
        self._stopping.set()
        self._thread.join()

    def wait(self) -> None:
        """Wait until every request has a response, or every connection is broken."""
        self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(self._append_all())

    async def _append_all(self) -> None:
        loop = asyncio.get_running_loop()
        connections: list[Connection] = []
        for _ in range(self._clients):
            try:
                _, connection = await loop.create_connection(self._connection, *self._address)
            except OSError:
                continue
            connection.send_next()
            connections.append(connection)
        ends = [asyncio.ensure_future(connection.ended) for connection in connections]
        while ends and not self._stopping.is_set():
            _, pending = await asyncio.wait(ends, timeout=0.05)
            ends = list(pending)
        for connection in connections:
            connection.close()

    def _connection(self) -> Connection:
        return Connection(self._next, self._handle_response)

    def _next(self) -> tuple[bytes, str] | None:
        if self._stopping.is_set() or self._sent == self._total:
            return None
        numbers = range(self._sent, self._sent + self._batch)
        messages = [f"{self._prefix}-{number}{self._padding}" for number in numbers]
        self._sent += self._batch
        if self._batch == 1:
            return append_request(messages[0], query=self._query), messages[0]
        return batch_request(messages, query=self._query), "\n".join(messages)

    def _handle_response(self, label: str, received: bytes, latency_s: float) -> None:
        status, body = status_code(received), received.partition(b"\r\n\r\n")[2]
        acknowledged = self.acknowledged
        acknowledged.statuses[status] = acknowledged.statuses.get(status, 0) + 1
        if status != 200:
            return
        response = msgspec.json.decode(body)
        if self._batch == 1:
            assert response["log"]["message"] == label, body
            first, messages = response["log"]["id"], [label]
        else:
            first, messages = response["first"], label.split("\n")
            assert response["count"] == len(messages), body
        for id_, message in enumerate(messages, first):
            if acknowledged.messages.setdefault(id_, message) != message:
                acknowledged.duplicate_ids.append(id_)
