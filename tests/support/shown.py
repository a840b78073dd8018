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


def is_as_shown(said: str, shown: str) -> bool:
    """Return whether `said` matches `shown`, ignoring variable parts and whitespace."""
    pattern = ""
    place = 0
    text = shown.strip()
    form = re.compile("|".join(f"({varying})" for varying, _ in _VARYING))
    for found in form.finditer(text):
        assert found.lastindex is not None
        pattern += re.escape(text[place : found.start()])
        pattern += _VARYING[found.lastindex - 1][1]
        place = found.end()
    pattern += re.escape(text[place:])
    return re.fullmatch(pattern, said.strip(), re.DOTALL) is not None
