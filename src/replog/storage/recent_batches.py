"""Read batches for replication, from a cache of the most recent ones if possible."""

from __future__ import annotations

from collections import deque

import msgspec

from replog.core.types import EntryId, Head
from replog.storage.reading import lookup
from replog.storage.segment_set import SegmentSet

RECENT_BYTES_MAX = 4 * 1024 * 1024


class _CachedBatches(msgspec.Struct, frozen=True):
    head: Head
    payload: bytes
    seals_segment: bool


class RecentBatches:
    """An in-memory copy of the last `RECENT_BYTES_MAX` bytes of the log, for replication."""

    def __init__(self, segment_set: SegmentSet) -> None:
        self._segment_set = segment_set
        self._by_previous_hash: dict[bytes, _CachedBatches] = {}
        self._oldest_first: deque[bytes] = deque()
        self._size = 0

    def add(self, after: Head, head: Head, payload: bytes, *, seals_segment: bool) -> None:
        """Cache the batches written between `after` and `head`, evicting the oldest if needed."""
        if len(payload) > RECENT_BYTES_MAX:
            self.clear()
            return
        self._by_previous_hash[after.hash] = _CachedBatches(head, payload, seals_segment)
        self._oldest_first.append(after.hash)
        self._size += len(payload)
        while self._size > RECENT_BYTES_MAX:
            oldest = self._by_previous_hash.pop(self._oldest_first.popleft())
            self._size -= len(oldest.payload)

    def clear(self) -> None:
        self._by_previous_hash = {}
        self._oldest_first = deque()
        self._size = 0

    def read(self, after: Head, *, through: EntryId, size_max: int) -> tuple[Head, bytes] | None:
        """Return verified batches that follow `after`; see `lookup.read_batches`.

        Raises:
            DamagedLogError: verification failed. The range is added to the log's damage.
        """
        cached = self.read_cached(after, through=through, size_max=size_max)
        if cached is not None:
            return cached
        return lookup.read_batches(self._segment_set, after, through=through, size_max=size_max)

    def read_cached(
        self, after: Head, *, through: EntryId, size_max: int
    ) -> tuple[Head, bytes] | None:
        """Like `read`, but only from memory, so the event loop may call it. None is a miss."""
        if not after.last_id and self._segment_set.first_id > 1:
            return None  # `GENESIS` now means the log start, and no longer the cached first batch.
        batches = self._by_previous_hash
        batch = batches.get(after.hash)
        payloads: list[bytes] = []
        head = after
        size = 0
        while batch is not None and batch.head.last_id <= through:
            size += len(batch.payload)
            if payloads and size > size_max:
                break
            payloads.append(batch.payload)
            head = batch.head
            if batch.seals_segment:
                break
            batch = batches.get(head.hash)
        return (head, b"".join(payloads)) if payloads else None
