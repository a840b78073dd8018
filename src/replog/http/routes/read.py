"""Serve `GET` and `HEAD` of `/logs` and `/logs/{id}`.

NETWORK. `read_request.py` parses the request.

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
from replog.http.cursors import place_of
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
    parse_request,
    parse_wish,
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
"""A shorter body fits into one packet as it is."""

GZIP_INLINE_BYTES_MAX: Final = 32 * 1024
"""Up to here the event loop compresses by itself: 0.1 ms, about what another thread costs."""

GZIP_LEVEL: Final = 1
"""On short messages it takes a sixth of the time of level 6, and the result is a third larger."""

BEGINNINGS_MAX: Final = 2
"""Reads that wait for their first piece, which tells how long they are. Of a hundred that ask at
once, more would hold up the appends of others; the pieces of a thousand would take 150 MiB."""

AHEAD_MAX: Final = 16
"""Long answers of which the next piece is read while their client still takes the one before. Of
more, each would hold two: clients that take nothing are many."""

_GZIP_WINDOW_BITS = 31

_GZIP = (b"content-encoding", b"gzip")
_MASTER_UNREACHABLE = (b"log-master", b"unreachable")
_NO_CACHE = (b"cache-control", b"no-cache")
_VARY = (b"vary", b"Accept, Accept-Encoding")

WaitUntilVisible = Callable[[EntryId, float], Awaitable[None]]
"""Returns when the entry is visible, or after so many seconds."""

WaitForTopic = Callable[[str, EntryId, float], Awaitable[None]]
"""Returns when an entry from the id on matches the topic filter, or after the given seconds."""

_Pieces = AsyncGenerator[tuple[bytes, bool], None]
"""Pieces of one answer, each with "this is the last one"."""


def first_from(asked: EntryId, node: Node) -> EntryId:
    """Return the entry to begin with: 1 is the beginning, though older ones were trimmed.

    Raises:
        ProblemError: trimmed: the entry is not here, or a node may have it that lost no files.
    """
    if asked == 1 and not node.lacks_files:
        return node.first_id
    refuse_trimmed(asked, node.first_id)
    return asked


class _Part(msgspec.Struct, frozen=True, gc=False):
    """The entries `first` to `last` in one form; none where `last` is below `first`.

    Attributes:
        is_one: it is an entry alone, and no list.
        is_fixed: it is the same for as long as the log is the same.
    """

    first: EntryId
    last: EntryId
    form: ResponseFormat
    is_one: bool
    is_fixed: bool

    def text(self, lines: bytes, *, is_first: bool = True, is_last: bool = True) -> bytes:
        """Return some entry lines as they stand in the answer.

        A newline never stands inside an entry line (JSON escapes it), so that every one of them
        becomes the comma between two elements.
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
    """A whole body that is not compressed yet, and the hash of the log behind its last entry."""

    part: _Part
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


def _packs_long(body: _Body, wish: ReadHeaders) -> bool:
    return wish.may_gzip and len(body.text) > GZIP_INLINE_BYTES_MAX


class ReadRoutes:
    """The reads of one node."""

    def __init__(
        self, node: Node, wait_until_visible: WaitUntilVisible, wait_for_topic: WaitForTopic
    ) -> None:
        self._node = node
        self._wait_until_visible = wait_until_visible
        self._wait_for_topic = wait_for_topic
        self._beginnings = asyncio.Semaphore(BEGINNINGS_MAX)
        self._long_answers = 0

    def now(self, head: RequestHead) -> WholeAnswer | None:
        """Return what `read` answers a GET, where that is at hand; None leaves it to `read`."""
        try:
            request, wish = parse_request(head.path, head.query), parse_wish(head.headers)
            point = self._node.read_point_now() if request.waits_for_nothing else None
            if point is None:
                return None
            first = self._first_now(request, point.committed_id)
            part, headers = self._part(request, wish.form, point, first, point.committed_id)
        except ProblemError:
            return None
        body = self._body_at_hand(part)
        return None if body is None or _packs_long(body, wish) else self._whole(body, headers, wish)

    async def read(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer `/logs` or `/logs/{id}`; raises as `AppendRoutes.append` does."""
        request = parse_request(scope["path"], scope["query_string"])
        wish = parse_wish(scope["headers"])
        await read_nothing(receive)
        if request.search is not None or request.topic not in {None, EVERY_ENTRY}:
            await self._read_filtered(request, wish, scope, send)
            return
        if request.wait_s is not None:
            await self._wait_until_visible(request.first or self._node.first_id, request.wait_s)
        point = await self._point(request.freshness)
        last = await self._last(request, point.committed_id)
        first = await self._first(request, last)
        part, headers = self._part(request, wish.form, point, first, last)
        body = self._body_at_hand(part, request.topic)
        if body is None:
            chunks = self._entries(part, request)
            await self._send_from_disk(part, headers, wish, scope, send, chunks=chunks)
            return
        if _packs_long(body, wish):
            answer = await asyncio.to_thread(self._whole, body, headers, wish)
        else:
            answer = self._whole(body, headers, wish)
        await send_answer(send, answer.status, answer.headers, answer.body)

    def _entries(self, part: _Part, request: ReadRequest) -> AsyncGenerator[bytes, None]:
        if request.topic is None:
            return self._node.entries(part.first, part.last)
        return self._node.topics.entries(request.topic, part.first, part.last, request.wanted)

    async def _read_filtered(
        self, request: ReadRequest, wish: ReadHeaders, scope: Scope, send: Send
    ) -> None:
        """Serve a read with a topic filter or search terms. Raises: ProblemError."""
        topics, topic = self._node.topics, request.topic or EVERY_ENTRY
        search = None if request.search is None else Search(topics, request.search, request.topic)
        try:
            if request.wait_s is not None:
                await self._wait_for_topic(
                    topic, request.first or self._node.first_id, request.wait_s
                )
            point = await self._point(request.freshness)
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
        part = _Part(first, last, wish.form, is_one=False, is_fixed=False)
        headers = self._headers(
            request, wish.form, point, next_id or max(request.first or 1, committed + 1)
        )
        if request.limit and next_id is not None:
            headers.append((b"link", request.next_link(next_id)))
        body = self._body_at_hand(part, topic)
        if body is None:
            entries = partial(topics.entries, topic) if search is None else search.entries
            chunks = entries(first, last, request.wanted)
            await self._send_from_disk(part, headers, wish, scope, send, chunks=chunks)
        else:
            answer = self._whole(body, headers, wish)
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

    async def _point(self, freshness: Freshness) -> ReadPoint:
        """Return where the read ends, when this node is as fresh as it asks.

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
                f"Entry {freshness.min_id} did not get here in time: this node shows everything "
                f"up to {committed}.",
                committed=committed,
            )
        lag_s, allowed_s = point.lag_s, freshness.max_lag_s
        is_late = allowed_s is not None and (lag_s is None or lag_s > allowed_s)
        if freshness.is_linearizable and not is_late:
            raise refusal(
                "no-master",
                "This node did not get in time what the master has committed: its word, or the "
                "entries themselves.",
                committed=committed,
            )
        lag_ms = None if lag_s is None else round(lag_s * 1000)
        since = "not since it started" if lag_ms is None else f"{lag_ms} ms ago"
        raise refusal(
            "too-far-behind",
            f"This node was last level with its master {since}, which is longer than the read "
            "allows.",
            committed=committed,
            lag_ms=lag_ms,
        )

    async def _last(self, request: ReadRequest, committed: EntryId) -> EntryId:
        """Return the last committed entry that was stored before the time that is asked for."""
        if request.until_ms is None:
            return committed
        try:
            behind = await self._node.first_since(request.until_ms)
        except StorageError as error:
            raise unreadable(error) from error
        return EntryId(min(committed, behind - 1))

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
    ) -> tuple[_Part, Headers]:
        """Return which entries are sent, up to `end`, and what the headers say of them and the log.

        Raises:
            ProblemError: unknown-id.
        """
        committed, limit = point.committed_id, request.limit
        if request.is_one and first > committed:
            raise refusal(
                "unknown-id",
                f"Entry {first} is not here: this node shows everything up to "
                f"{committed}. Give min_id={first} to wait for it.",
                committed=committed,
            )
        last = end if limit is None else EntryId(min(end, first + limit - 1))
        is_fixed = request.is_repeatable and last - first + 1 == limit and request.topic is None
        headers = self._headers(request, form, point, max(first, last + 1))
        if limit and last < end and not request.is_one:
            headers.append((b"link", request.next_link(last + 1)))
        return _Part(first, last, form, request.is_one, is_fixed), headers

    def _headers(
        self, request: ReadRequest, form: ResponseFormat, point: ReadPoint, next_id: int
    ) -> Headers:
        """Return what the headers say of the log, and where to go on: with entry `next_id`."""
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
            headers.append((b"log-next", place_of(next_id, log_id)))
        if point.lag_s is not None:
            headers.append((b"log-lag", b"%.3f" % point.lag_s))
        if not point.has_master:
            headers.append(_MASTER_UNREACHABLE)
        return headers

    def _body_at_hand(self, part: _Part, topic: str | None = None) -> _Body | None:
        """Return the body of the answer; None where it has to be read from the disk."""
        if part.last < part.first:
            return _Body(part, b"[]" if part.form is ResponseFormat.JSON else b"", b"")
        if topic is not None:
            return None
        page = self._node.page_at_hand(part.first, part.last)
        return None if page is None else _Body(part, part.text(page.lines), page.hash)

    def _whole(self, body: _Body, headers: Headers, wish: ReadHeaders) -> WholeAnswer:
        """Return the whole answer, compressed where that is worth it."""
        text = body.text
        is_gzip = wish.may_gzip and len(text) >= GZIP_FROM_BYTES
        if self._has_client_it(body.part, headers, wish, body.hash, is_gzip=is_gzip):
            return WholeAnswer(304, headers[1:], b"")
        if is_gzip:
            headers.append(_GZIP)
            text = zlib.compress(text, GZIP_LEVEL, _GZIP_WINDOW_BITS)
        headers.append((b"content-length", b"%d" % len(text)))
        return WholeAnswer(200, headers, text)

    def _has_client_it(
        self, part: _Part, headers: Headers, wish: ReadHeaders, hash_: bytes, *, is_gzip: bool
    ) -> bool:
        """Add what caches are told to `headers`; say whether the client has the answer already.

        If it takes gzip, it has the answer in either coding, else only as it is
        (RFC 9110, section 13.1.2).
        """
        is_any = wish.known == ANY_TAG
        if not part.is_fixed:
            headers.append(NO_STORE)
            return is_any
        tag = self._tag(part, hash_, is_gzip=is_gzip)
        is_known = is_any or tag in wish.known
        if wish.known and wish.may_gzip and not is_known:
            other = self._tag(part, hash_, is_gzip=not is_gzip)
            if other in wish.known:
                tag, is_known = other, True
        headers += _NO_CACHE, (b"etag", tag)
        return is_known

    def _tag(self, part: _Part, hash_: bytes, *, is_gzip: bool) -> bytes:
        """Return the strong entity tag of `part` (RFC 9110, section 8.8.3).

        A hash of the log covers every byte before it, so that the id of the log, the range and
        the hash at its end name the entries, whatever became of the log since.

        Args:
            hash_: of the log at the end of the batch that holds the last entry.
        """
        form = part.form.value[0] + (".entry" if part.is_one else "") + (".gzip" if is_gzip else "")
        range_ = f"{part.first}-{part.last}"
        return f'"{self._node.log_id}.{range_}.{hash_.hex()[:32]}.{form}"'.encode()

    # --- from the disk ----------------------------------------------------------------------

    async def _send_from_disk(
        self,
        part: _Part,
        headers: Headers,
        wish: ReadHeaders,
        scope: Scope,
        send: Send,
        *,
        chunks: AsyncGenerator[bytes, None],
    ) -> None:
        """Send all entries, or break the connection off: never a shorter answer that is valid.

        Args:
            chunks: their lines; see `_pieces`.

        Raises:
            ProblemError: nothing could be read, so that nothing was sent.
        """
        try:
            hash_ = await self._node.hash_at(part.last) if part.is_fixed else b""
            if self._has_client_it(part, headers, wish, hash_, is_gzip=wish.may_gzip):
                await send_answer(send, 304, headers[1:], b"")
                return
            if wish.may_gzip:
                headers.append(_GZIP)
            async with aclosing(_pieces(part, chunks, is_gzip=wish.may_gzip)) as pieces:
                await self._send_pieces(pieces, headers, scope, send)
        except StorageError as error:
            raise unreadable(error) from error
        except ReadInterruptedError as error:
            raise ProblemError(Problem(PROBLEMS["stopping"], str(error))) from error

    async def _send_pieces(
        self, pieces: _Pieces, headers: Headers, scope: Scope, send: Send
    ) -> None:
        """Send one piece after the other, as their client takes them."""
        async with self._beginnings:
            piece, is_last = await anext(pieces)
        if is_last:
            headers.append((b"content-length", b"%d" % len(piece)))
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        self._long_answers += 1
        try:
            while not is_last and scope["method"] != "HEAD":
                await send({"type": "http.response.body", "body": piece, "more_body": True})
                piece = b""
                if self._long_answers > AHEAD_MAX:  # return when the client has taken most of it
                    await send({"type": "http.response.body", "body": piece, "more_body": True})
                piece, is_last = await anext(pieces)
        except ReplogError as error:  # R13: without an end the server cuts the connection
            level = logging.INFO if isinstance(error, ReadInterruptedError) else logging.ERROR
            log.log(level, "a read was broken off in the middle: %s", error)
        else:
            await send({"type": "http.response.body", "body": piece})
        finally:
            self._long_answers -= 1


async def _pieces(part: _Part, chunks: AsyncGenerator[bytes, None], *, is_gzip: bool) -> _Pieces:
    """Yield the body of the answer in pieces.

    Where it raises, what was yielded has no valid end: nobody takes it for whole.

    Args:
        chunks: whole entry lines without a gap, each with its newline, at least one line a
            chunk. They are closed with this generator, so that no file waits for the collector.

    Raises:
        DamagedLogError: from `chunks`, or because they end early.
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
            del lines  # nothing is held here, however long the client takes, or the next read
            if compressor is not None:
                piece = await asyncio.to_thread(compressor.compress, piece)
                if is_last:
                    piece += compressor.flush()
            handed_on = [piece]
            del piece
            if handed_on[0] or is_last:
                yield handed_on.pop(), is_last
    if not is_last:
        raise DamagedLogError(f"entries up to {part.last} were to be read, and they end at {seen}")
