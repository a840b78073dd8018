"""The iterators that `read`, `follow` and `topics` return, which turn pages into single items.

They are not plain generators, because a generator that has raised looks exhausted from then on. A
loop that continued after a timeout or an error would mistake a part of the log for all of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Generator, Iterator
from contextlib import aclosing, suppress
from contextvars import copy_context
from itertools import chain
from operator import length_hint
from types import TracebackType
from typing import Self
from weakref import WeakMethod

from replog.client.background import caller_activity, run_blocking
from replog.client.errors import ClosedError
from replog.client.results import Entry, EntryPage

type _ExceptionOrType = type[BaseException] | BaseException
type _Traceback = TracebackType | None


def _thrown_exception(kind: _ExceptionOrType, value: object, trace: _Traceback) -> BaseException:
    """Build the exception from the arguments of a generator's `throw`."""
    if isinstance(kind, type):
        kind = value if isinstance(value, kind) else kind() if value is None else kind(value)
    return kind.with_traceback(trace or kind.__traceback__)


async def _with_end_marker[T](
    pages: AsyncGenerator[list[T]],
) -> AsyncGenerator[list[T] | None]:
    """Yield `pages` and then None, which tells their end from a generator that was cut short."""
    async with aclosing(pages):
        async for page in pages:
            yield page
    yield None


class _PageBuffer[T]:
    """The current page of an iteration.

    Attributes:
        current: the page and an iterator over its remaining items. They change in one assignment,
            so that a signal cannot separate them.
        is_finished: the last page was loaded, or the caller closed the iteration.
    """

    def __init__(self, pages: AsyncGenerator[list[T]]) -> None:
        self._pages = _with_end_marker(pages)
        self._is_loading = False
        self.current: tuple[list[T], Iterator[T]] = [], iter([])
        self.is_finished = False

    async def load(self) -> None:
        """Load the next page. Raises ClosedError if an earlier call did not complete."""
        if self.is_finished:
            return
        if not self._is_loading:
            self._is_loading = True
            async for page in self._pages:  # An event loop that ends closes its generators.
                if page is None:
                    await self.close()
                elif page or (isinstance(page, EntryPage) and page.position is not None):
                    self.current = page, iter(page)
                self._is_loading = False
                return
        self.raise_unless_finished()

    def raise_unless_finished(self) -> None:
        if self.is_finished:
            return
        start = "" if self.cursor is None else f" with from_={self.cursor!r}"
        raise ClosedError(f"the iteration was interrupted before its end: start a new one{start}")

    async def close(self) -> None:
        self.is_finished = True
        page, remaining = self.current
        del page[len(page) - length_hint(remaining) :]
        await self._pages.aclose()

    @property
    def cursor(self) -> str | None:
        page, remaining = self.current
        if not isinstance(page, EntryPage):
            return None
        return page.cursor_after(len(page) - length_hint(remaining))


class _WithCursor:
    _buffer: _PageBuffer[Entry]

    @property
    def place(self) -> str | None:
        """The cursor after the last entry yielded, or None until the position is known.

        Store it, and pass it as `from_`, with the same filters, to resume. The cursor also moves
        past entries that do not match the filters.
        """
        return self._buffer.cursor


# --- asyncio ------------------------------------------------------------------------------------


class AsyncItems[T](AsyncGenerator[T]):
    """Iterates over the items of pages. A cancelled wait for an item loses nothing.

    A separate task loads each page. If a cancellation ended the request too, a caller with a short
    timeout would never finish a slow request, or leave a frozen node.
    """

    def __init__(self, pages: AsyncGenerator[list[T]]) -> None:
        self._buffer = _PageBuffer(pages)
        self._loading: asyncio.Task[None] | None = None
        self._is_caller_waiting = False
        self._wait_count = 0

    async def __anext__(self) -> T:
        while (item := next(self._buffer.current[1], None)) is None:
            if self._buffer.is_finished:
                raise StopAsyncIteration
            await self._wait_for_page()
        return item

    async def _wait_for_page(self) -> None:
        task = self._loading
        loop = asyncio.get_running_loop()
        if task is None or task.get_loop() is not loop:
            # A strong reference would keep an abandoned iterator from being finalized at once.
            activity = WeakMethod(self._caller_activity)
            context = copy_context()
            context.run(caller_activity.set, lambda: (method := activity()) and method())
            task = loop.create_task(self._buffer.load(), name="replog-page", context=context)
            self._loading = task
            # asyncio would otherwise log the error of an iteration that its caller has abandoned.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        try:
            self._is_caller_waiting = True
            self._wait_count = self._wait_count + 1
            await asyncio.wait({task})
        finally:
            self._is_caller_waiting = False
        if self._loading is task:
            self._loading = None
        if not task.cancelled():
            task.result()

    def _caller_activity(self) -> object:
        if self._is_caller_waiting:
            return object()
        return self._wait_count, length_hint(self._buffer.current[1])

    async def asend(self, _: None, /) -> T:
        return await anext(self)

    async def aclose(self) -> None:
        self._buffer.is_finished = True
        if self._loading is not None and self._loading.cancel():
            await asyncio.wait({self._loading})
        await self._buffer.close()

    async def athrow(
        self, kind: _ExceptionOrType, value: object = None, trace: _Traceback = None, /
    ) -> T:
        await self.aclose()
        raise _thrown_exception(kind, value, trace)

    def __del__(self) -> None:
        if self._loading is not None:
            with suppress(RuntimeError):  # The event loop is closed.
                self._loading.get_loop().call_soon_threadsafe(self._loading.cancel)


class AsyncReading(_WithCursor, AsyncItems[Entry]):
    """The iterator that `read` and `follow` return."""


# --- threads ------------------------------------------------------------------------------------


def iterate_blocking[L](pages: AsyncGenerator[L]) -> Generator[L]:
    """Turn an asynchronous iterator of a `Client` into a blocking one."""

    async def next_page() -> L | None:
        return await anext(pages, None)

    try:
        while (page := run_blocking(next_page())) is not None:
            yield page
    finally:
        run_blocking(pages.aclose())


def _alternate_loads_and_pages[T](buffer: _PageBuffer[T]) -> Iterator[Iterator[T]]:
    """Yield the iterators from which `chain` takes the items, without a Python call for each.

    Each load runs inside an empty iterator, where an exception ends neither this generator nor the
    chain.
    """
    try:
        while not buffer.is_finished:
            yield iter(lambda: run_blocking(buffer.load()), None)
            yield buffer.current[1]
    except GeneratorExit:  # The caller has abandoned the iteration.
        run_blocking(buffer.close())
        raise


class BlockingItems[T](chain[T], Generator[T]):
    """Iterates over the items of a `Client`'s pages."""

    _buffer: _PageBuffer[T]

    def __new__(cls, pages: AsyncGenerator[list[T]]) -> Self:
        buffer = _PageBuffer(pages)
        items = chain.from_iterable(_alternate_loads_and_pages(buffer))
        # `items` ends early if a signal handler raises between two pages.
        iterator = super().__new__(cls, items, iter(buffer.raise_unless_finished, None))
        iterator._buffer = buffer
        return iterator

    def send(self, _: None, /) -> T:
        return next(self)

    def throw(self, kind: _ExceptionOrType, value: object = None, trace: _Traceback = None, /) -> T:
        run_blocking(self._buffer.close())
        raise _thrown_exception(kind, value, trace)


class Reading(_WithCursor, BlockingItems[Entry]):
    """The iterator that `read` and `follow` return."""
