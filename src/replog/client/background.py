"""Run the client's coroutines without an event loop, or beside the caller's own work."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from typing import TypeAlias, TypeVar

T = TypeVar("T")

Work: TypeAlias = Callable[[], Coroutine[object, None, None]]

caller_activity: ContextVar[Callable[[], object] | None] = ContextVar("replog_caller", default=None)
"""Set while an iterator loads a page. The function's result changes as long as the caller uses that
iterator. Once it stays the same, the iterator's streams are closed in the background."""

POLL_INTERVAL_S = 1.0

_tasks: set[asyncio.Task[None]] = set()
"""An event loop refers to its tasks only weakly."""


def run_blocking(coroutine: Coroutine[object, None, T]) -> T:
    """Run a coroutine of a `Client`. It never suspends, so it finishes in one step."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError(
        "a coroutine of the blocking client was suspended, but no event loop runs it"
    )


def start_task(work: Work) -> asyncio.Task[None]:
    _tasks.add(task := asyncio.create_task(work(), name="replog-cleanup"))
    task.add_done_callback(_tasks.discard)
    return task


def call_later(
    loop: asyncio.AbstractEventLoop | None, delay_s: float, work: Work
) -> Callable[[], None]:
    """Run `work` later, in a thread if `loop` is None. Return a function that cancels it."""
    if loop is not None:
        return loop.call_later(delay_s, start_task, work).cancel
    # Unlike `threading.Timer`, a SimpleQueue is safe in finalizers and signal handlers.
    cancellation: queue.SimpleQueue[None] = queue.SimpleQueue()

    def wait_and_run() -> None:
        try:
            cancellation.get(timeout=delay_s)
        except queue.Empty:
            run_blocking(work())

    with suppress(RuntimeError):  # No thread can start while the interpreter exits.
        threading.Thread(target=wait_and_run, name="replog-cleanup", daemon=True).start()
    return lambda: cancellation.put(None)


class Poller:
    """Repeats functions until they return False, or until `stop` is called.

    They take turns, so that any number of them need only one thread and one connection.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self._loop = loop
        self._polls: deque[Callable[[], Awaitable[bool]]] = deque()
        self._scheduled = threading.Lock()
        """Held from the scheduling of a round until its end."""
        self._is_stopped = False

    def stop(self) -> None:
        """Start no further poll, including those that are added later."""
        self._is_stopped = True

    def add(self, poll: Callable[[], Awaitable[bool]]) -> None:
        self._polls.append(poll)
        self._schedule_round(0.0)

    def _schedule_round(self, delay_s: float) -> None:
        if self._polls and not self._is_stopped and self._scheduled.acquire(blocking=False):
            call_later(self._loop, delay_s, self._run_round)

    async def _run_round(self) -> None:
        try:
            for _ in range(len(self._polls)):
                poll = self._polls.popleft()
                if not self._is_stopped and await poll():
                    self._polls.append(poll)
        finally:
            self._scheduled.release()
            self._schedule_round(POLL_INTERVAL_S)
