"""Serve `GET` and `HEAD` of `/logs` and `/logs/{id}`.

`read_request.py` parses the request.

    request --> wait for consistency --> choose the range --+--> small: one response
                                                            +--> large: stream it from disk

A small read that waits for nothing takes the same steps without a task: see `ReadRoutes.now`.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import msgspec
from starlette.types import Receive, Scope, Send

from replog.core.errors import DamagedLogError, ReplogError, StorageError
from replog.core.types import NO_ENTRY, EntryId
from replog.http.body import read_nothing
from replog.http.cursors import cursor_of
from replog.http.problems import (
    PROBLEMS,
    Problem,
    ProblemError,
    refusal,
    refuse_trimmed,
    unreadable,
)
from replog.http.responses import NO_STORE, WholeAnswer, send_answer
from replog.http.routes.read_request import (
    ANY_TAG,
    ReadHeaders,
    ReadRequest,
    ResponseFormat,
    parse_read_headers,
    parse_request,
)
from replog.http.server.parser import Headers, RequestHead
from replog.node.node import Node
from replog.node.reads import ReadInterruptedError
from replog.node.search import Search
from replog.node.status import Freshness, ReadPoint
from replog.storage.format import id_of_last
from replog.storage.topic_index import EVERY_ENTRY

log = logging.getLogger("replog.http")

GZIP_FROM_BYTES: Final = 1024
"""Smaller bodies are not compressed, because they already fit into one packet."""

GZIP_INLINE_BYTES_MAX: Final = 32 * 1024
"""Bodies up to this size are compressed on the event loop.

That takes 0.1 ms, about as long as handing them to a thread.
"""

GZIP_LEVEL: Final = 1
"""On short messages it takes a sixth of the time of level 6, and the result is a third larger."""

BEGINNINGS_MAX: Final = 2
"""The number of reads that may fetch their first chunk from disk at once.

A burst of reads would otherwise delay appends, and the first chunks of a thousand reads would need
150 MiB.
"""

AHEAD_MAX: Final = 16
"""The number of streamed responses up to which the next chunk is read ahead.

Read-ahead keeps two chunks in memory per response, which is too much when many clients stall.
"""

_GZIP_WINDOW_BITS = 31

_GZIP = (b"content-encoding", b"gzip")
_MASTER_UNREACHABLE = (b"log-master", b"unreachable")
_NO_CACHE = (b"cache-control", b"no-cache")
_VARY = (b"vary", b"Accept, Accept-Encoding")

WaitUntilVisible = Callable[[EntryId, float], Awaitable[None]]
"""Returns when the entry is visible, or after the given seconds."""

WaitForTopic = Callable[[str, EntryId, float], Awaitable[None]]
"""Returns when an entry from the id on matches the topic filter, or after the given seconds."""

_Pieces = AsyncGenerator[tuple[bytes, bool], None]
"""The chunks of a response body, each with a flag that marks the last one."""


def first_from(asked: EntryId, node: Node) -> EntryId:
    """Return the id at which to start reading. 1 means the log start, even after a trim.

    Raises:
        ProblemError: trimmed, if `asked` is before the log start. This includes 1 if the node has
            lost segment files, because another node may still have those entries.
    """
    if asked == 1 and not node.lacks_files:
        return node.first_id
    refuse_trimmed(asked, node.first_id)
    return asked


class _Selection(msgspec.Struct, frozen=True, gc=False):
    """The id range and format of a response. The range is empty if `last` is below `first`.

    Attributes:
        is_one: The response is a single entry rather than a list.
        is_fixed: The response never changes for this log, so it gets an ETag.
    """

    first: EntryId
    last: EntryId
    form: ResponseFormat
    is_one: bool
    is_fixed: bool

    def text(self, lines: bytes, *, is_first: bool = True, is_last: bool = True) -> bytes:
        """Convert entry lines into a chunk of the response body.

        JSON escapes newlines within an entry, so each newline can be replaced with the comma
        between two array elements.
        """
        if self.form is ResponseFormat.LINES:
            return lines
        if self.is_one:
            return lines[:-1]
        elements = lines.replace(b"\n", b",")
        if is_last:
            return b"%b%b]" % (b"[" if is_first else b"", elements[:-1])
        return b"[" + elements if is_first else elements


class _Body(msgspec.Struct, frozen=True, gc=False):
    """A complete, uncompressed body, and the hash of the log after its last entry."""

    part: _Selection
    text: bytes
    hash: bytes


class _Range(NamedTuple):
    """The ids that a filtered read sends. `last` matches, unless it is below `first`."""

    first: EntryId
    last: EntryId
    next_id: EntryId | None
    """The first match that `limit` cuts off."""


_NO_MATCH: Final = _Range(EntryId(1), NO_ENTRY, None)


async def _search_range(
    request: ReadRequest, search: Search, first: EntryId, end: EntryId
) -> _Range:
    """Find the range, starting at a match so that the first piece of the response comes quickly."""
    if request.last:
        start = await search.first_of_last(request.last, first, end)
    else:
        start = (await search.page(first, end, 0))[1] or NO_ENTRY
    if not start:
        return _NO_MATCH
    if request.limit is None:
        return _Range(start, await search.first_of_last(1, start, end), None)
    return _Range(start, *await search.page(start, end, request.limit))


def _needs_gzip_thread(body: _Body, read_headers: ReadHeaders) -> bool:
    return read_headers.may_gzip and len(body.text) > GZIP_INLINE_BYTES_MAX


class ReadRoutes:
    """Serves reads of the log from memory or from disk."""

    def __init__(
        self, node: Node, wait_until_visible: WaitUntilVisible, wait_for_topic: WaitForTopic
    ) -> None:
        self._node = node
        self._wait_until_visible = wait_until_visible
        self._wait_for_topic = wait_for_topic
        self._first_chunk_slots = asyncio.Semaphore(BEGINNINGS_MAX)
        self._streamed_responses = 0

    def now(self, head: RequestHead) -> WholeAnswer | None:
        """Return the response to a GET, or None if it needs `read` for waiting or disk I/O."""
        try:
            request, read_headers = (
                parse_request(head.path, head.query),
                parse_read_headers(head.headers),
            )
            point = self._node.read_point_now() if request.waits_for_nothing else None
            if point is None:
                return None
            first = self._first_now(request, point.committed_id)
            part, headers = self._part(request, read_headers.form, point, first, point.committed_id)
        except ProblemError:
            return None
        body = self._body_from_memory(part)
        return (
            None
            if body is None or _needs_gzip_thread(body, read_headers)
            else self._complete_response(body, headers, read_headers)
        )

    async def read(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve `/logs` or `/logs/{id}`. Raises ProblemError or ClientGone before responding."""
        request = parse_request(scope["path"], scope["query_string"])
        read_headers = parse_read_headers(scope["headers"])
        await read_nothing(receive)
        if request.search is not None or request.topic not in {None, EVERY_ENTRY}:
            await self._read_filtered(request, read_headers, scope, send)
            return
        if request.wait_s is not None:
            await self._wait_until_visible(request.first or self._node.first_id, request.wait_s)
        point = await self._wait_for_read_point(request.freshness)
        last = await self._last(request, point.committed_id)
        first = await self._first(request, last)
        part, headers = self._part(request, read_headers.form, point, first, last)
        body = self._body_from_memory(part, request.topic)
        if body is None:
            chunks = self._entries(part, request)
            await self._send_from_disk(part, headers, read_headers, scope, send, chunks=chunks)
            return
        if _needs_gzip_thread(body, read_headers):
            answer = await asyncio.to_thread(self._complete_response, body, headers, read_headers)
        else:
            answer = self._complete_response(body, headers, read_headers)
        await send_answer(send, answer.status, answer.headers, answer.body)

    def _entries(self, part: _Selection, request: ReadRequest) -> AsyncGenerator[bytes, None]:
        if request.topic is None:
            return self._node.entries(part.first, part.last)
        return self._node.topics.entries(request.topic, part.first, part.last, request.wanted)

    async def _read_filtered(
        self, request: ReadRequest, read_headers: ReadHeaders, scope: Scope, send: Send
    ) -> None:
        """Serve a read with a topic filter or search terms. Raises: ProblemError."""
        topics, topic = self._node.topics, request.topic or EVERY_ENTRY
        search = None if request.search is None else Search(topics, request.search, request.topic)
        try:
            if request.wait_s is not None:
                await self._wait_for_topic(
                    topic, request.first or self._node.first_id, request.wait_s
                )
            point = await self._wait_for_read_point(request.freshness)
            committed = await self._last(request, point.committed_id)
            first = await self._first(replace(request, last=None), committed)
            # Clients send last=0 to learn where the log ends. That must not wait for the index.
            if request.last == 0:
                last, next_id = NO_ENTRY, None
            elif search is None:
                first, last, next_id = await self._topic_range(request, topic, first, committed)
            else:
                first, last, next_id = await _search_range(request, search, first, committed)
        except StorageError as error:
            raise unreadable(error) from error
        except ReadInterruptedError as error:
            raise ProblemError(Problem(PROBLEMS["stopping"], str(error))) from error
        part = _Selection(first, last, read_headers.form, is_one=False, is_fixed=False)
        headers = self._headers(
            request, read_headers.form, point, next_id or max(request.first or 1, committed + 1)
        )
        if request.limit and next_id is not None:
            headers.append((b"link", request.next_link(next_id)))
        body = self._body_from_memory(part, topic)
        if body is None:
            entries = partial(topics.entries, topic) if search is None else search.entries
            chunks = entries(first, last, request.wanted)
            await self._send_from_disk(part, headers, read_headers, scope, send, chunks=chunks)
        else:
            answer = self._complete_response(body, headers, read_headers)
            await send_answer(send, answer.status, answer.headers, answer.body)

    async def _topic_range(
        self, request: ReadRequest, topic: str, first: EntryId, end: EntryId
    ) -> _Range:
        topics = self._node.topics
        if request.last:
            first = await topics.first_of_last(topic, request.last, end)
        last = await topics.first_of_last(topic, 1, end)
        if not last or last < first:
            return _NO_MATCH
        if request.limit is None:
            return _Range(first, last, None)
        return _Range(first, *await topics.page(topic, first, last, request.limit))

    async def _wait_for_read_point(self, freshness: Freshness) -> ReadPoint:
        """Wait until the read's consistency requirements are met, and return its read point.

        Raises:
            ProblemError: not-fresh, no-master or too-far-behind.
        """
        point = await self._node.read_point(freshness)
        if point.is_met:
            return point
        committed = point.committed_id
        if freshness.min_id > committed:
            raise refusal(
                "not-fresh",
                f"Entry {freshness.min_id} did not arrive before the timeout. The last visible "
                f"entry on this node is {committed}.",
                committed=committed,
            )
        lag_s, allowed_s = point.lag_s, freshness.max_lag_s
        is_late = allowed_s is not None and (lag_s is None or lag_s > allowed_s)
        if freshness.is_linearizable and not is_late:
            raise refusal(
                "no-master",
                "This node did not receive the master's confirmation, or the entries that the "
                "master has committed, before the timeout.",
                committed=committed,
            )
        lag_ms = None if lag_s is None else round(lag_s * 1000)
        since = (
            ("has not been caught up with the master since it started")
            if lag_ms is None
            else f"was last caught up with the master {lag_ms} ms ago"
        )
        raise refusal(
            "too-far-behind",
            f"This node {since}, which exceeds max_lag_ms.",
            committed=committed,
            lag_ms=lag_ms,
        )

    async def _last(self, request: ReadRequest, committed: EntryId) -> EntryId:
        """Return the last committed id that was stored before the request's `until` time."""
        if request.until_ms is None:
            return committed
        try:
            first_later_id = await self._node.first_since(request.until_ms)
        except StorageError as error:
            raise unreadable(error) from error
        return EntryId(min(committed, first_later_id - 1))

    async def _first(self, request: ReadRequest, committed: EntryId) -> EntryId:
        if request.since_ms is None:
            return self._first_now(request, committed)
        try:
            return await self._node.first_since(request.since_ms)
        except StorageError as error:
            raise unreadable(error) from error

    def _first_now(self, request: ReadRequest, committed: EntryId) -> EntryId:
        first_id = self._node.first_id
        if request.first is not None and not request.is_one:
            return first_from(request.first, self._node)
        if request.first is not None:
            refuse_trimmed(request.first, first_id)
            return request.first
        if request.last is not None:
            return EntryId(max(first_id, committed + 1 - request.last))
        return first_id

    def _part(
        self,
        request: ReadRequest,
        form: ResponseFormat,
        point: ReadPoint,
        first: EntryId,
        end: EntryId,
    ) -> tuple[_Selection, Headers]:
        """Return the range to send, which stops at `end` or earlier, and the response headers.

        Raises:
            ProblemError: unknown-id.
        """
        committed, limit = point.committed_id, request.limit
        if request.is_one and first > committed:
            raise refusal(
                "unknown-id",
                f"Entry {first} was not found. The last visible entry on this node is "
                f"{committed}. Give min_id={first} to wait for it.",
                committed=committed,
            )
        last = end if limit is None else EntryId(min(end, first + limit - 1))
        is_fixed = request.is_repeatable and last - first + 1 == limit and request.topic is None
        headers = self._headers(request, form, point, max(first, last + 1))
        if limit and last < end and not request.is_one:
            headers.append((b"link", request.next_link(last + 1)))
        return _Selection(first, last, form, request.is_one, is_fixed), headers

    def _headers(
        self, request: ReadRequest, form: ResponseFormat, point: ReadPoint, next_id: int
    ) -> Headers:
        """Return the `Log-*` headers, with a `Log-Next` cursor that points at `next_id`."""
        committed, head = point.committed_id, self._node.head
        headers = [
            (b"content-type", form.value[1]),
            (b"log-committed", b"%d" % committed),
            (b"log-head", f"{head.last_id};{head.hash.hex()}".encode()),
            (b"log-first", b"%d" % self._node.first_id),
            (b"log-level", b"master" if request.freshness.is_linearizable else b"committed"),
            _VARY,
        ]
        log_id = self._node.log_id
        if log_id is not None:
            headers.append((b"log-next", cursor_of(next_id, log_id)))
        if point.lag_s is not None:
            headers.append((b"log-lag", b"%.3f" % point.lag_s))
        if not point.has_master:
            headers.append(_MASTER_UNREACHABLE)
        return headers

    def _body_from_memory(self, part: _Selection, topic: str | None = None) -> _Body | None:
        """Return the response body from memory, or None if it must be read from disk."""
        if part.last < part.first:
            return _Body(part, b"[]" if part.form is ResponseFormat.JSON else b"", b"")
        if topic is not None:
            return None
        page = self._node.page_at_hand(part.first, part.last)
        return None if page is None else _Body(part, part.text(page.lines), page.hash)

    def _complete_response(
        self, body: _Body, headers: Headers, read_headers: ReadHeaders
    ) -> WholeAnswer:
        """Return the complete response, compressed if it is large enough to benefit."""
        text = body.text
        is_gzip = read_headers.may_gzip and len(text) >= GZIP_FROM_BYTES
        if self._check_not_modified(body.part, headers, read_headers, body.hash, is_gzip=is_gzip):
            return WholeAnswer(304, headers[1:], b"")
        if is_gzip:
            headers.append(_GZIP)
            text = zlib.compress(text, GZIP_LEVEL, _GZIP_WINDOW_BITS)
        headers.append((b"content-length", b"%d" % len(text)))
        return WholeAnswer(200, headers, text)

    def _check_not_modified(
        self,
        part: _Selection,
        headers: Headers,
        read_headers: ReadHeaders,
        hash_: bytes,
        *,
        is_gzip: bool,
    ) -> bool:
        """Add the cache headers to `headers`, and return whether to respond with 304.

        If the client accepts gzip, the ETag of either coding matches (RFC 9110, section 13.1.2).
        """
        is_any = read_headers.known == ANY_TAG
        if not part.is_fixed:
            headers.append(NO_STORE)
            return is_any
        tag = self._etag(part, hash_, is_gzip=is_gzip)
        is_known = is_any or tag in read_headers.known
        if read_headers.known and read_headers.may_gzip and not is_known:
            other = self._etag(part, hash_, is_gzip=not is_gzip)
            if other in read_headers.known:
                tag, is_known = other, True
        headers += _NO_CACHE, (b"etag", tag)
        return is_known

    def _etag(self, part: _Selection, hash_: bytes, *, is_gzip: bool) -> bytes:
        """Return the strong entity tag of `part` (RFC 9110, section 8.8.3).

        The hash covers all earlier bytes of the log. The log id, the range and the hash therefore
        identify the entries, whatever happens to the log later.

        Args:
            hash_: The hash of the log at the end of the batch that contains the last entry.
        """
        form = part.form.value[0] + (".entry" if part.is_one else "") + (".gzip" if is_gzip else "")
        range_ = f"{part.first}-{part.last}"
        return f'"{self._node.log_id}.{range_}.{hash_.hex()[:32]}.{form}"'.encode()

    # --- from the disk ----------------------------------------------------------------------

    async def _send_from_disk(
        self,
        part: _Selection,
        headers: Headers,
        read_headers: ReadHeaders,
        scope: Scope,
        send: Send,
        *,
        chunks: AsyncGenerator[bytes, None],
    ) -> None:
        """Stream the entries. On failure, close the connection so the response cannot look
        complete.

        Args:
            chunks: The entry lines, as described in `_pieces`.

        Raises:
            ProblemError: The first chunk could not be read, and nothing was sent.
        """
        try:
            hash_ = await self._node.hash_at(part.last) if part.is_fixed else b""
            if self._check_not_modified(
                part, headers, read_headers, hash_, is_gzip=read_headers.may_gzip
            ):
                await send_answer(send, 304, headers[1:], b"")
                return
            if read_headers.may_gzip:
                headers.append(_GZIP)
            async with aclosing(_pieces(part, chunks, is_gzip=read_headers.may_gzip)) as pieces:
                await self._send_pieces(pieces, headers, scope, send)
        except StorageError as error:
            raise unreadable(error) from error
        except ReadInterruptedError as error:
            raise ProblemError(Problem(PROBLEMS["stopping"], str(error))) from error

    async def _send_pieces(
        self, pieces: _Pieces, headers: Headers, scope: Scope, send: Send
    ) -> None:
        """Send the chunks at the rate at which the client reads them."""
        async with self._first_chunk_slots:
            piece, is_last = await anext(pieces)
        if is_last:
            headers.append((b"content-length", b"%d" % len(piece)))
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        self._streamed_responses += 1
        try:
            while not is_last and scope["method"] != "HEAD":
                await send({"type": "http.response.body", "body": piece, "more_body": True})
                piece = b""
                # An empty send waits until the client has read most of the chunk.
                if self._streamed_responses > AHEAD_MAX:
                    await send({"type": "http.response.body", "body": piece, "more_body": True})
                piece, is_last = await anext(pieces)
        # The response has no end, so the server closes the connection.
        except ReplogError as error:
            level = logging.INFO if isinstance(error, ReadInterruptedError) else logging.ERROR
            log.log(level, "a read was aborted partway through the response: %s", error)
        else:
            await send({"type": "http.response.body", "body": piece})
        finally:
            self._streamed_responses -= 1


async def _pieces(
    part: _Selection, chunks: AsyncGenerator[bytes, None], *, is_gzip: bool
) -> _Pieces:
    """Yield the response body in chunks.

    If this raises, the output so far is unterminated, so a client cannot mistake it for complete.

    Args:
        chunks: Consecutive, complete entry lines, at least one per chunk. This generator closes
            them, so that files do not stay open until garbage collection.

    Raises:
        DamagedLogError: `chunks` raised it, or ended early.
    """
    compressor = zlib.compressobj(GZIP_LEVEL, zlib.DEFLATED, _GZIP_WINDOW_BITS) if is_gzip else None
    seen, is_last = part.first - 1, False
    async with aclosing(chunks):
        async for lines in chunks:
            is_first = seen < part.first
            seen = id_of_last(lines)
            assert seen <= part.last, (seen, part.last)
            is_last = seen == part.last
            piece = part.text(lines, is_first=is_first, is_last=is_last)
            del lines  # Free the memory before waiting for the client or the disk.
            if compressor is not None:
                piece = await asyncio.to_thread(compressor.compress, piece)
                if is_last:
                    piece += compressor.flush()
            handed_on = [piece]
            del piece
            if handed_on[0] or is_last:
                yield handed_on.pop(), is_last
    if not is_last:
        raise DamagedLogError(
            f"expected entries up to id {part.last}, but the data read ends at id {seen}"
        )
