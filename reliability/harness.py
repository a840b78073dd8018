"""The definition of a harness: numbered cases that pass or report a violated guarantee.

PURE.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.support.prerequisites import Prerequisite

Counts = Mapping[str, int]
"""How often each event occurred in a case, such as acknowledged appends or faults."""


class Violation(AssertionError):
    """A guarantee was violated. The message says which one, how, and how to reproduce it."""


@dataclass(frozen=True, slots=True)
class Harness:
    """One kind of fault, and the guarantee that must hold under it.

    Attributes:
        name: The hyphenated name, as in `python -m reliability power-cuts`.
        row: The row in the table of docs/internals/testing.md. Harnesses may share a row.
        guarantee: The guarantee that is tested, in a few words.
        method: The method, in one sentence.
        unit: What is counted, in the plural, such as "cuts" or "histories".
        cases: The number of cases in a full run. They are numbered from 0.
        per_case: The number of `unit` in one case.
        run: Runs one case in an empty directory, which is removed if the case passes. The case
            number seeds every choice. A failure raises AssertionError (Violation).
        sample: The cases that `make test-long` runs.
        needs: The prerequisites of every case.
        is_parallel: Whether cases measure no times and may run concurrently.
    """

    name: str
    row: int
    guarantee: str
    method: str
    unit: str
    cases: int
    run: Callable[[int, Path], Counts]
    sample: tuple[int, ...]
    per_case: int = 1
    needs: tuple[Prerequisite, ...] = ()
    is_parallel: bool = False
