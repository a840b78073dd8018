"""Row 1: the guarantees hold in every history that the simulators generate.

PURE.

Each case runs 1,000 seeds of one simulator. In `tests.simulator`, every fourth seed may destroy the
last copy and checks only safety. In `raft_histories`, the nodes elect their masters.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from reliability.harness import Counts, Harness
from tests.core.harness.raft_histories import check_mixed_history
from tests.simulator.history import run_mixed

SEEDS = 1000


def run_seeds(case: int, directory: Path) -> Counts:
    """Run the seeds of a case, and count the events that they covered."""
    del directory
    counts: Counter[str] = Counter()
    for seed in range(case * SEEDS, (case + 1) * SEEDS):
        counts.update(run_mixed(seed).counts)
    return counts


def run_elections(case: int, directory: Path) -> Counts:
    """Run the seeds of a case with elected masters, and count the events that they covered."""
    del directory
    counts: Counter[str] = Counter()
    for seed in range(case * SEEDS, (case + 1) * SEEDS):
        counts.update(check_mixed_history(seed).counts)
    return counts


HARNESSES = (
    Harness(
        name="histories",
        row=1,
        guarantee="P1-P9 in every history",
        method="the real core and log run on simulated disks, clocks and network",
        unit="histories",
        cases=1000,
        per_case=SEEDS,
        run=run_seeds,
        sample=(),  # tests/simulator runs its own
        is_parallel=True,
    ),
    Harness(
        name="elections",
        row=1,
        guarantee="elections are safe, and succeed once faults stop",
        method="nodes elect masters, change the membership, crash, are partitioned and lose disks",
        unit="histories",
        cases=100,
        per_case=SEEDS,
        run=run_elections,
        sample=(),  # tests/core runs its own
        is_parallel=True,
    ),
)
