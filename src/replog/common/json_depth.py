"""Measures how deeply JSON is nested, with fast byte operations.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate
from typing import Final

DEPTH_MAX: Final = 900
"""How deeply arrays and objects may nest in a message. Parsers recurse, and many stop near 1,000
levels. Python's own limit depends on the stack, so it differs between threads and machines."""

NON_STRUCTURAL_BYTES: Final = bytes(byte for byte in range(256) if byte not in b'"[]{}')
BRACKET_TO_DEPTH_CHANGE: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""+1 and -1 as signed bytes."""


def blank_escapes(text: bytes | bytearray) -> bytes | bytearray:
    """Return `text` with its escaped quotes and backslashes blanked out."""
    return text.replace(b"\\\\", b"__").replace(b'\\"', b"__")


def exceeds_depth(pieces: Iterable[bytes | bytearray], depth_max: int) -> bool:
    """Return whether valid JSON has more than `depth_max` levels.

    Args:
        pieces: the consecutive parts of the text, with its escapes blanked out.
    """
    depth = 0
    open_quote = b""
    for piece in pieces:
        steps = open_quote + piece.translate(BRACKET_TO_DEPTH_CHANGE, NON_STRUCTURAL_BYTES)
        parts = steps.replace(b'""', b"").split(b'"')
        steps = b"".join(parts[::2])
        open_quote = b"" if len(parts) % 2 else b'"'
        # Without the innermost pairs, far fewer brackets remain, and at most one level is lost.
        inner = steps.replace(b"\x01\xff", b"")
        free_levels = depth_max - depth
        if _peak(inner) >= free_levels and _peak(steps) > free_levels:
            return True
        depth += 2 * inner.count(b"\x01") - len(inner)
    return False


def _peak(steps: bytes) -> int:
    return max(accumulate(memoryview(steps).cast("b"), initial=0))
