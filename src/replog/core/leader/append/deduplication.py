"""Deduplication of appends by idempotency key, over a window of the most recent entries.

The window holds only hashes. Every hit is confirmed in the log, so a collision costs one read.

See "Idempotent and conditional appends" in docs/internals/protocol.md.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import compress

from replog.core.events import RequestId
from replog.core.leader.append.request import Append
from replog.core.topics import ALL_TOPICS, KeyScope
from replog.core.types import NO_ENTRY, EntryId

KEY_WINDOW_ENTRIES = 100_000
"""How many recent entries have their keys remembered: about 25 MB if each has a key."""


type _StoredIds = EntryId | tuple[EntryId, ...]
"""Most keys have one id, for which a tuple would add a quarter to the window's memory."""


def _as_tuple(ids: _StoredIds) -> tuple[EntryId, ...]:
    return ids if isinstance(ids, tuple) else (ids,)


@dataclass(slots=True)
class KeyWindow:
    """The hashes of the idempotency keys of the most recent entries.

    Attributes:
        size_entries: the size of the window.
        is_loaded: the keys have been read from the log. Until then, appends with keys wait.
        is_loading: a `LoadKeys` effect is outstanding.
        generation: increases at each reset, so that stale lookup results are recognised.
    """

    size_entries: int = KEY_WINDOW_ENTRIES
    is_loaded: bool = False
    is_loading: bool = False
    generation: int = 0
    _ids_by_hash: OrderedDict[int, _StoredIds] = field(default_factory=OrderedDict)
    _topics_by_id: dict[EntryId, str] = field(default_factory=dict)
    """The topics of the entries that a lookup has found outside its key scope."""
    _in_flight: dict[str, dict[RequestId, Append]] = field(default_factory=dict)
    """Safety: a key is in flight for one append at a time, whatever the scopes. A trailer that has
    a key twice would describe two customers' appends as a single one."""
    _awaited_keys: dict[RequestId, str] = field(default_factory=dict)

    # --- stored keys --------------------------------------------------------------------

    def first_id(self, last_id: EntryId) -> EntryId:
        """Return the first id inside the window, for a log that ends at `last_id`."""
        return EntryId(max(1, last_id - self.size_entries + 1))

    def load(self, keys: Iterable[tuple[EntryId, str]]) -> None:
        """Fill the window with the keys read from the log, in order of ids."""
        self._ids_by_hash.clear()
        self.is_loading = False
        self.is_loaded = True
        for entry_id, key in keys:
            self._add(entry_id, key, first_id=NO_ENTRY)

    def reset(self) -> None:
        """Forget all keys, because batches fetched from another node have changed the log."""
        self._ids_by_hash.clear()
        self._topics_by_id.clear()
        self.is_loaded = self.is_loading = False
        self.generation += 1

    def record_batch(self, keys: Iterable[tuple[EntryId, str]], *, last_id: EntryId) -> None:
        """Add the keys of a durable batch, and evict those that have left the window."""
        first_id = self.first_id(last_id)
        for entry_id, key in keys:
            self._add(entry_id, key, first_id=first_id)
        # An `OrderedDict` finds its oldest item in O(1). A plain dict would scan the slots of
        # all items deleted before it.
        while self._ids_by_hash:
            oldest = next(iter(self._ids_by_hash))
            if _as_tuple(self._ids_by_hash[oldest])[-1] >= first_id:
                return
            del self._ids_by_hash[oldest]

    def _add(self, entry_id: EntryId, key: str, *, first_id: EntryId) -> None:
        # Remove and reinsert, to keep the hashes ordered by their last id.
        key_hash = hash(key)
        earlier_ids = self._ids_by_hash.pop(key_hash, None)
        if earlier_ids is None:
            self._ids_by_hash[key_hash] = entry_id
        else:
            self._ids_by_hash[key_hash] = (
                *(known_id for known_id in _as_tuple(earlier_ids) if known_id >= first_id),
                entry_id,
            )

    def record_topics(self, topics: Iterable[tuple[EntryId, str]], *, last_id: EntryId) -> None:
        """Remember entries' topics, so that a key that N customers use does not cost N reads."""
        self._topics_by_id.update(topics)
        if len(self._topics_by_id) > self.size_entries * 5 // 4:  # The slack makes this rare.
            first_id = self.first_id(last_id)
            known = self._topics_by_id.items()
            self._topics_by_id = {
                entry_id: topic for entry_id, topic in known if entry_id >= first_id
            }

    def candidate_ids(
        self, keys: tuple[str | None, ...], *, last_id: EntryId, scope: KeyScope = ALL_TOPICS
    ) -> tuple[tuple[EntryId, ...], ...] | None:
        """For each key, return the ids of the recent entries whose key has the same hash.

        Entries that are known to be outside `scope` are left out. Returns None if none remains.
        """
        if self._ids_by_hash.keys().isdisjoint(map(hash, _present(keys))):
            return None
        stored_ids = [() if key is None else self._ids_by_hash.get(hash(key), ()) for key in keys]
        first_id = self.first_id(last_id)
        topics = self._topics_by_id

        def may_count(entry_id: EntryId) -> bool:
            return entry_id >= first_id and (
                entry_id not in topics or topics[entry_id].startswith(scope)
            )

        in_window = tuple(tuple(filter(may_count, _as_tuple(ids))) for ids in stored_ids)
        return in_window if any(in_window) else None

    # --- keys in flight -----------------------------------------------------------------

    @property
    def has_waiters(self) -> bool:
        """Whether any append waits for another one with the same key."""
        return bool(self._awaited_keys)

    def try_acquire_new_key(self, keys: tuple[str | None, ...]) -> bool:
        """Fast path: if `keys` is one unseen key, mark it as in flight and return True.

        If it returns False, nothing has changed, and the caller uses `find_key_in_flight` and
        `candidate_ids`.
        """
        key = keys[0] if len(keys) == 1 else None
        if key is None or key in self._in_flight or hash(key) in self._ids_by_hash:
            return False
        self._in_flight[key] = {}
        return True

    def find_key_in_flight(self, keys: Iterable[str | None]) -> str | None:
        """Return one of `keys` that is already in flight, or None."""
        for key in _present(keys):
            if key in self._in_flight:
                return key
        return None

    def acquire_keys(self, keys: Iterable[str | None]) -> None:
        """Mark `keys` as in flight while their append is looked up or stored."""
        for key in _present(keys):
            self._in_flight.setdefault(key, {})

    def add_waiter(self, key: str, append: Append) -> None:
        """Make `append` wait for the outcome of the append in flight with `key`."""
        self._in_flight[key][append.event.request] = append
        self._awaited_keys[append.event.request] = key

    def waiters(self) -> Iterator[Append]:
        """Yield the appends that wait for an earlier append with the same idempotency key."""
        for request, key in self._awaited_keys.items():
            yield self._in_flight[key][request]

    def release_keys(self, keys: Iterable[str | None]) -> list[Append]:
        """Release `keys`, and return the appends that waited for them, in order of arrival.

        All waiters are removed before any is retried, because the first may take the key again.
        """
        waiters: list[Append] = []
        for key in _present(keys):
            if waiting := self._in_flight.pop(key, None):
                waiters += waiting.values()
        for append in waiters:
            del self._awaited_keys[append.event.request]
        return waiters

    def abandon(self, request: RequestId) -> None:
        """Forget a waiting append whose client disconnected."""
        key = self._awaited_keys.pop(request, None)
        if key is not None:
            del self._in_flight[key][request]


_present: Callable[[Iterable[str | None]], Iterator[str]] = partial(filter, None)
"""Skips the entries without a key at C speed. A key is never empty, and a batch with one key has
it only at its first and last entry."""


def pair_keys_with_ids(
    first_id: EntryId, keys: tuple[str | None, ...]
) -> tuple[tuple[EntryId, str], ...]:
    """Return the id and key of each entry that has a key, numbering from `first_id`."""
    if len(keys) == 1 and keys[0] is not None:  # the common case: one message with one key
        return ((first_id, keys[0]),)
    ids = compress(range(first_id, first_id + len(keys)), keys)
    return tuple(zip(map(EntryId, ids), _present(keys), strict=True))


def lowest_stored_id(stored_ids: tuple[EntryId, ...]) -> EntryId:
    """Return the lowest id at which one of an append's keys is stored, or 0."""
    return min((entry_id for entry_id in stored_ids if entry_id), default=NO_ENTRY)
