"""The clock that paces the sweeps in which client timeouts are counted.

Requests never read it. A test passes its own `SweepClock` to `serve`, and so decides when a timeout
expires.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Final

SWEEP_INTERVAL_S: Final = 1.0
"""How often all connections are checked for timeouts. A timeout is at most two intervals late."""

SweepClock = Callable[[asyncio.Event], AsyncIterator[None]]
"""Yields each time that `SWEEP_INTERVAL_S` has passed, and ends as soon as the event is set."""


async def real_time(stop: asyncio.Event) -> AsyncIterator[None]:
    """The `SweepClock` of a running node. It does not make up for sweeps that a stall delayed."""
    loop = asyncio.get_running_loop()
    while not stop.is_set():
        next_sweep_at = loop.time() + SWEEP_INTERVAL_S
        yield
        await sleep_unless_stopped(stop, next_sweep_at - loop.time())


async def sleep_unless_stopped(stop: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await stop.wait()
