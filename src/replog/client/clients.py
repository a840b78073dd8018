"""`Client` for threads and `AsyncClient` for asyncio. Both wrap the calls in `operations.py`."""

from __future__ import annotations

import functools
import os
import secrets
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, closing
from dataclasses import replace
from operator import length_hint
from types import GenericAlias, TracebackType
from typing import Concatenate, ParamSpec, Self, TypeAlias, TypeVar

import httpx2

from replog.client.arguments import plain
from replog.client.connections import (
    Blocking,
    BlockingTransport,
    Connections,
    logins_in,
    over_tcp,
)
from replog.client.consumer.options import ConsumeOptions, PlainResult, StopFlag
from replog.client.consumer.runtime import AsyncioScheduler, Runtime, Scheduler, ThreadScheduler
from replog.client.consumer.session import consume
from replog.client.consumer.source import Start
from replog.client.errors import ClientError
from replog.client.operations import Operations
from replog.client.pagination import Entries, Topics
from replog.client.retry import NodePool, Retrier
from replog.client.wire import DEFAULT_URL, Entry, Part, Topic, urls_of

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
T = TypeVar("T")

L = TypeVar("L")


def _calls_of(
    urls: tuple[str, ...], connections: Connections, retry_for: float | None
) -> Operations:
    first_to_read = secrets.randbelow(len(urls))
    nodes = NodePool(urls, first_to_read=first_to_read)
    return Operations(Retrier(nodes, connections, retry_for_s=retry_for))


def _call(
    call: Callable[Concatenate[Operations, P], T],
    calls: Operations,
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """Call an operation with plain strings in place of enums and other `str` subclasses."""
    plain_kwargs = {name: plain(value) for name, value in kwargs.items()}
    return call(calls, *map(plain, args), **plain_kwargs)  # type: ignore[arg-type]  # same types


def _iterates(
    call: Callable[Q, object], returns: type | GenericAlias
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Copy an operation's docstring and parameters to a method that flattens its lists."""

    def with_its_words(method: Callable[P, R]) -> Callable[P, R]:
        perform = functools.wraps(call)(method)
        perform.__annotations__ = {
            **call.__annotations__,
            "return": returns,
        }  # Copy the shared dict.
        return method

    return with_its_words


class _Standing:
    """The latest list of entries, and how many of them have been yielded."""

    def __init__(self) -> None:
        self._part = Part((), "")
        self._left = iter(self._part)

    def each_of(self, part: Part) -> Iterator[Entry]:
        if part:
            self._part, self._left = part, iter(part)
        return self._left

    @property
    def place(self) -> str | None:
        given = len(self._part) - length_hint(self._left)
        return self._part.place_behind(given) if given else None


_Error: TypeAlias = type[BaseException] | BaseException
_Trace: TypeAlias = TracebackType | None


def _error_of(kind: _Error, value: object, trace: _Trace) -> BaseException:
    """Build the exception from the arguments of a generator's `throw`."""
    if isinstance(kind, type):
        kind = value if isinstance(value, kind) else kind() if value is None else kind(value)
    return kind.with_traceback(trace or kind.__traceback__)


class _Placed:
    """An iterator over entries that tracks its cursor."""

    def __init__(self) -> None:
        self._standing = _Standing()  # A separate object avoids a cycle with the generator.

    @property
    def place(self) -> str | None:
        """The cursor after the last entry yielded, or None before the first one.

        Store it, and pass it as `from_` to resume.
        """
        return self._standing.place


TransportFactory: TypeAlias = Callable[[str], BlockingTransport]


def _blocking_tcp(ca: str | os.PathLike[str] | None) -> TransportFactory:
    return lambda url: BlockingTransport(over_tcp(httpx2.HTTPTransport, url, ca))


async def _consume(
    client: Client | AsyncClient,
    scheduler: Scheduler,
    options: ConsumeOptions,
    tcp: TransportFactory | None,
) -> None:
    """Run a consumer. `tcp` is None with a custom transport, which the lease keeper must share."""
    retrier, connections = client.calls.asking, client.connections
    runtime = Runtime(scheduler, retrier, scheduler, retrier, lambda: connections.is_closed)
    if tcp is None:
        await consume(runtime, options)
        return
    own = connections.blocking_copy(tcp)
    runtime.keeper_scheduler = ThreadScheduler(run)
    runtime.keeper_retrier = replace(retrier, surroundings=own)
    try:
        await consume(runtime, options)
    finally:
        await own.close()


# --- asyncio ------------------------------------------------------------------------------------


def _awaited(
    call: Callable[Concatenate[Operations, P], Coroutine[object, None, T]],
) -> Callable[Concatenate[AsyncClient, P], Coroutine[object, None, T]]:
    @functools.wraps(call)
    async def method(client: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await _call(call, client.calls, *args, **kwargs)

    return method


def _awaited_each(
    call: Callable[Concatenate[Operations, P], L],
    kind: Callable[[L], R],
    returns: type | GenericAlias,
) -> Callable[Concatenate[AsyncClient, P], R]:
    @_iterates(call, returns)
    def method(client: AsyncClient, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return kind(_call(call, client.calls, *args, **kwargs))

    return method


async def _one_by_one(
    lists: AsyncGenerator[L, None], each_of: Callable[[L], Iterator[T]]
) -> AsyncGenerator[T, None]:
    async with aclosing(lists):
        async for some in lists:
            for one in each_of(some):
                yield one


class AsyncReading(_Placed, AsyncGenerator[Entry, None]):
    """The iterator that `read` and `follow` return."""

    def __init__(self, parts: Entries) -> None:
        super().__init__()
        self._entries = _one_by_one(parts, self._standing.each_of)

    def __aiter__(self) -> AsyncIterator[Entry]:
        return self._entries

    async def asend(self, value: None) -> Entry:
        return await self._entries.asend(value)

    async def aclose(self) -> None:
        await self._entries.aclose()

    async def athrow(self, kind: _Error, value: object = None, trace: _Trace = None, /) -> Entry:
        return await self._entries.athrow(_error_of(kind, value, trace))


def _each_topic_awaited(topics: Topics) -> AsyncGenerator[Topic, None]:
    return _one_by_one(topics, iter)


class AsyncClient:
    """The asyncio version of `Client`, with the same arguments and methods.

    `read`, `follow` and `topics` are asynchronous iterators: `async for entry in client.follow():`.
    """

    def __init__(
        self,
        urls: str | Sequence[str] = DEFAULT_URL,
        *,
        retry_for: float | None = 30.0,
        connect_timeout: float = 5.0,
        on_retry: Callable[[ClientError], object] | None = None,
        headers: Mapping[str, str] | None = None,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        transport: httpx2.AsyncBaseTransport | None = None,
    ) -> None:
        self.urls = urls_of(urls)
        self.connections = Connections(
            lambda url: transport or over_tcp(httpx2.AsyncHTTPTransport, url, ca),
            headers=headers,
            token=token,
            urls=self.urls,
            logins=logins_in(urls),
            connect_s=connect_timeout,
            on_retry=on_retry,
        )
        self._tcp = None if transport else _blocking_tcp(ca)
        self.calls = _calls_of(self.urls, self.connections, retry_for)
        self.before_close: set[Callable[[], Coroutine[object, None, None]]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections. Later calls raise `ClosedError`.

        Any `AsyncProducer` that is still open first sends the appends that it has accepted.
        """
        while self.before_close:
            await self.before_close.pop()()
        await self.connections.close()

    append = _awaited(Operations.append)
    append_many = _awaited(Operations.append_many)
    acks = _awaited(Operations.acks)
    wait_for = _awaited(Operations.wait_for)
    get = _awaited(Operations.get)
    status = _awaited(Operations.status)
    consumers = _awaited(Operations.consumers)
    set_consumer = _awaited(Operations.set_consumer)
    delete_consumer = _awaited(Operations.delete_consumer)
    retry_failed = _awaited(Operations.retry_failed)
    dismiss_failed = _awaited(Operations.dismiss_failed)
    read = _awaited_each(Operations.read, AsyncReading, AsyncReading)
    follow = _awaited_each(Operations.follow, AsyncReading, AsyncReading)
    topics = _awaited_each(
        Operations.topics, _each_topic_awaited, GenericAlias(AsyncGenerator, (Topic, None))
    )

    async def consume(
        self,
        name: str,
        handle: Callable[[Entry], Awaitable[object]],
        *,
        topic: str | None = None,
        if_new: Start = "start",
        workers: int = 1,
        tries: int | None = 8,
        after: Callable[[], Awaitable[int | None]] | None = None,
        until_now: bool = False,
        stop: StopFlag | None = None,
    ) -> None:
        """Like `Client.consume`, with coroutine functions for `handle` and `after`.

        The workers are tasks. Cancelling the call cancels the running handlers.
        """
        options = ConsumeOptions(
            name, handle, topic, if_new, workers, tries, after, until_now, stop
        )
        await _consume(self, AsyncioScheduler(), options, self._tcp)


# --- threads ------------------------------------------------------------------------------------


def run(call: Coroutine[object, None, T]) -> T:
    """Run a coroutine of a `Client`. It never suspends, so it finishes in one step."""
    try:
        call.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a call of a blocking client waits for an event loop")


def lists_of(lists: AsyncGenerator[L, None]) -> Generator[L, None, None]:
    """Turn an asynchronous iterator of a `Client` into a blocking one."""

    async def step() -> L | None:
        return await anext(lists, None)

    try:
        while (some := run(step())) is not None:
            yield some
    finally:
        run(lists.aclose())


def _blocking(
    call: Callable[Concatenate[Operations, P], Coroutine[object, None, T]],
) -> Callable[Concatenate[Client, P], T]:
    @functools.wraps(call)
    def method(client: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(_call(call, client.calls, *args, **kwargs))

    return method


def _blocking_each(
    call: Callable[Concatenate[Operations, P], L],
    kind: Callable[[L], R],
    returns: type | GenericAlias,
) -> Callable[Concatenate[Client, P], R]:
    @_iterates(call, returns)
    def method(client: Client, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return kind(_call(call, client.calls, *args, **kwargs))

    return method


def _each_of(
    lists: AsyncGenerator[L, None], each_of: Callable[[L], Iterator[T]]
) -> Generator[T, None, None]:
    with closing(lists_of(lists)) as steps:
        for some in steps:
            yield from each_of(some)


class Reading(_Placed, Generator[Entry, None, None]):
    """The iterator that `read` and `follow` return."""

    def __init__(self, parts: Entries) -> None:
        super().__init__()
        self._entries = _each_of(parts, self._standing.each_of)

    def __iter__(self) -> Generator[Entry, None, None]:  # noqa: PYI058 - as its base has it
        return self._entries

    def send(self, value: None) -> Entry:
        return self._entries.send(value)

    def throw(self, kind: _Error, value: object = None, trace: _Trace = None, /) -> Entry:
        return self._entries.throw(_error_of(kind, value, trace))


def _each_topic(topics: Topics) -> Generator[Topic, None, None]:
    return _each_of(topics, iter)


class Client:
    """A client of a replicated log. Threads may share one.

    Args:
        urls: the URLs of one or more nodes, as a list or a comma-separated string. Appends find the
            master, and reads use any node.
        retry_for: seconds that a call retries after its first failure. None retries forever, and 0
            tries each node once. Waiting for `w` does not count as a failure.
        connect_timeout: seconds to wait for a connection.
        on_retry: called with the error before each retry.
        headers: sent with each request, for a proxy in front of the nodes.
        token: the access token. The default is the variable REPLOG_TOKEN, and "" sends none. If all
            `urls` are https, the token is never sent unencrypted.
        ca: a file or directory of CA certificates for https URLs. It replaces those of
            SSL_CERT_FILE, SSL_CERT_DIR or the system.
        transport: replaces the network, for tests.
    """

    def __init__(
        self,
        urls: str | Sequence[str] = DEFAULT_URL,
        *,
        retry_for: float | None = 30.0,
        connect_timeout: float = 5.0,
        on_retry: Callable[[ClientError], object] | None = None,
        headers: Mapping[str, str] | None = None,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        transport: httpx2.BaseTransport | None = None,
    ) -> None:
        self.urls = urls_of(urls)
        self.connections = Blocking(
            lambda url: BlockingTransport(transport or over_tcp(httpx2.HTTPTransport, url, ca)),
            headers=headers,
            token=token,
            urls=self.urls,
            logins=logins_in(urls),
            connect_s=connect_timeout,
            on_retry=on_retry,
        )
        self._tcp = None if transport else _blocking_tcp(ca)
        self.calls = _calls_of(self.urls, self.connections, retry_for)
        self.before_close: set[Callable[[], object]] = set()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections and interrupt other threads' calls. Later calls raise an error.

        Any `Producer` that is still open first sends the appends that it has accepted.
        """
        while self.before_close:
            self.before_close.pop()()
        run(self.connections.close())

    append = _blocking(Operations.append)
    append_many = _blocking(Operations.append_many)
    acks = _blocking(Operations.acks)
    wait_for = _blocking(Operations.wait_for)
    get = _blocking(Operations.get)
    status = _blocking(Operations.status)
    consumers = _blocking(Operations.consumers)
    set_consumer = _blocking(Operations.set_consumer)
    delete_consumer = _blocking(Operations.delete_consumer)
    retry_failed = _blocking(Operations.retry_failed)
    dismiss_failed = _blocking(Operations.dismiss_failed)
    read = _blocking_each(Operations.read, Reading, Reading)
    follow = _blocking_each(Operations.follow, Reading, Reading)
    topics = _blocking_each(
        Operations.topics, _each_topic, GenericAlias(Generator, (Topic, None, None))
    )

    def consume(
        self,
        name: str,
        handle: Callable[[Entry], PlainResult],
        *,
        topic: str | None = None,
        if_new: Start = "start",
        workers: int = 1,
        tries: int | None = 8,
        after: Callable[[], int | None] | None = None,
        until_now: bool = False,
        stop: StopFlag | None = None,
    ) -> None:
        """Call `handle` for each entry in order, starting after the consumer's stored offset.

        Delivery is at least once. Only one process runs a consumer; others wait as standbys. The
        call continues through restarts and failovers, and returns only for `until_now` or `stop`.
        KeyboardInterrupt and SystemExit end it too.

        Args:
            name: the consumer, 1 to 64 characters from `0-9 A-Z a-z . _ : -`.
            handle: if it raises, the error is logged and it is called again after 1, 2, 4 … 64 s.
            topic: one topic, or a prefix such as "order-*".
            if_new: where a new consumer starts: "start", "now", an id, a cursor or a time.
            workers: the number of threads that run `handle`. Each topic stays in order.
            tries: attempts per entry before it is marked as failed; None retries forever. Failed
                entries get one more attempt at each start, and after `retry_failed`.
            after: returns the last id that your own database has processed, or None for none. It
                replaces the stored offset, and a failing entry is then retried forever.
            until_now: return once the entries that existed at the start are processed.
            stop: an event. Once it is set, running handlers finish, the offset is committed, the
                lease is released, and the call returns.

        Raises:
            TypeError, ValueError: an argument is not valid, such as an `async def` handler.
            TrimmedError: entries were deleted before they were processed.
            ClosedError: the client was closed.
            ClientError: the consumer was deleted, the token was refused, or no node could be
                reached at the start.
        """
        options = ConsumeOptions(
            name, handle, topic, if_new, workers, tries, after, until_now, stop, can_await=False
        )
        run(_consume(self, ThreadScheduler(run), options, self._tcp))
