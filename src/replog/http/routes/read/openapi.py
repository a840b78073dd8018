"""The OpenAPI description of `GET` and `HEAD` for `/logs` and `/logs/{id}`."""

from __future__ import annotations

from collections.abc import Mapping

from replog.http.api_schema import (
    Responses,
    Schema,
    describe_headers,
    describe_operation,
    describe_responses,
    schema_reference,
)
from replog.http.responses import Entry
from replog.http.routes.read.request import ENTRY_PARAMETERS, PARAMETERS

LOG_HEADER_DOCS = {
    "Log-Committed": "The last id that was visible to this read, such as `1042`.",
    "Log-Head": (
        "The last id on this node's disk and the hash of the log at that id, as in `1042;9c2a…`. "
        "This id may be ahead of the last committed id."
    ),
    "Log-First": "The id of the oldest entry that is still stored; `1` unless the log was trimmed.",
    "Log-Next": (
        "The cursor for the next read, such as `1043-1f3a9c2b`. Save it and pass it as `from`. A "
        "different log rejects the cursor."
    ),
    "Log-Level": "The consistency level of the read: `committed` or `master`.",
    "Log-Lag": (
        "Seconds since this node was last caught up with the master, or `0.000` on the master. "
        "Absent if the node has not caught up since it started."
    ),
    "Log-Master": (
        "`unreachable` on a secondary that has lost contact with the master, and on a master that "
        "was replaced. The response may then lack acknowledged entries."
    ),
    "Log-Topics": "`limited` if the token may read only some topics. The ids then have gaps.",
}
_RESPONSE_HEADER_DOCS = {
    **LOG_HEADER_DOCS,
    "Vary": "Always `Accept, Accept-Encoding`, because both headers affect the response.",
    "Cache-Control": "`no-cache` if the response has an ETag, otherwise `no-store`.",
    "ETag": (
        "Sent for responses that never change: a single entry, or a full page of `limit` entries. "
        "The ETag identifies the log, the id range, the hash, the format and the content coding."
    ),
}
_LINK_HEADER_DOC = {
    "Link": "A link to the next page, sent if there are more entries than `limit`: "
    '`<logs?from=…&limit=…>; rel="next"`. With `scan_for`, the link is sent while entries remain '
    'to be searched, and `rel="prev"` continues a search with `last`.'
}
_CONTENT_ENCODING_DOC = {
    "Content-Encoding": ("`gzip` if the client accepts it and the body is large enough to benefit.")
}
_NDJSON_SCHEMA: Schema = {
    "type": "string",
    "description": "One entry per line, in the same format as the array elements.",
    "contentMediaType": "application/x-ndjson",
}
_ERASED_LEAF_DOC = "With `with=leaf`, an erased entry is an `ErasedLeaf` instead."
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


def _read_responses(
    description: str, *names: str, entries: Schema | None = None, headers: Mapping[str, str]
) -> Responses:
    """Return the OpenAPI responses of a read. Without `entries`, they describe a HEAD request."""
    success: Schema = {
        "description": description,
        "headers": describe_headers({**headers, **_CONTENT_ENCODING_DOC}),
    }
    if entries is not None:
        lines = {
            "schema": _NDJSON_SCHEMA,
            "example": '{"id":1,"message":"This is a test log entry."}\n',
        }
        success["content"] = {"application/json": entries, "application/x-ndjson": lines}
    described = describe_responses(success, *_PROBLEMS, *names, has_body=entries is not None)
    described[304] = {
        "description": "Not modified: If-None-Match matches the response's ETag.",
        "headers": describe_headers(headers),
    }
    return described


READ_OPERATION = describe_operation(
    "read_log",
    "Read the log",
    "Returns the entries that were committed when the read started, in order, as a JSON array or "
    "one entry per line. If corruption is found during the read, the connection is closed, so a "
    "truncated response never looks complete.",
    parameters=PARAMETERS,
    responses=_read_responses(
        f"The entries, or `[]` if there are none. {_ERASED_LEAF_DOC}",
        "overloaded",
        entries={
            "schema": {"type": "array", "items": schema_reference(Entry)},
            "example": [_EXAMPLE],
        },
        headers={**_RESPONSE_HEADER_DOCS, **_LINK_HEADER_DOC},
    ),
)

HEAD_OPERATION = describe_operation(
    "head_log",
    "Get the range of the log",
    "Returns only the headers of GET /logs with the same parameters.",
    parameters=PARAMETERS,
    responses=_read_responses(
        "The headers that GET would return, without a body.",
        "overloaded",
        headers={**_RESPONSE_HEADER_DOCS, **_LINK_HEADER_DOC},
    ),
)

READ_ENTRY_OPERATION = describe_operation(
    "read_entry",
    "Read one entry",
    "Returns a committed entry by id. Entries never change, so the response has an ETag. A "
    "token that is limited to some prefixes gets no ETag, and 404 for an entry of another topic.",
    parameters=ENTRY_PARAMETERS,
    responses=_read_responses(
        f"The entry. {_ERASED_LEAF_DOC}",
        "unknown-id",
        entries={"schema": schema_reference(Entry), "example": _EXAMPLE},
        headers=_RESPONSE_HEADER_DOCS,
    ),
)

HEAD_ENTRY_OPERATION = describe_operation(
    "head_entry",
    "Check whether an entry exists",
    "Returns only the headers of GET /logs/{id}.",
    parameters=ENTRY_PARAMETERS,
    responses=_read_responses(
        "The headers that GET would return, without a body.",
        "unknown-id",
        headers=_RESPONSE_HEADER_DOCS,
    ),
)
