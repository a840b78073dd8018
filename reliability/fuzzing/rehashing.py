"""Recomputes the hashes of mutated segments.

PURE.

Nearly every mutation breaks a hash, and a decoder stops there. Correct hashes let the fuzzer reach
the checks that only a faulty or malicious writer would trigger.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Final

_END: Final = re.compile(rb'"prev":"([0-9a-f]{64})","hash":"([0-9a-f]{64})"\}\}\n')


def rehash(data: bytes, prev: bytes = bytes(32)) -> bytes:
    """Return `data` with each trailer's `prev` and `hash` recomputed to chain from `prev`."""
    parts: list[bytes] = []
    start = 0
    for end in _END.finditer(data):
        hashed = data[start : end.start(1)] + prev.hex().encode() + data[end.end(1) : end.start(2)]
        prev = sha256(prev + hashed).digest()
        parts += [hashed, prev.hex().encode(), b'"}}\n']
        start = end.end()
    return b"".join([*parts, data[start:]])
