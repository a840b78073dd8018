"""Iterate over the log: in pages up to its current end, or as a stream that never ends.

PURE. Both iterators yield lists of entries, in order and without duplicates, and continue at
another node if one fails.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeAlias

from replog.client.errors import NotANodeError, OtherLogError, UnavailableError, UnreachableError
from replog.client.responses import RetryLater, TryOtherNode, judge
from replog.client.retry import Failures, Retrier, RetryBudget, Stream
from replog.client.wire import (
    ANSWER_WITHIN_S,
    HEALTH,
    LOG_DIGITS,
    TOPIC_BYTES_MAX,
    WITH_DETAILS,
    Answer,
    Call,
    Failed,
    Freshness,
    Lines,
    NodeStatus,
    Part,
    Place,
    Request,
    Topic,
    Value,
    committed_of,
    decode_page,
    decode_status,
    decoded,
    has_more,
    id_and_log,
    log_of,
    page_request,
    stream_request,
    topic_of,
    topics_request,
)

Entries: TypeAlias = AsyncGenerator[Part, None]
Topics: TypeAlias = AsyncGenerator[list[Topic], None]

EVERY_TOPIC = "*"


def topic_filter_of(text: str) -> str:
    """Return `text` if it is a topic, a prefix followed by `*`, or `*`. Raises: ValueError."""
    if text != EVERY_TOPIC:
        try:
            topic_of(text.removesuffix("*"))
        except ValueError:
            raise ValueError(
                f"a topic has 1 to {TOPIC_BYTES_MAX} bytes of UTF-8 without control characters, "
                f"and * may only end a prefix such as order-*, got {text[:50]!r}"
            ) from None
    return text


def matches_topic(topic_filter: str, topic: str | None) -> bool:
    """Return whether a node selects an entry with `topic` for `topic_filter`."""
    if topic_filter.endswith("*"):
        return (topic or "").startswith(topic_filter[:-1])
    return topic == topic_filter


# --- page by page -------------------------------------------------------------------------------

FRESH_WITHIN_S = 10.0

SEARCH_WITHIN_S = 300.0
"""How long a search without a timeout waits for a response: the node may scan its whole log."""

FIRST_PAGE = 100
PAGE_MAX = 10_000
PAGE_BYTES = 2 << 20
"""The target size of a page in memory. Entries range from 30 bytes to 1 MiB."""
PAGE_BYTES_MAX = 8 << 20
"""The size at which a page is cut off if its entries are much larger than expected."""

MakeRequest = Callable[[Mapping[str, Value]], Request]


@dataclass(frozen=True, slots=True)
class ReadRange:
    """Which part of the log to read; `from_`, `last` and `since` exclude each other.

    Attributes:
        until: read only the entries that were stored before this time.
        details: include each entry's topic, time and author.
    """

    from_: Place | None
    limit: int | None
    last: int | None
    since: str | None
    page: int | None
    topic: str | None
    until: str | None = None
    details: bool = False
    by: str | None = None
    contains: str | None = None

    @property
    def is_search(self) -> bool:
        return self.by is not None or self.contains is not None

    def __post_init__(self) -> None:
        if sum(value is not None for value in (self.from_, self.last, self.since)) > 1:
            raise ValueError("give at most one of from_, last and since")
        if self.from_ is not None and id_and_log(self.from_)[0] < 1:
            raise ValueError(f"ids begin with 1, got from_={self.from_}")
        if self.page is not None and self.page < 1:
            raise ValueError(f"a page must have at least one entry, got page={self.page}")


async def ask(
    asking: Retrier,
    make: MakeRequest,
    fresh: Freshness,
    *,
    bytes_max: int | None = None,
    is_search: bool = False,
) -> Answer:
    """Send a read to any node that satisfies `fresh`."""
    fresh_within_s = FRESH_WITHIN_S if fresh.timeout_s is None else fresh.timeout_s

    def make_call(url: str, wait_s: float) -> Call:
        silence_s = asking.silence_s(wait_s, left_s=fresh.timeout_s)
        if is_search:
            silence_s = max(silence_s, fresh.timeout_s or SEARCH_WITHIN_S)
        return Call(url, make(fresh.query(wait_s)), silence_s, bytes_max)

    return await asking.any_node(make_call, within_s=fresh.timeout_s, fresh_within_s=fresh_within_s)


async def read_pages(asking: Retrier, where: ReadRange, fresh: Freshness) -> Entries:
    """Yield the entries that were committed when the first page was requested."""
    counts = [count for count in (where.limit, where.last) if count is not None]
    left = min(counts, default=None)
    start: dict[str, Value]  # With none of these, reading starts at the log start.
    start = {"from": where.from_, "last": where.last, "since": where.since}
    kept: dict[str, Value]
    kept = {"until": where.until, "topic": where.topic, "by": where.by, "contains": where.contains}
    kept["with"] = WITH_DETAILS if where.details else None
    page = where.page or FIRST_PAGE
    end, next_id = None, 0
    while left is None or left > 0:
        size = page if left is None else min(page, left)
        if end is not None:
            size = min(size, end - next_id + 1)
        if size <= 0:
            return
        wanted = partial(_page, {**start, "limit": size, **kept})
        bytes_max = PAGE_BYTES_MAX if size > 1 else None
        answer = await ask(asking, wanted, fresh, bytes_max=bytes_max, is_search=where.is_search)
        entries = decode_page(answer)
        if not entries and answer.is_cut:
            page = 1  # The entry is larger than a page. A page of one entry is never cut.
            continue
        if end is None:
            # Later pages may come from a node that lags, which must first catch up to `end`.
            end = committed_of(answer)
            fresh = replace(fresh, min_id=end or None, max_lag_s=None, level=None)
        while entries and entries[-1].id > end:
            entries.pop()  # A filtered page can reach past `end`.
        if not entries:
            return
        next_id = entries[-1].id + 1
        start = {"from": next_id}
        if where.page is None:
            page = max(1, min(PAGE_MAX, PAGE_BYTES * len(entries) // len(answer.body)))
        if left is not None:
            left -= len(entries)
        asking.nodes.saw(entries[-1].id)
        yield Part(entries, log_of(answer))
        is_all = where.topic is None and where.until is None and not where.is_search
        if not is_all and not answer.is_cut and not has_more(answer):
            return  # No more entries match the filter.


def _page(where: Mapping[str, Value], query: Mapping[str, Value]) -> Request:
    return page_request({**where, **query})


async def committed(asking: Retrier, fresh: Freshness, *, topic: str | None = None) -> int:
    """Return the last committed id of the whole log.

    A token that is limited to some topics is accepted only if `topic` is a filter that it may read.
    """
    where: dict[str, Value] = {"limit": 0} if topic is None else {"last": 0, "topic": topic}
    # Not HEAD: an error response would have no body to explain it.
    answer = await ask(asking, partial(_page, where), fresh)
    return committed_of(answer)


async def list_topics(asking: Retrier, prefix: str) -> Topics:
    """Yield each topic that starts with `prefix` once."""
    if asking.nodes.seen_id:
        # Listing topics cannot wait for freshness. So first find a node that has everything this
        # client has seen; the next request goes to the same node.
        await committed(asking, Freshness(asking.nodes.seen_id))
    after: str | None = None
    while True:
        answer = await ask(asking, partial(topics_request, prefix, after), Freshness())
        topics = decoded(answer, list[Topic])
        if topics:
            yield topics
        if not topics or not has_more(answer):
            return
        after = topics[-1].topic


# --- following ----------------------------------------------------------------------------------

SILENCE_S = 30.0
"""The read timeout of a stream. A node sends a heartbeat every 10 s."""
SILENT_BEATS = 3
"""After this many heartbeats without an entry (15 to 30 s), a subscriber checks the other nodes."""

MASTER_WITHIN_S = 2.0
"""How long `end_of_log` waits for the master's confirmation."""

LOG_IS_ELSEWHERE = "log-found-elsewhere"
WITHOUT_NEWS = frozenset({"no-master", "superseded", "disk-full", "disk-hangs", LOG_IS_ELSEWHERE})
"""The statuses of a node that receives no new entries, although its stream stays open."""


async def follow_log(
    asking: Retrier,
    first: Place | None,
    *,
    topic: str | None,
    details: bool,
    retry_for_s: float | None,
) -> Entries:
    """Yield each entry from `first` on once. None starts after what is committed now."""
    if first is None:
        # Fix the start now, or a reconnect before the first entry could skip entries.
        first = 1 + await end_of_log(asking, topic=topic)
    next_id, log = id_and_log(first)
    follower = _Follower(
        asking,
        next_id,
        topic,
        retry_for_s,
        asking.patience(),
        log,
        details=details,
    )
    while True:
        failures = Failures()
        stream = await follower.open_one(failures)
        if stream is not None:
            async with aclosing(follower.read(stream)) as entries:
                async for some in entries:
                    yield some
            failures.errors.append(UnreachableError(f"{follower.url}: the stream ended"))
        if (error := await asking.pause(failures, follower.patience)) is not None:
            raise error


async def end_of_log(asking: Retrier, *, topic: str | None = None) -> int:
    """Return `committed` as the master confirms it, or as any node knows it without a master."""
    seen = asking.nodes.seen_id or None
    try:
        fresh = Freshness(seen, level="master", timeout_s=MASTER_WITHIN_S)
        return await committed(asking, fresh, topic=topic)
    except (UnavailableError, UnreachableError):
        return await committed(asking, Freshness(seen), topic=topic)


@dataclass(slots=True)
class _Follower:
    """The state of one `follow` iteration.

    Attributes:
        next_id: the lowest id that the next entry can have.
        topic: the topic filter; None and "*" select the whole log.
        retry_for_s: the retry limit that `patience` gets once a node has been reached.
        details: as in `ReadRange`.
        log_id: the id of the log, or only its required prefix until a stream has been opened.
        url: the node that is or was last streamed from.
    """

    asking: Retrier
    next_id: int
    topic: str | None
    retry_for_s: float | None
    patience: RetryBudget
    log_id: str
    url: str = ""
    details: bool = False

    async def open_one(self, failures: Failures) -> Stream | None:
        """Open a stream at some node, or return None with the reasons in `failures`.

        A node that receives no new entries is the last resort. Its entries are still correct, and
        it may be the only node left.
        """
        cut_off: list[NodeStatus] = []
        for url in self.asking.nodes.to_read():
            node = await self._look_at(url, failures)
            if node is None:
                continue
            if node.status in WITHOUT_NEWS:
                cut_off.append(node)
            elif (stream := await self._open(node, failures)) is not None:
                return stream
        for node in cut_off:
            if (stream := await self._open(node, failures)) is not None:
                return stream
        await self.asking.meet_others(failures)  # The next round includes any new node.
        return None

    async def _look_at(self, url: str, failures: Failures) -> NodeStatus | None:
        """Return the status of a usable node, or record in `failures` why it is not usable.

        Raises:
            OtherLogError: continuing at this node would mix two logs.
            ClientError: the failure is permanent.
        """
        verdict = await self.asking.ask(Call(url, HEALTH, ANSWER_WITHIN_S))
        if not isinstance(verdict, Answer):
            failures.note(verdict)
            return None
        try:
            node = decode_status(verdict)
        except NotANodeError as error:
            failures.add(TryOtherNode(error))
            return None
        if node.log_id is None or node.status == LOG_IS_ELSEWHERE:
            # This node may later get a different log than the one being read.
            self._is_reached()
            failures.errors.append(UnreachableError(f"{url} holds no log yet"))
            return None
        if not node.log_id.startswith(self.log_id):
            raise OtherLogError(
                f"{url} holds the log {node.log_id}, but {self.log_id} was expected. After `replog "
                "restore`, resume from the cursor that it printed"
            )
        self.asking.nodes.told(node)
        return node

    def _is_reached(self) -> None:
        self.patience.retry_for_s = self.retry_for_s
        self.patience.is_alive()

    async def _open(self, node: NodeStatus, failures: Failures) -> Stream | None:
        request = stream_request(self.next_id, self.topic, details=self.details)
        wanted = Call(node.url, request, SILENCE_S)
        opened = await self.asking.surroundings.open(wanted)
        if isinstance(opened, Answer | Failed):
            verdict = judge(opened)
            if isinstance(verdict, Answer):
                verdict = RetryLater(UnreachableError(f"{node.url} responded without a stream"))
            failures.note(verdict)
            return None
        assert node.log_id is not None, "it was looked at"
        self.url, self.log_id = node.url, node.log_id
        self._is_reached()
        self.asking.nodes.answers_reads(node.url)
        return opened

    async def read(self, stream: Stream) -> Entries:
        """Yield a stream's entries until it ends or another node is a better source."""
        lines, beats, before = Lines(), 0, self.next_id
        try:
            while isinstance(data := await stream.read(), bytes) and data:
                # Never pass on duplicates or gaps, even if a node sends them.
                entries = [entry for entry in lines.feed(data) if entry.id >= self.next_id]
                if not self._is_next([entry.id for entry in entries]):
                    break
                if entries:
                    self.next_id = entries[-1].id + 1
                    self.asking.nodes.saw(self.next_id - 1)
                yield Part(entries, self.log_id[:LOG_DIGITS])  # An empty part is a heartbeat.
                beats = 0 if data.strip() else beats + 1
                if self._has_gaps and beats == SILENT_BEATS:
                    await self._pass_others()
                if beats == SILENT_BEATS:
                    beats = 0
                    if await self._is_cut_off():
                        break
        finally:
            await stream.close()
        self.asking.nodes.failed_reads(self.url)
        if self.next_id > before:
            self.patience.restore()

    @property
    def _has_gaps(self) -> bool:
        return self.topic not in {None, EVERY_TOPIC}

    def _is_next(self, ids: list[int]) -> bool:
        """Return whether `ids` are a valid continuation of the entries so far."""
        if self._has_gaps:
            return ids == sorted(set(ids))
        first = ids[0] if self.next_id == 1 and ids else self.next_id  # the log may be trimmed
        return ids == list(range(first, first + len(ids)))

    async def _is_cut_off(self) -> bool:
        """Return whether another node has the next entry, or is live while this one is cut off."""
        others = [other for other in self.asking.nodes.to_read() if other != self.url]
        others = others or await self.asking.meet_others(Failures())
        own = await self.asking.status(self.url) if others else None
        if own is None:
            return False
        has_news = own.log_id == self.log_id and own.status not in WITHOUT_NEWS
        for other in others:
            node = await self.asking.status(other)
            if node is None or node.log_id != self.log_id:
                continue
            if not (has_news or node.status in WITHOUT_NEWS):
                return True
            if await self._shows_next(node):
                return True
        return False

    async def _shows_next(self, node: NodeStatus) -> bool:
        """Return whether a node has the next matching entry."""
        if node.committed_id < self.next_id:
            return False
        if not self._has_gaps:
            return True
        page = await self._next_page(node.url)
        return page is not None and bool(page.body)

    async def _pass_others(self) -> None:
        """Advance `next_id` past the entries of other topics.

        Otherwise they could be trimmed while this topic is idle, and reconnecting would fail.
        """
        page = await self._next_page(self.url)
        if page is not None and not page.body:
            self.next_id = max(self.next_id, committed_of(page) + 1)

    async def _next_page(self, url: str) -> Answer | None:
        """Return a page with the topic's next entry, if any, or None if the request fails."""
        where = {"from": self.next_id, "limit": 1, "topic": self.topic}
        verdict = await self.asking.ask(Call(url, page_request(where), ANSWER_WITHIN_S))
        return verdict if isinstance(verdict, Answer) else None
