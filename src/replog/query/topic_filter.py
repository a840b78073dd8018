"""Topic filters, which select the entries of a read: `order-17`, `order-*` or `*`.

PURE. Only this module knows what `*` means. The nodes, the commands and the Python client share it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

TOPIC_PATTERNS_MAX: Final = 16
"""How many patterns one read may give."""

_WILDCARD: Final = "*"


class TopicPattern(NamedTuple):
    """The name of one topic, or a prefix of names. The empty prefix matches every entry."""

    text: str
    is_prefix: bool = False

    @classmethod
    def parse(cls, pattern: str) -> TopicPattern:
        """Parse `order-17` or `order-*`. The caller checks that `text` is a valid topic name."""
        return cls(pattern.removesuffix(_WILDCARD), pattern.endswith(_WILDCARD))

    def __str__(self) -> str:
        return self.text + _WILDCARD if self.is_prefix else self.text

    @property
    def matches_all(self) -> bool:
        return self.is_prefix and not self.text

    def matches(self, topic: str | None) -> bool:
        """Return whether an entry with `topic`, or without one if that is None, matches."""
        return (topic or "").startswith(self.text) if self.is_prefix else topic == self.text


@dataclass(frozen=True, slots=True)
class TopicFilter:
    """Selects the entries that match any of its patterns. Create one with `of` or `parse`."""

    patterns: tuple[TopicPattern, ...]
    """Invariant: they are sorted, and no topic matches two of them. Results for single patterns can
    therefore be merged without a check for duplicates."""

    @classmethod
    def of(cls, *patterns: TopicPattern) -> TopicFilter:
        """Combine one or more patterns, and drop those that another one covers."""
        assert patterns, "a filter without a pattern would match nothing"
        kept: list[TopicPattern] = []
        # In this order, a prefix comes directly before everything that it covers.
        for pattern in sorted(patterns, key=lambda pattern: (pattern.text, not pattern.is_prefix)):
            if not kept or not kept[-1].matches(pattern.text):
                kept.append(pattern)
        return cls(tuple(kept))

    @classmethod
    def parse(cls, *patterns: str) -> TopicFilter:
        return cls.of(*map(TopicPattern.parse, patterns))

    def __str__(self) -> str:
        return " or ".join(f'"{pattern}"' for pattern in self.patterns)

    def __iter__(self) -> Iterator[str]:
        """Yield the patterns in the form that `parse` and the Python client take."""
        return map(str, self.patterns)

    @property
    def prefixes(self) -> tuple[str, ...]:
        return tuple(pattern.text for pattern in self.patterns if pattern.is_prefix)

    @property
    def matches_all(self) -> bool:
        """Whether every entry matches, even one without a topic."""
        return self.patterns[0].matches_all

    @property
    def is_one_topic(self) -> bool:
        return len(self.patterns) == 1 and not self.prefixes

    def matches(self, topic: str | None) -> bool:
        return any(pattern.matches(topic) for pattern in self.patterns)


MATCH_ALL_FILTER: Final = TopicFilter.parse(_WILDCARD)
