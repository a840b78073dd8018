"""Parse large request bodies without silencing the event loop, which also sends the heartbeats.

A thread alone is not enough, because it shares the GIL with the loop:

- One call of a C function holds the GIL until it returns. Parsers therefore give the slow C
  functions one piece of a body at a time (see `json_pieces.py`).
- A busy loop releases the GIL for every socket, and may have to wait for it each time. Parsers
  therefore call `checkpoint`, which lets the loop finish an iteration undisturbed.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from itertools import chain
from time import monotonic
from typing import Final

SMALL_BYTES_MAX: Final = 32 * 1024
"""Parsing a body of this size costs about as much as handing it to a thread."""

INLINE_BYTES_MAX: Final = 256 * 1024
"""The largest append that is parsed on the event loop. That takes 1 ms, and 50 ms at worst."""

TURN_S: Final = 0.02
"""How long parsing may go on before the event loop gets to finish an iteration."""

_ITEMS_PER_CHECKPOINT: Final = 128
_PAUSE_S_MAX: Final = 1.0
"""The longest wait for the event loop. A loop that has stopped would never end the wait."""


class ParserThread:
    """Runs parsers one at a time, because they use memory that the body budget does not count."""

    def __init__(self, name: str) -> None:
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=name)
        self._inline_turn_ends_at: float | None = None

    def may_parse_inline(self, size: int) -> bool:
        """Return whether the caller may parse `size` bytes on the event loop now.

        The bodies that complete in one iteration of the loop share one turn.
        """
        if size <= SMALL_BYTES_MAX or size > INLINE_BYTES_MAX:
            return size <= SMALL_BYTES_MAX
        if self._inline_turn_ends_at is None:
            self._inline_turn_ends_at = monotonic() + TURN_S
            asyncio.get_running_loop().call_soon(self._end_inline_turn)
            return True
        return monotonic() < self._inline_turn_ends_at

    def _end_inline_turn(self) -> None:
        self._inline_turn_ends_at = None

    async def run[T](self, parse: Callable[[], T]) -> T:
        """Return the result of `parse`. If the caller is cancelled, it stops at a `checkpoint`."""
        job = _Job(asyncio.get_running_loop())
        try:
            return await job.loop.run_in_executor(self._executor, job.run, parse)
        finally:
            job.cancel()


class _Job:
    """One call of a parser in the thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.turn_ends_at = 0.0
        self._is_cancelled = False
        self._loop_has_run = threading.Event()

    def run[T](self, parse: Callable[[], T]) -> T:
        _current.job = self
        self.turn_ends_at = monotonic() + TURN_S
        return parse()

    def pause(self) -> None:
        self._loop_has_run.clear()
        if not self._is_cancelled:
            self.loop.call_soon_threadsafe(self._loop_has_run.set)
            self._loop_has_run.wait(_PAUSE_S_MAX)
        if self._is_cancelled:
            raise CancelledError
        self.turn_ends_at = monotonic() + TURN_S

    def cancel(self) -> None:
        self._is_cancelled = True
        self._loop_has_run.set()


class _CurrentJob(threading.local):
    job: _Job | None = None


_current = _CurrentJob()


def checkpoint() -> None:
    """Wait for the event loop if the parser's turn is over. Outside a `ParserThread`, do nothing.

    Call it after at most a few tens of milliseconds of work.
    """
    job = _current.job
    if job is not None and monotonic() >= job.turn_ends_at:
        job.pause()


def with_checkpoints[T](items: Sequence[T]) -> Iterator[T]:
    """Iterate over items that each take too little time to be worth a `checkpoint` of their own."""
    if len(items) <= _ITEMS_PER_CHECKPOINT:
        return iter(items)

    def group(start: int) -> Sequence[T]:
        checkpoint()
        return items[start : start + _ITEMS_PER_CHECKPOINT]

    return chain.from_iterable(map(group, range(0, len(items), _ITEMS_PER_CHECKPOINT)))
