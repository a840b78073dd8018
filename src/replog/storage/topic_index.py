"""Which entries have which topic: an index of the trailers, and the entries of one topic.

DISK. For any thread. The index is derived. `topics.db` has what committed segments say, as one row
for each topic and piece of the log; what is newer is in memory. Where the file is missing, broken
or another log's, it is made anew. An entry is shown under a topic only if its trailer says so.

SQLite writes that file by itself, past `files`: nothing that was acknowledged rests on it.
"""

from __future__ import annotations

import os
import sqlite3
from array import array
from binascii import unhexlify
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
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
    NEXT_TRAILER,
    BadBatch,
    BatchBoundary,
    Unfinished,
    spans,
    trailer_after,
)
from replog.storage.entry_metadata import TOPICS, EntryMetadata, MetadataFields, detailed, with_json
from replog.storage.format import (
    HEADER_BEGINNING,
    LineError,
    Trailer,
    encode_message,
    parse_header,
)
from replog.storage.lookup import OpenSegment, again, contains, missing
from replog.storage.reader import CHUNK_BYTES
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

_MARK: Final = b',"topics":{'
"""Stands in trailers alone: a quotation mark in a message or a key is escaped there."""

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


# --- batches with topics ----------------------------------------------------------------------


def batches_from(
    opened: OpenSegment, start: BatchBoundary, size: int
) -> tuple[bytes, BatchBoundary]:
    """Return verified batches behind `start`, about `size` bytes, and where they end."""
    index = opened.segment.index
    opened.verify(start.offset + max(size, SPACING_BYTES) + 1)  # a later end is known then
    end = index.within(start.offset + size)
    if end.offset <= start.offset:
        end = index.behind(start.offset) or opened.segment.stop
    return opened.read(start.offset, end.offset), end


def _batches_at(contents: SegmentSet, id: EntryId, size: int) -> tuple[bytes, BatchBoundary]:
    """Return verified batches, among the first of which is that of `id`, and where they end.

    Raises: DamagedLogError.
    """

    def look() -> tuple[bytes, BatchBoundary]:
        segment = contents.holding(id)
        if segment is None:
            raise missing(contents, id)
        with OpenSegment(contents, segment) as opened:
            return batches_from(opened, opened.point_before(id), size)

    return again(look)


@contextmanager
def _parsing(contents: SegmentSet, id: EntryId) -> Iterator[None]:
    """Take bytes that are not what they were when they were verified for damage (R13)."""
    try:
        yield
    except (BadBatch, LineError, Unfinished, ValueError) as error:
        segment = contents.holding(id)
        raise missing(contents, id) if segment is None else contents.found_bad(segment) from error


def _with_topics(payload: bytes) -> Iterator[tuple[Trailer, Topics]]:
    """Yield the trailers of verified batches that have topics, and these."""
    at = payload.find(_MARK)
    while at != -1:
        start = payload.rfind(b"\n", 0, at) + 1
        _, trailer, stop = trailer_after(payload, start, start)
        if topics := trailer.topics:
            yield trailer, topics
        at = payload.find(_MARK, stop)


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
        self._newer: dict[str, list[EntryId]] = {}
        self._piece = NO_ENTRY
        """What is not in the file yet, and the first entry that it may have."""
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

    def last_of(self, name: str, last_id: EntryId) -> EntryId:
        """Return the last entry of a topic up to `last_id`, which need not be committed; 0 is none.

        It may be a later one that is committed. Raises: as `advance`.
        """

        def look(database: sqlite3.Connection) -> tuple[EntryId, EntryId]:
            return self._topic(database, name).last_id, self._next_id

        found, next_id = self._locked(look)
        while next_id <= last_id:
            payload, end = _batches_at(self._contents, next_id, STEP_BYTES)
            with _parsing(self._contents, next_id):
                for trailer, topics in _with_topics(payload):
                    if next_id <= trailer.last_id <= last_id and name in topics:
                        found = topics[name][-1]
            next_id = EntryId(end.head.last_id + 1)
        return found

    def ids(self, name: str, first: EntryId, last: EntryId, *, count: int) -> list[EntryId]:
        """Return the first `count` entries of a topic from `first` to `last`.

        Raises: BehindError; as `advance`.
        """

        def look(database: sqlite3.Connection) -> list[EntryId]:
            pieces: list[EntryId] = []
            for piece in _pieces(database, name):
                pieces.append(piece)
                if piece <= first:
                    break
            found: list[EntryId] = []
            while pieces and len(found) < count:
                found += _within(_ids(database, pieces.pop(), name), first, last)
            if len(found) < count:
                found += _within(self._newer.get(name, []), first, last)
            return found[:count]

        return self._locked(look, last)

    def first_of_last(self, name: str, count: int, last: EntryId) -> EntryId:
        """Return the first of the last `count` entries of a topic up to `last`; 0 is none.

        Raises: as `ids`.
        """
        assert count > 0, count

        def look(database: sqlite3.Connection) -> EntryId:
            first, left = NO_ENTRY, count
            ids = _within(self._newer.get(name, []), NO_ENTRY, last)
            for piece in _pieces(database, name):
                if len(ids) >= left:
                    break
                first, left = (ids[0] if ids else first), left - len(ids)
                ids = _within(_ids(database, piece, name), NO_ENTRY, last)
            return ids[-min(left, len(ids))] if ids else first

        return self._locked(look, last)

    def names(self, prefix: str, last: EntryId, *, after: str, count: int) -> list[Topic]:
        """Return the first topics behind `after` that begin with `prefix`, as their UTF-8 sorts.

        All entries up to `last` count. Raises: as `ids`.
        """

        def look(database: sqlite3.Connection) -> list[Topic]:
            asked = "SELECT name FROM topics WHERE name > ? AND name >= ? ORDER BY name LIMIT ?"
            found = {name for (name,) in database.execute(asked, (after, prefix, count))}
            found.update(self._newer)
            names = sorted(name for name in found if name > after and name.startswith(prefix))
            return [self._topic(database, name) for name in names[:count]]

        return self._locked(look, last)

    def busiest(self, prefix: str, last: EntryId, *, count: int) -> list[Topic]:
        """Return the topics that begin with `prefix` and have the most entries, these first.

        All entries up to `last` count. Raises: as `ids`.
        """

        def look(database: sqlite3.Connection) -> list[Topic]:
            if len(self._newer) > LISTED_FROM_MEMORY_MAX:
                self._write(database)
            asked = (
                "SELECT name FROM topics WHERE substr(name, 1, ?) = ? "
                "ORDER BY count DESC, name LIMIT ?"
            )
            given = len(prefix), prefix, count + len(self._newer)
            found = {name for (name,) in database.execute(asked, given)}
            found.update(name for name in self._newer if name.startswith(prefix))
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
            payload, end = _batches_at(contents, self._next_id, STEP_BYTES)
        except TrimmedError:
            return False  # just now: the next call goes on behind that
        with _parsing(contents, self._next_id):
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
            newer = self._newer
            for name, ids in topics.items():
                known = newer.get(name)
                if known is None:
                    newer[name] = [*ids]
                else:
                    known += ids
            taken += len(topics)
            if taken >= TAKEN_AT_ONCE:
                taken = 0
                sleep(0)  # else the event loop, and with it appends, wait up to 5 ms for a thread
            self._known = Head(trailer.epoch, trailer.last_id, unhexlify(trailer.hash))
            if len(self._newer) >= PIECE_TOPICS_MAX:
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
        newer = [(name, self._newer[name]) for name in sorted(self._newer)]
        with database:
            for start in range(0, len(newer), _ROWS):
                _write_rows(database, first, newer[start : start + _ROWS])
            place = self._contents.log_id, self._first_id, known.last_id, known.hash
            database.execute("DELETE FROM place")
            database.execute("INSERT INTO place VALUES (?, ?, ?, ?)", place)
        self._newer, self._piece = {}, EntryId(known.last_id + 1)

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
        if first_id > self._piece:  # what is newer is gone too, or this copy was away for long
            self._newer, self._known = {}, beginning
            self._piece = self._next_id = first_id

    def _topic(self, database: sqlite3.Connection, name: str) -> Topic:
        newer = self._newer.get(name, [])
        asked = "SELECT count, last_id FROM topics WHERE name = ?"
        count, last_id = database.execute(asked, (name,)).fetchone() or (0, NO_ENTRY)
        return Topic(name, count + len(newer), newer[-1] if newer else EntryId(last_id))

    def _close(self) -> None:
        self._newer = {}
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

_ROWS: Final = 300
"""Written by one statement."""


def _connect(path: str, stack: ExitStack) -> sqlite3.Connection:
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


def _pieces(database: sqlite3.Connection, name: str) -> Iterator[EntryId]:
    """Yield the pieces that have a topic, the last one first."""
    row = database.execute("SELECT piece FROM topics WHERE name = ?", (name,)).fetchone()
    while row is not None and row[0] is not None:
        piece = row[0]
        asked = "SELECT before FROM pieces WHERE first = ? AND topic = ?"
        row = database.execute(asked, (piece, name)).fetchone()
        if row is not None:  # else it was trimmed
            yield EntryId(piece)


def _ids(database: sqlite3.Connection, piece: EntryId, name: str) -> list[EntryId]:
    asked = "SELECT entries FROM pieces WHERE first = ? AND topic = ?"
    row = database.execute(asked, (piece, name)).fetchone()
    if row is None or type(row[0]) is not bytes or len(row[0]) % _ID_BYTES:
        raise sqlite3.DatabaseError(f"the piece {piece} of {name} is not whole")
    ids = array(_IDS)
    ids.frombytes(row[0])
    return cast("list[EntryId]", ids.tolist())


def _within(ids: Sequence[EntryId], first: EntryId, last: EntryId) -> list[EntryId]:
    return list(ids[bisect_left(ids, first) : bisect_right(ids, last)])


# --- entries with their topics ----------------------------------------------------------------


def lines_of(
    contents: SegmentSet, name: str, ids: Sequence[EntryId], wanted: MetadataFields = TOPICS
) -> tuple[bytes, EntryId]:
    """Return the lines of some entries of one topic, ascending, each with that, and the last id.

    At least one of them, and of more about as many as fit into `CHUNK_BYTES`.

    Raises:
        TopicsNotReadyError: a trailer does not say that an entry has this topic.
        DamagedLogError: they do not verify.
    """
    payload, last_id, size = b"", NO_ENTRY, 0
    said_at, said = -1, EntryMetadata(b"", TOPICS)
    lines: list[bytes] = []
    written = encode_message(name)
    for entry_id in ids:
        if entry_id > last_id:
            payload, end = _batches_at(contents, entry_id, SPACING_BYTES)
            last_id, said_at = end.head.last_id, -1
        with _parsing(contents, entry_id):
            line, is_its, trailer_at = _entry_in(payload, entry_id, written)
        if not is_its:
            raise TopicsNotReadyError(f"entry {entry_id} has not the topic {name}")
        if wanted is not TOPICS and trailer_at != said_at:
            trailer = payload[trailer_at : payload.index(b"\n", trailer_at)]
            said_at, said = trailer_at, EntryMetadata(trailer, wanted)
        line = with_json(line[:-1]) if wanted.json else line[:-1]
        lines.append(b'%b,"topic":%b%b}\n' % (line, written, said.of(entry_id)))
        size += len(line)
        if size >= CHUNK_BYTES:
            break
    return b"".join(lines), entry_id


def _entry_in(payload: bytes, entry_id: EntryId, topic: bytes) -> tuple[bytes, bool, int]:
    """Return an entry line without its end, whether it has a topic, and where its trailer is.

    Of the trailer only this is read: a batch may have thousands of topics.
    """
    beginning = b'{"id":%d,' % entry_id
    start = 0 if payload.startswith(beginning) else payload.index(b"\n" + beginning) + 1
    stop = payload.index(b"\n", start)
    trailer_at = payload.index(NEXT_TRAILER, stop) + 1
    end = payload.index(b"\n", trailer_at)
    for before in (b"{", b","):  # not a part of another one, in which the quotation mark is escaped
        its = b"%b%b:[" % (before, topic)
        at = payload.find(its, trailer_at, end)
        if at != -1:
            ids = payload[at + len(its) : payload.index(b"]", at + len(its))]
            return payload[start:stop], b"%d" % entry_id in ids.split(b","), trailer_at
    trailer_after(payload, trailer_at, trailer_at)  # or it has rotted meanwhile
    return payload[start:stop], False, trailer_at


def lines_with(
    contents: SegmentSet, first: EntryId, last: EntryId, wanted: MetadataFields
) -> tuple[bytes, EntryId]:
    """Return the lines of some entries from `first` on, with what is wanted, and the last of them.

    Raises: DamagedLogError.
    """
    payload, end = _batches_at(contents, first, SPACING_BYTES)
    last = min(last, end.head.last_id)
    lines: list[bytes] = []
    with _parsing(contents, first):
        for batch in spans(payload):
            its = detailed(payload, batch, wanted)
            lines += its[max(first - batch.first_id, 0) : max(last + 1 - batch.first_id, 0)]
    return b"%b\n" % b"\n".join(lines), last
