"""Generates the results table of docs/internals/testing.md from the recorded cases.

PURE.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import starmap

from reliability.harness import NOT_REACHED, Harness, Mode
from reliability.journal import Journal

RESULTS = "<!-- results: make prove -->", "<!-- end of the results -->"
NOT_TESTED = "<!-- not tested: make prove -->", "<!-- end of what was not tested -->"
"""The lines between which each part of the document is generated."""


def update_document(text: str, commit: str, journals: Mapping[Harness, Journal]) -> str:
    """Return `text` with the results of `commit`, and a list of what has none."""
    table = [
        f"These are the results of `make prove` for commit `{commit}`.",
        "",
        "| Harness | Property | Unit | Failover | Fixed master | No cluster | Violations |",
        "|---|---|---|---:|---:|---:|---:|",
    ]
    missing: dict[str, list[str]] = {}
    families: dict[str, dict[Harness, Journal]] = {}
    for harness, journal in sorted(journals.items(), key=lambda pair: pair[0].row):
        units = tested_units(harness, journal)
        if not units:
            missing.setdefault("did not run", []).append(harness.name)
            continue
        if Mode.NO_CLUSTER not in units and not harness.has_counterpart:
            for mode in {Mode.FAILOVER, Mode.FIXED} - units.keys():
                missing.setdefault(f"did not run with {mode}", []).append(harness.name)
        families.setdefault(harness.family or harness.name, {})[harness] = journal
    table += starmap(_table_row, families.items())
    not_tested = [
        f"- These harnesses {what}: {', '.join(f'`{name}`' for name in names)}."
        for what, names in sorted(missing.items())
    ]
    return _replace(_replace(text, RESULTS, table), NOT_TESTED, not_tested)


def _table_row(name: str, journals: Mapping[Harness, Journal]) -> str:
    """Return the sum of the results of harnesses that have the same guarantee and unit."""
    units: Counter[Mode] = Counter()
    for harness, journal in journals.items():
        units.update(tested_units(harness, journal))
    cells = " | ".join(f"{units[mode]:,}" if mode in units else "-" for mode in Mode)
    violations = sum(len(journal.failed_cases) for journal in journals.values())
    first = next(iter(journals))
    return f"| `{name}` | {first.guarantee} | {first.unit} | {cells} | {violations} |"


def tested_units(harness: Harness, journal: Journal) -> Mapping[Mode, int]:
    """Return how many units ran in each mode. A failed case ended early, and counts as one."""
    units: Counter[Mode] = Counter()
    for result in journal.results.values():
        if NOT_REACHED not in result.counts:
            units[harness.mode_of(result.case)] += harness.per_case if result.has_passed else 1
    return units


def _replace(text: str, markers: tuple[str, str], lines: Sequence[str]) -> str:
    begin, end = markers
    return "\n".join([text[: text.index(begin)] + begin, *lines, text[text.index(end) :]])


def format_counts(harnesses: Sequence[tuple[Harness, Journal]]) -> str:
    """Return one line per harness with the summed event counts of its cases."""
    lines = []
    for harness, journal in harnesses:
        counts = sorted(journal.counts().items())
        summary = ", ".join(f"{name} {count:,}" for name, count in counts) or "nothing yet"
        lines.append(f"{harness.name}: {summary}")
    return "\n".join(lines)
