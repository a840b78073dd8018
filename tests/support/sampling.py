"""Deterministic sampling of test positions."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random


def sample(positions: Sequence[int], count: int) -> list[int]:
    """Return `count` positions: the first, the last, and a seeded random sample of the rest."""
    if len(positions) <= count:
        return list(positions)
    inner = Random(count).sample(range(1, len(positions) - 1), count - 2)
    return [positions[index] for index in (0, *sorted(inner), len(positions) - 1)]
