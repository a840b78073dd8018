"""`GET /segments` and `GET /segments/{id}`: download the committed part of the segment files.

The bytes are identical on all nodes, so a client can resume a download from any node.
"""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Final

import msgspec
from fastapi import APIRouter, Request
from fastapi.responses import Response
from starlette.types import Receive, Scope, Send

from replog.core.errors import ReplogError, StorageError
from replog.core.types import EntryId, LogId
from replog.http.api_schema import (
    Parameter,
    Responses,
    Schema,
    answer,
    headers_of,
    responses,
    whole_number,
)
from replog.http.problems import (
    PROBLEMS,
    Problem,
    ProblemError,
    refusal,
    refuse_trimmed,
    unreadable,
)
from replog.http.responses import NO_STORE, json_response
from replog.http.server.parser import Headers
from replog.node.node import Node
from replog.node.reads import ReadInterruptedError
from replog.node.status import HEX, says
from replog.storage.lookup import CommittedSegment

log = logging.getLogger("replog.http")

SEGMENTS_PATH: Final = "/segments"

_ONE_RANGE = re.compile(r"bytes=([0-9]{0,15})-([0-9]{0,15})", re.IGNORECASE)

_ID = whole_number("id", "The first id of the segment.", minimum=1, place="path")
_RANGE = Parameter(
    "Range",
    "`bytes=1000-` asks for what stands behind the first 1000 bytes. Several ranges at once are "
    "answered with the whole.",
    {"type": "string"},
    str,
    place="header",
)


class SegmentView(msgspec.Struct, frozen=True):
    """The committed part of one segment file."""

    first: Annotated[int, says("Its first entry, which names it.", minimum=1)]
    last: Annotated[int, says("Its last committed entry.", minimum=1)]
    bytes: Annotated[int, says("So many of its file are committed.")]
    hash: Annotated[str, says("Of the log behind `last`.", pattern=HEX)]
    sealed: Annotated[bool, says("It is whole, and never changes.")]


class SegmentsView(msgspec.Struct, frozen=True):
    """The log as files."""

    log_id: Annotated[str | None, says("Which log it is; null while the node holds none.")]
    segments: Annotated[tuple[SegmentView, ...], says("In order, without a gap.")]


def segments_router(node: Node) -> APIRouter:
    router = APIRouter(tags=["log"])

    @router.get(
        SEGMENTS_PATH,
        responses=responses(answer("All that hold committed entries.", SegmentsView), "damaged"),
        summary="The files of the log",
    )
    async def segments() -> Response:
        """How much of each is committed: a copy can go on behind what it has, at any node."""
        return json_response(_view(node.log_id, await _committed(node)))

    @router.get(
        SEGMENTS_PATH + "/{id}",
        responses=_SEGMENT_RESPONSES,
        openapi_extra={"parameters": [_ID.described, _RANGE.described]},
        summary="One file of the log",
    )
    async def segment(request: Request) -> Response:
        """Its committed batches, byte for byte as docs/internals/storage-format.md says."""
        first_id = EntryId(_ID.read(request.path_params["id"]))
        refuse_trimmed(first_id, node.first_id)
        found = [one for one in await _committed(node) if one.first_id == first_id]
        if not found:
            text = f"No segment with committed entries begins with {first_id}"
            raise refusal("not-found", f"{text}: GET {SEGMENTS_PATH} lists those that there are.")
        size = found[0].end.offset
        start, stop = range_of(request.headers.get("range", ""), size)
        headers = [
            (b"content-type", b"application/x-ndjson"),
            (b"content-length", b"%d" % (stop - start)),
            (b"accept-ranges", b"bytes"),
            NO_STORE,
        ]
        is_part = stop - start < size
        if is_part:
            headers.append((b"content-range", b"bytes %d-%d/%d" % (start, stop - 1, size)))
        pieces = node.segment(first_id, start, stop)
        try:
            first = await anext(pieces)
        except StorageError as error:
            raise unreadable(error) from error
        except ReadInterruptedError as error:
            raise ProblemError(Problem(PROBLEMS["stopping"], str(error))) from error
        return _SegmentResponse(206 if is_part else 200, headers, first, pieces)

    return router


async def _committed(node: Node) -> tuple[CommittedSegment, ...]:
    try:
        return await node.segments()
    except StorageError as error:
        raise unreadable(error) from error


def _view(log_id: LogId | None, found: tuple[CommittedSegment, ...]) -> SegmentsView:
    return SegmentsView(
        log_id,
        tuple(
            SegmentView(
                one.first_id,
                one.end.head.last_id,
                one.end.offset,
                one.end.head.hash.hex(),
                one.is_sealed,
            )
            for one in found
        ),
    )


def range_of(header: str, size: int) -> tuple[int, int]:
    """Return the byte range `[start, stop)` that a Range header selects (RFC 9110, section 14.2).

    A missing or unsupported header selects all `size` bytes.

    Raises:
        ProblemError: range-not-satisfiable.
    """
    match = _ONE_RANGE.fullmatch(header.strip())
    if match is None or not (match[1] or match[2]):
        return 0, size
    if not match[1]:
        start, stop = max(0, size - int(match[2])), size
    else:
        start, stop = int(match[1]), min(size, int(match[2] or size) + 1)
        if match[2] and int(match[2]) < start:
            return 0, size
    if start >= size:
        raise ProblemError(
            Problem(
                PROBLEMS["range-not-satisfiable"],
                f"So far {size} bytes of this segment are committed.",
                headers=((b"content-range", b"bytes */%d" % size),),
            )
        )
    return start, stop


class _SegmentResponse(Response):
    """A response that streams chunks at the rate at which the client reads them."""

    def __init__(
        self, status: int, headers: Headers, first: bytes, rest: AsyncGenerator[bytes, None]
    ) -> None:
        super().__init__(status_code=status)
        self.raw_headers = headers
        self._first, self._rest = first, rest

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        del scope, receive
        start = {"type": "http.response.start", "status": self.status_code}
        await send({**start, "headers": self.raw_headers})
        await send({"type": "http.response.body", "body": self._first, "more_body": True})
        try:
            async with aclosing(self._rest):
                async for piece in self._rest:
                    await send({"type": "http.response.body", "body": piece, "more_body": True})
        # The response has no end, so the server closes the connection.
        except ReplogError as error:
            log.warning("a copy of a segment was broken off in the middle: %s", error)
        else:
            await send({"type": "http.response.body", "body": b""})


_BYTES: Schema = {
    "application/x-ndjson": {
        "schema": {
            "type": "string",
            "description": "Lines of the storage format.",
            "contentMediaType": "application/x-ndjson",
        }
    }
}
_HEADERS = {"Accept-Ranges": "`bytes`."}
_SEGMENT_RESPONSES: Responses = {
    **responses(
        {
            "description": "All that is committed of it.",
            "headers": headers_of(_HEADERS),
            "content": _BYTES,
        },
        *("not-found", "trimmed", "range-not-satisfiable", "damaged", "stopping"),
    ),
    206: {
        "description": "The part that Range names.",
        "headers": headers_of(
            {**_HEADERS, "Content-Range": "Which bytes, of how many: `bytes 1000-1999/2000`."}
        ),
        "content": _BYTES,
    },
}
