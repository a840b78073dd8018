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

from replog.common.text import BYTE_ORDER_MARK
from replog.http.bodies.media_types import require_json
from replog.http.problems import HttpError, http_error

log = logging.getLogger("replog.http")

SMALL_BODY_BYTES_MAX: Final = 64 * 1024

EVICTION_AGE_S_MIN: Final = 10.0
"""The minimum age at which an upload can be evicted for being slow.

A younger upload may have received little data only because others used the bandwidth.
"""

SLOW_BYTES_PER_S: Final = 16 * 1024
"""The average rate below which an upload counts as slow, and may be evicted."""


class ClientDisconnectedError(Exception):
    """The client disconnected, so no response can be sent."""


class BodyBudget:
    """The memory budget for request bodies.

    Invariant: `reserved_bytes` is the total that requests have reserved and not released.
    `incomplete_bytes` is the part of `reserved_bytes` that belongs to incomplete bodies, which
    `_uploads` lists, oldest first.
    """

    __slots__ = ("_uploads", "incomplete_bytes", "limit", "reserved_bytes")

    def __init__(self, limit: int) -> None:
        self.reserved_bytes = 0
        self.incomplete_bytes = 0
        self.limit = limit
        self._uploads: dict[_Upload, None] = {}

    def reserve(self, size: int) -> None:
        """Reserve `size` bytes of the budget.

        Raises:
            HttpError: overloaded; nothing was counted.
        """
        if self.reserved_bytes + size > self.limit:
            raise _overloaded_error(self.limit)
        self.reserved_bytes += size

    def release(self, size: int) -> None:
        self.reserved_bytes -= size
        assert self.reserved_bytes >= 0, self.reserved_bytes

    async def read_rest(self, receive: Receive, body: bytearray, size_max: int) -> None:
        """Receive the rest of the request into `body`, and charge all of it to the budget.

        Raises:
            HttpError: too-large, overloaded; nothing is counted.
            ClientDisconnectedError: the client disconnected before the body was complete.
        """
        has_ended = False
        try:
            async with asyncio.timeout(None) as timeout:
                upload = _Upload(timeout, asyncio.get_running_loop().time())
                self._uploads[upload] = None
                try:
                    while not has_ended:
                        self._charge_upload(upload, len(body) - upload.size)
                        has_ended = await _receive_into(body, receive, size_max)
                finally:
                    self._remove_upload(upload)
        except TimeoutError as error:
            raise http_error(
                "overloaded",
                f"The body arrived at less than {SLOW_BYTES_PER_S} bytes per second and was "
                "dropped to free memory for other requests. Nothing was stored. Wait, then retry.",
            ) from error
        self.reserve(len(body))

    def _charge_upload(self, upload: _Upload, extra_bytes: int) -> None:
        """Charge `extra_bytes` to an upload, evicting slow uploads if the budget is full."""
        now = asyncio.get_running_loop().time()
        if not self._has_capacity(upload, extra_bytes):
            for other in list(self._uploads):
                age_s = now - other.started_at
                if age_s < EVICTION_AGE_S_MIN or self._has_capacity(upload, extra_bytes):
                    break
                if other is not upload and other.size < SLOW_BYTES_PER_S * age_s:
                    log.warning("dropped a slow upload to free memory for other requests")
                    self._remove_upload(other)
                    other.timeout.reschedule(now)
            if not self._has_capacity(upload, extra_bytes):
                raise _overloaded_error(self.limit // 2)
        self.reserve(extra_bytes)
        self.incomplete_bytes += extra_bytes
        upload.size += extra_bytes

    def _has_capacity(self, upload: _Upload, extra_bytes: int) -> bool:
        is_only_upload = self.incomplete_bytes == upload.size
        return is_only_upload or self.incomplete_bytes + extra_bytes <= self.limit // 2

    def _remove_upload(self, upload: _Upload) -> None:
        if upload in self._uploads:
            del self._uploads[upload]
            self.incomplete_bytes -= upload.size
            self.release(upload.size)


@dataclass(eq=False, slots=True)
class _Upload:
    """An incomplete body. `size` is the number of bytes charged to the budget so far."""

    timeout: asyncio.Timeout
    started_at: float
    size: int = 0


async def read_body(
    receive: Receive,
    fields: Mapping[bytes, bytes],
    size_max: int,
    *,
    budget: BodyBudget,
    is_text: bool = True,
) -> bytes:
    """Return the complete body, charged to `budget`. The caller must release that many bytes.

    If `is_text`, a leading byte order mark is removed.

    Raises:
        HttpError: too-large as soon as that is known, or overloaded; nothing is counted.
        ClientDisconnectedError: the client disconnected before the body was complete.
    """
    if int(fields.get(b"content-length", b"0")) > size_max:
        raise _too_large_error(size_max)
    body = bytearray()  # Grows in place, so the body is in memory only once.
    if await _receive_into(body, receive, size_max):
        budget.reserve(len(body))
    else:
        await budget.read_rest(receive, body, size_max)
    if is_text and body.startswith(BYTE_ORDER_MARK):
        budget.release(len(BYTE_ORDER_MARK))
        del body[: len(BYTE_ORDER_MARK)]
    return bytes(body)


async def read_small_body(receive: Receive, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return the JSON body of an administrative request. Raise HttpError if it is too large."""
    fields = require_json(headers)
    budget = BodyBudget(SMALL_BODY_BYTES_MAX)
    return await read_body(receive, fields, SMALL_BODY_BYTES_MAX, budget=budget)


async def discard_body(receive: Receive) -> None:
    """Discard the request body, so that the next `receive` waits for the client to disconnect.

    Raises:
        ClientDisconnectedError: the client disconnected before the body was complete.
    """
    while True:
        event = await receive()
        if event["type"] != "http.request":
            raise ClientDisconnectedError
        if not event.get("more_body", False):
            return


async def _receive_into(body: bytearray, receive: Receive, size_max: int) -> bool:
    """Append the next chunk to `body`, and return whether it was the last one."""
    event = await receive()
    if event["type"] != "http.request":
        raise ClientDisconnectedError
    chunk = event.get("body", b"")
    if len(body) + len(chunk) > size_max:
        raise _too_large_error(size_max)
    body += chunk
    return not event.get("more_body", False)


def _too_large_error(size_max: int) -> HttpError:
    return http_error(
        "too-large",
        f"The body is larger than {size_max} bytes, which is the limit. Split the message or the "
        "batch.",
        limit=size_max,
    )


def _overloaded_error(limit: int) -> HttpError:
    return http_error(
        "overloaded",
        f"The bodies of the requests in flight have reached the limit of {limit} bytes. Nothing "
        "was stored. Wait, then retry.",
    )
