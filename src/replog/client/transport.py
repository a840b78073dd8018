"""The interface through which the client's logic reaches the network, the clock and randomness.

PURE. `network/connections.py` implements it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

from replog.client.errors import ClientError, FailureKind
from replog.client.wire import NodeRequest, NodeResponse, TransportFailure

Fetch = Callable[[NodeRequest], Awaitable[NodeResponse | TransportFailure]]
"""The type of `Transport.fetch`."""


class ByteStream(Protocol):
    """A streaming response body."""

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers of the response, with names in lower case."""
        ...

    async def read(self) -> bytes | TransportFailure:
        """Return the next chunk, or empty bytes at the end of the stream."""
        ...

    async def close(self) -> None:
        """A `read` that is running, or a later one, then fails as `CLOSED_LOCALLY`."""
        ...


def is_closed_locally(outcome: object) -> bool:
    """Return whether the client itself closed a stream, which is no failure of the node."""
    return isinstance(outcome, TransportFailure) and outcome.kind is FailureKind.CLOSED_LOCALLY


class Transport(Protocol):
    """The client's access to the network, the clock and randomness. Tests substitute their own.

    `fetch` and `open` raise ClosedError once the client is closed.
    """

    async def fetch(self, call: NodeRequest) -> NodeResponse | TransportFailure: ...

    async def open(self, call: NodeRequest) -> ByteStream | NodeResponse | TransportFailure:
        """Return a stream if the status is 200, and otherwise the response or the failure."""
        ...

    async def pause(self, seconds: float) -> None: ...

    def clock(self) -> float:
        """Return monotonic seconds."""
        ...

    def jitter(self) -> float:
        """Return a uniformly distributed number between 0 and 1."""
        ...

    def new_key(self) -> str: ...

    def warn(self, text: str) -> None:
        """Log a warning for the user."""
        ...

    def on_retry(self, error: ClientError) -> None:
        """Report the error of a failed round, before the next round starts."""
        ...
