"""The definition of one row of the comparison.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.peers.bench import Bench


@dataclass(frozen=True, slots=True)
class Row:
    """One part of the comparison, which can be measured alone.

    Attributes:
        name: The name that `--only` accepts.
        title: The heading of its section in the document.
        text: The explanation that accompanies its results.
        measure: Adds the results of all rounds to the `Bench`.
    """

    name: str
    title: str
    text: str
    measure: Callable[[Bench], None]
