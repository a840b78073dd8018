"""Runs a feature in pairs with its baseline, and formats the table."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

from benchmarks.report import markdown_table, two_digits
from benchmarks.survey.features import Feature
from benchmarks.survey.workspace import Cost, Workspace

_HEADER = (
    "Feature",
    "Interface",
    "Small, ms",
    "Results",
    "Client, ms",
    "Node, ms",
    "Baseline",
    "Its time, ms",
    "Ratio",
)


@dataclass(frozen=True, slots=True)
class Reference:
    """What a feature is paired with: its baseline, or the same feature of another checkout."""

    name: str
    measure: Callable[[], Cost]


def measure_row(
    feature: Feature, small: Workspace, large: Workspace, reference: Reference | None, rounds: int
) -> list[str]:
    """Return the feature's row of the table. Only the large input is paired with `reference`."""
    small_count = feature.expected(small.events)
    large_count = feature.expected(large.events)
    small_costs = [small.measure(feature.task, small_count) for _ in range(rounds)]
    ours: list[Cost] = []
    theirs: list[Cost] = []
    for number in range(rounds):  # Alternating keeps a change of the machine's speed out of ratios.
        if reference and number % 2:
            theirs.append(reference.measure())
        ours.append(large.measure(feature.task, large_count))
        if reference and not number % 2:
            theirs.append(reference.measure())
    row = [
        feature.name,
        feature.interface,
        _median_ms([cost.total_s for cost in small_costs]),
        f"{large_count:,}",
        _median_ms([cost.client_s for cost in ours]),
        _median_ms([cost.server_s for cost in ours]) if feature.uses_node else "",
    ]
    if reference is None:
        return [*row, "", "", ""]
    ratios = [our.total_s / their.total_s for our, their in zip(ours, theirs, strict=True)]
    their_ms = _median_ms([cost.total_s for cost in theirs])
    return [*row, reference.name, their_ms, two_digits(median(ratios))]


def format_table(rows: Sequence[Sequence[str]]) -> str:
    return markdown_table(_HEADER, rows)


def _median_ms(times_s: Sequence[float]) -> str:
    return two_digits(1000 * median(times_s))
