"""The limits on the memory that all connections together may hold for slow clients."""

from __future__ import annotations

import logging
from typing import Final, Protocol

log = logging.getLogger("replog.http")

BUFFERED_BYTES_MAX: Final = 24 * 1024 * 1024
"""The total that all connections may buffer for slow or pipelining clients."""

SHARED_BODY_BYTES_MAX: Final = 128 * 1024 * 1024
"""The total size of the stream chunks that subscribers have not read yet.

It is twice what the stream route sends at once, so in practice only large entries reach it.
"""


class Abortable(Protocol):
    """A connection that a budget can end to free its memory."""

    def abort(self) -> None: ...


class BufferBudget:
    """The shared budget for pipelined requests and unread responses.

    When it is exceeded, the connection that has been inactive for longest is aborted.
    """

    __slots__ = ("_by_connection", "limit", "size")

    def __init__(self, limit: int = BUFFERED_BYTES_MAX) -> None:
        self.size = 0
        self.limit = limit
        self._by_connection: dict[Abortable, int] = {}

    def record(self, connection: Abortable, size: int) -> None:
        """Record that `connection` now buffers `size` bytes, and enforce the limit."""
        self.size += size - self._by_connection.pop(connection, 0)
        if size:
            self._by_connection[connection] = size
        while self.size > self.limit:
            stalled = next(iter(self._by_connection))
            self.size -= self._by_connection.pop(stalled)
            log.warning("closed a stalled connection to free buffer memory for other clients")
            stalled.abort()


class SharedBodyBudget:
    """The budget for unread stream chunks. A chunk counts once, however many clients wait for it.

    When it is exceeded, the connections that hold the oldest chunk are aborted.
    """

    __slots__ = ("_by_body", "_by_connection", "limit", "size")

    def __init__(self, limit: int = SHARED_BODY_BYTES_MAX) -> None:
        self.size = 0
        self.limit = limit
        self._by_connection: dict[Abortable, bytes] = {}
        self._by_body: dict[int, set[Abortable]] = {}
        """Keyed by `id(body)`, because equal copies of a chunk each take memory."""

    def hold(self, connection: Abortable, body: bytes) -> None:
        """Record that `connection` buffers `body` until `release`, and enforce the limit."""
        self.release(connection)
        self._by_connection[connection] = body
        if id(body) not in self._by_body:
            self.size += len(body)
        self._by_body.setdefault(id(body), set()).add(connection)
        while self.size > self.limit and len(self._by_body) > 1:
            stalled = next(iter(next(iter(self._by_body.values()))))
            self.release(stalled)
            log.warning("closed a stalled stream to free buffer memory for other clients")
            stalled.abort()

    def release(self, connection: Abortable) -> None:
        """Forget the chunk that `connection` holds, if there is one."""
        if (body := self._by_connection.pop(connection, None)) is not None:
            self._by_body[id(body)].remove(connection)
            if not self._by_body[id(body)]:
                del self._by_body[id(body)]
                self.size -= len(body)
