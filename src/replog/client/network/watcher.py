"""End the requests that wait for a lost node, by closing their connections."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial

import httpx2

from replog.client.background import run_blocking, start_task
from replog.client.network.http_logs import suppress_http_logs
from replog.client.network.httpx_transports import HttpSender
from replog.client.network.signals import reraise_if_from_signal_handler
from replog.client.network.timer_threads import start_timer, wake_unneeded_timers
from replog.client.wire import OVERDUE_S, Watch

RECHECK_S = 0.15
"""How often an overdue request is checked. `lost_nodes.py` limits the probes that this causes."""


@dataclass(frozen=True, slots=True, eq=False)
class _Wait:
    watch: Watch
    due_at: float


class Watcher:
    """One timer for all requests of a pool. It is renewed only while a request waits.

    Threads and signal handlers share it without a lock, because each operation on its collections
    is atomic.

    Args:
        loop: the event loop of an `AsyncClient`, or None for a `Client`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self._loop = loop
        self._pid = os.getpid()
        self._waits: dict[_Wait, HttpSender] = {}
        """The thread that removes a wait decides how it ends. A connection that has gone on to
        another request is therefore never closed."""
        self._permits = {"timer": True}
        """Empty while a timer or its check runs. A thread needs the permit to start a timer."""
        self._task: asyncio.Task[None] | None = None

    @contextmanager
    def watching(self, connection: HttpSender, watch: Watch) -> Iterator[None]:
        """Make a block that waits for `connection` time out once its node is lost."""
        wait = _Wait(watch, time.monotonic() + watch.after_s)
        error = None
        try:
            self._waits[wait] = connection
            self._schedule(watch.after_s)
            yield
        except httpx2.TransportError as failure:
            if self._waits.pop(wait, None) is not None:
                raise
            error = failure
        finally:
            is_lost = self._waits.pop(wait, None) is None
        if is_lost:
            is_unsent = isinstance(error, httpx2.ConnectError | httpx2.ConnectTimeout)
            kind = httpx2.ConnectTimeout if is_unsent else httpx2.ReadTimeout
            raise kind("the node is lost") from error

    async def aclose(self) -> None:
        """End the thread or task, after the pool has closed its connections."""
        if self._loop is None:
            wake_unneeded_timers()
        elif self._task is not None and self._task.cancel():
            await asyncio.wait({self._task})

    def _schedule(self, delay_s: float, *, will_probe: bool = False) -> None:
        delay_s = min(delay_s, OVERDUE_S)  # The timer must also serve the requests that follow.
        try:
            if not self._permits.pop("timer", False):
                return
            if self._loop is None:
                # httpx2 logs each probe, so a cheap timer passes an overdue request on at once.
                callback = self._check_blocking if will_probe else partial(self._renew, 0.0)
                start_timer(
                    delay_s, callback, is_needed=lambda: bool(self._waits), may_log=will_probe
                )
            else:
                self._loop.call_later(delay_s, self._check_in_task, context=Context())
        except BaseException as error:
            self._permits["timer"] = True
            if not isinstance(error, RuntimeError):
                raise
            reraise_if_from_signal_handler(error)  # Without a thread, the ordinary timeouts apply.

    def _renew(self, overdue_delay_s: float) -> None:
        self._permits["timer"] = True
        if (waits := self._waits.copy()) and self._pid == os.getpid():
            delay_s = min(wait.due_at for wait in waits) - time.monotonic()
            is_overdue = delay_s <= 0
            self._schedule(overdue_delay_s if is_overdue else delay_s, will_probe=is_overdue)

    def _check_in_task(self) -> None:
        if any(map(self._is_overdue, self._waits)):
            self._task = start_task(self._check)
            self._task.add_done_callback(lambda _: self._renew(RECHECK_S))
        else:  # The loop may be about to end, and would then warn of a new task.
            self._renew(RECHECK_S)

    def _check_blocking(self) -> None:
        try:
            run_blocking(self._check())
        finally:
            self._renew(RECHECK_S)

    async def _check(self) -> None:
        for wait in self._waits.copy():
            is_lost = False
            with suppress(Exception):  # An application's mock may reject a probe with any error.
                is_lost = self._is_overdue(wait) and await wait.watch.is_lost()
            if is_lost and self._is_overdue(wait) and (connection := self._waits.pop(wait, None)):
                with suppress_http_logs():
                    await connection.aclose()

    def _is_overdue(self, wait: _Wait) -> bool:
        """A forked child may inherit the timer, and must leave its parent's sockets alone."""
        return wait in self._waits and wait.due_at <= time.monotonic() and self._pid == os.getpid()
