"""The template of `--topic`, such as `customer-{org.id}/audit`."""

from __future__ import annotations

import re
from typing import Final

from replog.client.arguments.topics import validate_topic
from replog.tools.importer.records import RecordBatch, RecordError

_PLACEHOLDER: Final = re.compile(r"\{\{|\}\}|\{([^{}]+)\}")


class TopicTemplate:
    """Gives each message its topic. The constructor raises `ValueError`."""

    def __init__(self, text: str) -> None:
        if re.search("[{}]", _PLACEHOLDER.sub("", text)):
            raise ValueError("a field is written {NAME}, and a literal brace {{ or }}")
        validate_topic(_PLACEHOLDER.sub("x", text))
        self._paths = list(filter(None, _PLACEHOLDER.findall(text)))
        self._format = _PLACEHOLDER.sub(lambda match: "{}" if match[1] else match[0], text)

    def render(self, batch: RecordBatch) -> list[str]:
        """Return the topic of each record. Raises: RecordError."""
        if not self._paths:
            return [self._format.format()] * len(batch)
        columns = [batch.texts(path, "--topic") for path in self._paths]
        topics = list(map(self._format.format, *columns, strict=True))
        for topic in dict.fromkeys(topics):
            try:
                validate_topic(topic)
            except ValueError as error:
                raise RecordError(topics.index(topic), str(error)) from error
        return topics
