"""Test quickly whether stored lines may have an escape of a character of a text."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import cache, partial
from time import perf_counter
from typing import Final

from replog.storage.reading.substring import has_substring
from replog.storage.search.line_patterns import escape_patterns

_PROBE_LINE: Final = rb'{"id":1,"message":"{\"user\":\"M\\u00fcller\",\"action\":\"order.paid\"}"}'
_PROBE_LINE_BYTES: Final = 256
_PROBE_LINES: Final = 256
_PROBE_ROUNDS: Final = 5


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
        are_starts_faster = 0 < len(escape.starts) <= _searches_per_pass()
        if not are_starts_faster or any(has_substring(lines, start) for start in escape.starts):
            yield escape.pattern


@cache
def _searches_per_pass() -> float:
    """Return how many searches for the start of an escape take as long as one pass of a pattern.

    It is about 10 where `strstr` has vector instructions, and 1 elsewhere. No fixed number suits
    both kinds of processor, so this measures it once, in under 1 ms. It affects only the speed.
    """
    lines = _PROBE_LINE.ljust(_PROBE_LINE_BYTES, b"x") * _PROBE_LINES
    [escape] = escape_patterns("1", ignores_case=False)
    pass_s = _shortest_time_s(partial(escape.pattern.search, lines))
    search_s = _shortest_time_s(partial(has_substring, lines, escape.starts[0]))
    return max(1.0, pass_s / search_s)


def _shortest_time_s(work: Callable[[], object]) -> float:
    """The shortest of several times excludes waits for the processor and for the GIL."""
    times_s = []
    for _ in range(_PROBE_ROUNDS):
        started = perf_counter()
        work()
        times_s.append(perf_counter() - started)
    return min(times_s)
