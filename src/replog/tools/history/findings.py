"""The kinds of guarantee violation that the checker reports.

PURE.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum


class FindingKind(StrEnum):
    """The findings of `replog check` (docs/internals/histories.md), root causes first."""

    LOST = "lost"
    DUPLICATE = "duplicate"
    PHANTOM = "phantom"
    TORN = "torn"
    INCONSISTENT_ID = "inconsistent-id"
    OUT_OF_ORDER = "out-of-order"
    NOT_A_PREFIX = "not-a-prefix"
    TAKEN_BACK = "taken-back"
    WENT_BACKWARDS = "went-backwards"
    STALE = "stale"
    TOO_FEW_DISKS = "too-few-disks"
    DIVERGED = "diverged"
    NOT_LIVE = "not-live"


_QUOTED_CHARS_MAX = 80


def quote_message(message: str | None) -> str:
    """Quote a message for a finding, shortening it if it is long."""
    if message is not None and len(message) > _QUOTED_CHARS_MAX:
        return f"{message[:_QUOTED_CHARS_MAX]!r}… ({len(message)} characters)"
    return repr(message)


@dataclass(frozen=True, slots=True)
class HistoryFinding:
    """One violation of a guarantee.

    Attributes:
        line: the 1-based line of the history that shows it, or 0 if no single line does.
        text: a human-readable description, including the ids and messages.
    """

    kind: FindingKind
    line: int
    text: str

    def __str__(self) -> str:
        prefix = f"line {self.line}: " if self.line else ""
        return f"{self.kind}: {prefix}{self.text}"


def summarize_findings(findings: Sequence[HistoryFinding], per_kind_max: int) -> Iterator[str]:
    """Yield the first `per_kind_max` findings of each kind as text, then how many were omitted."""
    counts: Counter[FindingKind] = Counter()
    for finding in findings:
        counts[finding.kind] += 1
        if counts[finding.kind] <= per_kind_max:
            yield str(finding)
    for kind, count in counts.items():
        if count > per_kind_max:
            yield f"{kind}: and {count - per_kind_max} more"
