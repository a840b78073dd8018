"""The OpenAPI description of `GET` and `HEAD` for `/logs` and `/logs/{id}`."""

from __future__ import annotations

from collections.abc import Mapping

from replog.http.api_schema import (
    Responses,
    Schema,
    headers_of,
    operation,
    reference,
    responses,
)
from replog.http.responses import Entry
from replog.http.routes.read_request import ENTRY_PARAMETERS, PARAMETERS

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


def _read_responses(
    description: str, *names: str, entries: Schema | None = None, headers: Mapping[str, str]
) -> Responses:
    """Return the OpenAPI responses of a read. Without `entries`, they describe a HEAD request."""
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
    answers=_read_responses(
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
    answers=_read_responses("The headers.", "overloaded", headers={**_HEADERS, **_LINK}),
)

READ_ENTRY = operation(
    "read_entry",
    "Read one entry",
    "One committed entry by its id. It never changes: it has an ETag.",
    takes=ENTRY_PARAMETERS,
    answers=_read_responses(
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
    answers=_read_responses("The headers.", "unknown-id", headers=_HEADERS),
)
