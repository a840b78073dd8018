"""Read request bodies within a size limit and a shared memory budget (backpressure).

Incomplete bodies may use only half of the budget, so clients that never finish uploading cannot
lock out the others. When that half is full, slow uploads are evicted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from starlette.types import Receive

from replog.core.text import BYTE_ORDER_MARK
from replog.http.json_body import require_json
from replog.http.problems import ProblemError, refusal

log = logging.getLogger("replog.http")

SMALL_BODY_BYTES_MAX: Final = 64 * 1024

EVICTION_AGE_S_MIN: Final = 10.0
"""An upload younger than this is never evicted, because it may have been waiting for others."""

SLOW_BYTES_PER_S: Final = 16 * 1024
"""An upload whose average rate is below this may be evicted."""


class ClientGone(Exception):
    """The client disconnected, so no response can be sent."""


class BytesInFlight:
    """The memory budget for request bodies.

    Invariant: `held` is the total that requests have taken and not given back. `arriving` is the
    part of `held` that belongs to incomplete bodies, which `_arriving` lists, oldest first.
    """

    __slots__ = ("_arriving", "arriving", "held", "limit")

    def __init__(self, limit: int) -> None:
        self.held = 0
        self.arriving = 0
        self.limit = limit
        self._arriving: dict[_Upload, None] = {}

    def take(self, size: int) -> None:
        """Count `size` more bytes.

        Raises:
            ProblemError: overloaded; nothing was counted.
        """
        if self.held + size > self.limit:
            raise _overloaded(self.limit)
        self.held += size

    def give_back(self, size: int) -> None:
        self.held -= size
        assert self.held >= 0, self.held

    async def read_rest(self, receive: Receive, body: bytearray, size_max: int) -> None:
        """Receive the rest of the request into `body`, and charge all of it to the budget.

        Raises:
            ProblemError: too-large, overloaded; nothing is counted.
            ClientGone: the client hung up before the end.
        """
        has_ended = False
        try:
            async with asyncio.timeout(None) as timeout:
                one = _Upload(timeout, asyncio.get_running_loop().time())
                self._arriving[one] = None
                try:
                    while not has_ended:
                        self._grow(one, len(body) - one.size)
                        has_ended = await _receive_into(body, receive, size_max)
                finally:
                    self._drop(one)
        except TimeoutError as error:
            raise refusal(
                "overloaded",
                f"The body arrived at less than {SLOW_BYTES_PER_S} bytes per second and was "
                "dropped to free memory for other requests. Nothing was stored. Wait, then retry.",
            ) from error
        self.take(len(body))

    def _grow(self, one: _Upload, more: int) -> None:
        """Charge `more` bytes to an upload, evicting slow uploads if the budget is full."""
        now = asyncio.get_running_loop().time()
        if not self._has_room(one, more):
            for other in list(self._arriving):
                age_s = now - other.began_at
                if age_s < EVICTION_AGE_S_MIN or self._has_room(one, more):
                    break
                if other is not one and other.size < SLOW_BYTES_PER_S * age_s:
                    log.warning("dropped a slow upload to free memory for other requests")
                    self._drop(other)
                    other.timeout.reschedule(now)
            if not self._has_room(one, more):
                raise _overloaded(self.limit // 2)
        self.take(more)
        self.arriving += more
        one.size += more

    def _has_room(self, one: _Upload, more: int) -> bool:
        is_alone = self.arriving == one.size
        return is_alone or self.arriving + more <= self.limit // 2

    def _drop(self, one: _Upload) -> None:
        if one in self._arriving:
            del self._arriving[one]
            self.arriving -= one.size
            self.give_back(one.size)


@dataclass(eq=False, slots=True)
class _Upload:
    """An incomplete body. `size` is the number of bytes charged to the budget so far."""

    timeout: asyncio.Timeout
    began_at: float
    size: int = 0


async def read_body(
    receive: Receive, fields: Mapping[bytes, bytes], size_max: int, *, budget: BytesInFlight
) -> bytes:
    """Return the complete body, charged to `budget`. The caller must give back its length.

    A leading byte order mark is removed.

    Raises:
        ProblemError: too-large as soon as that is known, or overloaded; nothing is counted.
        ClientGone: the client hung up before the end.
    """
    if int(fields.get(b"content-length", b"0")) > size_max:
        raise _too_large(size_max)
    body = bytearray()  # Grows in place, so the body is in memory only once.
    if await _receive_into(body, receive, size_max):
        budget.take(len(body))
    else:
        await budget.read_rest(receive, body, size_max)
    if body.startswith(BYTE_ORDER_MARK):
        budget.give_back(len(BYTE_ORDER_MARK))
        del body[: len(BYTE_ORDER_MARK)]
    return bytes(body)


async def read_small_body(receive: Receive, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return the JSON body of an administrative request. Raise ProblemError if it is too large."""
    fields = require_json(headers)
    budget = BytesInFlight(SMALL_BODY_BYTES_MAX)
    return await read_body(receive, fields, SMALL_BODY_BYTES_MAX, budget=budget)


async def read_nothing(receive: Receive) -> None:
    """Discard the request body, so that the next `receive` waits for the client to disconnect.

    Raises:
        ClientGone: the client hung up before the end.
    """
    while True:
        event = await receive()
        if event["type"] != "http.request":
            raise ClientGone
        if not event.get("more_body", False):
            return


async def _receive_into(body: bytearray, receive: Receive, size_max: int) -> bool:
    """Append the next chunk to `body`, and return whether it was the last one."""
    event = await receive()
    if event["type"] != "http.request":
        raise ClientGone
    chunk = event.get("body", b"")
    if len(body) + len(chunk) > size_max:
        raise _too_large(size_max)
    body += chunk
    return not event.get("more_body", False)


def _too_large(size_max: int) -> ProblemError:
    return refusal(
        "too-large",
        f"The body is larger than {size_max} bytes, which is the limit. Split the message or the "
        "batch.",
        limit=size_max,
    )


def _overloaded(limit: int) -> ProblemError:
    return refusal(
        "overloaded",
        f"The bodies of the requests in flight have reached the limit of {limit} bytes. Nothing "
        "was stored. Wait, then retry.",
    )
