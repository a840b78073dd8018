"""The template of `--topic`, such as `customer-{org.id}/audit`."""

from __future__ import annotations

import re
from typing import Final

from replog.client.arguments.topics import validate_topic
from replog.importer.fields import RecordFields

_PLACEHOLDER: Final = re.compile(r"\{\{|\}\}|\{([^{}]+)\}")


class TopicTemplate:
    """Gives each message its topic. The constructor and `render` raise `ValueError`."""

    def __init__(self, text: str) -> None:
        if re.search("[{}]", _PLACEHOLDER.sub("", text)):
            raise ValueError("a field is written {NAME}, and a literal brace {{ or }}")
        validate_topic(_PLACEHOLDER.sub("x", text))
        self._text = text
        self._is_constant = _PLACEHOLDER.search(text) is None

    def render(self, fields: RecordFields) -> str:
        if self._is_constant:
            return self._text
        topic = _PLACEHOLDER.sub(
            lambda match: fields.text(match[1], "--topic") if match[1] else match[0][0],
            self._text,
        )
        return validate_topic(topic)
