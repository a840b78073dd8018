"""Run the client's coroutines without an event loop, or beside the caller's own work."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar

type Work = Callable[[], Coroutine[object, None, None]]

caller_activity: ContextVar[Callable[[], object]] = ContextVar("replog_caller", default=object)
"""Set while an asynchronous iterator loads a page. The function's result changes as long as the
caller uses that iterator. Once it stays the same, the iterator's stream is closed. The default
returns a new object each time, so other streams stay open."""

_tasks: set[asyncio.Task[None]] = set()
"""An event loop refers to its tasks only weakly."""


def run_blocking[T](coroutine: Coroutine[object, None, T]) -> T:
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


def call_later(loop: asyncio.AbstractEventLoop | None, delay_s: float, work: Work) -> None:
    """Run `work` later, in a thread if `loop` is None."""
    if loop is not None:
        loop.call_later(delay_s, start_task, work)
        return
    timer = threading.Timer(delay_s, lambda: run_blocking(work()))
    timer.name = "replog-cleanup"
    timer.daemon = True
    with suppress(RuntimeError):  # No thread can start while the interpreter exits.
        timer.start()
