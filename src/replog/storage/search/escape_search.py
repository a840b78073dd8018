"""Test quickly whether stored lines may have an escape of a character of a text."""

from __future__ import annotations

import re
from collections.abc import Iterator

from replog.storage.reading.substring import has_substring
from replog.storage.search.line_patterns import escape_patterns


def has_escape_of(lines: bytes, text: str) -> bool:
    """Return whether `lines` may contain an escape of a character of `text`."""
    return any(pattern.search(lines) for pattern in possible_escapes(lines, text, is_nested=True))


def possible_escapes(
    lines: bytes, text: str, *, is_nested: bool, ignores_case: bool = False
) -> Iterator[re.Pattern[bytes]]:
    """Yield those of the `escape_patterns` of `text` that may occur in `lines`.

    Args:
        is_nested: also find the escapes in JSON within a string, whose backslash may be escaped.
    """
    for escape in escape_patterns(text, ignores_case=ignores_case):
        part = escape.common_part
        # Without vector instructions, `strstr` is slow for a short part.
        longest_part = part if is_nested else b"\\\\" + part.lstrip(b"\\")
        if not has_substring(lines, longest_part):
            continue
        if not escape.starts or any(has_substring(lines, start) for start in escape.starts):
            yield escape.pattern
