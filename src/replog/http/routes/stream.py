"""`GET` and `HEAD /logs/stream`: stream entries to subscribers as they become visible.

A subscriber is only a position in the log and a sleeping task, so it needs no queue. `Subscribers`
serves streams and long polls in rounds: each round visits, in small groups, all subscribers that
have a new entry to receive. It writes to a caught-up stream of the whole log directly, because
waking the stream's task costs more than the write. It wakes the tasks of all other subscribers.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from functools import lru_cache
from typing import Final

from starlette.types import Message, Receive, Scope, Send

from replog.core.errors import DamagedLogError, EntriesTrimmedError, StorageError
from replog.core.types import NO_ENTRY, EntryId
from replog.http.api_schema import (
    Parameters,
    Schema,
    describe_headers,
    describe_operation,
    describe_responses,
    integer_parameter,
)
from replog.http.body import discard_body
from replog.http.cursors import CURSOR_LOG_ID_SCOPE_KEY
from replog.http.problems import HttpError, http_error
from replog.http.responses import (
    CONNECTION_CLOSE,
    NO_STORE_HEADER,
    SEND_NOWAIT_SCOPE_KEY,
    SHARED_BODY_ASGI_KEY,
    send_response,
)
from replog.http.routes.read import resolve_start_id
from replog.http.routes.read_request import (
    METADATA_PARAMETER,
    TOPIC_FILTER_PARAMETER,
    negotiate_media_type,
    resolve_filter_and_fields,
)
from replog.http.routes.topic_router import TopicRouter, TopicWatch, wake
from replog.node.node import Node
from replog.node.reads import ReadInterruptedError
from replog.storage.entry_metadata import TOPIC_FIELD_ONLY, MetadataFields
from replog.storage.format import ENTRY_PREFIX, last_entry_id
from replog.storage.topic_index import MATCH_ALL_FILTER, TopicsNotReadyError

log = logging.getLogger("replog.http")

_FROM_PARAMETER = integer_parameter(
    "from",
    "The id of the first entry to send. 1 means the oldest available entry, and the id may be "
    "past the end of the log. By default, only entries that become visible after the request are "
    "sent.",
    minimum=1,
)
_LAST_EVENT_ID = replace(
    integer_parameter(
        "Last-Event-ID",
        "The id of the last entry received, or 0 for none. The stream resumes after it, "
        "overriding `from`. Browsers send this header automatically when they reconnect.",
        location="header",
    ),
    valid_values="the id of the last entry that was received, or 0 if none was received",
)
PARAMETERS = Parameters(_FROM_PARAMETER, TOPIC_FILTER_PARAMETER, METADATA_PARAMETER, _LAST_EVENT_ID)

_EVENT_ID: Final = re.compile(rb"^id: [0-9]+$", re.MULTILINE)

INDEX_POLL_INTERVAL_S: Final = 1.0
"""How often a topic subscriber checks whether the topic index has been built."""

RECONNECT_DELAY_MS: Final = 1000
"""The SSE `retry` value: how long browsers wait before reconnecting. It outlasts a node restart."""

REFUSED_RECONNECT_DELAY_MS: Final = 5000
"""The reconnection delay after the node has rejected a subscriber."""

HEARTBEAT_INTERVAL_S: Final = 5.0
"""The longest time that a stream stays idle before a heartbeat is sent."""

SEND_TIMEOUT_S: Final = 30.0
"""A subscriber that takes longer than this to read a chunk is disconnected."""

FINAL_EVENT_TIMEOUT_S: Final = 1.0
"""How long to wait for a slow subscriber to accept the final `bye` event."""

IN_FLIGHT_BYTES_MAX: Final = 64 * 1024 * 1024
"""The memory budget for the chunks that are being sent to all subscribers.

Each subscriber gets an equal share, and at least one entry.
"""

CACHED_READS_MAX: Final = 4
"""The number of recent reads cached for other subscribers. Most subscribers are at the same id."""

WAKE_GROUP_SIZE: Final = 16
"""The number of subscribers woken at once. One group blocks the event loop for under 0.5 ms."""

WAKE_PAUSE_TO_WORK_RATIO: Final = 6.0
"""While appends are pending, the pause after waking a group of subscribers is this multiple of the
time that the group took.
"""

WAKE_GROUP_PAUSE_S_MAX: Final = 0.003
"""The longest pause after waking a group. It limits waking 2,000 subscribers to half a second."""

WAKE_ROUND_PAUSE_S_MAX: Final = 0.1
"""The longest pause after waking all subscribers, which applies when no append is pending."""

ROUND_EXTRA_ENTRIES_MAX: Final = 100
"""Direct writes include the entries that became visible during the round, up to this number.

That halves the delay. At higher append rates, reading and encoding a new page for every group would
take time from the appends.
"""

SHARED_READ_WAIT_S: Final = 0.005
"""How long to wait for a read that one group of subscribers started, before waking the next.

Otherwise the following groups would queue up behind that read, and then all run at once.
"""


# --- what is sent ---------------------------------------------------------------------------


class StreamFormat(Enum):
    """A stream format. The value is its media type."""

    EVENTS = "text/event-stream"
    LINES = "application/x-ndjson"

    @property
    def heartbeat(self) -> bytes:
        """The keep-alive message: an SSE comment, or an empty line."""
        return b": \n\n" if self is StreamFormat.EVENTS else b"\n"


STREAM_MEDIA_TYPES = (
    StreamFormat.EVENTS.value,
    StreamFormat.LINES.value,
    "application/jsonl",
    "application/ndjson",
)
"""The media types that `Accept` may request. The last two are aliases for NDJSON."""


class StreamEndReason(StrEnum):
    """Why a node ends a stream."""

    STOPPING = "stopping"
    DAMAGED = "damaged"
    SLOW = "slow"
    OVERLOADED = "overloaded"
    TRIMMED = "trimmed"


def sse_preamble(first: EntryId, *, retry_ms: int = RECONNECT_DELAY_MS) -> bytes:
    """Return the preamble of an event stream that starts at entry `first`.

    An id without data is not an event, but it sets the browser's Last-Event-ID. A browser that is
    disconnected before its first entry therefore resumes at `first`.
    """
    return b"retry: %d\nid: %d\n\n" % (retry_ms, first - 1)


def encode_sse_events(lines: bytes) -> bytes:
    """Return entry lines as Server-Sent Events, each with its id.

    JSON escapes newlines within an entry, so each entry fits in a single `data` line
    (https://html.spec.whatwg.org/multipage/server-sent-events.html).
    """
    start = len(ENTRY_PREFIX)
    return b"".join(
        [
            b"id: %b\ndata: %b\n" % (line[start : line.index(b",")], line)
            for line in lines.splitlines(keepends=True)
        ]
    )


def encode_bye_event(reason: StreamEndReason, next_id: EntryId) -> bytes:
    """Return the final event of a stream, with the reason and the id at which to resume."""
    return b'event: bye\ndata: {"reason":"%b","next":%d}\n\n' % (reason.encode(), next_id)


class SharedChunk:
    """Encoded entries that subscribers share, and the id at which their streams continue."""

    __slots__ = ("_events", "_lines", "next_id")

    def __init__(self, lines: bytes, next_id: EntryId) -> None:
        self.next_id = next_id
        self._lines = lines
        self._events: bytes | None = None

    def body(self, stream_format: StreamFormat) -> bytes:
        """Return the entries in `stream_format`. The event encoding is computed on first use and
        cached.
        """
        if stream_format is StreamFormat.LINES:
            return self._lines
        if self._events is None:
            self._events = encode_sse_events(self._lines)
        return self._events


# --- subscribers ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StreamSelection:
    """What a stream delivers. Subscribers with equal selections share their reads.

    Attributes:
        topic: a topic filter, or None for all entries without metadata.
    """

    topic: str | None = None
    metadata_fields: MetadataFields = TOPIC_FIELD_ONLY


WHOLE_LOG: Final = StreamSelection()


@dataclass(slots=True)
class OpenStream:
    """One subscriber's stream. Its task owns it, except while that task is in `Subscribers.wait`.

    Attributes:
        next_id: Where the stream continues. It advances only after a write, because the final `bye`
            event tells the client to resume there.
        send_nowait: See `SEND_NOWAIT_SCOPE_KEY`. It is None if the server has no such function.
        cursor_log_id: The log id to append to each event id, if the client uses cursors.
        sent_at: The monotonic time of the last write.
    """

    selection: StreamSelection
    format: StreamFormat
    next_id: EntryId
    send_nowait: Callable[[bytes], bool] | None
    cursor_log_id: bytes | None = None
    sent_at: float = 0.0


class Subscribers:
    """Counts the streams and long polls of a node, and schedules their wake-ups.

    A single subscriber gets each entry immediately. Many subscribers are served one group at a
    time, with pauses that leave the event loop free for appends, and so get several entries per
    write. Writing every entry to 1,000 subscribers separately would need more than two cores at 100
    appends per second.

    Attributes:
        count: The number of open streams and long polls.
        shown_id: The last id that woken tasks send in the current round. It keeps them at the same
            position, so that they share reads and encoding.
    """

    def __init__(self, node: Node, *, followers_max: int) -> None:
        self._node = node
        self._subscribers_max = followers_max
        self._waiting: dict[asyncio.Future[None], EntryId] = {}
        self._waiting_streams: dict[asyncio.Future[None], OpenStream] = {}
        self._rounds_task: asyncio.Task[None] | None = None
        self._stop_task: asyncio.Task[None] | None = None
        self._cached_reads: dict[
            tuple[StreamSelection, EntryId, EntryId], asyncio.Task[SharedChunk]
        ] = {}
        self._latest_read: asyncio.Task[SharedChunk] | None = None
        self._latest_page: tuple[EntryId, EntryId, SharedChunk | None] | None = None
        self.router = TopicRouter(
            node, wait_until_visible=self.wait, wake_in_groups=self._wake_in_groups
        )
        self._disk_read_lock = asyncio.Lock()
        self.count = 0
        self.shown_id = NO_ENTRY

    @contextmanager
    def occupy_slot(self) -> Iterator[None]:
        """Occupy a subscriber slot while the context is open.

        Raises:
            HttpError: overloaded or stopping.
        """
        if self._node.stopping.is_set():
            raise http_error("stopping", "The node is stopping. Reconnect after it has restarted.")
        if self.count >= self._subscribers_max:
            raise http_error(
                "overloaded",
                f"This node has reached its limit of {self._subscribers_max} streams and long "
                "polls. Use another node, or try again later.",
            )
        self.count += 1
        try:
            yield
        finally:
            self.count -= 1

    async def wait_until_visible(self, id: EntryId, seconds: float) -> None:
        """Long poll: wait at most `seconds` for entry `id`. Raise HttpError if overloaded."""
        if id > self._node.commit_watcher.visible_id and seconds > 0:
            with self.occupy_slot():
                await self.wait(id, seconds)

    async def wait_for_topic(self, topic: str, first: EntryId, seconds: float) -> None:
        """Long poll: wait at most `seconds` for an entry of `topic` at or after id `first`.

        Raises: HttpError, StorageError.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + seconds
        with self.router.watch(topic) as watch:
            while not self._node.stopping.is_set():
                if first < watch.tracked_from_id:
                    last_unrouted_id = EntryId(watch.tracked_from_id - 1)
                    if await self._node.topics.ids(topic, first, last_unrouted_id, count=1):
                        return
                    first = EntryId(last_unrouted_id + 1)
                elif watch.ids_from(first) or clock() >= deadline:
                    return
                else:
                    with self.occupy_slot():
                        await watch.wait(deadline - clock())

    async def wait(self, id: EntryId, seconds: float, stream: OpenStream | None = None) -> None:
        """Wait until entry `id` is visible, `seconds` have passed, or the node stops.

        With a `stream` that continues at `id`, the wait goes on for as long as new entries can be
        written to it directly. Its write buffer may be full afterwards.
        """
        if self._node.stopping.is_set():
            return
        loop = asyncio.get_running_loop()
        if self._stop_task is None:
            self._stop_task = loop.create_task(self._wake_all_on_shutdown())
        waiter = loop.create_future()
        if not self._waiting:
            self._node.commit_watcher.subscribe(self._start_waking)
        self._waiting[waiter] = id
        if stream is not None:
            self._waiting_streams[waiter] = stream
        timer = loop.call_later(seconds, wake, waiter)
        if id <= self._node.commit_watcher.visible_id:
            self._start_waking()
        try:
            await waiter
        finally:
            timer.cancel()
            del self._waiting[waiter]
            self._waiting_streams.pop(waiter, None)
            if not self._waiting:
                self._node.commit_watcher.unsubscribe(self._start_waking)

    async def _wake_all_on_shutdown(self) -> None:
        """Wake all subscribers at once on shutdown, because the server waits only 0.3 s."""
        await self._node.stopping.wait()
        for waiter in self._waiting:
            wake(waiter)

    def _start_waking(self) -> None:
        if self._rounds_task is None:
            self._rounds_task = asyncio.get_running_loop().create_task(self._wake_until_caught_up())

    async def _wake_until_caught_up(self) -> None:
        """Keep waking subscribers until none of them has a visible entry left to receive."""
        while True:
            self.shown_id = self._node.commit_watcher.visible_id
            due = [waiter for waiter, id_ in self._waiting.items() if id_ <= self.shown_id]
            self._latest_page = None
            if not due:
                self._rounds_task = None
                return
            await self._wake_in_groups(due)

    async def _wake_in_groups(self, due: Sequence[asyncio.Future[None]]) -> None:
        """Serve subscribers one group at a time, with pauses that leave time for other work.

        While an append is pending, there is a pause after each group. Otherwise there is one pause
        at the end.
        """
        pause_owed_s = 0.0
        for start in range(0, len(due), WAKE_GROUP_SIZE):
            started_at = time.perf_counter()  # The loop's clock does not advance within a callback.
            self._latest_read = None
            for waiter in due[start : start + WAKE_GROUP_SIZE]:
                if not waiter.done() and not self._send_directly(waiter):
                    wake(waiter)
            await asyncio.sleep(0)  # Let this group run, and then all other ready tasks.
            elapsed_s = time.perf_counter() - started_at
            if start + WAKE_GROUP_SIZE < len(due):
                await self._wait_for_latest_read()
            if self._node.has_waiting_appends:
                await asyncio.sleep(
                    min(WAKE_GROUP_PAUSE_S_MAX, WAKE_PAUSE_TO_WORK_RATIO * elapsed_s)
                )
            else:
                pause_owed_s += elapsed_s
        await asyncio.sleep(min(WAKE_ROUND_PAUSE_S_MAX, pause_owed_s))

    def _send_directly(self, waiter: asyncio.Future[None]) -> bool:
        """Write new entries to a waiting stream if possible. Return False to wake its task."""
        stream = self._waiting_streams.get(waiter)
        if stream is None or stream.send_nowait is None:
            return False
        chunk = self._try_read_chunk(stream.next_id, stream.selection)
        if chunk is None:
            return False
        body = chunk.body(stream.format)
        if stream.cursor_log_id is not None:
            body = _ids_as_cursors(body, stream.cursor_log_id)
        has_room = stream.send_nowait(body)
        stream.next_id = self._waiting[waiter] = chunk.next_id
        stream.sent_at = time.monotonic()
        return has_room

    def _try_read_chunk(self, first: EntryId, selection: StreamSelection) -> SharedChunk | None:
        """Return the selected entries from id `first` if that needs no waiting, or else None.

        If the read fails, the subscriber's task repeats it and reports the error.
        """
        if selection.topic is not None:
            read = self._cached_reads.get((selection, first, self.shown_id))
            return read.result() if read and read.done() and not read.exception() else None
        last = self._node.commit_watcher.visible_id
        if last - self.shown_id > ROUND_EXTRA_ENTRIES_MAX:
            last = self.shown_id
        if self._latest_page is None or self._latest_page[:2] != (first, last):
            chunk = None
            with suppress(Exception):
                if first <= last and (page := self._node.try_read_page(first, last)):
                    chunk = self._chunk(page.lines, last)
            self._latest_page = first, last, chunk
        return self._latest_page[2]

    async def _wait_for_latest_read(self) -> None:
        if self._latest_read is not None:
            await asyncio.wait([self._latest_read], timeout=SHARED_READ_WAIT_S)

    async def read_chunk(
        self,
        first: EntryId,
        selection: StreamSelection = WHOLE_LOG,
        *,
        last: EntryId | None = None,
        ids: list[EntryId] | None = None,
    ) -> SharedChunk:
        """Return a chunk of the selected entries from id `first`. Identical calls share one read.

        Args:
            last: where the range ends; by default at `shown_id`.
            ids: the selected ids in the range, if they are known without the index.

        Raises:
            StorageError: the log fails verification at `first`, or the index is not ready.
            ReadInterruptedError: the node stops.
        """
        key = selection, first, self.shown_id if last is None else last
        read_task = self._cached_reads.pop(key, None)
        if read_task is None:
            read = self._read(*key, ids)
            self._latest_read = read_task = asyncio.get_running_loop().create_task(read)
        self._cached_reads[key] = read_task  # The least recently used read comes first.
        if len(self._cached_reads) > CACHED_READS_MAX:
            del self._cached_reads[next(iter(self._cached_reads))]
        try:
            return await asyncio.shield(read_task)  # A disconnect must not cancel a shared read.
        except Exception:
            self._cached_reads.pop(key, None)  # The next subscriber tries again.
            raise

    async def _read(
        self, selection: StreamSelection, first: EntryId, last: EntryId, ids: list[EntryId] | None
    ) -> SharedChunk:
        topic, topics = selection.topic, self._node.topics
        if topic is None:
            lines = await self._read_unfiltered(first, last)
        elif ids is not None:
            async with self._disk_read_lock:
                lines, _ = await topics.lines(topic, ids, selection.metadata_fields)
        else:
            chunks = topics.entries(topic, first, last, selection.metadata_fields)
            async with self._disk_read_lock, aclosing(chunks):
                lines = await anext(chunks, b"")
        return self._chunk(lines, last)

    async def _read_unfiltered(self, first: EntryId, last: EntryId) -> bytes:
        page = self._node.try_read_page(first, last)
        if page is not None:
            lines = page.lines
        else:
            # Read from disk one at a time. Otherwise many lagging subscribers would occupy all
            # reader threads and compete with appends for the GIL.
            async with self._disk_read_lock, aclosing(self._node.entries(first, last)) as chunks:
                lines = await anext(chunks, b"")
        if not lines:
            raise DamagedLogError(f"reading entry {first} returned no data")
        return lines

    def _chunk(self, lines: bytes, last: EntryId) -> SharedChunk:
        """Return one subscriber's share of the send budget from `lines`, but at least one line.

        If there are no lines, the stream continues after id `last`.
        """
        share = IN_FLIGHT_BYTES_MAX // max(1, self.count)
        if len(lines) > share:
            lines = lines[: lines.rfind(b"\n", 0, share) + 1 or lines.find(b"\n") + 1]
        return SharedChunk(lines, EntryId((last_entry_id(lines) if lines else last) + 1))


# --- the route ------------------------------------------------------------------------------

_StreamChunks = AsyncGenerator[tuple[bytes, EntryId], None]
"""Chunks for one subscriber, each with the id at which its stream continues."""


class StreamRoutes:
    """Serves `/logs/stream`."""

    def __init__(self, node: Node, subscribers: Subscribers) -> None:
        self._node = node
        self.subscribers = subscribers

    async def stream(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve `GET` or `HEAD /logs/stream`.

        Raises HttpError or ClientDisconnectedError before responding.
        """
        params = PARAMETERS.parse(scope["query_string"])
        selection = StreamSelection(
            *resolve_filter_and_fields(TOPIC_FILTER_PARAMETER(params), METADATA_PARAMETER(params))
        )
        accept = b",".join(value for name, value in scope["headers"] if name == b"accept")
        stream_format = _negotiate_format(accept)
        log_id = (
            scope.get(CURSOR_LOG_ID_SCOPE_KEY) if stream_format is StreamFormat.EVENTS else None
        )
        if log_id is not None:
            send = _with_cursors(send, log_id)
        first, last_event_id = (
            _FROM_PARAMETER(params),
            _LAST_EVENT_ID.parse_header(scope["headers"]),
        )
        await discard_body(receive)
        if last_event_id is not None:
            first = last_event_id + 1
        # Start after the cluster's committed id. A node that has just started has a lower visible
        # id, and starting there would replay old entries.
        if first is None:
            first = (await self._node.read_point()).committed_id + 1
        first = resolve_start_id(EntryId(first), self._node)
        headers = [
            (b"content-type", stream_format.value.encode()),
            NO_STORE_HEADER,
            (b"vary", b"accept"),
            (b"x-accel-buffering", b"no"),  # Disables buffering in nginx.
            (b"log-committed", b"%d" % self._node.commit_watcher.visible_id),
        ]
        if scope["method"] == "HEAD":
            await send_response(send, 200, headers, b"")
            return
        headers.append(CONNECTION_CLOSE)
        try:
            with self.subscribers.occupy_slot():
                start = {"type": "http.response.start", "status": 200, "headers": headers}
                await send({**start, SHARED_BODY_ASGI_KEY: True})
                send_nowait = scope.get(SEND_NOWAIT_SCOPE_KEY)
                stream = OpenStream(selection, stream_format, EntryId(first), send_nowait, log_id)
                await self._send_entries(stream, send)
        except HttpError as error:
            if StreamFormat.EVENTS.value.encode() not in accept:
                raise
            # An `EventSource` reconnects only after a 200 response, so report the error as an
            # event.
            reason, first = StreamEndReason(error.problem.kind.name), EntryId(first)
            body = sse_preamble(first, retry_ms=REFUSED_RECONNECT_DELAY_MS) + encode_bye_event(
                reason, first
            )
            await send_response(send, 200, headers, body)

    async def _send_entries(self, stream: OpenStream, send: Send) -> None:
        """Send entries until the node ends the stream, then send the reason."""
        reason, stream_format, selection = StreamEndReason.STOPPING, stream.format, stream.selection
        if selection.topic is None or selection.topic == MATCH_ALL_FILTER:
            chunks = self._unfiltered_chunks(stream)
        else:
            chunks = self._topic_chunks(stream.next_id, stream_format, selection, selection.topic)
        try:
            preamble = sse_preamble(stream.next_id) if stream_format is StreamFormat.EVENTS else b""
            async with asyncio.timeout(SEND_TIMEOUT_S):
                await send(_body_part(preamble))
            async with aclosing(chunks):
                async for body, after_chunk_id in chunks:
                    async with asyncio.timeout(SEND_TIMEOUT_S):
                        await send(_body_part(body))
                        stream.next_id = after_chunk_id
                        # An empty part waits until the client has read the chunk. Otherwise a
                        # stalled client would also keep the next chunk in memory, uncounted.
                        await send(_body_part(b""))
                    del body  # An idle subscriber must not keep its last chunk.
        except ReadInterruptedError:
            pass
        except EntriesTrimmedError as error:
            log.info("closing a subscriber's stream at entry %d: %s", stream.next_id, error)
            reason, stream.next_id = StreamEndReason.TRIMMED, error.first_id
        except StorageError as error:
            log.error(  # noqa: TRY400  # Corruption is not a bug, so no traceback.
                "closing a subscriber's stream at entry %d: %s", stream.next_id, error
            )
            reason = StreamEndReason.DAMAGED
        except TimeoutError:
            log.info(
                "closing a subscriber's stream at entry %d: the client reads too slowly",
                stream.next_id,
            )
            reason = StreamEndReason.SLOW
        if stream_format is StreamFormat.LINES and reason in {
            StreamEndReason.DAMAGED,
            StreamEndReason.TRIMMED,
        }:
            return  # NDJSON has no error event, so abort the connection instead.
        final_chunk = (
            encode_bye_event(reason, stream.next_id)
            if stream_format is StreamFormat.EVENTS
            else b""
        )
        with suppress(TimeoutError):  # A stalled client is disconnected.
            async with asyncio.timeout(FINAL_EVENT_TIMEOUT_S):
                await send({"type": "http.response.body", "body": final_chunk})

    async def _unfiltered_chunks(self, stream: OpenStream) -> _StreamChunks:
        """Yield the visible entries that `Subscribers` has not written directly, with the next id.

        Raises: StorageError, ReadInterruptedError.
        """
        subscribers, stopping = self.subscribers, self._node.stopping
        stream.sent_at = time.monotonic()
        while not stopping.is_set():
            first, idle_s = stream.next_id, time.monotonic() - stream.sent_at
            await subscribers.wait(first, HEARTBEAT_INTERVAL_S - idle_s, stream)
            has_sent_directly = stream.next_id != first
            if has_sent_directly:
                yield b"", stream.next_id  # Wait for the client before reading another chunk.
            if stream.next_id <= subscribers.shown_id:
                chunk = await subscribers.read_chunk(stream.next_id, stream.selection)
                body, next_id = chunk.body(stream.format), chunk.next_id
                del chunk  # A stalled client must not keep both encodings in memory.
                yield body, next_id
                del body
                stream.sent_at = time.monotonic()
            elif not has_sent_directly and not stopping.is_set():
                yield stream.format.heartbeat, stream.next_id
                stream.sent_at = time.monotonic()

    async def _topic_chunks(
        self, next_id: EntryId, stream_format: StreamFormat, selection: StreamSelection, topic: str
    ) -> _StreamChunks:
        """Yield chunks of entries that match `topic` as they become visible, with the next id."""
        stopping, clock = self._node.stopping, asyncio.get_running_loop().time
        heartbeat_at = clock() + HEARTBEAT_INTERVAL_S
        with self.subscribers.router.watch(topic) as watch:
            while not stopping.is_set():
                wait_s = max(0.0, heartbeat_at - clock())
                chunk = await self._next_chunk(watch, selection, next_id, wait_s)
                body, next_id = chunk.body(stream_format), chunk.next_id
                del chunk  # A stalled client must not keep both encodings in memory.
                if body or (clock() >= heartbeat_at and not stopping.is_set()):
                    yield body or stream_format.heartbeat, next_id
                    heartbeat_at = clock() + HEARTBEAT_INTERVAL_S
                del body

    async def _next_chunk(
        self, watch: TopicWatch, selection: StreamSelection, first: EntryId, wait_s: float
    ) -> SharedChunk:
        """Return matching entries from id `first` on.

        If there are none yet, wait for some and return an empty chunk.
        """
        subscribers, routed_id = self.subscribers, self.subscribers.router.routed_id
        # Corruption has lowered the visible id, so wait until the entries are repaired.
        if self._node.commit_watcher.visible_id < routed_id:
            await subscribers.wait(routed_id, wait_s)
        elif first < watch.tracked_from_id:
            try:
                return await subscribers.read_chunk(first, selection, last=routed_id)
            except TopicsNotReadyError:  # The index is being built.
                await watch.wait(INDEX_POLL_INTERVAL_S)
        elif ids := watch.ids_from(first):
            return await subscribers.read_chunk(ids[0], selection, last=ids[-1], ids=ids)
        else:
            first = max(first, EntryId(routed_id + 1))
            await watch.wait(wait_s)
        return SharedChunk(b"", first)


def _with_cursors(send: Send, log: bytes) -> Send:
    """Wrap `send` to turn each event id into a cursor by appending the log id."""

    async def send_with_cursors(message: Message) -> None:
        if message.get("body"):
            message = {**message, "body": _ids_as_cursors(message["body"], log)}
        await send(message)

    return send_with_cursors


@lru_cache(maxsize=CACHED_READS_MAX)
def _ids_as_cursors(events: bytes, log: bytes) -> bytes:
    """Replace the event ids in a chunk with cursors. Subscribers share the cached result."""
    return _EVENT_ID.sub(rb"\g<0>-" + log, events)


def _body_part(body: bytes) -> Message:
    return {"type": "http.response.body", "body": body, "more_body": True}


def _negotiate_format(accept: bytes) -> StreamFormat:
    media_type = negotiate_media_type(accept, STREAM_MEDIA_TYPES)
    if media_type is None:
        raise http_error(
            "not-acceptable",
            f"A stream is {STREAM_MEDIA_TYPES[0]} or {STREAM_MEDIA_TYPES[1]}, "
            "and the Accept header allows neither. "
            "Omit Accept, or request one of the two.",
        )
    return StreamFormat.EVENTS if media_type == StreamFormat.EVENTS.value else StreamFormat.LINES


# --- in the OpenAPI document ----------------------------------------------------------------

_SUCCESS_RESPONSE: Schema = {
    "description": "An endless stream of entries.",
    "headers": describe_headers(
        {
            "Log-Committed": "The last visible id when the stream started, such as `1042`.",
            "Vary": "Always `Accept`, because that header selects the format.",
            "X-Accel-Buffering": "Always `no`, which tells a proxy not to buffer the stream.",
        }
    ),
}

_SSE_SCHEMA: Schema = {
    "type": "string",
    "description": (
        "Each event has the entry's id in `id`, and the entry in `data`. A `bye` event ends the "
        "stream. Its data has the `reason` (stopping, slow, damaged, trimmed or overloaded) and "
        "`next`, the id at which to resume. A comment is sent as a heartbeat after 5 idle seconds."
    ),
    "contentMediaType": "text/event-stream",
}

_NDJSON_SCHEMA: Schema = {
    "type": "string",
    "description": "One entry per line. An empty line is sent as a heartbeat after 5 idle seconds.",
    "contentMediaType": "application/x-ndjson",
}

_RESPONSE_CONTENT: Schema = {
    "text/event-stream": {
        "schema": _SSE_SCHEMA,
        "example": 'retry: 1000\n\nid: 1\ndata: {"id":1,"message":"This is a test log entry."}\n\n'
        'event: bye\ndata: {"reason":"stopping","next":2}\n\n',
    },
    "application/x-ndjson": {
        "schema": _NDJSON_SCHEMA,
        "example": '{"id":1,"message":"This is a test log entry."}\n',
    },
}

_PROBLEMS = ("bad-header", "not-acceptable", "not-ready", "other-log", "trimmed")

STREAM_OPERATION = describe_operation(
    "follow_log",
    "Stream the log",
    "Streams entries as they become visible on this node, in order and without duplicates, as "
    "Server-Sent Events or one entry per line. A client that resumes after its last entry misses "
    "nothing.",
    parameters=PARAMETERS,
    responses=describe_responses(
        {**_SUCCESS_RESPONSE, "content": _RESPONSE_CONTENT}, *_PROBLEMS, "overloaded", "stopping"
    ),
)

HEAD_STREAM_OPERATION = describe_operation(
    "head_stream",
    "Get only the headers of GET /logs/stream",
    "Returns only the headers, without opening a stream.",
    parameters=PARAMETERS,
    responses=describe_responses(_SUCCESS_RESPONSE, *_PROBLEMS, has_body=False),
)
