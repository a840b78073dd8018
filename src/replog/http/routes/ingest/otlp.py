"""Convert the log records of an OTLP export request, in protobuf or JSON, to flat JSON objects.

Both encodings are read through one interface, so they give the same result. A nested message is
read only when it is needed and is written as text at once, so no tree of objects is built.
"""

from __future__ import annotations

import re
import struct
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from itertools import product
from operator import attrgetter
from typing import Final, Protocol, Self

import msgspec
from msgspec.json import encode

from replog.http.bodies.json_pieces import compact, decode_string
from replog.http.bodies.json_text import (
    TEXT_CHUNK_CHARS,
    array_elements,
    encode_text,
    escape_invalid_utf8,
)
from replog.http.bodies.parser_thread import checkpoint

_DEPTH_MAX: Final = 100
"""How deeply values may nest. The protobuf libraries have the same limit."""

_NESTED_COPY_BYTES_MAX: Final = 32 * 1024 * 1024
"""The limit on a value's size times its depth, because each level of nesting copies the value."""

_PROTOBUF_BYTES_PER_CHECKPOINT: Final = 128

_FIELD_NUMBERS: Final = {
    "resourceLogs": 1, "resource": 1, "scopeLogs": 2, "scope": 1, "name": 1, "logRecords": 2,
    "timeUnixNano": 1, "severityNumber": 2, "severityText": 3, "body": 5, "traceId": 9,
    "spanId": 10, "observedTimeUnixNano": 11, "eventName": 12, "key": 1, "value": 2, "values": 1,
    "stringValue": 1, "boolValue": 2, "intValue": 3, "doubleValue": 4, "arrayValue": 5,
    "kvlistValue": 6, "bytesValue": 7, "attributes": 1, "version": 2,
    "droppedAttributesCount": 7,
}  # fmt: skip
"""The numbers of the fields that are read, by their names in JSON (opentelemetry-proto)."""
_FIELD_NUMBER_MAX: Final = max(_FIELD_NUMBERS.values())
_RECORD_ATTRIBUTES_FIELD_NUMBER: Final = 6
"""The protobuf field number of `attributes` in a log record. In a resource, the number is 1."""
_SCOPE_ATTRIBUTES_FIELD_NUMBER: Final = 3

_VALUE_FIELDS: Final = tuple(name for name in _FIELD_NUMBERS if name.endswith("Value"))
_NON_FINITE_SPELLINGS: Final = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_VARINT = 0
_FIXED64 = 1
_BYTES = 2
_FIXED32 = 5
_WIRE_TYPES: Final = {"boolValue": _VARINT, "intValue": _VARINT, "doubleValue": _FIXED64}


@dataclass(frozen=True, slots=True)
class RejectedRecord:
    """A log record with an invalid value, scope or resource. The other records are still stored."""

    cause: str


class _OtlpMessage(Protocol):
    """An OTLP message in protobuf or JSON. A missing field has its protobuf default value."""

    size: int

    def is_span_or_metric(self) -> bool: ...
    def has(self, name: str) -> bool: ...
    def submessage(self, name: str) -> Self: ...
    def repeated(self, name: str, number: int | None = None, /) -> Iterator[Self]: ...
    def text(self, name: str) -> str: ...
    def integer(self, name: str) -> int: ...
    def nanoseconds(self, name: str) -> int: ...
    def double(self, name: str) -> float: ...
    def binary(self, name: str, as_text: Callable[[bytes], str]) -> str: ...


class _ProtobufMessage:
    def __init__(self, data: memoryview) -> None:
        self._data = data
        self.size = len(data)
        self._last_value_by_tag = {
            tag: value for tag, value in self._fields() if tag >> 3 <= _FIELD_NUMBER_MAX
        }

    def _fields(self) -> Iterator[tuple[int, memoryview]]:
        data = self._data
        offset = 0
        next_checkpoint = _PROTOBUF_BYTES_PER_CHECKPOINT
        while offset < len(data):
            if offset >= next_checkpoint:
                checkpoint()
                next_checkpoint = offset + _PROTOBUF_BYTES_PER_CHECKPOINT
            tag, start = _read_varint(data, offset)
            wire_type = tag & 7
            if tag >> 3 == 0 or wire_type not in (_VARINT, _FIXED64, _BYTES, _FIXED32):
                raise ValueError("a protobuf field has an invalid tag")
            if wire_type == _BYTES:
                size, start = _read_varint(data, start)
                offset = start + size
            elif wire_type == _VARINT:
                offset = _read_varint(data, start)[1]
            else:
                offset = start + (8 if wire_type == _FIXED64 else 4)
            if offset > len(data):
                raise ValueError("a protobuf field is incomplete")
            yield tag, data[start:offset]

    def _get(self, name: str, wire_type: int, default: bytes = b"") -> memoryview:
        return self._last_value_by_tag.get(_FIELD_NUMBERS[name] << 3 | wire_type) or memoryview(
            default
        )

    def is_span_or_metric(self) -> bool:
        # All exports are framed alike. Field 1 is a number only in a log record.
        return 1 << 3 | _BYTES in self._last_value_by_tag

    def has(self, name: str) -> bool:
        return _FIELD_NUMBERS[name] << 3 | _WIRE_TYPES.get(name, _BYTES) in self._last_value_by_tag

    def submessage(self, name: str) -> Self:
        return type(self)(self._get(name, _BYTES))

    def repeated(self, name: str, number: int | None = None) -> Iterator[Self]:
        wanted_tag = (number or _FIELD_NUMBERS[name]) << 3 | _BYTES
        fields = self._fields() if wanted_tag in self._last_value_by_tag else ()
        return (type(self)(value) for tag, value in fields if tag == wanted_tag)

    def text(self, name: str) -> str:
        return escape_invalid_utf8(bytes(self._get(name, _BYTES)), is_json=False).decode()

    def integer(self, name: str) -> int:
        value = _read_varint(self._get(name, _VARINT, b"\0"), 0)[0]
        return value - (value >> 63 << 64)

    def nanoseconds(self, name: str) -> int:
        return int.from_bytes(self._get(name, _FIXED64), "little")

    def double(self, name: str) -> float:
        return float(struct.unpack("<d", self._get(name, _FIXED64, bytes(8)))[0])

    def binary(self, name: str, as_text: Callable[[bytes], str]) -> str:
        return as_text(bytes(self._get(name, _BYTES)))


def _read_varint(data: memoryview, offset: int) -> tuple[int, int]:
    """Return the number at `offset`, and the position after it."""
    if offset < len(data) and data[offset] < 128:
        return data[offset], offset + 1
    value = 0
    for count, byte in enumerate(data[offset : offset + 10]):
        value |= (byte & 127) << 7 * count
        if byte < 128:
            return value % 2**64, offset + count + 1
    raise ValueError("a protobuf number is incomplete")


_CORRECT_NAMES: Final = {
    **{
        re.sub("(?=[A-Z])", "_", name).lower(): name
        for name in _FIELD_NUMBERS
        if not name.islower() and name != "droppedAttributesCount"
    },
    "instrumentationLibraryLogs": "scopeLogs",
    "instrumentation_library_logs": "scopeLogs",
    "logs": "logRecords",
}
"""Wrong spellings of JSON fields, with the correct names. A value under one of them is an error.

They come from the .proto files and from OTLP drafts. Ignoring them like other unknown fields would
silently drop records or their content.
"""

_SEVERITY_NUMBERS: Final = {
    f"SEVERITY_NUMBER_{level}{suffix}": number
    for number, (level, suffix) in enumerate(
        product(("TRACE", "DEBUG", "INFO", "WARN", "ERROR", "FATAL"), ("", "2", "3", "4")), start=1
    )
} | {"SEVERITY_NUMBER_UNSPECIFIED": 0}
"""OTLP requires a number, but generic protobuf libraries write these names."""

_RECORD_LIST_START: Final = re.compile(rb'"logRecords"\s*+:\s*+\[\s*+\{')

_NULL: Final = msgspec.Raw(b"null")
_JSON_NAMES: Final = (*_FIELD_NUMBERS, *_CORRECT_NAMES)
_misspelled_values = attrgetter(*_CORRECT_NAMES)
_NO_MISSPELLED_VALUES: Final = (_NULL,) * len(_CORRECT_NAMES)
_decode_fields = msgspec.json.Decoder(
    msgspec.defstruct("_Fields", [(name, msgspec.Raw, _NULL) for name in _JSON_NAMES], gc=False)
).decode
_decode_integer = msgspec.json.Decoder(int | float | bool | str).decode
_decode_double = msgspec.json.Decoder(float | str).decode


def _parse_integer(data: msgspec.Raw) -> int:
    """Parse an integer or a severity name. JavaScript writes large integers like `1e+21`."""
    value = _decode_integer(data)
    if isinstance(value, float):
        if not value.is_integer():
            raise ValueError(f"{value} is not an integer")
        return int(Decimal(repr(value)))
    return _SEVERITY_NUMBERS[value] if value in _SEVERITY_NUMBERS else int(value)


class _JsonMessage:
    """An OTLP message in JSON, where numbers may be strings and binary fields are already text."""

    def __init__(self, data: bytes | msgspec.Raw) -> None:
        checkpoint()
        self._fields = _decode_fields(data)
        self.size = len(data)
        if _misspelled_values(self._fields) != _NO_MISSPELLED_VALUES:
            for wrong, name in _CORRECT_NAMES.items():
                if bytes(self._get(wrong, b"[]")) != b"[]":
                    raise ValueError(f"the field {wrong} must be named {name}")

    def _get(self, name: str, default: bytes) -> msgspec.Raw:
        value: msgspec.Raw = getattr(self._fields, name)
        return msgspec.Raw(default) if value == _NULL else value

    def _decode[T](self, name: str, default: bytes, decode: Callable[[msgspec.Raw], T]) -> T:
        value = self._get(name, default)
        try:
            return decode(value)
        except (msgspec.ValidationError, ValueError) as error:
            raise ValueError(f"the field {name} is invalid: {error}") from error

    def is_span_or_metric(self) -> bool:
        return False  # In JSON, those are not inside `resourceLogs`.

    def has(self, name: str) -> bool:
        return bool(getattr(self._fields, name) != _NULL)

    def submessage(self, name: str) -> Self:
        return type(self)(self._get(name, b"{}"))

    def repeated(self, name: str, _number: int | None = None, /) -> Iterator[Self]:
        array = bytes(self._get(name, b"[]"))
        if not array.startswith(b"["):
            raise ValueError(f"{name} is not an array")
        return map(type(self), array_elements(array))

    def text(self, name: str) -> str:
        return self._decode(name, b'""', decode_string)

    def integer(self, name: str) -> int:
        return self._decode(name, b"0", _parse_integer)

    def nanoseconds(self, name: str) -> int:
        if not 0 <= (value := self.integer(name)) < 2**64:
            raise ValueError(f"{name} is out of range")
        return value

    def double(self, name: str) -> float:
        return self._decode(name, b"0", lambda value: float(_decode_double(value)))

    def binary(self, name: str, as_text: Callable[[bytes], str]) -> str:
        text = self.text(name)
        if as_text is not bytes.hex:
            return text
        # OTLP requires ids in hex, but generic protobuf libraries write them in padded base64.
        return b64decode(text, validate=True).hex() if text.endswith("=") else text.lower()


def otlp_records(body: bytes, *, is_json: bool) -> Iterator[bytes | RejectedRecord]:
    """Yield each log record with its scope and resource.

    Raises:
        ValueError, msgspec.DecodeError: the body is not an export request.
    """
    request: _OtlpMessage = (
        _JsonMessage(body or b"{}") if is_json else _ProtobufMessage(memoryview(body))
    )
    if not request.has("resourceLogs"):
        is_empty = compact(body or b"{}") == b"{}" if is_json else not body
        if not is_empty:  # Its records would be dropped silently.
            raise ValueError("it has no resourceLogs")
    unread_lists = sum(1 for _ in _RECORD_LIST_START.finditer(body)) if is_json else 0
    for resource_logs in request.repeated("resourceLogs"):
        resource = _encode_or_reject(_resource_fields, resource_logs)
        for scope_logs in resource_logs.repeated("scopeLogs"):
            scope = _encode_or_reject(_scope_fields, scope_logs)
            for index, record in enumerate(scope_logs.repeated("logRecords")):
                if index == 0:
                    unread_lists -= 1
                if record.is_span_or_metric():
                    raise ValueError("it holds traces or metrics, and this node stores only logs")
                if isinstance(resource, RejectedRecord):
                    yield resource
                elif isinstance(scope, RejectedRecord):
                    yield scope
                else:
                    yield _encode_or_reject(_encode_record, record, scope | resource)
    if unread_lists > 0:  # Of a repeated JSON field, the parser keeps only the last value.
        raise ValueError("a field with log records is repeated, or is not inside scopeLogs")


def _encode_or_reject[*Arguments, T](
    convert: Callable[[*Arguments], T], *arguments: *Arguments
) -> T | RejectedRecord:
    try:
        return convert(*arguments)
    except (ValueError, msgspec.ValidationError) as error:
        return RejectedRecord(str(error)[:200])


def _resource_fields(resource_logs: _OtlpMessage) -> dict[str, object]:
    attributes = _encode_key_values(resource_logs.submessage("resource").repeated("attributes"))
    return {"resource": _raw_json_unless_empty(b"{}", attributes)}


def _scope_fields(scope_logs: _OtlpMessage) -> dict[str, object]:
    scope = scope_logs.submessage("scope")
    attributes = _encode_key_values(scope.repeated("attributes", _SCOPE_ATTRIBUTES_FIELD_NUMBER))
    return {
        "scope": _raw_json_unless_empty(b'""', encode_text(scope.text("name"))),
        "scope_version": _raw_json_unless_empty(b'""', encode_text(scope.text("version"))),
        "scope_attributes": _raw_json_unless_empty(b"{}", attributes),
    }


def _encode_record(record: _OtlpMessage, shared: dict[str, object]) -> bytes:
    attributes = _encode_key_values(record.repeated("attributes", _RECORD_ATTRIBUTES_FIELD_NUMBER))
    fields: dict[str, object] = {
        "time": _format_time(record.nanoseconds("timeUnixNano")),
        "observed_time": _format_time(record.nanoseconds("observedTimeUnixNano")),
        "severity": record.text("severityText"),
        "severity_number": record.integer("severityNumber"),
        "event": record.text("eventName"),
        "body": _raw_json_unless_empty(b"null", _encode_any_value(record.submessage("body"), 0)),
        "attributes": _raw_json_unless_empty(b"{}", attributes),
        "dropped_attributes_count": record.integer("droppedAttributesCount"),
        "trace_id": record.binary("traceId", bytes.hex),
        "span_id": record.binary("spanId", bytes.hex),
        **shared,
    }
    if record.size > TEXT_CHUNK_CHARS:
        fields = {name: _encode_if_text(value) for name, value in fields.items() if value}
    checkpoint()
    return encode({name: value for name, value in fields.items() if value})


def _encode_if_text(value: object) -> object:
    return msgspec.Raw(encode_text(value)) if isinstance(value, str) else value


def _raw_json_unless_empty(empty: bytes, value: bytes) -> msgspec.Raw | None:
    return None if value == empty else msgspec.Raw(value)


def _format_time(unix_ns: int) -> str | None:
    seconds, nanoseconds = divmod(unix_ns, 10**9)
    moment = datetime.fromtimestamp(seconds, UTC).isoformat().removesuffix("+00:00")
    return f"{moment}.{nanoseconds:09}Z" if unix_ns else None


def _encode_any_value(value: _OtlpMessage, depth: int) -> bytes:
    """Return an `AnyValue` as plain JSON."""
    if depth > _DEPTH_MAX or depth * value.size > _NESTED_COPY_BYTES_MAX:
        raise ValueError("a value is nested too deeply")
    plain: object
    match name := next(filter(value.has, _VALUE_FIELDS), ""):
        case "arrayValue":
            items = value.submessage(name).repeated("values")
            return b"[%b]" % _join_with_commas(_encode_any_value(item, depth + 1) for item in items)
        case "kvlistValue":
            return _encode_key_values(value.submessage(name).repeated("values"), depth + 1)
        case "stringValue":
            return encode_text(value.text(name))
        case "boolValue":
            plain = bool(value.integer(name))
        case "intValue":
            plain = value.integer(name)
        case "doubleValue":
            number = value.double(name)
            plain = _NON_FINITE_SPELLINGS.get(str(number), number)
        case "bytesValue":
            plain = value.binary(name, lambda data: b64encode(data).decode())
        case _:
            plain = None
    return encode(plain)


def _encode_key_values(pairs: Iterable[_OtlpMessage], depth: int = 0) -> bytes:
    fields = (
        encode_text(pair.text("key")) + b":" + _encode_any_value(pair.submessage("value"), depth)
        for pair in pairs
    )
    return b"{%b}" % _join_with_commas(fields)


def _join_with_commas(parts: Iterable[bytes]) -> bytes:
    """Join with commas. Unlike `bytes.join`, this does not hold all parts at once."""
    joined = bytearray()
    for part in parts:
        joined += b"," + part if joined else part
    return bytes(joined)
