"""What a node serves to readers: how far they may see, and the entries, in bounded memory.

SHELL.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Final, TypeVar

from replog.core.errors import ReplogError
from replog.core.types import NO_ENTRY, EntryId
from replog.storage.log import Log
from replog.storage.lookup import CommittedSegment
from replog.storage.reader import CHUNK_BYTES, Page

SMALL_PAGE_ENTRIES: Final = 1000
SLOW_READ_S: Final = 0.005
SLOW_READS: Final = 2
SLOW_FOR_S: Final = 1.0

_Found = TypeVar("_Found")


class ReadInterruptedError(ReplogError):
    """The node stops: a read in the middle is broken off, never ended early as if whole."""


class CommitWatcher:
    """How far readers may see, and who is told when that moves.

    Attributes:
        shown_id: readers of this node see everything up to here. It goes back only where
            damage hides what was shown, until that is repaired (R13).
    """

    def __init__(self) -> None:
        self.shown_id = NO_ENTRY
        self._listeners: set[Callable[[], None]] = set()

    def show(self, committed_id: EntryId) -> None:
        """Readers may see everything up to `committed_id` from now on."""
        self.shown_id = committed_id
        for listener in self._listeners:
            listener()

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each move of `shown_id`; an append waits for it meanwhile."""
        self._listeners.add(listener)

    def unsubscribe(self, listener: Callable[[], None]) -> None:
        """Call `listener` no more."""
        self._listeners.discard(listener)


class EntrySource:
    """The entries of a log, and what is known of them; small pages are read on the event loop.

    That is done while the disk answers at once: from the page cache a page takes 0.05 ms, and
    a thread hop would double it. What it took tells whether it was there: after two slow ones in
    a row the threads take over for a while, so that a disk that has to be asked stops the loop
    twice a second at the most.
    """

    def __init__(self, log: Log, threads: Executor, *, stopping: asyncio.Event) -> None:
        self._disk_log = log
        self._threads = threads
        self._stopping = stopping
        self._slow_reads = 0
        self._slow_until = 0.0

    def page_at_hand(self, first: EntryId, last: EntryId) -> Page | None:
        """Return the entries `first` to `last` and the hash behind them; None: read them."""
        started = time.monotonic()
        if last - first >= SMALL_PAGE_ENTRIES or started < self._slow_until:
            return None
        page = self._disk_log.reader(first, last).page_at_hand()
        self._note_read(started, time.monotonic())
        return page

    def _note_read(self, started: float, ended: float) -> None:
        """One slow read alone may be a busy processor's doing, not the disk's."""
        self._slow_reads = self._slow_reads + 1 if ended - started > SLOW_READ_S else 0
        if self._slow_reads >= SLOW_READS:
            self._slow_reads = 0
            self._slow_until = ended + SLOW_FOR_S

    async def read(self, first: EntryId, last: EntryId) -> AsyncGenerator[bytes, None]:
        """Yield the lines of the entries from `first` to `last`, some at a time, in order.

        Raises:
            DamagedLogError: bytes in the range do not verify (R13); what was yielded is good.
            ReadInterruptedError: the node stops before the range is through.
        """
        reader = self._disk_log.reader(first, last)
        reading: Future[bytes | None] | None = None
        try:
            while not self._stopping.is_set():
                reading = self._threads.submit(reader.next_chunk)
                chunk = await asyncio.wrap_future(reading)
                reading = None
                if chunk is None:
                    return
                handed_on = [chunk]
                del chunk  # nothing of it is held here, however long its client takes
                yield handed_on.pop()
            raise ReadInterruptedError("the node is stopping; try again when it is back")
        finally:
            if reading is None:
                reader.close()
            else:
                # A client that hangs up ends this while a thread may still read: the descriptors
                # must not be closed, and their numbers given to other files, under it.
                reading.cancel()
                reading.add_done_callback(lambda _: reader.close())

    async def hash_at(self, id: EntryId) -> bytes:
        """Return the hash at the end of the batch of `id`. Raises: DamagedLogError."""
        return await self._looked_up(partial(self._hash_at, id))

    def _hash_at(self, id: EntryId) -> bytes:
        """Read it where one small read gives it: else the whole batch is hashed anew."""
        page = self._disk_log.reader(id, id).page_at_hand()
        if page is not None:
            return page.hash
        below, above = self._disk_log.around(EntryId(id - 1))
        return (below if above is None else above).hash

    async def first_since(self, time_ms: int) -> EntryId:
        """Return the first id whose batch was made then or later. Raises: DamagedLogError."""
        return await self._looked_up(partial(self._disk_log.first_since, time_ms))

    async def segments(self, committed_id: EntryId) -> tuple[CommittedSegment, ...]:
        """Return the log's files up to there. Raises: DamagedLogError."""
        return await self._looked_up(partial(self._disk_log.committed_segments, committed_id))

    async def segment(
        self, first_id: EntryId, start: int, stop: int
    ) -> AsyncGenerator[bytes, None]:
        """Yield the committed bytes `[start, stop)` of one file in order. Raises: as `read`."""
        while start < stop:
            if self._stopping.is_set():
                raise ReadInterruptedError("the node is stopping; try again when it is back")
            end = min(start + CHUNK_BYTES, stop)
            yield await self._looked_up(partial(self._disk_log.read_segment, first_id, start, end))
            start = end

    async def _looked_up(self, look: Callable[[], _Found]) -> _Found:
        return await asyncio.get_running_loop().run_in_executor(self._threads, look)
