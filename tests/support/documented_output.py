"""Compares a program's output with the output in a document."""

from __future__ import annotations

import re

_VARYING = (
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z", r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z"),
    (r"\b(?:[0-9a-f]{8,}\b|[0-9a-f]{2,}…)", "[0-9a-f]{8,}"),
    (r"\s*…\s*", ".*"),
    (r"\s+", r"\s*"),
)
"""Patterns for times, hashes, node ids, omitted text and line breaks."""


def matches_documented(actual: str, documented: str) -> bool:
    """Return whether `actual` matches `documented`, ignoring variable parts and whitespace."""
    pattern = ""
    position = 0
    text = documented.strip()
    varying_pattern = re.compile("|".join(f"({varying})" for varying, _ in _VARYING))
    for match in varying_pattern.finditer(text):
        assert match.lastindex is not None
        pattern += re.escape(text[position : match.start()])
        pattern += _VARYING[match.lastindex - 1][1]
        position = match.end()
    pattern += re.escape(text[position:])
    return re.fullmatch(pattern, actual.strip(), re.DOTALL) is not None
