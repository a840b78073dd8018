"""Turn an HTTP request into an `AppendRequest`: decode its body, then validate the result."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from replog.core.types import EntryId
from replog.http.bodies.media_types import BodyKind
from replog.http.limits import Limits
from replog.http.problems import http_error
from replog.http.routes.append.append_request import AppendRequest
from replog.http.routes.append.decoding import (
    JSON_WHITESPACE,
    BatchBody,
    decode_batch,
    decode_single,
)
from replog.http.routes.append.options import IS_COMBINED, RETRY_AFTER_ID_HEADER, parse_options
from replog.http.routes.append.validation import validate_batch, validate_single


def parse_append(
    body: bytes,
    kind: BodyKind,
    query: bytes,
    headers: Iterable[tuple[bytes, bytes]],
    limits: Limits,
) -> AppendRequest:
    """Parse and validate an append from its body, query and headers.

    Args:
        headers: May be empty if no header contains an append option.

    Raises:
        HttpError: malformed-json, malformed-text, bad-field, bad-parameter, bad-header,
            bad-write-concern or too-large. If one entry of a batch is invalid, `line` identifies
            it.
    """
    request = _decode_and_validate(body, kind, query, headers, limits)
    if IS_COMBINED in headers:
        request = replace(request, is_combined=True)
    if headers and (after_id := RETRY_AFTER_ID_HEADER.parse_header(headers)) is not None:
        if not request.keys:
            raise RETRY_AFTER_ID_HEADER.invalid_error("requires an idempotency key.")
        return replace(request, retry_after_id=EntryId(after_id))
    return request


def _decode_and_validate(
    body: bytes,
    kind: BodyKind,
    query: bytes,
    headers: Iterable[tuple[bytes, bytes]],
    limits: Limits,
) -> AppendRequest:
    is_array = kind is BodyKind.JSON and body.lstrip(JSON_WHITESPACE).startswith(b"[")
    if not is_array and kind is not BodyKind.LINES:
        return validate_single(body, decode_single(body, kind, limits), query, headers, limits)
    # A batch can be large, so the checks that do not depend on its content come first.
    size_max = limits.batch_body_bytes_max
    if len(body) > size_max:
        detail = (
            f"The body is larger than {size_max} bytes, which is the limit of a batch. Split the "
            "batch."
        )
        raise http_error("too-large", detail, limit=size_max)
    options = parse_options({}, query, headers)
    batch = BatchBody(body, is_ndjson=not is_array)
    return validate_batch(batch, decode_batch(batch, limits), options, limits)
