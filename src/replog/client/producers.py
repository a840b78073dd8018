"""`Producer` and `AsyncProducer`: many appends as few requests, in order.

NETWORK. Appends wait in a `Pile` of batches; a thread, or a task, sends one batch after the other.
What nobody closes is sent all the same: before the program ends, before its client closes, before
its event loop ends.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache
from types import TracebackType
from typing import Generic, Protocol, Self, TypeVar

import msgspec

from replog.client.clients import AsyncClient, Client, run
from replog.client.errors import ClientError, ClosedError, InDoubtError, NotSentError
from replog.client.wire import (
    NDJSON,
    Appended,
    AppendedMany,
    AppendOptions,
    BatchEntry,
    Json,
    WriteConcern,
    text_of,
    topic_of,
)

OVERHEAD_BYTES = 100
"""What a message costs in memory beside its own bytes, about."""

AROUND_BYTES = len('{"message":}\n')
"""What a message takes in the body of a batch beside its own bytes."""

BATCH_ENTRIES_MAX = 10_000
"""What a node takes at once, by default."""
BATCH_BYTES = 1_000_000
"""How large the body of a batch becomes, where nobody asks for more: proxies refuse bodies above
1 MiB by default (nginx)."""


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """When a batch is full or due, and how much may wait in all."""

    batch_entries: int
    batch_bytes: int
    linger_s: float
    buffer_bytes: int

    def __post_init__(self) -> None:
        if not 1 <= self.batch_entries <= BATCH_ENTRIES_MAX:
            raise ValueError(f"batch_entries is 1 to {BATCH_ENTRIES_MAX}, got {self.batch_entries}")
        if self.batch_bytes < 1 or self.buffer_bytes < 1 or self.linger_s < 0:
            raise ValueError("batch_bytes and buffer_bytes are above 0, linger is not below")


class Settable(Protocol):
    """The event of a thread or of an event loop."""

    def set(self) -> None: ...


E = TypeVar("E", bound=Settable)


@dataclass(slots=True)
class Batch(Generic[E]):
    """Messages that become one request.

    Attributes:
        messages: JSON strings, each with the topic of its entry behind it, if it has one.
        has_topics: one of them has.
        size: bytes of the request's body.
        done: set when `outcome` is known.
        is_repeated: whether it left before, and nobody waited for the answer.
    """

    key: str
    due_at: float
    done: E
    messages: list[bytes] = field(default_factory=list)
    has_topics: bool = False
    size: int = 0
    outcome: AppendedMany | ClientError | None = None
    is_repeated: bool = False

    def body(self) -> bytes:
        """Return the batch as NDJSON."""
        return b'{"message":' + b'}\n{"message":'.join(self.messages) + b"}\n"

    def in_doubt(self, reason: str, cause: BaseException | None) -> InDoubtError:
        """Return the error that tells all that it takes to send the batch again."""
        entries = _entries_of(self.body())
        messages, topics = zip(*((entry.message, entry.topic) for entry in entries), strict=True)
        error = InDoubtError(reason, self.key, messages, topics if any(topics) else None)
        error.__cause__ = cause
        return error

    def appended(self, index: int) -> Appended:
        """Return what became of one of the messages; `done` is set.

        Raises:
            ClientError: what the whole batch met.
        """
        outcome = self.outcome
        assert outcome is not None
        if isinstance(outcome, ClientError):
            raise outcome.with_traceback(None)  # it may be raised for each message
        return Appended(
            id=outcome.first + index,
            is_pending=outcome.is_pending,
            is_replayed=outcome.is_replayed,
            held=outcome.held,
            nodes=outcome.nodes,
            key=self.key,
        )


class BatchQueue(Generic[E]):
    """Batches in the order of their appends: the one that leaves, those that are full, the last.

    Args:
        make_key: a key for each batch, by which the node knows it again.

    Attributes:
        is_barred: `check` has something to say, or `has_room` is False. Kept up to date, so that
            an append asks one question.
    """

    def __init__(
        self,
        bounds: BatchLimits,
        *,
        clock: Callable[[], float],
        make_key: Callable[[], str],
        make_done: Callable[[], E],
    ) -> None:
        self._linger_s = bounds.linger_s
        self._batch_entries = bounds.batch_entries
        self._batch_bytes = bounds.batch_bytes
        self._buffer_bytes = bounds.buffer_bytes
        self._clock = clock
        self._make_key = make_key
        self._make_done = make_done
        self._full: deque[Batch[E]] = deque()
        self._open: Batch[E] | None = None
        self._leaving: Batch[E] | None = None
        self._buffered = 0
        self._failed = 0
        self.failure: ClientError | None = None
        self.is_closed = False
        self.is_barred = False

    @property
    def has_room(self) -> bool:
        """Whether another append may come: else it waits. One that is let in may be any size."""
        return self._buffered < self._buffer_bytes

    @property
    def due_at(self) -> float | None:
        """When the next batch leaves, full or not; None where nothing waits."""
        if self._full:
            return self._full[0].due_at
        return self._open.due_at if self._open is not None else None

    def check(self) -> None:
        """Raises: ClientError: what a batch met; nothing leaves any more."""
        if self.failure is not None:
            raise self.failure.with_traceback(None)  # it may be raised for each append

    def check_open(self) -> None:
        """Raises: ClientError: no append is taken any more, as `check`, or it is closed."""
        self.check()
        if self.is_closed:
            raise ClosedError("the producer is closed")

    def add(self, message: bytes) -> Batch[E]:
        """Put what `encode` made behind all others; return its batch, whose last message it is.

        It is written for speed: with `Producer.append` it is most of what a producer costs.
        """
        length = len(message)
        batch = self._open
        if batch is None or batch.size + length + AROUND_BYTES > self._batch_bytes:
            batch = self._begin()
        batch.size += length + AROUND_BYTES
        messages = batch.messages
        messages.append(message)
        self._buffered = buffered = self._buffered + length + OVERHEAD_BYTES
        if buffered >= self._buffer_bytes:
            self.is_barred = True
        if len(messages) >= self._batch_entries:
            self.seal()
        return batch

    def has_news(self, batch: Batch[E]) -> bool:
        """Whether `batch`, just added to, just began or is full: the sender is to look again."""
        return len(batch.messages) == 1 or batch is not self._open

    def _begin(self) -> Batch[E]:
        self.seal()
        due_at = self._clock() + self._linger_s
        batch = self._open = Batch(self._make_key(), due_at, self._make_done())
        return batch

    def close(self) -> None:
        """Take no more, and let the last batch leave without waiting for more."""
        self.is_closed = self.is_barred = True
        self.seal()

    def is_ready(self, now: float) -> bool:
        """Return whether a batch is to leave now."""
        if self._leaving is not None or self._full:
            return True
        return self._open is not None and self._open.due_at <= now

    def seal(self) -> None:
        """Let the last batch leave without waiting for more."""
        if self._open is not None:
            try:
                self._full.append(self._open)
            finally:  # Ctrl-C comes right behind that call: the batch would leave twice
                self._open = None

    def take(self) -> Batch[E]:
        """Return the first batch; it leaves until `settle` says what became of it.

        Until then it is the first again: whoever sent it was interrupted, and its key makes
        sending it twice safe.
        """
        if self._leaving is not None:
            self._leaving.is_repeated = True
            return self._leaving
        if not self._full:
            self.seal()
        self._leaving = self._full.popleft()
        return self._leaving

    def waiting(self) -> list[Batch[E]]:
        """Return all batches without an outcome, which come in this order."""
        return [batch for batch in (self._leaving, *self._full, self._open) if batch is not None]

    def count_unstored(self) -> int:
        """Return how many appends were taken and are not known to be stored."""
        return self._failed + sum(len(batch.messages) for batch in self.waiting())

    def settle(self, outcome: AppendedMany | ClientError) -> None:
        """Note what became of the batch that left.

        After a failure nothing leaves any more: what stands behind it must not overtake it.
        """
        leaving, self._leaving = self._leaving, None
        if leaving is not None and isinstance(outcome, InDoubtError):
            outcome = leaving.in_doubt(outcome.reason, outcome.__cause__)
        elif leaving is not None and leaving.is_repeated and isinstance(outcome, ClientError):
            outcome = leaving.in_doubt(str(outcome), outcome)
        if isinstance(outcome, ClientError):
            self.failure = outcome  # before anybody who waits for the batch goes on
        if leaving is not None:
            self._end(leaving, outcome)
        if isinstance(outcome, ClientError):
            self.seal()
            while self._full:
                self._end(self._full.popleft(), NotSentError(outcome))
        self.is_barred = not self.has_room or self.is_closed or self.failure is not None

    def abandon(self, reason: str, cause: BaseException) -> None:
        """Settle everything: whoever sends was cancelled, or met a defect.

        Only the batch that left may be stored.
        """
        is_idle = self._leaving is None
        error = ClosedError(reason) if is_idle else InDoubtError(reason, None)
        error.__cause__ = cause
        self.settle(error)

    def _end(self, batch: Batch[E], outcome: AppendedMany | ClientError) -> None:
        self._buffered -= batch.size + (OVERHEAD_BYTES - AROUND_BYTES) * len(batch.messages)
        if isinstance(outcome, ClientError):
            self._failed += len(batch.messages)
        batch.messages = []  # its tickets may be kept for long
        batch.outcome = outcome
        batch.done.set()


_encode = msgspec.json.Encoder().encode
_entries_of = msgspec.json.Decoder(BatchEntry).decode_lines


def encode(message: Json, topic: str | None = None) -> bytes:
    """Return a message as a JSON string, with its topic as a member that follows it.

    Raises:
        ValueError: it holds a lone surrogate, which a log cannot hold, or the topic is none.
        TypeError: it is neither a string nor JSON.
    """
    encoded = _encode(text_of(message))
    return encoded if topic is None else encoded + b',"topic":' + _encode(topic_of(topic))


# --- what nobody closed -------------------------------------------------------------------------

LAST_WAIT_S = 10.0
"""How long each batch may take that is sent because nobody closed its producer."""

_unclosed: set[Producer | AsyncProducer] = set()


@atexit.register
def _finish_all() -> None:
    """Send what the program leaves behind. The threads that send are daemons, and still alive."""
    within_s = LAST_WAIT_S
    for producer in list(_unclosed):
        if not producer.finish(within_s):
            within_s = 0.0  # the others had as long


@cache
def _finish_behind_main() -> None:
    """Do so in a process of `multiprocessing`, which may end without what `atexit` was given."""

    def wait() -> None:
        threading.main_thread().join()
        _finish_all()

    threading.Thread(target=wait, name="replog-end", daemon=False).start()


def _is_child_process() -> bool:
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is not None and multiprocessing.parent_process() is not None


os.register_at_fork(after_in_child=_unclosed.clear)  # their own process sends
os.register_at_fork(after_in_child=_finish_behind_main.cache_clear)


def _tell(producer: Producer | AsyncProducer, pile: BatchQueue[E], urls: tuple[str, ...]) -> bool:
    """Say on stderr how much is not stored of a producer that nobody closed, if anything.

    Not by `logging`: a handler there may append to this very producer.
    """
    _unclosed.discard(producer)
    unstored = pile.count_unstored()
    if unstored and sys.stderr is not None:
        reason: object = pile.failure or f"no answer yet from {' or '.join(urls)}"
        if isinstance(reason, InDoubtError):
            reason = reason.reason
        sys.stderr.write(
            "replog: a producer was not closed, and holds appends that are not known to be "
            f"stored: {unstored} ({reason})\n"
        )
    return not unstored


def _check_process(process: int) -> None:
    """Raises: ClosedError: this is not the process in which a producer was made, and sends."""
    if process != os.getpid():
        raise ClosedError(
            "the producer was made before a fork, and sends in its own process alone: make another "
            "one here"
        )


# --- for threads --------------------------------------------------------------------------------


class Ticket(msgspec.Struct, eq=False, gc=False):
    """An append that a producer took. One is made for each: a struct is made in a third."""

    _batch: Batch[threading.Event]
    _index: int

    __repr__ = object.__repr__

    @property
    def is_done(self) -> bool:
        return self._batch.done.is_set()

    def result(self, timeout: float | None = None) -> Appended:
        """Wait until the entry is stored.

        Raises:
            TimeoutError: not within `timeout` seconds; it may still be stored.
            ClientError: what its batch met.
        """
        if not self._batch.done.wait(timeout):
            raise TimeoutError(f"no answer within {timeout:g} s")
        return self._batch.appended(self._index)


class Producer:
    """Gathers appends into batches and sends them in order; threads may share one.

    Close it, or leave its `with` block: what it took is sent then. Where nobody does, it is sent
    before the program ends or the client closes, and what could not be stored is said on stderr.
    When a batch fails for good, so does everything behind it, and `append`, `flush` and `close`
    raise what it met: nothing overtakes it. After a fork they raise a `ClosedError` in the child:
    make a producer there.

    Args:
        w, timeout: of each batch, as `Client.append` takes them.
        batch_entries, batch_bytes: a batch that is so large leaves at once.
        linger: seconds that a batch waits for more. It waits longer where the one before it is
            not answered yet.
        buffer_bytes: when so much waits, `append` waits too.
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
        self._terms = AppendOptions(w, timeout)
        self._pile: BatchQueue[threading.Event] = BatchQueue(
            BatchLimits(batch_entries, batch_bytes, linger, buffer_bytes),
            clock=time.monotonic,
            make_key=client.calls.new_key,
            make_done=threading.Event,
        )
        self._lock = lock = threading.Lock()
        self._work = threading.Condition(lock)
        self._room = threading.Condition(lock)
        self._thread = threading.Thread(target=self._send, name="replog-producer", daemon=True)
        self._thread.start()
        _unclosed.add(self)
        client.before_close.add(self._client_closes)
        if _is_child_process():
            _finish_behind_main()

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
        """Take one append; it waits only while the buffer is full.

        Raises:
            ClientError: an earlier batch failed, or the producer is closed, or another process'.
            ValueError: the message is no UTF-8, or the topic is none.
        """
        _check_process(self._process)
        encoded = encode(message, topic)
        pile = self._pile
        with self._lock:  # nothing else gives it back where Ctrl-C comes right behind taking it
            if pile.is_barred:
                self._wait_for_room()
            batch = pile.add(encoded)
            if topic is not None:
                batch.has_topics = True
            index = len(batch.messages) - 1
            if pile.has_news(batch):
                self._work.notify()
        return Ticket(batch, index)

    def _wait_for_room(self) -> None:
        while not (self._pile.has_room or self._pile.is_closed or self._pile.failure):
            self._room.wait()
        self._pile.check_open()

    def flush(self, timeout: float | None = None) -> None:
        """Wait until everything that was taken so far is stored.

        Raises:
            TimeoutError: not within `timeout` seconds.
            ClientError: what a batch met.
        """
        _check_process(self._process)
        with self._lock:
            self._pile.seal()
            self._work.notify()
            waiting = self._pile.waiting()
        if waiting and not waiting[-1].done.wait(timeout):  # the others are answered before it
            raise TimeoutError(f"not everything is stored within {timeout:g} s")
        self._pile.check()

    def close(self) -> None:
        """Send what was taken, wait for its answers, and take no more.

        Raises:
            ClientError: what a batch met.
        """
        _check_process(self._process)
        self._take_no_more()
        self._thread.join()
        _unclosed.discard(self)
        self._client.before_close.discard(self._client_closes)
        self._pile.check()

    def _take_no_more(self) -> None:
        with self._lock:
            self._pile.close()
            self._work.notify()
            self._room.notify_all()

    def _client_closes(self) -> None:
        if self._process == os.getpid():  # else its own process sends
            self._take_no_more()
            self.finish()

    def finish(self, within_s: float = LAST_WAIT_S) -> bool:
        """Send what was taken, because nobody closed the producer; say what could not be stored.

        Appends are still taken: a logging handler may get records until the very end.

        Args:
            within_s: how long each batch may take.
        """
        with suppress(KeyboardInterrupt):
            with self._lock:
                self._pile.seal()
                self._work.notify()
                waiting = self._pile.waiting()
            all(batch.done.wait(within_s) for batch in waiting)  # until the first that is late
        return _tell(self, self._pile, self._client.urls)

    # --- the thread that sends ------------------------------------------------------------------

    def _send(self) -> None:
        calls = self._client.calls
        try:
            while (batch := self._next()) is not None:
                terms = replace(self._terms, has_own_topics=batch.has_topics)
                call = calls.append_encoded(batch.body(), NDJSON, key=batch.key, terms=terms)
                try:
                    stored = run(call)
                except ClientError as error:
                    self._settle(error)
                    return
                self._settle(stored)
        except BaseException as error:  # a defect: whoever waits must learn of it
            with self._room:
                self._pile.abandon("the producer ended by a defect", error)
                self._room.notify_all()
            raise

    def _settle(self, outcome: AppendedMany | ClientError) -> None:
        with self._room:
            self._pile.settle(outcome)
            self._room.notify_all()

    def _next(self) -> Batch[threading.Event] | None:
        """Wait for a batch that is to leave; None when the producer is closed and empty."""
        with self._work:
            while not self._pile.is_ready(now := time.monotonic()):
                due_at = self._pile.due_at
                if due_at is None and self._pile.is_closed:
                    return None
                self._work.wait(None if due_at is None else due_at - now)
            return self._pile.take()


# --- on asyncio ---------------------------------------------------------------------------------

_APPENDS_AT_ONCE = 256
"""A loop of appends lets others at the event loop, the sender among them, after so many."""


class AsyncTicket(msgspec.Struct, eq=False, gc=False):
    """An append that a producer took: `await` it for its `Appended`, or for its error."""

    _batch: Batch[asyncio.Event]
    _index: int

    __repr__ = object.__repr__

    @property
    def is_done(self) -> bool:
        return self._batch.done.is_set()

    def __await__(self) -> Generator[object, None, Appended]:
        return self._result().__await__()

    async def _result(self) -> Appended:
        await self._batch.done.wait()
        return self._batch.appended(self._index)


class AsyncProducer:
    """Gathers appends into batches and sends them in order, as `Producer`: the same, awaited.

    `async with AsyncProducer(client) as producer:`; its arguments are those of `Producer`.
    """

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
        self._terms = AppendOptions(w, timeout)
        self._pile: BatchQueue[asyncio.Event] = BatchQueue(
            BatchLimits(batch_entries, batch_bytes, linger, buffer_bytes),
            clock=time.monotonic,
            make_key=client.calls.new_key,
            make_done=asyncio.Event,
        )
        self._work = asyncio.Event()
        self._room = asyncio.Event()
        self._sending: asyncio.Task[None] | None = None
        self._is_others_turn = False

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
        """Take one append; it waits only while the buffer is full. Cancelled, it took nothing.

        Raises:
            ClientError: an earlier batch failed, or the producer is closed, or another process'.
            ValueError: the message is no UTF-8, or the topic is none.
        """
        _check_process(self._process)
        encoded = encode(message, topic)
        pile = self._pile
        if self._sending is None:
            self._sending = asyncio.create_task(self._send(), name="replog-producer")
            self._is_others_turn = True  # cancelled before it began, it would never send
            _unclosed.add(self)
            self._client.before_close.add(self._finish_here)
        if self._is_others_turn:  # the one that the last append gave: behind `add` none may wait
            self._is_others_turn = False
            await asyncio.sleep(0)
        if pile.is_barred:
            await self._wait_for_room()
        batch = pile.add(encoded)
        if topic is not None:
            batch.has_topics = True
        ticket = AsyncTicket(batch, len(batch.messages) - 1)
        has_news = pile.has_news(batch)
        if has_news:
            self._work.set()
        self._is_others_turn = has_news or len(batch.messages) % _APPENDS_AT_ONCE == 0
        return ticket

    async def _wait_for_room(self) -> None:
        while not (self._pile.has_room or self._pile.is_closed or self._pile.failure):
            self._room.clear()
            await self._room.wait()
        self._pile.check_open()

    async def flush(self) -> None:
        """Wait until everything that was taken so far is stored.

        Raises:
            ClientError: what a batch met.
        """
        _check_process(self._process)
        self._pile.seal()
        self._work.set()
        if waiting := self._pile.waiting():
            await waiting[-1].done.wait()
        self._pile.check()

    async def close(self) -> None:
        """Send what was taken, wait for its answers, and take no more.

        Where it is cancelled, sending goes on; a second call waits for its end.

        Raises:
            ClientError: what a batch met.
        """
        _check_process(self._process)
        self._pile.close()
        self._work.set()
        self._room.set()
        if self._sending is not None:
            await asyncio.wait({self._sending})  # is cancelled alone, and raises nothing
        _unclosed.discard(self)
        self._client.before_close.discard(self._finish_here)
        self._pile.check()

    def finish(self, _: float) -> bool:
        """Say what was not stored when the event loop ended."""
        return _tell(self, self._pile, self._client.urls)

    async def _finish_here(self) -> None:
        """Send what was taken, because nobody closed the producer."""
        sending = self._sending
        if sending is not None and sending.get_loop() is asyncio.get_running_loop():
            sending.cancel()
            await asyncio.wait({sending})

    # --- the task that sends --------------------------------------------------------------------

    async def _send(self) -> None:
        try:
            try:
                await self._send_all(within_s=None)
            except asyncio.CancelledError:  # asyncio.run() does so at its end, and waits
                task = asyncio.current_task()
                assert task is not None
                task.uncancel()  # else Python 3.11.2 takes a timeout below for another cancel
                self._pile.close()
                self._room.set()
                await self._send_all(within_s=LAST_WAIT_S)
                _tell(self, self._pile, self._client.urls)
        except BaseException as error:  # cancelled again, or a defect: whoever waits must learn it
            self._pile.abandon("the producer was cancelled, or met a defect", error)
            self._room.set()
            raise

    async def _send_all(self, *, within_s: float | None) -> None:
        calls = self._client.calls
        while (batch := await self._next()) is not None:
            terms = replace(self._terms, has_own_topics=batch.has_topics)
            call = calls.append_encoded(batch.body(), NDJSON, key=batch.key, terms=terms)
            try:
                async with asyncio.timeout(within_s):
                    stored = await call
            except ClientError as error:
                self._settle(error)
                return
            except TimeoutError:
                self._settle(InDoubtError(f"no answer within {within_s:g} s", batch.key))
                return
            self._settle(stored)

    def _settle(self, outcome: AppendedMany | ClientError) -> None:
        self._pile.settle(outcome)
        self._room.set()

    async def _next(self) -> Batch[asyncio.Event] | None:
        """Wait for a batch that is to leave; None when the producer is closed and empty."""
        while not self._pile.is_ready(now := time.monotonic()):
            due_at = self._pile.due_at
            if due_at is None and self._pile.is_closed:
                return None
            self._work.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(None if due_at is None else due_at - now):
                    await self._work.wait()
        return self._pile.take()
