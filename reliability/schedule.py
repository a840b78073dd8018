"""Decides which cases a run with a limited time gets to.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random

from reliability.harness import NOT_REACHED, Harness, Mode
from reliability.journal import Journal

FAILOVER_CASES_PER_FIXED = 4


def case_order(harness: Harness) -> list[int]:
    """Return all cases, in an order in which every prefix is a fair sample.

    The second case has a fixed master, and so has every fifth after it.
    """
    cases = Random(harness.name).sample(range(harness.cases), harness.cases)
    fixed = [case for case in cases if harness.mode_of(case) is Mode.FIXED]
    order = [case for case in cases if harness.mode_of(case) is not Mode.FIXED]
    for index, case in enumerate(fixed):
        order.insert(1 + index * (FAILOVER_CASES_PER_FIXED + 1), case)
    return order


def allowance_s(harnesses: Sequence[Harness], *, left_s: float) -> float:
    """Return the share of `left_s` for the first of the harnesses that are still to run."""
    return left_s * harnesses[0].minutes / sum(harness.minutes for harness in harnesses)


def due_cases(harness: Harness, journal: Journal, *, allowed_s: float) -> Iterator[int]:
    """Yield cases without a result, as long as the journal shows that another one fits.

    One case of each mode runs however little time there is. A failed case is not repeated, because
    a second result could hide a rare violation.
    """
    results = journal.results
    all_modes = set(map(harness.mode_of, range(harness.cases)))
    running: set[int] = set()
    for case in case_order(harness):
        if case in results:
            continue
        running -= results.keys()
        case_s = journal.spent_s / max(len(results), 1)
        if journal.spent_s + (len(running) + 0.5) * case_s >= allowed_s:
            reached = (one.case for one in results.values() if NOT_REACHED not in one.counts)
            missing_modes = all_modes - set(map(harness.mode_of, (*reached, *running)))
            if not missing_modes:
                return
            if harness.mode_of(case) not in missing_modes:
                continue
        running.add(case)
        yield case
