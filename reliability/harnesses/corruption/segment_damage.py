"""Ways to corrupt one segment file.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from replog.core.types import Head
from tests.storage.logs import Original


@dataclass(frozen=True, slots=True)
class CorruptSegment:
    """The contents of a corrupt file, and the position of its first lost batch.

    Attributes:
        content: The new contents, or None if the file is removed.
        before: The head before the first lost batch.
        offset: The offset at which that batch started.
    """

    kind: str
    segment: str
    content: bytes | None
    before: Head
    offset: int


def corrupt_segment(
    original: Original, path: str, random: Random, *, only_bytes: bool
) -> CorruptSegment:
    """Corrupt a segment in a random way. With `only_bytes`, its length is unchanged."""
    expected = original.files[path]
    kinds = ["flipped bits", "a range of zeros"]
    if not only_bytes:
        kinds += ["lost", "emptied", "truncated", "stale copy", "another segment's content"]
    kind = random.choice(kinds)
    content, first = _corrupt_content(original, path, random, kind)
    assert content != expected, kind
    batch = original.batch_at(path, first)
    return CorruptSegment(kind, batch.segment, content, batch.before, batch.span.start)


def _corrupt_content(
    original: Original, path: str, random: Random, kind: str
) -> tuple[bytes | None, int]:
    """Return the corrupt contents and the offset of the first changed byte."""
    expected = original.files[path]
    if kind == "flipped bits":
        offsets = sorted(random.sample(range(len(expected)), random.randint(1, 3)))
        content = bytearray(expected)
        for offset in offsets:
            content[offset] ^= 1 << random.randrange(8)
        return bytes(content), offsets[0]
    if kind == "a range of zeros":
        start = random.randrange(len(expected) - 600)
        stop = start + random.randint(1, 600)
        return expected[:start] + bytes(stop - start) + expected[stop:], start
    if kind == "truncated":
        stop = random.randrange(1, len(expected))
        return expected[:stop], stop
    if kind == "stale copy":
        ends = [b.span.stop for b in original.batches if b.path == path][:-1]
        stop = random.choice(ends)
        return expected[:stop], stop
    if kind == "another segment's content":
        other = random.choice([other for other in original.segments if other != path])
        return original.files[other], 0
    return (None if kind == "lost" else b""), 0
