"""Stores one result line per case, so that the next run can resume.

Each harness has a file `results/NAME.jsonl`, which is not committed. The lasting record is the
table in docs/internals/testing.md. If a case was run more than once, its last line counts.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import msgspec

from reliability.harness import Counts, Harness

RESULTS = Path(__file__).parent / "results"
ROOT = Path(__file__).parents[1]


class Result(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of one case.

    Attributes:
        violation: A description of the failure, or None if the case passed.
    """

    case: int
    counts: dict[str, int] = msgspec.field(default_factory=dict)
    violation: str | None = None

    @property
    def has_passed(self) -> bool:
        return self.violation is None


class Journal:
    """The results of one harness."""

    def __init__(self, harness: Harness, directory: Path = RESULTS) -> None:
        self._path = directory / f"{harness.name}.jsonl"
        self.results: dict[int, Result] = {}
        if self._path.exists():
            decode = msgspec.json.Decoder(Result).decode
            for line in self._path.read_bytes().splitlines():
                result = decode(line)
                self.results[result.case] = result

    def add(self, result: Result) -> None:
        self.results[result.case] = result
        self._path.parent.mkdir(exist_ok=True)
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(result) + b"\n")

    def clear(self) -> None:
        self.results.clear()
        self._path.unlink(missing_ok=True)

    @property
    def passed_cases(self) -> frozenset[int]:
        """The cases that passed in their latest run."""
        return frozenset(result.case for result in self.results.values() if result.has_passed)

    def counts(self) -> Counts:
        """Return the summed event counts of all cases."""
        total: Counter[str] = Counter()
        for result in self.results.values():
            total.update(result.counts)
        return total
