"""Which entries have which topic: an index of the batch trailers.

DISK. For any thread. The index is derived. `topics.db` has what committed segments say, as one row
for each topic and piece of the log; what is newer is in memory. Where the file is missing, broken
or another log's, it is made anew. An entry is shown under a topic only if its trailer says so.

A topic filter is the name of a topic, or a prefix followed by `*`. No name contains a `*`.

SQLite writes that file by itself, past `files`: nothing that was acknowledged rests on it.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from array import array
from binascii import unhexlify
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import chain, islice
from posixpath import join
from threading import Lock
from time import sleep
from typing import Annotated, Final, NamedTuple, TypeVar, cast

import msgspec
from msgspec import Meta

from replog.core.errors import StorageError, TrimmedError
from replog.core.topics import Topics
from replog.core.types import GENESIS, NO_ENTRY, EntryId, Epoch, Head, LogId
from replog.storage.batches import (
    BatchBoundary,
    trailer_after,
)
from replog.storage.cache import SizedCache
from replog.storage.files import PosixFilesystem
from replog.storage.format import (
    HEADER_BEGINNING,
    TOPICS_BEGINNING,
    Trailer,
    parse_header,
)
from replog.storage.lookup import OpenSegment, again, batches_at, contains, parsing
from replog.storage.segment_set import SegmentSet
from replog.storage.segments import SPACING_BYTES, Segment

NAME: Final = "topics.db"

STEP_BYTES: Final = 4 * 1024 * 1024
"""Of the log, read for the index in one go: 10 ms."""

TAKEN_AT_ONCE: Final = 1000
"""Topics, in a millisecond; then other threads may have the interpreter. To offer it more often
costs processor time."""

PIECE_TOPICS_MAX: Final = 100_000
"""In memory before they are written: 25 MB, and up to 15 for all entries of a segment."""

LISTED_FROM_MEMORY_MAX: Final = 1000

EVERY_ENTRY: Final = "*"
"""The topic filter that matches all entries, including those without a topic."""

ID_CACHE_BYTES_MAX: Final = 16 * 1024 * 1024
MERGED_IDS_MIN: Final = 256
"""The ids of a prefix are merged again for each read if there are fewer of them than this."""
MERGED_PREFIXES_MAX: Final = 16

_SCHEMA: Final = """
PRAGMA journal_mode = WAL;
CREATE TABLE place (log_id TEXT, first_id INTEGER, last_id INTEGER, hash BLOB);
CREATE TABLE topics (name TEXT PRIMARY KEY, count INTEGER, last_id INTEGER, piece INTEGER)
    WITHOUT ROWID;
CREATE TABLE pieces (first INTEGER, topic TEXT, before INTEGER, entries BLOB,
    PRIMARY KEY (first, topic)) WITHOUT ROWID;
"""
"""`place` says which part of the log is in here. A piece has the entries of one segment, or of a
part of it, which begins with `first`; `before` is the piece with the topic's entries before those.
So the table grows at its end, however many topics there are."""

_BROKEN: Final = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR}

_Found = TypeVar("_Found")


SQLITE_MIN: Final = (3, 24, 0)
"""The first one with `ON CONFLICT … DO UPDATE`."""


class TopicsNotReadyError(StorageError):
    """The index does not say what is asked for: not yet, or not any more."""


class BehindError(TopicsNotReadyError):
    """It was made anew since it was brought up to date: do that again."""


class Topic(msgspec.Struct, frozen=True, gc=False):
    """A topic, made by its first entry."""

    topic: Annotated[str, Meta(description="Its name.")]
    count: Annotated[int, Meta(description="How many entries it has.")]
    last_id: Annotated[EntryId, Meta(description="The last one.")]


def prefix_of(topic_filter: str) -> str | None:
    """Return the prefix of a filter such as `order-*`, or None if the filter names one topic."""
    return topic_filter[:-1] if topic_filter.endswith("*") else None


# --- batches with topics ----------------------------------------------------------------------


def batches_from(
    opened: OpenSegment, start: BatchBoundary, size: int
) -> tuple[bytes, BatchBoundary]:
    """Return verified batches behind `start`, about `size` bytes, and where they end."""
    end = opened.end_of_batches(start, size)
    return opened.read(start.offset, end.offset), end


def _with_topics(payload: bytes) -> Iterator[tuple[Trailer, Topics]]:
    """Yield the trailers of verified batches that have topics, and these."""
    at = payload.find(TOPICS_BEGINNING)
    while at != -1:
        start = payload.rfind(b"\n", 0, at) + 1
        _, trailer, stop = trailer_after(payload, start, start)
        if topics := trailer.topics:
            yield trailer, topics
        at = payload.find(TOPICS_BEGINNING, stop)


def first_with_topic(contents: SegmentSet) -> EntryId:
    """Return the first entry with a topic, as the last segment tells; 0 where it tells of none.

    Raises: DamagedLogError.
    """

    def look(segment: Segment) -> EntryId:
        with OpenSegment(contents, segment) as opened:
            place = segment.start
            while place.offset < segment.stop.offset:
                payload, end = batches_from(opened, place, STEP_BYTES)
                if payload.startswith(HEADER_BEGINNING):
                    header = parse_header(payload[: payload.find(b"\n") + 1])
                    if header.topics_from:
                        return header.topics_from
                for _, topics in _with_topics(payload):
                    return min(ids[0] for ids in topics.values())
                place = end
        return NO_ENTRY

    return again(lambda: look(contents.segments[-1]) if contents.segments else NO_ENTRY)


# --- the index --------------------------------------------------------------------------------


class _MemoryPiece:
    """The newest piece of the index, which is not in the file yet."""

    def __init__(self) -> None:
        self.by_name: dict[str, list[EntryId]] = {}
        self._sorted_names: list[str] = []
        """The oldest keys of `by_name`. The others are added when a prefix is looked up."""
        self._by_prefix: dict[str, list[EntryId]] = {}
        """Kept up to date for the prefixes with many entries, least recently used first."""

    def add(self, topics: Topics) -> None:
        """Add the entries of the next batch."""
        by_name = self.by_name
        for name, ids in topics.items():
            known = by_name.get(name)
            if known is None:
                by_name[name] = [*ids]
            else:
                known += ids
        if self._by_prefix:
            prefixes = tuple(self._by_prefix)
            names = [name for name in topics if name.startswith(prefixes)]
            for prefix in prefixes if names else ():
                matching = (topics[name] for name in names if name.startswith(prefix))
                self._by_prefix[prefix] += sorted(chain.from_iterable(matching))

    def ids(self, topic_filter: str) -> Sequence[EntryId]:
        """Return the matching ids in ascending order."""
        prefix = prefix_of(topic_filter)
        if prefix is None:
            return self.by_name.get(topic_filter, ())
        ids = self._by_prefix.pop(prefix, None)
        if ids is None:
            ids = sorted(chain.from_iterable(map(self.by_name.__getitem__, self._names(prefix))))
        if len(ids) >= MERGED_IDS_MIN:
            self._by_prefix[prefix] = ids
            if len(self._by_prefix) > MERGED_PREFIXES_MAX:
                del self._by_prefix[next(iter(self._by_prefix))]
        return ids

    def _names(self, prefix: str) -> list[str]:
        names = self._sorted_names
        added = [*islice(reversed(self.by_name), len(self.by_name) - len(names))]
        if len(added) > 100:  # From about here on, one sort is cheaper than many insertions.
            names += added
            names.sort()
        else:
            for name in added:
                insort(names, name)
        start = bisect_left(names, prefix)
        stop = bisect_right(names, prefix, start, key=lambda name: name[: len(prefix)])
        return names[start:stop]


class TopicIndex:
    """The topics of one log.

    Attributes:
        is_wanted: it is to be kept up to date: the log has topics, or somebody has asked.
    """

    def __init__(self, contents: SegmentSet) -> None:
        self._contents = contents
        self._path = join(contents.disk.directory, NAME)
        self._lock = Lock()
        self._database: sqlite3.Connection | None = None
        self._looked_at = NO_ENTRY
        """The first entry of the segment that was looked at last."""
        self._log_from = self._first_id = self._next_id = NO_ENTRY
        """The first entry that the log had, from where on all topics are known, and up to where."""
        self._known = GENESIS
        """A batch end up to which they are known: `_next_id` may be further, between two others."""
        self._newer = _MemoryPiece()
        self._piece = NO_ENTRY
        """What is not in the file yet, and the first entry that it may have."""
        self._cache = SizedCache[tuple[str, EntryId | None], Sequence[EntryId]](
            ID_CACHE_BYTES_MAX, lambda ids: sys.getsizeof(ids) + _CACHE_KEY_BYTES
        )
        """The ids of a filter in one piece, and under None its pieces. A write clears it."""
        self._is_closed = self._is_cut = False
        self.is_wanted = os.path.exists(self._path)

    def look(self) -> bool:
        """Return `is_wanted`; the beginning of a new segment may tell that there are topics."""
        segments = self._contents.segments
        if not self.is_wanted and segments and segments[-1].first_id != self._looked_at:
            self._looked_at = segments[-1].first_id
            self.is_wanted = first_with_topic(self._contents) > NO_ENTRY
        return self.is_wanted

    def advance(self, last_id: EntryId) -> bool:
        """Take in some of what is committed up to `last_id`; return whether that was all.

        Raises: StorageError.
        """
        self.is_wanted = True
        return self._locked(lambda database: self._advance(database, last_id))

    def of_batches(self, first: EntryId, last: EntryId) -> tuple[list[Topics], EntryId]:
        """Return the topics of some batches from entry `first` on, and the last id covered.

        This reads the trailers, so it works while the index is being built.

        Raises: DamagedLogError.
        """
        payload, end = batches_at(self._contents, first, SPACING_BYTES)
        with parsing(self._contents, first):
            found = [topics for _, topics in _with_topics(payload)]
        return found, min(last, end.head.last_id)

    def last_of(self, name: str, last_id: EntryId) -> EntryId:
        """Return the last entry of a topic up to `last_id`, which need not be committed; 0 is none.

        It may be a later one that is committed. Raises: as `advance`.
        """

        def look(database: sqlite3.Connection) -> tuple[EntryId, EntryId]:
            return self._topic(database, name).last_id, self._next_id

        found, next_id = self._locked(look)
        while next_id <= last_id:
            payload, end = batches_at(self._contents, next_id, STEP_BYTES)
            with parsing(self._contents, next_id):
                for trailer, topics in _with_topics(payload):
                    if next_id <= trailer.last_id <= last_id and name in topics:
                        found = topics[name][-1]
            next_id = EntryId(end.head.last_id + 1)
        return found

    def ids(self, topic: str, first: EntryId, last: EntryId, *, count: int) -> list[EntryId]:
        """Return the first `count` ids from `first` to `last` that match the filter `topic`.

        Raises: BehindError; as `advance`.
        """

        def look(database: sqlite3.Connection) -> list[EntryId]:
            found: list[EntryId] = []
            for piece in self._pieces_between(database, topic, first, last):
                ids = self._ids_in(database, topic, piece)
                start = bisect_left(ids, first)
                found += ids[start : min(bisect_right(ids, last), start + count - len(found))]
                if len(found) == count:
                    break
            return found

        return self._locked(look, last)

    def first_of_last(self, topic: str, count: int, last: EntryId) -> EntryId:
        """Return the first of the last `count` matching ids up to `last`, or 0 if none matches.

        Raises: as `ids`.
        """
        assert count > 0, count

        def look(database: sqlite3.Connection) -> EntryId:
            first, left = NO_ENTRY, count
            for piece in reversed(self._pieces_between(database, topic, NO_ENTRY, last)):
                ids = self._ids_in(database, topic, piece)
                stop = bisect_right(ids, last)
                if stop >= left:
                    return ids[stop - left]
                first, left = (ids[0] if stop else first), left - stop
            return first

        return self._locked(look, last)

    def names(self, prefix: str, last: EntryId, *, after: str, count: int) -> list[Topic]:
        """Return the first topics behind `after` that begin with `prefix`, as their UTF-8 sorts.

        All entries up to `last` count. Raises: as `ids`.
        """

        def look(database: sqlite3.Connection) -> list[Topic]:
            asked = "SELECT name FROM topics WHERE name > ? AND name >= ? ORDER BY name LIMIT ?"
            found = {name for (name,) in database.execute(asked, (after, prefix, count))}
            found.update(self._newer.by_name)
            names = sorted(name for name in found if name > after and name.startswith(prefix))
            return [self._topic(database, name) for name in names[:count]]

        return self._locked(look, last)

    def busiest(self, prefix: str, last: EntryId, *, count: int) -> list[Topic]:
        """Return the topics that begin with `prefix` and have the most entries, these first.

        All entries up to `last` count. Raises: as `ids`.
        """

        def look(database: sqlite3.Connection) -> list[Topic]:
            if len(self._newer.by_name) > LISTED_FROM_MEMORY_MAX:
                self._write(database)
            asked = (
                "SELECT name FROM topics WHERE substr(name, 1, ?) = ? "
                "ORDER BY count DESC, name LIMIT ?"
            )
            given = len(prefix), prefix, count + len(self._newer.by_name)
            found = {name for (name,) in database.execute(asked, given)}
            found.update(name for name in self._newer.by_name if name.startswith(prefix))
            topics = [self._topic(database, name) for name in found]
            return sorted(topics, key=lambda one: (-one.count, one.topic))[:count]

        return self._locked(look, last)

    def cut(self) -> None:
        """The log was cut back; who asks next looks whether the file is still this log's."""
        self._is_cut = True  # without the lock: the log waits for no reader

    def close(self) -> None:
        """Give the file back; nothing is told any more."""
        with self._lock:
            self._is_closed = True
            self._close()

    def discard(self) -> None:
        """Make the index anew: it says what the log does not."""
        with self._lock:
            self._remove()

    # --- lookups by topic filter ----------------------------------------------------------

    def _pieces_between(
        self, database: sqlite3.Connection, topic: str, first: EntryId, last: EntryId
    ) -> list[EntryId]:
        """Return the pieces that can have matching ids from `first` to `last`, oldest first."""
        if first >= self._piece:
            return [self._piece]
        stored = self._cache.get((topic, None))
        if stored is None:
            stored = _id_array(_stored_pieces(database, topic))[::-1]
            self._cache.put((topic, None), stored)
        pieces = [*stored[max(0, bisect_right(stored, first) - 1) : bisect_right(stored, last)]]
        return [*pieces, self._piece] if last >= self._piece else pieces

    def _ids_in(
        self, database: sqlite3.Connection, topic: str, piece: EntryId
    ) -> Sequence[EntryId]:
        if piece == self._piece:
            return self._newer.ids(topic)
        ids = self._cache.get((topic, piece))
        if ids is None:
            ids = _stored_ids(database, topic, piece)
            self._cache.put((topic, piece), ids)
        return ids

    # --- the file -------------------------------------------------------------------------

    def _locked(
        self, look: Callable[[sqlite3.Connection], _Found], last_id: EntryId = NO_ENTRY
    ) -> _Found:
        """Return what `look` finds, where everything up to `last_id` is known."""
        with self._lock:
            if self._is_closed:
                raise TopicsNotReadyError("the log is closed")
            try:
                has_older = self._contents.first_id < self._log_from  # they came back
                if self._database is None or has_older or self._is_cut:
                    self._is_cut = False
                    self._close()
                    self._database = self._open()
                if self._next_id <= last_id:
                    raise BehindError(f"the index of topics ends before entry {self._next_id}")
                return look(self._database)
            except sqlite3.Error as error:
                # Without a code it is Python that could not take what the file gave.
                code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
                if code & 0xFF in _BROKEN:
                    self._remove()
                self._close()
                text = f"the index of topics in {self._path} cannot be used: {error}"
                raise TopicsNotReadyError(text) from error

    def _open(self) -> sqlite3.Connection:
        """Go on with the file if it is this log's, else begin anew."""
        contents = self._contents
        log_from, last = contents.first_id, contents.segments[-1:]
        since = first_with_topic(contents) or (last[0].first_id if last else log_from)
        first_id = max(since, log_from)
        with ExitStack() as stack:
            database = _connect(self._path, stack)
            place = _place(database)
            is_known = (
                place is not None
                and place.log_id == contents.log_id
                and place.first_id <= first_id
                and contains(contents, place.end)
            )
            if place is None or not is_known:
                stack.close()
                self._remove()
                database = _connect(self._path, stack)
                database.executescript(_SCHEMA)
                end = Head(Epoch(0), EntryId(first_id - 1), GENESIS.hash)
                place = _Place(contents.log_id, first_id, end)
            stack.pop_all()
        self._first_id, known = place.first_id, place.end
        self._log_from, self._known = NO_ENTRY, known
        self._piece = self._next_id = EntryId(known.last_id + 1)
        return database

    def _advance(self, database: sqlite3.Connection, last_id: EntryId) -> bool:
        contents = self._contents
        if contents.first_id > self._log_from:
            self._log_from = contents.first_id
            self._forget_before(database, contents.beginning)
        self._maybe_write(database)
        if self._next_id > last_id:
            return True
        try:
            payload, end = batches_at(contents, self._next_id, STEP_BYTES)
        except TrimmedError:
            return False  # just now: the next call goes on behind that
        with parsing(contents, self._next_id):
            self._take(database, payload, last_id)
        if end.head.last_id <= last_id:
            self._known = end.head
        self._next_id = EntryId(min(end.head.last_id, last_id) + 1)
        return self._next_id > last_id

    def _take(self, database: sqlite3.Connection, payload: bytes, last_id: EntryId) -> None:
        """Take in the topics of some batches of one segment, up to `last_id`."""
        taken = 0
        for trailer, topics in _with_topics(payload):
            if trailer.last_id > last_id:
                break
            if trailer.last_id < self._next_id:
                continue
            self._newer.add(topics)
            taken += len(topics)
            if taken >= TAKEN_AT_ONCE:
                taken = 0
                sleep(0)  # else the event loop, and with it appends, wait up to 5 ms for a thread
            self._known = Head(trailer.epoch, trailer.last_id, unhexlify(trailer.hash))
            if len(self._newer.by_name) >= PIECE_TOPICS_MAX:
                self._write(database)

    def _maybe_write(self, database: sqlite3.Connection) -> None:
        """Write what is newer where it ends with a segment: no piece has entries of two."""
        last_id = EntryId(self._next_id - 1)
        segment = self._contents.holding(last_id) if self._piece <= last_id else None
        if segment is not None and segment.is_sealed and segment.stop.head.last_id == last_id:
            if self._known.last_id < last_id:
                self._known = segment.stop.head
            self._write(database)

    def _write(self, database: sqlite3.Connection) -> None:
        """Write what is newer as one piece."""
        first, known = self._piece, self._known
        newer = [(name, self._newer.by_name[name]) for name in sorted(self._newer.by_name)]
        with database:
            for start in range(0, len(newer), _ROWS):
                _write_rows(database, first, newer[start : start + _ROWS])
            place = self._contents.log_id, self._first_id, known.last_id, known.hash
            database.execute("DELETE FROM place")
            database.execute("INSERT INTO place VALUES (?, ?, ?, ?)", place)
        self._newer, self._piece = _MemoryPiece(), EntryId(known.last_id + 1)
        self._cache.clear()

    def _forget_before(self, database: sqlite3.Connection, beginning: Head) -> None:
        """The log begins with a segment, and so does a piece."""
        first_id = EntryId(beginning.last_id + 1)
        with database:
            database.execute(
                "UPDATE topics SET count = count - gone.size / ? FROM (SELECT topic, "
                "sum(length(entries)) AS size FROM pieces WHERE first < ? GROUP BY topic) AS gone "
                "WHERE name = gone.topic",
                (_ID_BYTES, first_id),
            )
            database.execute("DELETE FROM pieces WHERE first < ?", (first_id,))
            database.execute("DELETE FROM topics WHERE count = 0")
            # Older segments may come back: then all is to be read anew.
            database.execute("UPDATE place SET first_id = max(first_id, ?)", (first_id,))
        self._first_id = max(self._first_id, first_id)
        self._cache.clear()
        if first_id > self._piece:  # what is newer is gone too, or this copy was away for long
            self._newer, self._known = _MemoryPiece(), beginning
            self._piece = self._next_id = first_id

    def _topic(self, database: sqlite3.Connection, name: str) -> Topic:
        newer = self._newer.by_name.get(name, [])
        asked = "SELECT count, last_id FROM topics WHERE name = ?"
        count, last_id = database.execute(asked, (name,)).fetchone() or (0, NO_ENTRY)
        return Topic(name, count + len(newer), newer[-1] if newer else EntryId(last_id))

    def _close(self) -> None:
        self._newer = _MemoryPiece()
        self._cache.clear()
        if self._database is not None:
            self._database.close()
            self._database = None

    def _remove(self) -> None:
        self._close()
        for ending in ("", "-wal", "-shm"):
            with suppress(FileNotFoundError):
                os.remove(self._path + ending)


_IDS: Final = "q"
_ID_BYTES: Final = array(_IDS).itemsize
"""How the ids of a piece stand in the file: others would be smaller, and take longer to make."""

_CACHE_KEY_BYTES: Final = 500

_ROWS: Final = 300
"""Written by one statement."""


def _connect(path: str, stack: ExitStack) -> sqlite3.Connection:
    with suppress(OSError):  # SQLite would create it world-readable, and reports its own errors
        PosixFilesystem().open(path, writable=True, create=True).close()
    database = sqlite3.connect(path, check_same_thread=False)
    stack.callback(database.close)
    database.execute("PRAGMA synchronous = NORMAL")
    database.execute("PRAGMA cache_size = -8192")  # KiB
    database.execute("PRAGMA temp_store = MEMORY")
    database.execute("CREATE TEMP TABLE new (name TEXT, last_id INTEGER, entries BLOB)")
    return database


class _Place(NamedTuple):
    """What the table `place` says."""

    log_id: LogId | None
    first_id: EntryId
    end: Head


def _write_rows(
    database: sqlite3.Connection, first: EntryId, newer: Sequence[tuple[str, list[EntryId]]]
) -> None:
    """Write the entries of some topics in the piece `first`; each on its own takes longer."""
    rows = ",".join(["(?, ?, ?)"] * len(newer))
    values = [value for name, ids in newer for value in (name, ids[-1], array(_IDS, ids).tobytes())]
    database.execute(f"INSERT INTO new VALUES {rows}", values)  # noqa: S608 - question marks
    database.execute(
        "INSERT INTO pieces SELECT ?, name, topics.piece, entries FROM new "
        "LEFT JOIN topics USING (name)",
        (first,),
    )
    database.execute(
        "INSERT INTO topics SELECT name, length(entries) / ?, last_id, ? FROM new WHERE true "
        "ON CONFLICT (name) DO UPDATE SET count = count + excluded.count, "
        "last_id = excluded.last_id, piece = excluded.piece",
        (_ID_BYTES, first),
    )
    database.execute("DELETE FROM new")


def _place(database: sqlite3.Connection) -> _Place | None:
    """Return what the file knows; None where it is new, or was not made whole."""
    asked = "SELECT 1 FROM sqlite_master WHERE name = 'pieces'"
    if database.execute(asked).fetchone() is None:
        return None
    row = database.execute("SELECT log_id, first_id, last_id, hash FROM place").fetchone()
    return None if row is None else _Place(row[0], row[1], Head(Epoch(0), row[2], row[3]))


def _name_range(topic: str) -> tuple[bytes, bytes]:
    """Return the lowest and highest UTF-8 text that match a filter. No name has the byte 0xFF."""
    prefix = prefix_of(topic)
    if prefix is None:
        return topic.encode(), topic.encode()
    return prefix.encode(), prefix.encode() + b"\xff"


_MATCHING_ROWS: Final = (
    "SELECT entries FROM pieces "
    "WHERE first = ? AND topic BETWEEN CAST(? AS TEXT) AND CAST(? AS TEXT)"
)


def _stored_pieces(database: sqlite3.Connection, topic: str) -> Iterator[EntryId]:
    """Yield the pieces in the file that have entries of the filter `topic`, newest first."""
    if prefix_of(topic) is not None:
        piece, names = sys.maxsize, _name_range(topic)
        previous = "SELECT max(first) FROM pieces WHERE first < ?"
        while (piece := database.execute(previous, (piece,)).fetchone()[0]) is not None:
            if database.execute(f"{_MATCHING_ROWS} LIMIT 1", (piece, *names)).fetchone():
                yield EntryId(piece)
        return
    row = database.execute("SELECT piece FROM topics WHERE name = ?", (topic,)).fetchone()
    while row is not None and row[0] is not None:
        piece = row[0]
        asked = "SELECT before FROM pieces WHERE first = ? AND topic = ?"
        row = database.execute(asked, (piece, topic)).fetchone()
        if row is not None:  # Otherwise the piece was trimmed.
            yield EntryId(piece)


def _stored_ids(database: sqlite3.Connection, topic: str, piece: EntryId) -> Sequence[EntryId]:
    """Return the ascending ids of the filter `topic` in one of its `_stored_pieces`."""
    blobs = [blob for (blob,) in database.execute(_MATCHING_ROWS, (piece, *_name_range(topic)))]
    if not blobs or any(type(blob) is not bytes or len(blob) % _ID_BYTES for blob in blobs):
        raise sqlite3.DatabaseError(f"the piece {piece} of {topic} is incomplete")
    ids = _id_array(b"".join(blobs))
    return ids if len(blobs) == 1 else _id_array(sorted(ids))


def _id_array(ids: bytes | Iterable[EntryId]) -> Sequence[EntryId]:
    return cast("Sequence[EntryId]", array(_IDS, ids))
