"""`GET` and `HEAD` of `/logs` and `/logs/{id}`, from the request to the answer.

NETWORK. docs/http.md is the reference.

    parameters, headers ──▶ as fresh as asked ──▶ which entries ─┬─▶ at hand: one answer
                                                                 └─▶ from the disk, piece by piece

What waits for nothing and is at hand takes the same way without a task: see `ReadRoutes.now`.
"""

from __future__ import annotations

import asyncio
import logging
import re
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from enum import Enum
from typing import Final
from urllib.parse import quote

import msgspec
from msgspec.structs import replace as replace_in
from starlette.types import Receive, Scope, Send

from replog.core.errors import DamagedLogError, ReplogError, StorageError
from replog.core.types import EntryId
from replog.http.api_schema import (
    Parameter,
    Parameters,
    Responses,
    Schema,
    headers_of,
    one_word,
    operation,
    reference,
    responses,
    seconds,
    whole_number,
)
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
from replog.http.responses import BELOW_LOGS, LOGS_PATH, NO_STORE, Entry, WholeAnswer, send_answer
from replog.http.routes.append_options import topic_fault
from replog.http.server.parser import Headers, RequestHead
from replog.node.node import Node
from replog.node.reads import ReadInterruptedError
from replog.node.status import ANY, Freshness, ReadPoint
from replog.node.topics import EVERY_ENTRY
from replog.storage.entry_metadata import LEAF, TOPICS, MetadataFields
from replog.storage.format import TOPIC_BYTES_MAX, id_of_last

log = logging.getLogger("replog.http")

FRESH_WITHIN_S = 10
"""How long a read waits to be as fresh as it asks, unless it says."""

WISH_BYTES_MAX = 1024
"""A longer `Accept` or `Accept-Encoding` counts as none. Browsers send 150 bytes."""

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

_ETAG = re.compile(rb'(?:W/)?("[^"]*")')
_ANY_TAG = (b"*",)
_QUALITY = re.compile(r"0(?:\.[0-9]{0,3})?|1(?:\.0{0,3})?")
_MOMENT = re.compile(
    r"([0-9]{4}-[0-9]{2}-[0-9]{2})"
    r"(?:[Tt ]([0-9]{2}:[0-9]{2})(?:(:[0-9]{2})(?:\.([0-9]{1,18}))?)?"
    r"(?:[Zz]|([+ -])([0-9]{2}):?([0-9]{2})))?"
)
_UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_GZIP_WINDOW_BITS = 31

_GZIP = (b"content-encoding", b"gzip")
_MASTER_UNREACHABLE = (b"log-master", b"unreachable")
_NO_CACHE = (b"cache-control", b"no-cache")
_VARY = (b"vary", b"Accept, Accept-Encoding")

WaitUntilVisible = Callable[[EntryId, float], Awaitable[None]]
"""Returns when the entry is visible, or after so many seconds."""

_Pieces = AsyncGenerator[tuple[bytes, bool], None]
"""Pieces of one answer, each with "this is the last one"."""


# --- parameters -----------------------------------------------------------------------------


def _milliseconds(text: str) -> int | None:
    """Return a time of RFC 3339 in whole milliseconds since 1970; None where it is none.

    The seconds and the colon of the offset may be missing; a day alone is its beginning in UTC.
    A part of a millisecond counts as a whole one: nothing is between them. A plus sign that
    was not percent-encoded arrives as a space, and is taken for what was meant.
    """
    match = _MOMENT.fullmatch(text)
    if match is None:
        return None
    day, time, second, fraction, sign, hours, minutes = match.groups(default="")
    try:
        since = datetime.fromisoformat(f"{day}T{time or '00:00'}{second}+00:00") - _UNIX_EPOCH
    except ValueError:
        return None
    if sign:
        if int(hours) > 23 or int(minutes) > 59:
            return None
        offset = timedelta(hours=int(hours), minutes=int(minutes))
        since += offset if sign == "-" else -offset
    unit = int("1" + "0" * len(fraction))
    return since // timedelta(milliseconds=1) - (-int(fraction or 0) * 1000 // unit)


_ID = whole_number("id", "The id of the entry.", minimum=1, place="path")
_FROM = whole_number(
    "from",
    "The first id to read; 1 is the first entry that is there. Beyond the end the list is empty.",
    minimum=1,
    default=1,
)
_LIMIT = whole_number("limit", "How many entries at the most.")
_LAST = whole_number("last", "The last so many committed entries; without from, since and wait.")
_SINCE = Parameter(
    "since",
    "What was stored at or after this time, by the master's clock; without from and wait. A day "
    "alone, such as 2026-11-22, begins in UTC.",
    {"type": "string", "format": "date-time", "example": "2026-11-22T22:10:00Z"},
    _milliseconds,
    "a time of RFC 3339 with its offset, such as since=2026-11-22T22:10:00Z, or a day, which "
    "begins in UTC",
)
_UNTIL = replace(
    _SINCE,
    name="until",
    meaning="What was stored before this time, which is written as since is; without wait.",
    must_be=_SINCE.must_be.replace("since=", "until="),
)
_WAIT = seconds(
    "wait",
    "Seconds to wait until entry `from` is there; then, or when they passed, the answer comes.",
    maximum=300,
)
_MIN_ID = whole_number(
    "min_id",
    "Answer once this node shows this entry: with the id that an append was answered, a client "
    "reads its own writes on any node.",
)
_MAX_LAG_MS = whole_number(
    "max_lag_ms", "How long ago this node may have been level with its master, in monotonic time."
)
_LEVEL = one_word(
    "level",
    "`committed`: what this node knows to be committed. `master`: checked with the master now, so "
    "that the read is linearizable.",
    ("committed", "master"),
    default="committed",
)
TOPIC = Parameter(
    "topic",
    "The entries of this topic alone, each with it: `from` and `since` stay places in the log, "
    "limit and last count these entries, and wait waits for one. `*` shows all entries, each with "
    "its topic where it has one.",
    {"type": "string", "minLength": 1, "maxLength": TOPIC_BYTES_MAX},
    lambda text: text if text == EVERY_ENTRY or topic_fault(text) is None else None,
    f"the name of a topic, at most {TOPIC_BYTES_MAX} bytes of UTF-8 without control characters, "
    "or * alone",
)


def _details(text: str) -> MetadataFields | None:
    names = {*text.split(",")}
    if names == {"leaf"}:
        return LEAF
    names |= {"topic", "time", "by"} if "all" in names else set()
    names.discard("all")
    is_known = names <= {"topic", "time", "by", "json"}
    return MetadataFields(**dict.fromkeys(names, True)) if is_known else None


WITH = Parameter(
    "with",
    "What entries show beside id and message, with commas between: `topic`, `time` (when it was "
    "stored, by the master's clock), `by` (the name of the token that appended), or `all`; what an "
    "entry has not is left out. With `json` a message that is an array or an object comes as one. "
    "`leaf` alone is the form that a notary signs, which never changes.",
    {"type": "string", "example": "time,by"},
    _details,
    "some of topic, time, by, json and all, with commas between them, or leaf alone",
)


def shown_with(
    topic: str | None, wanted: MetadataFields | None
) -> tuple[str | None, MetadataFields]:
    """Return whose entries are read, and with what; None is all, without anything."""
    if wanted is None:
        return topic, TOPICS
    return topic or EVERY_ENTRY, wanted if topic is None else replace_in(wanted, topic=True)


_TIMEOUT = seconds(
    "timeout",
    "Seconds to wait for the three above; 0 answers at once.",
    maximum=3600,
    default=FRESH_WITHIN_S,
)
_FRESHNESS = (_MIN_ID, _MAX_LAG_MS, _LEVEL, _TIMEOUT)
_FRESHNESS_NAMES = frozenset(one.name for one in _FRESHNESS)
PARAMETERS = Parameters(_FROM, _LIMIT, _LAST, _SINCE, _UNTIL, _WAIT, TOPIC, WITH, *_FRESHNESS)
ENTRY_PARAMETERS = Parameters(_ID, WITH, *_FRESHNESS)

_KEPT_IN_LINKS = tuple(one.name for one in (_UNTIL, _WAIT, TOPIC, WITH, *_FRESHNESS))


# --- what a read asks for -------------------------------------------------------------------


class ResponseFormat(Enum):
    """In which form entries are sent: the name in an ETag, and the media type."""

    JSON = ("json", b"application/json")
    LINES = ("lines", b"application/x-ndjson")


_FORMS = {
    "application/json": ResponseFormat.JSON,
    "application/x-ndjson": ResponseFormat.LINES,
    "application/ndjson": ResponseFormat.LINES,
    "application/jsonl": ResponseFormat.LINES,
}


@dataclass(frozen=True, slots=True)
class ReadHeaders:
    """What the headers say.

    Attributes:
        may_gzip: the client takes gzip, and likes it no less than what is not compressed.
        known: entity tags of what the client has already; b"*" alone is any.
    """

    form: ResponseFormat
    may_gzip: bool
    known: tuple[bytes, ...]


PLAIN = ReadHeaders(ResponseFormat.JSON, may_gzip=False, known=())


@dataclass(frozen=True, slots=True)
class ReadRequest:
    """Which entries, from the path and the query.

    Attributes:
        first: None where it follows from `last` or `since_ms`, or is the first one there is.
        limit: entries at the most.
        last: so many at the end.
        since_ms: those stored at or after it.
        until_ms: those stored before it.
        wait_s: how long to wait for the first one.
        kept: parameters that belong into the link to the next page, percent-encoded.
        is_one: it asks for the entry `first` alone, which is no list.
        topic: the entries of this one alone; "*" is all.
        wanted: what they are shown with, where `topic` is given.
    """

    first: EntryId | None = None
    limit: int | None = None
    last: int | None = None
    since_ms: int | None = None
    wait_s: float | None = None
    freshness: Freshness = ANY
    kept: str = ""
    is_one: bool = False
    topic: str | None = None
    wanted: MetadataFields = TOPICS
    until_ms: int | None = None

    @property
    def is_repeatable(self) -> bool:
        """Whether it asks for a page that is the same whenever it is full."""
        return bool(self.limit) and self.last is None and self.wait_s is None

    @property
    def waits_for_nothing(self) -> bool:
        others = (self.wait_s, self.since_ms, self.until_ms, self.topic)
        return self.freshness is ANY and others == (None, None, None, None)

    def next_link(self, first: int) -> bytes:
        """Return the Link to the page that begins with `first` (RFC 8288).

        It is relative to the URL that was asked, so that it leads on behind a proxy's path prefix.
        """
        return f'<logs?from={first}&limit={self.limit}{self.kept}>; rel="next"'.encode()


EVERYTHING = ReadRequest()


def _request(path: str, query: bytes) -> ReadRequest:
    """Return what is asked for at `/logs` or `/logs/{id}`. Raises: ProblemError."""
    if path == LOGS_PATH:
        return parse_read(query)
    return parse_entry(EntryId(_ID.read(path.removeprefix(BELOW_LOGS))), query)


def parse_entry(entry: EntryId, query: bytes) -> ReadRequest:
    """Return what the query of `GET /logs/{id}` asks for. Raises: ProblemError."""
    if not query:  # as of nearly every read
        return ReadRequest(entry, limit=1, is_one=True)
    given = ENTRY_PARAMETERS.parse(query)
    topic, wanted = shown_with(None, WITH(given))
    return ReadRequest(
        entry, limit=1, freshness=_freshness(given), is_one=True, topic=topic, wanted=wanted
    )


def parse_read(query: bytes) -> ReadRequest:
    """Return what the query of `GET /logs` asks for.

    Raises:
        ProblemError: bad-parameter.
    """
    if not query:
        return EVERYTHING
    given = PARAMETERS.parse(query)
    first, last, since_ms = _FROM(given), _LAST(given), _SINCE(given)
    _refuse_together(given, _LAST, (_FROM, _SINCE, _WAIT))
    _refuse_together(given, _SINCE, (_FROM, _WAIT))
    _refuse_together(given, _UNTIL, (_WAIT,))
    topic, wanted = shown_with(TOPIC(given), WITH(given))
    return ReadRequest(
        None if first is None else EntryId(first),
        _LIMIT(given),
        last,
        since_ms,
        _WAIT(given),
        _freshness(given),
        "".join(f"&{name}={quote(given[name])}" for name in _KEPT_IN_LINKS if name in given),
        topic=topic,
        wanted=wanted,
        until_ms=_UNTIL(given),
    )


def _freshness(given: Mapping[str, str]) -> Freshness:
    if _FRESHNESS_NAMES.isdisjoint(given):  # as of nearly every read
        return ANY
    min_id, max_lag_ms, timeout_s = _MIN_ID(given), _MAX_LAG_MS(given), _TIMEOUT(given)
    is_linearizable = _LEVEL(given) == "master"
    if min_id is None and max_lag_ms is None and not is_linearizable:
        return ANY
    return Freshness(
        EntryId(min_id or 0),
        is_linearizable=is_linearizable,
        max_lag_s=None if max_lag_ms is None else max_lag_ms / 1000,
        timeout_s=FRESH_WITHIN_S if timeout_s is None else timeout_s,
    )


def _refuse_together(
    given: Mapping[str, str], one: Parameter[int], others: Iterable[Parameter[float]]
) -> None:
    for other in others:
        if one.name in given and other.name in given:
            raise refusal(
                "bad-parameter",
                f"The parameters {one.name} and {other.name} do not go together; give one of them.",
                parameter=one.name,
            )


def parse_wish(headers: Iterable[tuple[bytes, bytes]]) -> ReadHeaders:
    """Return what the headers of a request, names in lower case, wish for.

    Raises:
        ProblemError: not-acceptable.
    """
    accept: bytes | None = None
    encoding = known = b""
    for name, value in headers:
        if name == b"accept":
            accept = value if accept is None else accept + b"," + value
        elif name == b"accept-encoding":
            encoding = encoding + b"," + value if encoding else value
        elif name == b"if-none-match":
            known = known + b"," + value if known else value
    if not encoding and not known and accept in (None, b"*/*"):
        return PLAIN
    media_type = preferred(accept, tuple(_FORMS))
    if media_type is None:
        raise refusal(
            "not-acceptable",
            "Accept takes neither application/json nor application/x-ndjson, and entries have no "
            "other form. Leave Accept out, or name one of the two.",
        )
    tags = _ANY_TAG if known.strip() == b"*" else tuple(_ETAG.findall(known))
    return ReadHeaders(_FORMS[media_type], _may_gzip(encoding), tags)


def preferred(accept: bytes | None, offered: Sequence[str]) -> str | None:
    """Return the one of `offered` that `accept` likes best; None where it takes none of them.

    RFC 9110, section 12.5.1. The first offered wins among equals, so that it is also the answer
    to `*/*` and to no header at all. A range that is not well-formed counts for nothing.

    Args:
        offered: media types in lower case, without parameters.
    """
    if accept is None or not accept.strip() or len(accept) > WISH_BYTES_MAX:
        return offered[0]
    weights = _weights(accept)

    def weight(media_type: str) -> float:
        """The most specific range counts."""
        ranges = (media_type, f"{media_type.partition('/')[0]}/*", "*/*")
        return next((weights[name] for name in ranges if name in weights), 0.0)

    best = max(offered, key=weight)
    return best if weight(best) else None


def _may_gzip(accept_encoding: bytes) -> bool:
    """Say whether gzip may be sent, by RFC 9110, section 12.5.3."""
    if not accept_encoding or len(accept_encoding) > WISH_BYTES_MAX:
        return False
    weights = _weights(accept_encoding)
    gzip = weights.get("gzip", weights.get("x-gzip", weights.get("*", 0.0)))
    return gzip > 0 and gzip >= weights.get("identity", 0.0)


def _weights(accept: bytes) -> dict[str, float]:
    """Return what a header takes, in lower case, with the weight of each: 0 is "not this"."""
    weights: dict[str, float] = {}
    for part in accept.decode("latin-1").lower().split(","):
        name, *parameters = (piece.strip() for piece in part.split(";"))
        weights[name] = max(weights.get(name, 0.0), _quality(parameters))
    return weights


def _quality(parameters: Iterable[str]) -> float:
    """Return the weight that the first `q` gives, 1 without one, 0 where it is not well-formed."""
    for parameter in parameters:
        key, _, value = parameter.partition("=")
        if key.strip() == "q":
            value = value.strip()
            return float(value) if _QUALITY.fullmatch(value) else 0.0
    return 1.0


# --- from the request to the answer ---------------------------------------------------------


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


def _packs_long(body: _Body, wish: ReadHeaders) -> bool:
    return wish.may_gzip and len(body.text) > GZIP_INLINE_BYTES_MAX


class ReadRoutes:
    """The reads of one node."""

    def __init__(self, node: Node, wait_until_visible: WaitUntilVisible) -> None:
        self._node = node
        self._wait_until_visible = wait_until_visible
        self._beginnings = asyncio.Semaphore(BEGINNINGS_MAX)
        self._long_answers = 0

    def now(self, head: RequestHead) -> WholeAnswer | None:
        """Return what `read` answers a GET, where that is at hand; None leaves it to `read`."""
        try:
            request, wish = _request(head.path, head.query), parse_wish(head.headers)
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
        request = _request(scope["path"], scope["query_string"])
        wish = parse_wish(scope["headers"])
        await read_nothing(receive)
        if request.topic is not None and request.topic != EVERY_ENTRY:
            await self._read_topic(request, request.topic, wish, scope, send)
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

    async def _read_topic(
        self, request: ReadRequest, topic: str, wish: ReadHeaders, scope: Scope, send: Send
    ) -> None:
        """Answer a read of one topic's entries. Raises: ProblemError."""
        topics = self._node.topics
        try:
            if request.wait_s is not None:
                await self._wait_for_topic(request, topic, request.wait_s)
            point = await self._point(request.freshness)
            committed, next_id = await self._last(request, point.committed_id), None
            first = await self._first(request, committed)
            if request.last:
                first = await topics.first_of_last(topic, request.last, committed)
            last = await topics.first_of_last(topic, 1, committed)
            if not last or last < first or request.last == 0:
                first, last = EntryId(committed + 1), committed
            if request.limit is not None:
                last, next_id = await topics.page(topic, first, last, request.limit)
        except StorageError as error:
            raise unreadable(error) from error
        part = _Part(first, last, wish.form, is_one=False, is_fixed=False)
        headers = self._headers(
            request, wish.form, point, next_id or max(request.first or 1, committed + 1)
        )
        if request.limit and next_id is not None:
            headers.append((b"link", request.next_link(next_id)))
        body = self._body_at_hand(part, topic)
        if body is None:
            chunks = topics.entries(topic, first, last, request.wanted)
            await self._send_from_disk(part, headers, wish, scope, send, chunks=chunks)
        else:
            answer = self._whole(body, headers, wish)
            await send_answer(send, answer.status, answer.headers, answer.body)

    async def _wait_for_topic(self, request: ReadRequest, topic: str, seconds: float) -> None:
        """Return when a topic has an entry from `first` on, or after so many seconds."""
        clock = asyncio.get_running_loop().time
        ends_at = clock() + seconds
        while not self._node.stopping.is_set():
            shown, first = self._node.feed.shown_id, request.first or self._node.first_id
            if await self._node.topics.ids(topic, first, shown, count=1) or clock() >= ends_at:
                return
            await self._wait_until_visible(EntryId(shown + 1), ends_at - clock())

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
        is_any = wish.known == _ANY_TAG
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


# --- in the OpenAPI document ----------------------------------------------------------------

_HEADERS = {
    "Log-Committed": "The last id that this answer could show: `1042`.",
    "Log-Head": "The durable head of this node, and the hash of the log there: `1042;9c2a…`. It "
    "may be ahead of what is committed.",
    "Log-First": "The first id of the log: `1`.",
    "Log-Next": "Where to go on behind this answer: the next id, and the log that it is of, as in "
    "`1043-1f3a9c2b`. Keep it, and give it as `from`; another log refuses it.",
    "Log-Level": "What the read was checked against: `committed` or `master`.",
    "Log-Lag": "Seconds since this node was last level with its master; missing where it was not "
    "since it started. `0.000` on a master.",
    "Log-Master": "`unreachable` on a secondary that does not hear its master, and on a "
    "master that was replaced: the answer may lack what was acknowledged elsewhere.",
    "Vary": "`Accept, Accept-Encoding`.",
    "Cache-Control": "`no-cache` where there is an ETag: keep it, and ask whether it still "
    "holds. Else `no-store`.",
    "ETag": "Of what never changes: one entry, and a page of `limit` entries that is full. Names "
    "the log, the ids, the hash of the log there, the form and the content coding.",
}
_LINK = {"Link": 'With limit, where more follows: `<logs?from=…&limit=…>; rel="next"`.'}
_CODING = {"Content-Encoding": "`gzip`, where Accept-Encoding takes it and it is worth it."}
_LINES: Schema = {
    "type": "string",
    "description": "One entry a line, as it stands in the array.",
    "contentMediaType": "application/x-ndjson",
}
_EXAMPLE = {"id": 1, "message": "This is a test log entry."}
_PROBLEMS = (
    "not-acceptable",
    "too-far-behind",
    "no-master",
    "not-fresh",
    "not-ready",
    "other-log",
    "trimmed",
    "damaged",
    "stopping",
)


def _answers(
    description: str, *names: str, entries: Schema | None = None, headers: Mapping[str, str]
) -> Responses:
    """Return the responses of a read; of HEAD where there are no `entries`."""
    success: Schema = {"description": description, "headers": headers_of({**headers, **_CODING})}
    if entries is not None:
        lines = {"schema": _LINES, "example": '{"id":1,"message":"This is a test log entry."}\n'}
        success["content"] = {"application/json": entries, "application/x-ndjson": lines}
    described = responses(success, *_PROBLEMS, *names, has_body=entries is not None)
    described[304] = {
        "description": "If-None-Match names what would be sent: the client has it.",
        "headers": headers_of(headers),
    }
    return described


READ = operation(
    "read_log",
    "Read the log",
    "What was committed when the read began, in order, streamed as one array, or one entry a line. "
    "Where the disk turns out damaged in the middle, the connection breaks off: the array never "
    "ends early and valid.",
    takes=PARAMETERS,
    answers=_answers(
        "The entries; `[]` where there are none.",
        "overloaded",
        entries={
            "schema": {"type": "array", "items": reference(Entry)},
            "example": [_EXAMPLE],
        },
        headers={**_HEADERS, **_LINK},
    ),
)

HEAD = operation(
    "head_log",
    "How far the log goes",
    "The headers of GET /logs with the same parameters.",
    takes=PARAMETERS,
    answers=_answers("The headers.", "overloaded", headers={**_HEADERS, **_LINK}),
)

READ_ENTRY = operation(
    "read_entry",
    "Read one entry",
    "One committed entry by its id. It never changes: it has an ETag.",
    takes=ENTRY_PARAMETERS,
    answers=_answers(
        "The entry.",
        "unknown-id",
        entries={"schema": reference(Entry), "example": _EXAMPLE},
        headers=_HEADERS,
    ),
)

HEAD_ENTRY = operation(
    "head_entry",
    "Whether an entry is here",
    "The headers of GET /logs/{id}.",
    takes=ENTRY_PARAMETERS,
    answers=_answers("The headers.", "unknown-id", headers=_HEADERS),
)
