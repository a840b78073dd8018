"""`GET` and `HEAD /logs/stream`: the log as it grows, entry by entry, without an end.

NETWORK. See docs/reference/http.md. A follower is a place in the log and a sleeping task,
without a queue. Followers, and reads that wait for an entry, are woken in rounds: see `Followers`.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import Final

from starlette.types import Message, Receive, Scope, Send

from replog.core.errors import DamagedLogError, StorageError, TrimmedError
from replog.core.types import NO_ENTRY, EntryId
from replog.http.api_schema import (
    Parameters,
    Schema,
    headers_of,
    operation,
    responses,
    whole_number,
)
from replog.http.body import read_nothing
from replog.http.cursors import BY_PLACE
from replog.http.problems import ProblemError, refusal
from replog.http.responses import CLOSE, IS_SHARED, NO_STORE, send_answer
from replog.http.routes.read import first_from
from replog.http.routes.read_request import TOPIC, WITH, preferred, shown_with
from replog.http.routes.topic_router import TopicRouter, Watch, wake
from replog.node.node import Node
from replog.node.reads import ReadInterruptedError
from replog.storage.entry_metadata import TOPICS, MetadataFields
from replog.storage.format import ENTRY_BEGINNING, id_of_last
from replog.storage.topic_index import EVERY_ENTRY, TopicsNotReadyError

log = logging.getLogger("replog.http")

_FROM = whole_number(
    "from",
    "The first entry to send, 1 for all that are there; it may be ahead of the log. Without it, "
    "what becomes visible after the request came.",
    minimum=1,
)
_LAST_EVENT_ID = replace(
    whole_number(
        "Last-Event-ID",
        "The last entry that was received: the stream goes on after it, whatever from says. A "
        "browser sends it by itself. 0 is none.",
        place="header",
    ),
    must_be="the id of the last entry that was received; 0 is none",
)
PARAMETERS = Parameters(_FROM, TOPIC, WITH, _LAST_EVENT_ID)

_EVENT_ID: Final = re.compile(rb"^id: [0-9]+$", re.MULTILINE)

INDEX_PAUSE_S: Final = 1.0
"""After which a follower of a topic asks again whether the index is made."""

RETRY_MS: Final = 1000
"""After which a browser connects again; a node restarts in less."""

RETRY_REFUSED_MS: Final = 5000
"""… where the node had no place for it."""

HEARTBEAT_S: Final = 5.0
"""A stream is silent for so long at the most."""

SLOW_S: Final = 30.0
"""A client that takes longer than that for what it was sent is not waited for."""

BYE_S: Final = 1.0
"""How long a client that is slow may take to make room for a last word."""

SENDING_BYTES_MAX: Final = 64 * 1024 * 1024
"""What all followers together are sent at a time, if each stands at another place: each gets its
share, and at least one entry."""

STRETCHES_MAX: Final = 4
"""Stretches that are kept for those who come a little later. Most followers stand at one place."""

SLICE: Final = 16
"""Followers that are woken together: they take the event loop for less than half a millisecond."""

REST: Final = 6.0
"""While an append waits, a round rests this many times as long as each slice took."""

REST_S_MAX: Final = 0.003
"""… but no longer: a round of 2,000 followers takes half a second even where the loop is busy."""

ROUND_REST_S_MAX: Final = 0.1
"""While no append waits, a round rests once at its end: as long as it worked, up to this limit."""

SLICE_READ_WAIT_S: Final = 0.005
"""How long a slice waits for a read that it started. Otherwise the following slices would queue up
behind that read, and then all run at once."""


# --- what is sent ---------------------------------------------------------------------------


class StreamForm(Enum):
    """The ways in which a follower gets entries; the value is the media type."""

    EVENTS = "text/event-stream"
    LINES = "application/x-ndjson"

    @property
    def heartbeat(self) -> bytes:
        """Says that the node lives: a comment, or an empty line."""
        return b": \n\n" if self is StreamForm.EVENTS else b"\n"


OFFERED = (
    StreamForm.EVENTS.value,
    StreamForm.LINES.value,
    "application/jsonl",
    "application/ndjson",
)
"""Media types that `Accept` may ask for; the last two are other names of lines."""


class StreamEndReason(StrEnum):
    """Why a node ends a stream."""

    STOPPING = "stopping"
    DAMAGED = "damaged"
    SLOW = "slow"
    OVERLOADED = "overloaded"
    TRIMMED = "trimmed"


def beginning(first: EntryId, *, retry_ms: int = RETRY_MS) -> bytes:
    """Return what a stream of events from entry `first` begins with, so that its head leaves.

    An id without data is no event, and all the same what a browser sends as Last-Event-ID: one
    that is cut off before its first entry goes on where it began.
    """
    return b"retry: %d\nid: %d\n\n" % (retry_ms, first - 1)


def events(lines: bytes) -> bytes:
    """Return entry lines as Server-Sent Events, each with its id.

    An entry line holds no line end but its own (JSON escapes them), so that it is the one data
    line of its event (https://html.spec.whatwg.org/multipage/server-sent-events.html).
    """
    start = len(ENTRY_BEGINNING)
    return b"".join(
        [
            b"id: %b\ndata: %b\n" % (line[start : line.index(b",")], line)
            for line in lines.splitlines(keepends=True)
        ]
    )


def bye(reason: StreamEndReason, next_id: EntryId) -> bytes:
    """Return the event that a node ends a stream with: why, and where to go on."""
    return b'event: bye\ndata: {"reason":"%b","next":%d}\n\n' % (reason.encode(), next_id)


class SharedChunk:
    """Entry lines that subscribers share, and the id at which their streams continue."""

    __slots__ = ("_events", "_lines", "next_id")

    def __init__(self, lines: bytes, next_id: EntryId) -> None:
        self.next_id = next_id
        self._lines = lines
        self._events: bytes | None = None

    def body(self, form: StreamForm) -> bytes:
        """Return the entries as `form`; events are made when the first follower asks."""
        if form is StreamForm.LINES:
            return self._lines
        if self._events is None:
            self._events = events(self._lines)
        return self._events


# --- who follows ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Selection:
    """What a stream delivers. Subscribers with equal selections share their reads.

    Attributes:
        topic: a topic filter, or None for all entries without metadata.
    """

    topic: str | None = None
    wanted: MetadataFields = TOPICS


WHOLE_LOG: Final = Selection()


class Subscribers:
    """The streams and long polls of one node: how many there are, and when they go on.

    One follower alone gets each entry at once. Many are woken a slice at a time, with rests that
    leave most of the event loop to others, and get what came meanwhile some times a second. To wake
    1,000 of them at each entry would take more than two cores at 100 appends a second.

    Attributes:
        count: streams and long polls that are open.
        shown_id: what followers are sent ends here, until the next round: so they stand at one
            place, and share what is read and encoded.
    """

    def __init__(self, node: Node, *, followers_max: int) -> None:
        self._node = node
        self._followers_max = followers_max
        self._waiting: dict[asyncio.Future[None], EntryId] = {}
        self._rounds: asyncio.Task[None] | None = None
        self._stop: asyncio.Task[None] | None = None
        self._stretches: dict[tuple[Selection, EntryId, EntryId], asyncio.Task[SharedChunk]] = {}
        self._latest_read: asyncio.Task[SharedChunk] | None = None
        self.router = TopicRouter(
            node, wait_until_visible=self.wait, wake_in_slices=self._wake_in_slices
        )
        self._far = asyncio.Lock()
        self.count = 0
        self.shown_id = NO_ENTRY

    @contextmanager
    def place(self) -> Iterator[None]:
        """Count one more, for as long as the context is open.

        Raises:
            ProblemError: overloaded or stopping.
        """
        if self._node.stopping.is_set():
            raise refusal("stopping", "The node stops; follow it again when it is back.")
        if self.count >= self._followers_max:
            raise refusal(
                "overloaded",
                f"{self._followers_max} clients follow the log or wait for an entry, which is this "
                "node's limit. Follow another node, or try again later.",
            )
        self.count += 1
        try:
            yield
        finally:
            self.count -= 1

    async def wait_until_visible(self, id: EntryId, seconds: float) -> None:
        """Let a read wait for entry `id`, for `seconds` at the most. Raises: ProblemError."""
        if id > self._node.feed.shown_id and seconds > 0:
            with self.place():
                await self.wait(id, seconds)

    async def wait_for_topic(self, topic: str, first: EntryId, seconds: float) -> None:
        """Let a read wait at most `seconds` for an entry from `first` on that matches `topic`.

        Raises: ProblemError, StorageError.
        """
        clock = asyncio.get_running_loop().time
        ends_at = clock() + seconds
        with self.router.watch(topic) as watch:
            while not self._node.stopping.is_set():
                if first < watch.complete_from:
                    unknown_to = EntryId(watch.complete_from - 1)
                    if await self._node.topics.ids(topic, first, unknown_to, count=1):
                        return
                    first = EntryId(unknown_to + 1)
                elif watch.ids_from(first) or clock() >= ends_at:
                    return
                else:
                    with self.place():
                        await watch.wait(ends_at - clock())

    async def wait(self, id: EntryId, seconds: float) -> None:
        """Return in a round that shows entry `id`, after `seconds`, or when the node stops."""
        if self._node.stopping.is_set():
            return
        loop = asyncio.get_running_loop()
        if self._stop is None:
            self._stop = loop.create_task(self._wake_at_stop())
        woken = loop.create_future()
        if not self._waiting:
            self._node.feed.subscribe(self._begin_rounds)
        self._waiting[woken] = id
        timer = loop.call_later(seconds, wake, woken)
        if id <= self._node.feed.shown_id:
            self._begin_rounds()
        try:
            await woken
        finally:
            timer.cancel()
            del self._waiting[woken]
            if not self._waiting:
                self._node.feed.unsubscribe(self._begin_rounds)

    async def _wake_at_stop(self) -> None:
        """All at once: the server gives them 0.3 s together."""
        await self._node.stopping.wait()
        for woken in self._waiting:
            wake(woken)

    def _begin_rounds(self) -> None:
        if self._rounds is None:
            self._rounds = asyncio.get_running_loop().create_task(self._wake_in_rounds())

    async def _wake_in_rounds(self) -> None:
        """Wake all for whom there is something, until there is nobody."""
        while True:
            self.shown_id = self._node.feed.shown_id
            due = [woken for woken, id_ in self._waiting.items() if id_ <= self.shown_id]
            if not due:
                self._rounds = None
                return
            await self._wake_in_slices(due)

    async def _wake_in_slices(self, due: Sequence[asyncio.Future[None]]) -> None:
        """Wake a slice at a time. Rest between slices while an append waits, else at the end."""
        unrested_s = 0.0
        for start in range(0, len(due), SLICE):
            began = time.perf_counter()  # The loop's own clock stands still meanwhile.
            self._latest_read = None
            for woken in due[start : start + SLICE]:
                wake(woken)
            await asyncio.sleep(0)  # The slice runs, and then everything else that is ready.
            took_s = time.perf_counter() - began
            if start + SLICE < len(due):
                await self._wait_for_latest_read()
            if self._node.has_waiting_appends:
                await asyncio.sleep(min(REST_S_MAX, REST * took_s))
            else:
                unrested_s += took_s
        await asyncio.sleep(min(ROUND_REST_S_MAX, unrested_s))

    async def _wait_for_latest_read(self) -> None:
        if self._latest_read is not None:
            await asyncio.wait([self._latest_read], timeout=SLICE_READ_WAIT_S)

    async def stretch(
        self,
        first: EntryId,
        selection: Selection = WHOLE_LOG,
        *,
        last: EntryId | None = None,
        ids: list[EntryId] | None = None,
    ) -> SharedChunk:
        """Return the first selected entries from `first` on. Equal requests share one read.

        Args:
            last: where the range ends; by default at `shown_id`.
            ids: the selected ids in the range, if they are known without the index.

        Raises:
            StorageError: the log fails verification at `first`, or the index is not ready.
            ReadInterruptedError: the node stops.
        """
        key = selection, first, self.shown_id if last is None else last
        reading = self._stretches.pop(key, None)
        if reading is None:
            read = self._read(*key, ids)
            self._latest_read = reading = asyncio.get_running_loop().create_task(read)
        self._stretches[key] = reading  # The least recently used read comes first.
        if len(self._stretches) > STRETCHES_MAX:
            del self._stretches[next(iter(self._stretches))]
        try:
            return await asyncio.shield(reading)  # A disconnect must not cancel it for others.
        except Exception:
            self._stretches.pop(key, None)  # The next subscriber tries again.
            raise

    async def _read(
        self, selection: Selection, first: EntryId, last: EntryId, ids: list[EntryId] | None
    ) -> SharedChunk:
        topic, topics = selection.topic, self._node.topics
        if topic is None:
            lines = await self._read_plain(first, last)
        elif ids is not None:
            async with self._far:
                lines, _ = await topics.lines(topic, ids, selection.wanted)
        else:
            chunks = topics.entries(topic, first, last, selection.wanted)
            async with self._far, aclosing(chunks):
                lines = await anext(chunks, b"")
        lines = self._share(lines)
        return SharedChunk(lines, EntryId((id_of_last(lines) if lines else last) + 1))

    async def _read_plain(self, first: EntryId, last: EntryId) -> bytes:
        page = self._node.page_at_hand(first, last)
        if page is not None:
            lines = page.lines
        else:
            # One at a time: a hundred that are far behind would keep all reading threads busy,
            # and with them the interpreter, which appends need too.
            async with self._far, aclosing(self._node.entries(first, last)) as chunks:
                lines = await anext(chunks, b"")
        if not lines:
            raise DamagedLogError(f"entry {first} was to be read, and nothing came")
        return lines

    def _share(self, lines: bytes) -> bytes:
        """Return as many lines as one follower may have on its way, one at least."""
        share = SENDING_BYTES_MAX // max(1, self.count)
        if len(lines) <= share:
            return lines
        return lines[: lines.rfind(b"\n", 0, share) + 1 or lines.find(b"\n") + 1]


# --- from the request to the last entry -----------------------------------------------------

_Parts = AsyncGenerator[tuple[bytes, EntryId], None]
"""Bytes for one follower, and where its stream goes on behind them."""


class StreamRoutes:
    """Those who follow the log of one node."""

    def __init__(self, node: Node, followers: Subscribers) -> None:
        self._node = node
        self.followers = followers

    async def follow(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer `GET` or `HEAD /logs/stream`; raises as `AppendRoutes.append` does."""
        given = PARAMETERS.parse(scope["query_string"])
        selection = Selection(*shown_with(TOPIC(given), WITH(given)))
        accept = b",".join(value for name, value in scope["headers"] if name == b"accept")
        form = _form(accept)
        if form is StreamForm.EVENTS and BY_PLACE in scope:
            send = _with_places(send, scope[BY_PLACE])
        first, resumed = _FROM(given), _LAST_EVENT_ID.in_headers(scope["headers"])
        await read_nothing(receive)
        if resumed is not None:
            first = resumed + 1
        if first is None:  # not `shown_id`: a node that has just started shows less (R7)
            first = (await self._node.read_point()).committed_id + 1
        first = first_from(EntryId(first), self._node)
        headers = [
            (b"content-type", form.value.encode()),
            NO_STORE,
            (b"vary", b"accept"),
            (b"x-accel-buffering", b"no"),  # nginx would hold entries back
            (b"log-committed", b"%d" % self._node.feed.shown_id),
        ]
        if scope["method"] == "HEAD":
            await send_answer(send, 200, headers, b"")
            return
        headers.append(CLOSE)
        try:
            with self.followers.place():
                start = {"type": "http.response.start", "status": 200, "headers": headers}
                await send({**start, IS_SHARED: True})
                await self._send_entries(EntryId(first), form, send, selection)
        except ProblemError as error:
            if StreamForm.EVENTS.value.encode() not in accept:
                raise
            # An `EventSource` comes back by itself after a 200 alone, else it gives up for good.
            reason, first = StreamEndReason(error.problem.kind.name), EntryId(first)
            body = beginning(first, retry_ms=RETRY_REFUSED_MS) + bye(reason, first)
            await send_answer(send, 200, headers, body)

    async def _send_entries(
        self, next_id: EntryId, form: StreamForm, send: Send, selection: Selection
    ) -> None:
        """Send what is visible from `next_id` on until the node ends it, and then why."""
        reason = StreamEndReason.STOPPING
        if selection.topic is None or selection.topic == EVERY_ENTRY:
            parts = self._parts(next_id, form, selection)
        else:
            parts = self._topic_parts(next_id, form, selection, selection.topic)
        try:
            await _send_part(send, beginning(next_id) if form is StreamForm.EVENTS else b"")
            async with aclosing(parts):
                async for body, after in parts:
                    await _send_part(send, body)
                    next_id = after  # not before: `bye` tells it
        except ReadInterruptedError:
            pass
        except TrimmedError as error:
            log.info("a stream ends at entry %d: %s", next_id, error)
            reason, next_id = StreamEndReason.TRIMMED, error.first_id
        except StorageError as error:
            log.error(  # noqa: TRY400  # damage is no defect of the program
                "a stream ends at entry %d: %s", next_id, error
            )
            reason = StreamEndReason.DAMAGED
        except TimeoutError:
            log.info("a stream ends at entry %d: its client is slow", next_id)
            reason = StreamEndReason.SLOW
        if form is StreamForm.LINES and reason in {
            StreamEndReason.DAMAGED,
            StreamEndReason.TRIMMED,
        }:
            return  # lines have no word for it: the connection breaks off in their middle (R13)
        last_word = bye(reason, next_id) if form is StreamForm.EVENTS else b""
        with suppress(TimeoutError):  # a client that is stuck is cut off
            async with asyncio.timeout(BYE_S):
                await send({"type": "http.response.body", "body": last_word})

    async def _parts(self, next_id: EntryId, form: StreamForm, selection: Selection) -> _Parts:
        """Yield the entries from `next_id` on as they become visible, each time with the next id.

        Raises: StorageError, ReadInterruptedError.
        """
        followers, stopping = self.followers, self._node.stopping
        while not stopping.is_set():
            await followers.wait(next_id, HEARTBEAT_S)
            if next_id <= followers.shown_id:
                stretch = await followers.stretch(next_id, selection)
                body, next_id = stretch.body(form), stretch.next_id
                del stretch  # a client that takes nothing must not hold its other form too
                yield body, next_id
            elif not stopping.is_set():
                yield form.heartbeat, next_id

    async def _topic_parts(
        self, next_id: EntryId, form: StreamForm, selection: Selection, topic: str
    ) -> _Parts:
        """Yield like `_parts`, but only the entries that match the filter `topic`."""
        stopping, clock = self._node.stopping, asyncio.get_running_loop().time
        heartbeat_at = clock() + HEARTBEAT_S
        with self.followers.router.watch(topic) as watch:
            while not stopping.is_set():
                wait_s = max(0.0, heartbeat_at - clock())
                chunk = await self._next_chunk(watch, selection, next_id, wait_s)
                body, next_id = chunk.body(form), chunk.next_id
                del chunk  # A stalled client must not hold the other form, too.
                if body or (clock() >= heartbeat_at and not stopping.is_set()):
                    yield body or form.heartbeat, next_id
                    heartbeat_at = clock() + HEARTBEAT_S

    async def _next_chunk(
        self, watch: Watch, selection: Selection, first: EntryId, wait_s: float
    ) -> SharedChunk:
        """Return matching entries from `first` on, or an empty chunk after waiting for some."""
        followers, routed_id = self.followers, self.followers.router.routed_id
        if self._node.feed.shown_id < routed_id:  # Damage hides entries until it is repaired.
            await followers.wait(routed_id, wait_s)
        elif first < watch.complete_from:
            try:
                return await followers.stretch(first, selection, last=routed_id)
            except TopicsNotReadyError:  # The index is being built.
                await watch.wait(INDEX_PAUSE_S)
        elif ids := watch.ids_from(first):
            return await followers.stretch(ids[0], selection, last=ids[-1], ids=ids)
        else:
            first = max(first, EntryId(routed_id + 1))
            await watch.wait(wait_s)
        return SharedChunk(b"", first)


def _with_places(send: Send, log: bytes) -> Send:
    """Return a `send` that names the log behind the id of each event, so that it is a place."""

    async def send_places(message: Message) -> None:
        if "body" in message:
            message = {**message, "body": _EVENT_ID.sub(rb"\g<0>-" + log, message["body"])}
        await send(message)

    return send_places


async def _send_part(send: Send, body: bytes) -> None:
    """Raises: TimeoutError: the client is slow."""
    async with asyncio.timeout(SLOW_S):
        await send({"type": "http.response.body", "body": body, "more_body": True})


def _form(accept: bytes) -> StreamForm:
    media_type = preferred(accept, OFFERED)
    if media_type is None:
        raise refusal(
            "not-acceptable",
            f"A stream is {OFFERED[0]} or {OFFERED[1]}, and Accept takes neither. Leave it out, or "
            "name one of the two.",
        )
    return StreamForm.EVENTS if media_type == StreamForm.EVENTS.value else StreamForm.LINES


# --- in the OpenAPI document ----------------------------------------------------------------

_SUCCESS: Schema = {
    "description": "The entries, without an end.",
    "headers": headers_of(
        {
            "Log-Committed": "The last id that this node showed when the stream began: `1042`.",
            "Vary": "`Accept`.",
            "X-Accel-Buffering": "`no`: a proxy must not hold entries back.",
        }
    ),
}

_EVENTS: Schema = {
    "type": "string",
    "description": "`id` is the entry's id, `data` the entry as GET /logs has it. The event `bye` "
    "ends the stream: its data has `reason` (stopping, slow, damaged, trimmed, overloaded) and "
    "`next`, the id to go on with. A comment is sent where nothing came for 5 seconds.",
    "contentMediaType": "text/event-stream",
}

_LINES: Schema = {
    "type": "string",
    "description": "One entry a line. An empty line where nothing came for 5 seconds.",
    "contentMediaType": "application/x-ndjson",
}

_CONTENT: Schema = {
    "text/event-stream": {
        "schema": _EVENTS,
        "example": 'retry: 1000\n\nid: 1\ndata: {"id":1,"message":"This is a test log entry."}\n\n'
        'event: bye\ndata: {"reason":"stopping","next":2}\n\n',
    },
    "application/x-ndjson": {
        "schema": _LINES,
        "example": '{"id":1,"message":"This is a test log entry."}\n',
    },
}

_PROBLEMS = ("bad-header", "not-acceptable", "not-ready", "other-log", "trimmed")

FOLLOW = operation(
    "follow_log",
    "Follow the log",
    "Entries as they become visible on this node, in order, none twice: as Server-Sent Events, or "
    "one a line. Nothing is lost where a client goes on behind the last entry that it has.",
    takes=PARAMETERS,
    answers=responses({**_SUCCESS, "content": _CONTENT}, *_PROBLEMS, "overloaded", "stopping"),
)

HEAD_FOLLOW = operation(
    "head_stream",
    "The headers of GET /logs/stream",
    "Nothing is followed.",
    takes=PARAMETERS,
    answers=responses(_SUCCESS, *_PROBLEMS, has_body=False),
)
