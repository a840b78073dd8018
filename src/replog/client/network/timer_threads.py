"""Timers for a `Client` that are cheap to start, and leave no idle thread behind at a fork.

Python warns if a process forks while it has several threads. A program that starts no thread
itself must not get that warning because it has just made a request.
"""

from __future__ import annotations

import _thread
import inspect
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

EXIT_POLL_S = 0.001
EXIT_POLLS_MAX = 2000
"""A fork waits about two seconds at most, which lets a running probe end."""
THREAD_NAME = "replog-watcher"


class _TimerThread:
    """The state of one timer, which another thread or a signal handler may wake."""

    def __init__(self, is_needed: Callable[[], bool]) -> None:
        self.is_needed = is_needed
        self.pid = os.getpid()
        self._native_id: int | None = None
        self._has_returned = False
        self._asleep = _thread.allocate_lock()  # An `Event` could deadlock in a signal handler.
        self._asleep.acquire()

    def run(self, delay_s: float, callback: Callable[[], None]) -> None:
        try:
            self._native_id = threading.get_native_id()
            self._asleep.acquire(timeout=delay_s)
            callback()
        finally:
            self.is_needed = lambda: False  # The original would keep its owner alive.
            self._has_returned = True

    def wake(self) -> None:
        with suppress(RuntimeError):  # It has been woken already.
            self._asleep.release()

    @property
    def has_exited(self) -> bool:
        """Python counts the kernel's threads, which outlive their Python code for a moment."""
        return self._has_returned and not os.path.exists(f"/proc/self/task/{self._native_id}")


_native_timers: set[_TimerThread] = set()


def start_timer(
    delay_s: float, callback: Callable[[], None], *, is_needed: Callable[[], bool], may_log: bool
) -> None:
    """Call `callback` in another thread after `delay_s`, or sooner if `is_needed` returns False.

    Args:
        may_log: use a `threading.Thread`, although the caller then waits until it runs. Any
            other thread that logs gets no name, so a fork would take it for the application's.

    Raises:
        RuntimeError: no thread can be started.
    """
    if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("socket"):
        # Threads may still be native. Each would then leak an event loop of gevent.
        sys.modules["gevent"].spawn_later(delay_s, callback)
        return
    _forget_exited_timers()
    timer = _TimerThread(is_needed)
    arguments = (delay_s, callback)
    if may_log:
        threading.Thread(target=timer.run, args=arguments, name=THREAD_NAME, daemon=True).start()
    else:
        _thread.start_new_thread(timer.run, arguments)
    if inspect.isbuiltin(_thread.start_new_thread):  # eventlet replaces it.
        _native_timers.add(timer)


def wake_unneeded_timers() -> bool:
    """Make the timers that are not needed end now, and return whether any still has its thread."""
    _forget_exited_timers()
    unneeded = [timer for timer in _native_timers.copy() if not timer.is_needed()]
    for timer in unneeded:
        timer.wake()
    return bool(unneeded)


def _forget_exited_timers() -> None:
    for timer in _native_timers.copy():
        if timer.pid != os.getpid() or timer.has_exited:
            _native_timers.discard(timer)


def _end_unneeded_timers() -> None:
    if sum(thread.name != THREAD_NAME for thread in threading.enumerate()) > 1:
        return  # Python warns anyway, and the other threads may keep starting timers.
    for _ in range(EXIT_POLLS_MAX):
        if not wake_unneeded_timers():
            return
        threading.Event().wait(EXIT_POLL_S)  # An application's tests may replace `time.sleep`.


if sys.platform != "win32":
    os.register_at_fork(before=_end_unneeded_timers)
