"""Validate the topic of an append, and convert that of a read or a consumer to a `TopicFilter`.

PURE.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache

from replog.client.arguments.values import to_plain_str, validate_read_filter
from replog.query.topic_filter import TopicFilter, TopicPattern

TOPIC_BYTES_MAX = 255
_TOPIC_PATTERN = re.compile(r"[^\x00-\x1f\x7f-\x9f*\ud800-\udfff]+")


def validate_topic(topic: object) -> str:
    """Validate the topic of an append, and return it as a plain string.

    Raises:
        TypeError, ValueError: it is invalid, and would make the node refuse a whole batch.
    """
    if not isinstance(topic, str):
        raise TypeError(f"a topic must be a str, got {topic!r}")
    return _validate_topic_text(topic)


@lru_cache(maxsize=10_000)  # A producer checks the same few topics again for each append.
def _validate_topic_text(topic: str) -> str:
    if _TOPIC_PATTERN.fullmatch(topic) is None or len(topic.encode()) > TOPIC_BYTES_MAX:
        raise ValueError(
            f"a topic must be 1 to {TOPIC_BYTES_MAX} bytes of UTF-8 without control characters or "
            f"*, got {topic[:50]!r}"
        )
    return to_plain_str(topic)


def to_topic_filter(topic: object) -> TopicFilter | None:
    """Convert one pattern, a collection of them, or None. Raises: TypeError, ValueError.

    A single pattern is left to the node to validate. Those of a collection are validated here,
    because the filter drops a pattern that another one covers, so the node may never see it.
    """
    if isinstance(topic, str | bytes | bytearray | Mapping) or not isinstance(topic, Iterable):
        text = validate_read_filter(topic, "topic")
        return None if text is None else TopicFilter.parse(text)
    patterns = []
    for item in topic:
        if (text := validate_read_filter(item, "each topic")) is None:
            raise TypeError("each topic must be a str, got None")
        patterns.append(parse_topic_pattern(text))
    if not patterns:  # A request without the parameter would read every topic.
        raise ValueError("topic must list at least one topic or prefix; None selects all entries")
    return TopicFilter.of(*patterns)


def parse_topic_pattern(text: str) -> TopicPattern:
    """Parse a topic, a prefix followed by `*`, or `*`. Raises: ValueError."""
    pattern = TopicPattern.parse(text)
    if not pattern.matches_all:
        try:
            validate_topic(pattern.text)
        except ValueError:
            raise ValueError(
                f"a topic must be 1 to {TOPIC_BYTES_MAX} bytes of UTF-8 without control "
                f"characters, and * is allowed only at the end, as in order-*, got {text[:50]!r}"
            ) from None
    return pattern
