"""Waits for a condition with a deadline, instead of sleeping for a fixed time."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable

TIME_SCALE = float(os.environ.get("REPLOG_TEST_TIME_SCALE", "1"))
"""Multiplies the real deadlines that tests must meet. Raise it on a very slow machine."""


def scaled(seconds: float) -> float:
    """Return a real timeout that a test waits out, although some work must finish within it.

    Use it only where no clock can be advanced. A timeout that only has to expire needs no scale.
    """
    return seconds * TIME_SCALE


DEADLINE_S = scaled(30.0)
"""Far longer than any awaited event takes, so reaching it means the event never happens."""

STARTUP_DEADLINE_S = 4 * DEADLINE_S
"""The deadline for processes that start one after another. On a busy machine, each takes 10 s."""

FIRST_PAUSE_S = 0.02
LAST_PAUSE_S = 0.1


def wait_until[T](
    condition: Callable[[], T | None],
    what: str,
    *,
    deadline_s: float = DEADLINE_S,
    explain: Callable[[], str] = str,
    poll_interval_s: float | None = None,
) -> T:
    """Return the first true result of `condition`, or raise AssertionError with `explain()`.

    Args:
        poll_interval_s: The polling interval. None backs off, to leave CPU time for the work.
    """
    end = time.monotonic() + deadline_s
    pause_s = poll_interval_s or FIRST_PAUSE_S
    while not (result := condition()):
        if time.monotonic() > end:
            raise AssertionError(f"not within {deadline_s:g} s: {what}\n{explain()}")
        time.sleep(pause_s)
        if poll_interval_s is None:
            pause_s = min(1.2 * pause_s, LAST_PAUSE_S)
    return result


async def within_deadline[T](awaitable: Awaitable[T]) -> T:
    """Return the result of `awaitable`, or raise TimeoutError after `DEADLINE_S`."""
    async with asyncio.timeout(DEADLINE_S):
        return await awaitable
