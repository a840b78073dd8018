"""Generates the results table of docs/internals/testing.md from the recorded cases.

PURE.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reliability.harness import Harness
from reliability.journal import Journal

BEGIN, END = "<!-- results: make prove -->", "<!-- end of the results -->"


def update_document(text: str, journals: Mapping[Harness, Journal]) -> str:
    """Return `text` with a new row for each harness that has a result for all of its cases.

    The other rows are left unchanged.
    """
    before, _, rest = text.partition(BEGIN)
    old_table, _, after = rest.partition(END)
    lines = [
        "| Row | Harness | Property | Cases | Violations |",
        "|---:|---|---|---:|---:|",
    ]
    for harness, journal in sorted(journals.items(), key=lambda pair: pair[0].row):
        prefix = f"| {harness.row} | `{harness.name}` | {harness.guarantee} |"
        line = next((line for line in old_table.splitlines() if line.startswith(prefix)), None)
        if len(journal.results) >= harness.cases:
            cases = f"{harness.cases * harness.per_case:,} {harness.unit}"
            line = f"{prefix} {cases} | {harness.cases - len(journal.passed_cases)} |"
        lines.append(line or f"{prefix} no full run recorded | |")
    table = "\n".join(lines)
    return f"{before}{BEGIN}\n{table}\n{END}{after}"


def format_counts(harnesses: Sequence[tuple[Harness, Journal]]) -> str:
    """Return one line per harness with the summed event counts of its cases."""
    lines = []
    for harness, journal in harnesses:
        counts = sorted(journal.counts().items())
        summary = ", ".join(f"{name} {count:,}" for name, count in counts) or "nothing yet"
        lines.append(f"{harness.name}: {summary}")
    return "\n".join(lines)
