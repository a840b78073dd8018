"""Finds the fields of a record, without decoding their values."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from replog.http.bodies.json_text import escape_lone_surrogates

_WALK_DEPTH_MAX: Final = 8
_STRING_OR_BRACE: Final = re.compile(rb'("(?:[^"\\]++|\\.)*+")(\s*:)?|[{}]')
_STRING_OR_NAN: Final = re.compile(rb'("(?:[^"\\]++|\\.)*+")|NaN|-?Infinity')
_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def decode_fields(message: bytes) -> dict[str, msgspec.Raw]:
    """Return the JSON text of each field of an object. Any other message has no fields.

    NaN and Infinity are returned as null.
    """
    with suppress(msgspec.DecodeError, RecursionError):
        return _decode_fields(message)
    valid = _STRING_OR_NAN.sub(lambda token: token[1] or b"null", message)
    with suppress(msgspec.DecodeError, RecursionError):
        return _decode_fields(escape_lone_surrogates(valid))
    return {}


def walk_fields(
    message: bytes, parent: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], bytes]]:
    """Yield the path and the JSON text of the values in nested objects. Arrays stay whole."""
    for name, raw in decode_fields(message).items():
        path = (*parent, name)
        value = bytes(raw)
        if value.startswith(b"{") and len(path) < _WALK_DEPTH_MAX:
            yield from walk_fields(value, path)
        else:
            yield path, value


def rename_field(message: bytes, name: str, new_name: str) -> bytes:
    """Rename a top-level field. Encoding the object again would drop its repeated keys."""
    depth = 0

    def replace(token: re.Match[bytes]) -> bytes:
        nonlocal depth
        string, colon = token.groups()
        if string is None:
            depth += 1 if token[0] == b"{" else -1
        elif colon and depth == 1 and json.loads(string) == name:
            return msgspec.json.encode(new_name) + b":"
        return token[0]

    return _STRING_OR_BRACE.sub(replace, message)


class RecordFields:
    """The fields of a record as they are written in the file. JSON is decoded only if needed."""

    def __init__(self, message: bytes, row: Mapping[str, str] | None) -> None:
        self._message = message
        self._row = row
        self._decoded: dict[str, msgspec.Raw] | None = None

    @property
    def decoded(self) -> dict[str, msgspec.Raw]:
        if self._decoded is None:
            self._decoded = decode_fields(self._message)
        return self._decoded

    @property
    def names(self) -> Collection[str]:
        """The names of the top-level fields."""
        return self._row or self.decoded

    def has(self, path: str) -> bool:
        if path in self.names:
            return True
        return "." in path and find_field(self.decoded, path) is not None

    def text(self, path: str, option: str) -> str:
        """Return the text or number that `option` names, or raise `ValueError`."""
        cell = self._row.get(path) if self._row else None
        if cell and not cell.lstrip().startswith(("{", "[")):
            return cell
        value = b'""' if cell == "" else find_field(self.decoded, path)
        if value is None:
            names = ", ".join(self.names)[:200]
            known = f"its fields are {names}" if names else "it has no JSON fields"
            raise ValueError(f"the record has no field {path!r} for {option}; {known}")
        if value in {b"null", b'""'} or value.startswith((b"{", b"[")):
            shown = "empty" if value == b'""' else value.decode()[:40]
            raise ValueError(f"the field {path!r} is {shown}, but {option} needs text or a number")
        return msgspec.json.decode(value, type=str) if value.startswith(b'"') else value.decode()


def find_field(fields: Mapping[str, msgspec.Raw], path: str) -> bytes | None:
    """Return the JSON text at a path. As in `--where`, a key may itself contain dots."""
    if path in fields:
        return bytes(fields[path])
    for dot in re.finditer(r"\.", path):
        parent = fields.get(path[: dot.start()])
        if parent and (value := find_field(decode_fields(bytes(parent)), path[dot.end() :])):
            return value
    return None
