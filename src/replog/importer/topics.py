"""The template of `--topic`, such as `customer-{org.id}/audit`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from replog.client.wire import validate_topic
from replog.importer.json_records import decode_fields

_PLACEHOLDER: Final = re.compile(r"\{\{|\}\}|\{([^{}]+)\}")


class TopicTemplate:
    """Gives each message its topic. The constructor and `render` raise `ValueError`."""

    def __init__(self, text: str) -> None:
        if re.search("[{}]", _PLACEHOLDER.sub("", text)):
            raise ValueError("a field is written {NAME}, and a literal brace {{ or }}")
        validate_topic(_PLACEHOLDER.sub("x", text))
        self._text = text
        self._is_constant = _PLACEHOLDER.search(text) is None

    def render(self, message: bytes) -> str:
        if self._is_constant:
            return self._text
        fields = decode_fields(message)
        topic = _PLACEHOLDER.sub(
            lambda match: _field_text(fields, match[1]) if match[1] else match[0][0], self._text
        )
        return validate_topic(topic)


def _field_text(fields: Mapping[str, msgspec.Raw], path: str) -> str:
    value = _find_field(fields, path)
    if value is None:
        known = f"its fields are {', '.join(fields)[:200]}" if fields else "it has no JSON fields"
        raise ValueError(f"the record has no field {path!r} for --topic; {known}")
    if value in {b"null", b'""'} or value.startswith((b"{", b"[")):
        shown = "empty" if value == b'""' else value.decode()[:40]
        raise ValueError(f"the field {path!r} is {shown}, but --topic needs text or a number")
    return msgspec.json.decode(value, type=str) if value.startswith(b'"') else value.decode()


def _find_field(fields: Mapping[str, msgspec.Raw], path: str) -> bytes | None:
    """Return the JSON text at a path. As in `--where`, a key may itself contain dots."""
    if path in fields:
        return bytes(fields[path])
    for dot in re.finditer(r"\.", path):
        parent = fields.get(path[: dot.start()])
        if parent and (value := _find_field(decode_fields(bytes(parent)), path[dot.end() :])):
            return value
    return None
