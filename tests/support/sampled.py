"""Deterministic sampling of test positions."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random


def some(places: Sequence[int], count: int) -> list[int]:
    """Return `count` of `places`: the first, the last, and others that a fixed seed draws."""
    if len(places) <= count:
        return list(places)
    inner = Random(count).sample(range(1, len(places) - 1), count - 2)
    return [places[at] for at in (0, *sorted(inner), len(places) - 1)]
