"""Search a large buffer for bytes that it rarely contains.

The `strstr` of glibc uses vector instructions, and is five to ten times as fast as `in`.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

_PREFIX_BYTES_MAX: Final = 32
"""`strstr` gets only the start of a long part, because its worst case can be quadratic."""

_BYTES_PER_OCCURRENCE: Final = 2048
"""Testing one occurrence takes as long as a pass of a pattern over this many bytes."""
_FIRST_OCCURRENCES: Final = 16
"""This many are tested however close together they are."""


def _load_strstr(*, holds_gil: bool) -> Callable[[bytes | int, bytes], int | None] | None:
    if sys.platform == "linux":
        # Some Python builds have no ctypes, and a static one cannot look up C functions.
        # The import raises MemoryError where libffi can map no executable memory.
        with suppress(ImportError, MemoryError, OSError, AttributeError):
            import ctypes  # noqa: PLC0415

            library = ctypes.PyDLL(None) if holds_gil else ctypes.CDLL(None)
            strstr = library.strstr
            strstr.argtypes = (ctypes.c_void_p, ctypes.c_char_p)
            strstr.restype = ctypes.c_void_p
            return strstr
    return None


_strstr: Final = _load_strstr(holds_gil=False)
_short_strstr: Final = _load_strstr(holds_gil=True)
"""For many short calls, after each of which the thread would otherwise wait for the GIL."""


def has_substring(data: bytes, part: bytes) -> bool:
    """Return `part in data`."""
    if _strstr is None:
        return part in data
    # Python ends every `bytes` with a zero byte, so C stays within it. It may stop earlier.
    if _strstr(data, part[:_PREFIX_BYTES_MAX]) is None:
        return b"\0" in data and part in data
    has_compared_all = len(part) <= _PREFIX_BYTES_MAX and b"\0" not in part
    return has_compared_all or part in data


def index_of(data: bytes, part: bytes, start: int) -> int:
    """Return `data.index(part, start)` for a short `part` without a zero byte."""
    if _short_strstr is not None and 0 <= start <= len(data):
        base = _short_strstr(data, b"") or 0  # The empty text is at the start of `data`.
        if (found := _short_strstr(base + start, part)) is not None:
            return found - base
    return data.index(part, start)  # C may have stopped at a zero byte.


class AnchoredPattern(NamedTuple):
    """A pattern whose matches start with `anchor`.

    Attributes:
        shared_parts: parts of the anchor that others have too, so one search can rule them all out.
    """

    anchor: bytes
    source: bytes
    shared_parts: tuple[bytes, ...]


def possible_patterns(
    data: bytes, anchored: Iterable[AnchoredPattern]
) -> Iterator[re.Pattern[bytes]]:
    """Yield the patterns that may occur in `data`.

    A pattern is compiled only if its anchor occurs, because that takes as long as testing 10 MB.
    """
    has_zero_byte = b"\0" in data  # C stops there.
    occurs: dict[bytes, bool] = {}

    def has_part(part: bytes) -> bool:
        if part not in occurs:
            occurs[part] = (
                part in data if _short_strstr is None else bool(_short_strstr(data, part))
            )
        return occurs[part]

    for anchor, source, parts in anchored:
        if has_zero_byte or (all(map(has_part, parts)) and _may_match_at(data, anchor, source)):
            yield re.compile(source)


def _may_match_at(data: bytes, start: bytes, source: bytes) -> bool:
    if _short_strstr is None:
        return start in data
    start = start[:_PREFIX_BYTES_MAX]
    base = _short_strstr(data, b"") or 0  # The empty text is at the start of `data`.
    found = _short_strstr(base, start)
    if found is None:
        return False
    pattern = re.compile(source)
    tested = 0
    while found is not None:
        offset = found - base
        is_frequent = tested > _FIRST_OCCURRENCES + offset // _BYTES_PER_OCCURRENCE
        if is_frequent or pattern.match(data, offset):
            return True
        tested += 1
        found = _short_strstr(found + 1, start)
    return False
