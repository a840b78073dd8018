"""Generates the results table of docs/internals/testing.md from the recorded cases.

PURE.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reliability.harness import Harness
from reliability.journal import Journal

BEGIN, END = "<!-- results: make prove -->", "<!-- end of the results -->"


def document(text: str, journals: Mapping[Harness, Journal]) -> str:
    """Return `text` with a new row for each harness whose cases have all been run here.

    The other rows keep what they say.
    """
    before, _, rest = text.partition(BEGIN)
    told, _, after = rest.partition(END)
    lines = [
        "| Row | Harness | Property | Cases | Violations |",
        "|---:|---|---|---:|---:|",
    ]
    for harness, journal in sorted(journals.items(), key=lambda pair: pair[0].row):
        about = f"| {harness.row} | `{harness.name}` | {harness.promise} |"
        line = next((line for line in told.splitlines() if line.startswith(about)), None)
        if len(journal.results) >= harness.cases:
            cases = f"{harness.cases * harness.per_case:,} {harness.unit}"
            line = f"{about} {cases} | {harness.cases - len(journal.held)} |"
        lines.append(line or f"{about} not run yet | |")
    table = "\n".join(lines)
    return f"{before}{BEGIN}\n{table}\n{END}{after}"


def met(harnesses: Sequence[tuple[Harness, Journal]]) -> str:
    """Return one line per harness with the summed event counts of its cases."""
    lines = []
    for harness, journal in harnesses:
        counts = sorted(journal.counts().items())
        what = ", ".join(f"{name} {count:,}" for name, count in counts) or "nothing yet"
        lines.append(f"{harness.name}: {what}")
    return "\n".join(lines)
