"""Read the committed log from any node, and verify its hash chain on the way.

The reader fetches segment files, which include each entry's time and topic. Their bytes
are identical on all nodes, so reading can continue at another node at any point.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from http import HTTPStatus

import msgspec
from msgspec.structs import replace

import replog
from replog.client.reading.pagination import fetch_committed_id
from replog.client.retries.node_pool import NodePool
from replog.client.retries.retry import Retrier
from replog.client.wire import (
    HEALTH_REQUEST,
    RESPONSE_TIMEOUT_S,
    ConsistencyRequirement,
    NodeRequest,
    NodeResponse,
    Request,
    decode_status,
    page_request,
    parse_committed_id,
)
from replog.core.errors import FormatError
from replog.core.types import EntryId, Epoch, Head, LogId
from replog.storage.format.batches import (
    BatchBoundary,
    BatchSpan,
    BatchWalker,
    VerifiedRun,
    start_boundary_of,
)
from replog.storage.format.lines import BATCH_BYTES_MAX
from replog.storage.format.listing import SegmentListing

READ_BYTES = 4 * 1024 * 1024
"""How many bytes each request fetches at first. The size doubles whenever a batch does not fit."""

LONG_POLL_S = 5.0

MASTER_CONFIRM_TIMEOUT_S = 3.0
"""How long a node gets to confirm with the master that it is up to date."""

CACHED_POSITIONS_MAX = 16
"""How many recent read positions are cached, so that `seek` can return to one without reading its
segment from the start. `replog mirror` never goes back by more reads than this."""

_NO_NEW_DATA_STATUSES = frozenset(
    {HTTPStatus.NOT_FOUND, HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE}
)
"""The HTTP statuses for a segment that has no committed entries yet, or no more bytes to read."""


class VerifiedEntry(msgspec.Struct, frozen=True, gc=False):
    """An entry of the log; `time` is when the master accepted it, in RFC 3339 format."""

    id: int
    message: str
    time: str = ""
    topic: str | None = None


class ChainVerificationError(Exception):
    """A node's data does not continue the hash chain: it is corrupt or from another log."""


@dataclass(frozen=True, slots=True)
class _ReadPosition:
    """The end of a batch, with everything needed to verify what follows it."""

    segment: EntryId
    end: BatchBoundary


class VerifiedReader:
    """Reads the log sequentially from any node, and verifies the hash of every batch.

    Attributes:
        log_id: None until `seek`.
        last_id: the highest id that any node has reported.
        is_caught_up: the last read reached the end of what its node serves.
    """

    def __init__(self, client: replog.AsyncClient, *, give_up_s: float | None = None) -> None:
        """Read through the connections of `client`.

        Args:
            give_up_s: raise `replog.UnreachableError` when a request has had no response for this
                long. None retries forever.
        """
        self._nodes = NodePool(client.urls)
        self._retrier = Retrier(self._nodes, client.connections, retry_for_s=None)
        self._give_up_s = give_up_s
        self._positions: deque[_ReadPosition] = deque(maxlen=CACHED_POSITIONS_MAX)
        self._read_bytes = READ_BYTES
        self._next_id = 1
        self.log_id: LogId | None = None
        self.last_id = 0
        self.is_caught_up = False

    async def listing(self) -> SegmentListing:
        """Return the segments of the current node."""
        response = await self._request(Request("GET", "/segments"))
        try:
            listing = msgspec.json.decode(response.body, type=SegmentListing)
        except msgspec.DecodeError as error:
            raise replog.NotANodeError(f"{response.url} is not a replog node: {error}") from error
        self.last_id = max(self.last_id, listing.last_id)
        return listing

    async def status(self) -> replog.NodeStatus:
        """Return the health of the current node."""
        return decode_status(await self._request(HEALTH_REQUEST))

    async def refresh_last_id(self) -> None:
        self.last_id = max(
            self.last_id, await fetch_committed_id(self._retrier, ConsistencyRequirement())
        )

    async def find_up_to_date_node(self) -> int | None:
        """Move to a node that the master confirms as up to date, and return its last id.

        A node that was removed or cut off keeps responding but gets no new entries. The search
        includes members that the caller did not name. None means that no node could confirm.
        """
        for url in self._nodes.urls_for_read():
            if (last_id := await self._confirm_up_to_date(url)) is not None:
                return last_id
        for url in self._nodes.discovered_urls:
            node = await self._retrier.fetch_status(url)
            is_member = node is not None and self._nodes.add_if_same_log(node)
            if is_member and (last_id := await self._confirm_up_to_date(url)) is not None:
                return last_id
        return None

    async def _confirm_up_to_date(self, url: str) -> int | None:
        request = page_request({"limit": 0, "level": "master", "timeout": MASTER_CONFIRM_TIMEOUT_S})
        response = await self._retrier.send(NodeRequest(url, request, 2 * MASTER_CONFIRM_TIMEOUT_S))
        if isinstance(response, NodeResponse):
            self._nodes.record_read_success(url)
            return parse_committed_id(response)
        if not isinstance(response.error, replog.UnreachableError):
            # The node is reachable, so it may still report the other members.
            self._nodes.record_members(await self._retrier.fetch_status(url))
        return None

    def seek(self, listing: SegmentListing, next_id: int) -> None:
        """Make the next `read` start at entry `next_id`, which must not be trimmed."""
        self.log_id = listing.log_id
        self._next_id = next_id
        while self._positions and self._positions[-1].end.head.last_id >= next_id:
            self._positions.pop()
        if self._positions and self._positions[-1].segment < listing.first_id:
            self._positions.clear()  # That segment was trimmed before its seal was read.
        if not self._positions:
            files = [segment.first for segment in listing.segments if segment.first <= next_id]
            first = files[-1] if files else listing.first_id
            # The previous hash is left empty here, because it is read from the segment's header.
            before = Head(Epoch(0), EntryId(first - 1), b"")
            self._positions.append(_ReadPosition(first, BatchBoundary(0, before, b"")))

    def rewind(self, listing: SegmentListing, next_id: int) -> None:
        """Like `seek`, but drop the cached read positions, in case the log has been replaced."""
        self._positions.clear()
        self.seek(listing, next_id)

    async def read(self) -> list[VerifiedEntry]:
        """Return the next entries, or an empty list at the end of the log.

        This raises the same errors as `read_batches`.
        """
        while True:
            body, batches = await self.read_batches()
            if not batches:
                return []
            entries = [
                entry
                for batch in batches
                if batch.last_id >= self._next_id
                for entry in _decode_batch_entries(body, batch)
                if entry.id >= self._next_id
            ]
            # The list is empty if the batches precede the requested id, or have no entries.
            if entries:
                assert entries[0].id == self._next_id, (entries[0].id, self._next_id)
                self._next_id = entries[-1].id + 1
                self.last_id = max(self.last_id, entries[-1].id)
                return entries

    async def read_batches(self) -> tuple[bytes, tuple[BatchSpan, ...]]:
        """Return the bytes of the next batches and their spans, or nothing at the end of the log.

        Reading starts at the beginning of a file, so batches before the sought id may come first.

        Raises:
            ChainVerificationError: the next call asks another node.
            replog.TrimmedError: the log no longer has these batches.
        """
        while True:
            position = self._positions[-1]
            body, url = await self._fetch_bytes_after(position)
            self.is_caught_up = len(body) < self._read_bytes
            if not body:
                return b"", ()
            run = self._verify_batches(body, position, url)
            if not run.batches:
                self._read_bytes = min(2 * self._read_bytes, BATCH_BYTES_MAX + READ_BYTES)
                continue
            segment = position.segment
            end = run.stop
            if run.seals_segment:
                self.is_caught_up = False
                segment = EntryId(end.head.last_id + 1)
                end = replace(end, offset=0)
            self._positions.append(_ReadPosition(segment, end))
            return body, run.batches

    async def _fetch_bytes_after(self, position: _ReadPosition) -> tuple[bytes, str]:
        """Return the committed bytes after `position`, and the URL of the node that sent them."""
        start = position.end.offset
        headers = (("Range", f"bytes={start}-{start + self._read_bytes - 1}"),)
        try:
            response = await self._request(Request("GET", f"/segments/{position.segment}", headers))
        except replog.RequestError as error:
            if error.problem.status in _NO_NEW_DATA_STATUSES:
                return b"", ""
            raise
        # A proxy may ignore the Range header and return the whole file.
        is_partial = response.status == HTTPStatus.PARTIAL_CONTENT
        return response.body if is_partial else response.body[start:], response.url

    async def wait(self) -> None:
        """Return when the next entry may have arrived."""
        request = page_request({"from": self._next_id, "limit": 1, "wait": LONG_POLL_S})
        response = await self._request(request, read_timeout_s=LONG_POLL_S + RESPONSE_TIMEOUT_S)
        if not response.body:
            await self.find_up_to_date_node()

    def _verify_batches(self, body: bytes, position: _ReadPosition, url: str) -> VerifiedRun:
        """Return the complete batches in `body`. Raises: ChainVerificationError."""
        is_first = position.end.offset == 0 and not position.end.time
        after = start_boundary_of(body) if is_first else position.end
        try:
            run = BatchWalker(
                body, after, log_id=self.log_id, starts_segment=position.end.offset == 0
            ).verify_all()
        except FormatError as error:
            raise ChainVerificationError(f"{url}: {error}") from error
        # An incomplete batch is expected only where the requested byte range ends. Anywhere else it
        # is an error, because a node serves only whole batches.
        if run.fault is not None and (self.is_caught_up or not run.fault.is_incomplete):
            self._nodes.record_read_failure(url)
            raise ChainVerificationError(
                f"the data from {url} after entry {run.stop.head.last_id} fails verification: "
                f"{run.fault.reason}"
            )
        return run

    async def _request(
        self, request: Request, *, read_timeout_s: float = RESPONSE_TIMEOUT_S
    ) -> NodeResponse:
        # Divide the time between the nodes, so that a hung node cannot use all of it.
        if self._give_up_s is not None:
            read_timeout_s = min(read_timeout_s, self._give_up_s / len(self._nodes.urls))
        try:
            async with asyncio.timeout(self._give_up_s):
                return await self._retrier.send_to_any_node(
                    lambda url, _: NodeRequest(url, request, read_timeout_s),
                    within_s=None,
                    catch_up_timeout_s=0.0,
                )
        except TimeoutError:
            urls = ", ".join(self._nodes.urls)
            text = f"no usable response from {urls} within {self._give_up_s:.0f} s"
            raise replog.UnreachableError(text) from None


_decode_lines = msgspec.json.Decoder(VerifiedEntry).decode_lines


def _decode_batch_entries(body: bytes, batch: BatchSpan) -> list[VerifiedEntry]:
    topics = {entry_id: topic for topic, ids in batch.topics.items() for entry_id in ids}
    time = batch.time.decode()
    return [
        VerifiedEntry(entry.id, entry.message, time, topics.get(EntryId(entry.id)))
        for entry in _decode_lines(body[batch.entries_start : batch.entries_stop])
    ]
