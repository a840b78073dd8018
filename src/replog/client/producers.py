"""`Producer` and `AsyncProducer`: send many appends as a few requests, in order.

Appends wait in a `BatchQueue`, and a thread or a task sends one batch after another. A producer
that is never closed still sends its appends before the program, its client or its event loop ends,
and reports on stderr what it could not store.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import suppress
from dataclasses import replace
from functools import cache
from math import inf
from queue import Empty, SimpleQueue
from types import TracebackType
from typing import Self

import msgspec

from replog.client.arguments import Json, plain
from replog.client.batching import (
    BATCH_BYTES,
    BATCH_ENTRIES_MAX,
    Batch,
    BatchLimits,
    BatchQueue,
    QueuedAppend,
    encode,
)
from replog.client.clients import AsyncClient, Client, run
from replog.client.connections import use_background_connections
from replog.client.errors import ClientError, ClosedError, InDoubtError
from replog.client.operations import Operations
from replog.client.wire import NDJSON, Appended, AppendedMany, AppendOptions, WriteConcern


def _append_batch(
    calls: Operations, batch: Batch, options: AppendOptions
) -> Coroutine[object, None, AppendedMany]:
    options = replace(options, has_own_topics=batch.has_topics)
    return calls.append_encoded(batch.body, NDJSON, key=batch.key, terms=options)


def _check_process(process: int) -> None:
    if process != os.getpid():
        raise ClosedError(
            "the producer was created before a fork and sends only in the parent process: make "
            "another one here"
        )


# --- producers that are never closed ------------------------------------------------------------

LAST_WAIT_S = 10.0
"""How long to wait for each batch of a producer that was not closed."""


class _Exit:
    """The producers to finish when this process exits.

    Attributes:
        has_begun: they were finished. Exit handlers such as `logging.shutdown` may still append,
            and nothing runs after them, so from now on each append waits for its own result.
        has_timed_out: a wait was in vain. Later ones are skipped, so that the process ends.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.unclosed: set[Producer | AsyncProducer] = set()
        self.has_begun = False
        self.has_timed_out = False

    @property
    def wait_s(self) -> float:
        return 0.0 if self.has_timed_out else LAST_WAIT_S

    def finish_all(self) -> None:
        """Send what is left. The sender threads are daemons, so they are still running."""
        self.has_begun = True
        for producer in list(self.unclosed):
            producer.finish(self.wait_s)


_exit = _Exit()


@cache
def _finish_after_main_thread() -> None:
    """Stand in for `atexit` in a `multiprocessing` child, which exits without running it."""

    def wait() -> None:
        threading.main_thread().join()
        _exit.finish_all()

    threading.Thread(target=wait, name="replog-end", daemon=False).start()


def _is_child_process() -> bool:
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is not None and multiprocessing.parent_process() is not None


atexit.register(_exit.finish_all)
os.register_at_fork(after_in_child=_exit.reset)  # The parent sends what its producers hold.
os.register_at_fork(after_in_child=_finish_after_main_thread.cache_clear)


def _report(producer: Producer | AsyncProducer, queue: BatchQueue, urls: tuple[str, ...]) -> bool:
    """Report the appends that are not stored, and return whether there are none.

    This writes to stderr because a logging handler may append to this very producer.
    """
    _exit.unclosed.discard(producer)
    unstored = queue.count_unstored()
    if unstored and sys.stderr is not None:
        reason: object = queue.failure or f"no answer yet from {' or '.join(urls)}"
        if isinstance(reason, InDoubtError):
            reason = reason.reason
        sys.stderr.write(
            "replog: a producer was not closed, and holds appends that are not known to be "
            f"stored: {unstored} ({reason})\n"
        )
    return not unstored


# --- for threads --------------------------------------------------------------------------------


class Ticket(msgspec.Struct, eq=False, gc=False):
    """An append that a `Producer` accepted."""

    _queue: BatchQueue
    _wait: Callable[[Callable[[], bool], float | None], bool]
    _append: QueuedAppend

    __repr__ = object.__repr__

    @property
    def is_done(self) -> bool:
        return self._queue.is_done(self._append)

    def result(self, timeout: float | None = None) -> Appended:
        """Wait until the entry is stored.

        Raises:
            TimeoutError: `timeout` seconds passed; the entry may still be stored.
            ClientError: its batch failed, or an earlier one did.
        """
        if not self._wait(lambda: self.is_done, timeout):
            raise TimeoutError(f"no response within {timeout:g} s")
        return self._queue.result(self._append)


class Producer:
    """Collects appends into batches and sends them in order.

    Threads and signal handlers may share a producer. Close it, or leave its `with` block, to send
    the remaining appends. Otherwise they are sent when the program ends or the client closes, and
    any that could not be stored are reported on stderr.

    If a batch fails permanently, nothing after it is sent, and `append`, `flush` and `close` raise
    its error. In a forked child they raise `ClosedError`: create a new producer there.

    Args:
        w, timeout: apply to each batch, as in `Client.append`.
        batch_entries, batch_bytes: a batch is sent as soon as it reaches either size.
        linger: seconds that a batch waits for more appends. It also waits for the previous batch.
        buffer_bytes: `append` blocks while this much is waiting to be stored.
    """

    def __init__(
        self,
        client: Client,
        *,
        w: WriteConcern | None = None,
        timeout: float | None = None,
        batch_entries: int = BATCH_ENTRIES_MAX,
        batch_bytes: int = BATCH_BYTES,
        linger: float = 0.005,
        buffer_bytes: int = 32 << 20,
    ) -> None:
        self._client = client
        self._process = os.getpid()
        self._options = AppendOptions(plain(w), timeout)
        limits = BatchLimits(batch_entries, batch_bytes, linger, buffer_bytes)
        self._queue = BatchQueue(limits, client.calls.new_key)
        # Unlike Event and Condition, SimpleQueue is reentrant, so signal handlers can use it.
        self._work: SimpleQueue[None] = SimpleQueue()
        self._waiters: set[SimpleQueue[None]] = set()
        self._thread = threading.Thread(target=self._send, name="replog-producer", daemon=True)
        self._thread.start()
        _exit.unclosed.add(self)
        client.before_close.add(self._client_closes)
        if _is_child_process() and not _exit.has_begun:
            _finish_after_main_thread()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def append(self, message: Json, *, topic: str | None = None) -> Ticket:
        """Accept one append. This blocks only while the buffer is full or the program exits.

        Raises:
            ClientError: an earlier batch failed, or the producer is closed or was forked.
            TypeError, ValueError: the message or the topic is invalid.
        """
        _check_process(self._process)
        append, queue = QueuedAppend(encode(message, topic)), self._queue
        if not queue.may_add():
            self._wait(lambda: queue.may_add() or _exit.has_begun)
        if queue.add(append):
            self._work.put(None)
        if queue.is_closed:  # by another thread or a signal handler, during this call
            self._wait(lambda: queue.is_done(append))
            if queue.has_stopped and append.outcome is None:
                queue.reject(append)
        if _exit.has_begun:
            self.finish(_exit.wait_s)
        return Ticket(queue, self._wait, append)

    def flush(self, timeout: float | None = None) -> None:
        """Wait until all appends that were accepted so far are stored.

        Raises:
            TimeoutError: `timeout` seconds passed.
            ClientError: a batch failed.
        """
        _check_process(self._process)
        last = self._queue.flush()
        if last is not None and not self._wait(lambda: self._queue.is_done(last), timeout):
            raise TimeoutError("some appends are not stored yet")
        self._queue.check()

    def close(self) -> None:
        """Stop accepting appends, and wait until the accepted ones are stored.

        Raises:
            ClientError: a batch failed.
        """
        _check_process(self._process)
        self._stop_accepting()
        if not self._wait(lambda: self._queue.has_stopped):
            self.finish(0.0)
        _exit.unclosed.discard(self)
        self._client.before_close.discard(self._client_closes)
        self._queue.check()

    def finish(self, within_s: float = LAST_WAIT_S) -> bool:
        """Send the accepted appends of a producer that was not closed, and report any loss.

        Args:
            within_s: how long each batch may take.

        Returns:
            Whether everything is stored.
        """
        queue = self._queue
        last = queue.flush()
        with suppress(KeyboardInterrupt):
            while last is not None and not queue.is_done(last):
                if not self._wait_for_batch(last, within_s):
                    break
        if _exit.has_begun and last is not None and not queue.is_done(last):
            _exit.has_timed_out = True
        return _report(self, queue, self._client.urls)

    def _wait_for_batch(self, last: QueuedAppend, timeout_s: float) -> bool:
        queue, before = self._queue, self._queue.settled_bytes
        return self._wait(lambda: queue.settled_bytes > before or queue.is_done(last), timeout_s)

    def _stop_accepting(self) -> None:
        self._queue.is_closed = True
        self._work.put(None)
        self._notify()

    def _client_closes(self) -> None:
        if self._process == os.getpid():
            self._stop_accepting()
            self.finish(_exit.wait_s)

    def _wait(self, is_met: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Wait until the sender makes `is_met` true; return False if it does not or cannot."""
        if is_met():
            return True
        _check_process(self._process)
        # The sender gets here through `on_retry`. Daemon threads stop when Python finalizes.
        if threading.get_ident() == self._thread.ident or sys.is_finalizing():
            return False
        ends_at = inf if timeout_s is None else time.monotonic() + timeout_s
        woken: SimpleQueue[None] = SimpleQueue()
        self._waiters.add(woken)
        self._work.put(None)  # A signal may have interrupted a call just before it woke the sender.
        try:
            while not is_met():
                if not _sleep(woken, ends_at - time.monotonic()):
                    return is_met()
        finally:
            self._waiters.discard(woken)
        return True

    def _notify(self) -> None:
        for woken in self._waiters.copy():
            woken.put(None)

    def _send(self) -> None:
        use_background_connections()
        queue = self._queue
        try:
            while not (queue.has_stopped or queue.is_drained):
                if (wait_s := queue.wait_s(time.monotonic())) > 0:
                    _sleep(self._work, wait_s)
                    continue
                batch = queue.take(time.monotonic())
                try:
                    queue.settle(run(_append_batch(self._client.calls, batch, self._options)))
                except ClientError as error:
                    queue.settle(error)
                self._notify()
        except BaseException as error:
            queue.abandon("the producer stopped because of an internal error", error)
            raise
        finally:
            queue.has_stopped = True
            self._notify()


def _sleep(woken: SimpleQueue[None], timeout_s: float) -> bool:
    """Return whether the only reader of `woken` was woken within the time."""
    try:
        woken.get(timeout=None if timeout_s >= threading.TIMEOUT_MAX else max(0.0, timeout_s))
    except Empty:
        return False
    while not woken.empty():
        woken.get()
    return True


# --- on asyncio ---------------------------------------------------------------------------------

_APPENDS_PER_TURN = 256
"""A loop of appends yields to other tasks, including the sender, after this many."""


class AsyncTicket(msgspec.Struct, eq=False, gc=False):
    """An append that an `AsyncProducer` accepted. Await it for its `Appended` or its error."""

    _queue: BatchQueue
    _wait: Callable[[QueuedAppend], Awaitable[None]]
    _append: QueuedAppend

    __repr__ = object.__repr__

    @property
    def is_done(self) -> bool:
        return self._queue.is_done(self._append)

    def __await__(self) -> Generator[object, None, Appended]:
        return self._result().__await__()

    async def _result(self) -> Appended:
        await self._wait(self._append)
        return self._queue.result(self._append)


class AsyncProducer:
    """The asyncio version of `Producer`, with the same arguments and guarantees."""

    def __init__(
        self,
        client: AsyncClient,
        *,
        w: WriteConcern | None = None,
        timeout: float | None = None,
        batch_entries: int = BATCH_ENTRIES_MAX,
        batch_bytes: int = BATCH_BYTES,
        linger: float = 0.005,
        buffer_bytes: int = 32 << 20,
    ) -> None:
        self._client = client
        self._process = os.getpid()
        self._options = AppendOptions(plain(w), timeout)
        limits = BatchLimits(batch_entries, batch_bytes, linger, buffer_bytes)
        self._queue = BatchQueue(limits, client.calls.new_key)
        self._work = asyncio.Event()
        self._room = asyncio.Event()
        self._awaited: dict[QueuedAppend, asyncio.Event] = {}
        self._sending: asyncio.Task[None] | None = None
        self._appends_left = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def append(self, message: Json, *, topic: str | None = None) -> AsyncTicket:
        """Accept one append, waiting while the buffer is full. A cancelled call accepts nothing.

        Raises:
            ClientError: an earlier batch failed, or the producer is closed or was forked.
            TypeError, ValueError: the message or the topic is invalid.
        """
        _check_process(self._process)
        append, queue = QueuedAppend(encode(message, topic)), self._queue
        if self._sending is None:
            self._sending = asyncio.create_task(self._send(), name="replog-producer")
            _exit.unclosed.add(self)
            self._client.before_close.add(self._client_closes)
            if _is_child_process() and not _exit.has_begun:
                _finish_after_main_thread()
        # This also lets the sender start: a task that is cancelled before it starts never runs.
        if not self._appends_left:
            await asyncio.sleep(0)
            self._appends_left = _APPENDS_PER_TURN
        while not queue.may_add():
            self._room.clear()
            await self._room.wait()
        self._appends_left -= 1
        if queue.add(append):
            self._work.set()
            self._appends_left = 0
        if _exit.has_begun:
            await self._finish_during_exit()
        return AsyncTicket(queue, self._wait, append)

    async def flush(self) -> None:
        """Wait until all appends that were accepted so far are stored.

        Raises:
            ClientError: a batch failed.
        """
        _check_process(self._process)
        last = self._queue.flush()
        self._work.set()
        if last is not None:
            await self._wait(last)
        self._queue.check()

    async def close(self) -> None:
        """Stop accepting appends, and wait until the accepted ones are stored.

        Sending continues if this call is cancelled; call it again to wait for the end.

        Raises:
            ClientError: a batch failed.
        """
        _check_process(self._process)
        self._queue.is_closed = True
        self._work.set()
        self._room.set()
        if self._sending is not None:
            await asyncio.wait({self._sending})  # Cancelling this does not cancel the task.
        _exit.unclosed.discard(self)
        self._client.before_close.discard(self._client_closes)
        self._queue.check()

    def finish(self, _: float) -> bool:
        """Report the appends that were not stored when the event loop stopped."""
        return _report(self, self._queue, self._client.urls)

    async def _finish_during_exit(self) -> None:
        try:
            async with asyncio.timeout(_exit.wait_s):
                await self.flush()
        except (TimeoutError, ClientError):
            _exit.has_timed_out = True
        finally:
            self.finish(0.0)

    async def _client_closes(self) -> None:
        sending = self._sending
        if sending is not None and sending.get_loop() is asyncio.get_running_loop():
            sending.cancel()
            await asyncio.wait({sending})

    async def _wait(self, append: QueuedAppend) -> None:
        if not self._queue.is_done(append):
            _check_process(self._process)
            await self._awaited.setdefault(append, asyncio.Event()).wait()

    async def _send(self) -> None:
        queue = self._queue
        try:
            try:
                await self._send_all(within_s=None)
            except asyncio.CancelledError:  # asyncio.run() cancels all tasks, then waits for them.
                task = asyncio.current_task()
                assert task is not None
                task.uncancel()  # Otherwise Python 3.11.2 takes a timeout for another cancellation.
                queue.is_closed = True
                self._room.set()
                await self._send_all(within_s=LAST_WAIT_S)
                _report(self, queue, self._client.urls)
        except BaseException as error:
            queue.abandon("the producer was cancelled, or stopped by an internal error", error)
            raise
        finally:
            queue.has_stopped = True
            self._notify(list(self._awaited))

    async def _send_all(self, *, within_s: float | None) -> None:
        queue = self._queue
        while not (queue.has_stopped or queue.is_drained):
            if (wait_s := queue.wait_s(time.monotonic())) > 0:
                self._work.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if wait_s == inf else wait_s):
                        await self._work.wait()
                continue
            batch = queue.take(time.monotonic())
            try:
                async with asyncio.timeout(within_s):
                    queue.settle(await _append_batch(self._client.calls, batch, self._options))
            except ClientError as error:
                queue.settle(error)
            except TimeoutError:
                queue.settle(InDoubtError(f"no answer within {within_s:g} s", batch.key))
            self._notify(batch.appends)

    def _notify(self, settled: list[QueuedAppend]) -> None:
        self._room.set()
        if self._awaited:
            for append in self._awaited.keys() & settled:
                self._awaited.pop(append).set()
