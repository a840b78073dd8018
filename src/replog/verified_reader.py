"""The committed entries, from any node: verified, in order, with what stands beside them.

NETWORK. The segment files tell the time and the topic of an entry, and hundreds of thousands of
entries a second. Their bytes are the same on all nodes, so reading goes on at any of them.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from http import HTTPStatus

import msgspec
from msgspec.structs import replace

import replog
from replog.client.pagination import committed
from replog.client.retry import NodePool, Retrier
from replog.client.wire import ANSWER_WITHIN_S, Answer, Call, Freshness, Request, page_request
from replog.core.errors import FormatError
from replog.core.types import EntryId, Epoch, Head, LogId
from replog.storage.backup import Listing
from replog.storage.batches import BatchBoundary, BatchSpan, BatchWalker, Run, beginning_in
from replog.storage.format import BATCH_BYTES_MAX

READ_BYTES = 4 * 1024 * 1024
"""Asked for at once, and more behind a batch that is larger: the next ones may be, too."""

NEWS_WITHIN_S = 20.0
"""How long a node is asked to wait for the next entry."""

MASTER_WITHIN_S = 5.0

PLACES_KEPT = 16
"""Where reading can go on again: more than is ever under way to the stream."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """An entry of the log; `time` is when the master took it, RFC 3339."""

    id: int
    message: str
    time: str = ""
    topic: str | None = None


class DoesNotVerifyError(Exception):
    """What a node gave does not follow on what was read before: it is damaged, or has another log.

    Its text is for people. Another node may give what is good.
    """


@dataclass(frozen=True, slots=True)
class _Place:
    """A batch end: the segment that it is in, and all that is needed to verify what follows."""

    segment: EntryId
    end: BatchBoundary


class VerifiedReader:
    """One reader of the log.

    Attributes:
        log_id: which log it is; None until `seek`.
        last_id: the last entry that a node was known to show.
        is_level: the last `read` came to the end of what its node shows.
    """

    def __init__(self, client: replog.AsyncClient) -> None:
        """Read through the connections of `client`."""
        nodes = NodePool(client.urls)
        self._asking = Retrier(nodes, client.connections, retry_for_s=None)
        self._places: deque[_Place] = deque(maxlen=PLACES_KEPT)
        self._size = READ_BYTES
        self._next_id = 1
        self.log_id: LogId | None = None
        self.last_id = 0
        self.is_level = False

    async def look(self) -> Listing:
        """Return which files a node has, and learn how far the log goes."""
        answer = await self._ask(Request("GET", "/segments"))
        listing = msgspec.json.decode(answer.body, type=Listing)
        self.last_id = max(self.last_id, listing.last_id)
        return listing

    async def learn_end(self) -> None:
        """Learn how far the log goes now."""
        self.last_id = max(self.last_id, await committed(self._asking, Freshness()))

    async def learn_masters_end(self) -> int | None:
        """Return how far the log goes for certain; None where no master says so."""
        try:
            return await committed(
                self._asking, Freshness(level="master", timeout_s=MASTER_WITHIN_S)
            )
        except (replog.UnavailableError, replog.UnreachableError):
            return None

    def seek(self, listing: Listing, next_id: int) -> None:
        """Let the next `read` begin with entry `next_id`, which the log must not have lost."""
        self.log_id, self._next_id = listing.log_id, next_id
        while self._places and self._places[-1].end.head.last_id >= next_id:
            self._places.pop()
        if not self._places:
            files = [one.first for one in listing.segments if one.first <= next_id]
            first = files[-1] if files else EntryId(1)
            before = Head(Epoch(0), EntryId(first - 1), b"")  # the file's header says its hash
            self._places.append(_Place(first, BatchBoundary(0, before, b"")))

    async def read(self) -> list[Entry]:
        """Return the entries that come next; none where a node shows no more. Raises: as below."""
        while True:
            body, batches = await self.read_batches()
            if not batches:
                return []
            entries = [
                entry
                for batch in batches
                if batch.last_id >= self._next_id
                for entry in _entries(body, batch)
                if entry.id >= self._next_id
            ]
            if entries:  # else they are before what was asked for, or a master began
                assert entries[0].id == self._next_id, (entries[0].id, self._next_id)
                self._next_id = entries[-1].id + 1
                self.last_id = max(self.last_id, entries[-1].id)
                return entries

    async def read_batches(self) -> tuple[bytes, tuple[BatchSpan, ...]]:
        """Return the batches that come next, and the bytes that hold them; none as `read`.

        The first ones may be before what was sought: reading begins with a file.

        Raises:
            DoesNotVerifyError: ask again, another node answers.
            replog.TrimmedError: the log has lost them.
        """
        while True:
            place = self._places[-1]
            body, url = await self._bytes_behind(place)
            self.is_level = len(body) < self._size
            if not body:
                return b"", ()
            run = self._verified(body, place, url)
            if not run.batches:
                self._size = min(2 * self._size, BATCH_BYTES_MAX + READ_BYTES)
                continue
            segment, end = place.segment, run.stop
            if run.seals:
                self.is_level = False
                segment, end = EntryId(end.head.last_id + 1), replace(end, offset=0)
            self._places.append(_Place(segment, end))
            return body, run.batches

    async def _bytes_behind(self, place: _Place) -> tuple[bytes, str]:
        """Return what is committed there, and who said so; nothing where no more is yet."""
        start = place.end.offset
        wanted = (("Range", f"bytes={start}-{start + self._size - 1}"),)
        try:
            answer = await self._ask(Request("GET", f"/segments/{place.segment}", wanted))
        except replog.RequestError as error:
            if error.problem.status in _NOTHING_YET:
                return b"", ""
            raise
        is_part = answer.status == HTTPStatus.PARTIAL_CONTENT  # a proxy may leave the range out
        return answer.body if is_part else answer.body[start:], answer.url

    async def wait(self) -> None:
        """Return when the next entry may be there."""
        request = page_request({"from": self._next_id, "limit": 1, "wait": NEWS_WITHIN_S})
        answer = await self._ask(request, within_s=NEWS_WITHIN_S + ANSWER_WITHIN_S)
        if not answer.body and "log-master" in answer.headers:
            # It hears of no master, so that nothing new may come to it.
            self._asking.nodes.failed_reads(answer.url)

    def _verified(self, body: bytes, place: _Place, url: str) -> Run:
        """Return the good batches. Raises: DoesNotVerifyError."""
        is_first = place.end.offset == 0 and not place.end.time
        after = beginning_in(body) if is_first else place.end
        try:
            run = BatchWalker(
                body, after, log_id=self.log_id, starts_segment=place.end.offset == 0
            ).to_the_end()
        except FormatError as error:
            raise DoesNotVerifyError(f"{url}: {error}") from error
        if run.bad is not None and not run.bad.is_unfinished:
            self._asking.nodes.failed_reads(url)
            raise DoesNotVerifyError(
                f"what {url} gives behind entry {run.stop.head.last_id} does not verify: "
                f"{run.bad.reason}"
            )
        return run

    async def _ask(self, request: Request, *, within_s: float = ANSWER_WITHIN_S) -> Answer:
        return await self._asking.any_node(
            lambda url, _: Call(url, request, within_s), within_s=None, fresh_within_s=0.0
        )


_NOTHING_YET = frozenset({HTTPStatus.NOT_FOUND, HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE})
"""A segment that no committed entry is in yet, and one whose committed ones were all read."""

_decode_lines = msgspec.json.Decoder(Entry).decode_lines


def _entries(body: bytes, batch: BatchSpan) -> list[Entry]:
    topics = {each: topic for topic, ids in batch.topics.items() for each in ids}
    time = batch.time.decode()
    return [
        Entry(entry.id, entry.message, time, topics.get(EntryId(entry.id)))
        for entry in _decode_lines(body[batch.entries_start : batch.entries_stop])
    ]
