"""Stores one result line per case, so that the next run can resume.

Each harness has a file `results/COMMIT/NAME.jsonl`, so the results of different code never mix.
The files are not committed. The lasting record is the table in docs/internals/testing.md.
"""

from __future__ import annotations

import subprocess
from collections import Counter
from pathlib import Path

import msgspec

from reliability.harness import Counts, Harness

RESULTS = Path(__file__).parent / "results"
ROOT = Path(__file__).parents[1]


def current_commit(root: Path = ROOT) -> str | None:
    """Return the commit that is checked out, or None if the code differs from it.

    Pages of the manual may differ, because a run rewrites one.
    """

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(root), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    if git("status", "--porcelain", "--", ".", ":!*.md"):
        return None
    return git("rev-parse", "--verify", "--quiet", "HEAD")[:12] or None


class Result(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of one case.

    Attributes:
        duration_s: The case's share of the run's time, which is less if cases ran in parallel.
        violation: A description of the failure, or None if the case passed.
    """

    case: int
    duration_s: float = 0.0
    counts: dict[str, int] = msgspec.field(default_factory=dict)
    violation: str | None = None

    @property
    def has_passed(self) -> bool:
        return self.violation is None


class Journal:
    """The results of one harness."""

    def __init__(self, harness: Harness, directory: Path) -> None:
        self._path = directory / f"{harness.name}.jsonl"
        self.results: dict[int, Result] = {}
        if self._path.exists():
            decode = msgspec.json.Decoder(Result).decode
            for line in self._path.read_bytes().splitlines():
                result = decode(line)
                self.results[result.case] = result

    def add(self, result: Result) -> None:
        self.results[result.case] = result
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(result) + b"\n")

    def clear(self) -> None:
        self.results.clear()
        self._path.unlink(missing_ok=True)

    @property
    def failed_cases(self) -> list[int]:
        return sorted(result.case for result in self.results.values() if not result.has_passed)

    @property
    def spent_s(self) -> float:
        return sum(result.duration_s for result in self.results.values())

    def counts(self) -> Counts:
        """Return the summed event counts of all cases."""
        total: Counter[str] = Counter()
        for result in self.results.values():
            total.update(result.counts)
        return total
