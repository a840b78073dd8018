"""The responses of OTLP/HTTP, which use the encoding of their request."""

from __future__ import annotations

from typing import Final

import msgspec

from replog.http.responses import CompleteResponse

PROTOBUF_MEDIA_TYPE: Final = "application/x-protobuf"

_INVALID_ARGUMENT: Final = 3
_RPC_CODE_BY_STATUS: Final = {401: 16, 403: 7, 404: 5, 413: 8, 429: 8, 500: 13, 503: 14}
"""The values of `google.rpc.Code`. Every other status is `_INVALID_ARGUMENT`."""


def export_response(status: int, rejected: int, warning: str, *, is_json: bool) -> CompleteResponse:
    """Return an `ExportLogsServiceResponse`, with a partial success if there is a warning."""
    if not warning:
        body = b"{}" if is_json else b""
    elif is_json:
        counted = {"rejectedLogRecords": str(rejected)} if rejected else {}
        body = msgspec.json.encode({"partialSuccess": {**counted, "errorMessage": warning}})
    else:
        body = _bytes_field(1, _number_and_text(rejected, warning))
    return CompleteResponse(status, _content_headers(body, is_json=is_json), body)


def status_response(problem: CompleteResponse, *, is_json: bool) -> CompleteResponse:
    """Convert a problem response to a `google.rpc.Status`, and keep its other headers."""
    code = _RPC_CODE_BY_STATUS.get(problem.status, _INVALID_ARGUMENT)
    message = msgspec.json.decode(problem.body)["detail"]
    if is_json:
        body = msgspec.json.encode({"code": code, "message": message})
    else:
        body = _number_and_text(code, message)
    others = [header for header in problem.headers if not header[0].startswith(b"content-")]
    return CompleteResponse(problem.status, _content_headers(body, is_json=is_json) + others, body)


def _content_headers(body: bytes, *, is_json: bool) -> list[tuple[bytes, bytes]]:
    media_type = "application/json" if is_json else PROTOBUF_MEDIA_TYPE
    return [(b"content-type", media_type.encode()), (b"content-length", b"%d" % len(body))]


def _number_and_text(number: int, text: str) -> bytes:
    """Encode a protobuf message with `number` in field 1 and `text` in field 2."""
    return _varint(1 << 3) + _varint(number) + _bytes_field(2, text.encode())


def _bytes_field(field_number: int, data: bytes) -> bytes:
    return _varint(field_number << 3 | 2) + _varint(len(data)) + data


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)
