"""Row 1: the guarantees hold in every history that the simulator generates.

PURE.

Each case runs 100 seeds in one mode. Every third seed may destroy the last copy, and checks only
safety.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from pathlib import Path

from reliability.harness import Counts, Harness, Mode, always
from tests.simulator.history import run

SEEDS = 100
QUICK_SEEDS = 3


def run_seeds(case: int, directory: Path, *, has_failover: bool, seeds: int = SEEDS) -> Counts:
    """Run the seeds of a case, and count the events that they covered."""
    del directory
    counts: Counter[str] = Counter()
    for seed in range(case * seeds, (case + 1) * seeds):
        counts.update(run(seed, has_failover=has_failover).counts)
    return counts


HARNESSES = (
    Harness(
        name="histories",
        row=1,
        guarantee="all guarantees except bounded resources hold in every history",
        method="the real core and log run on simulated disks, clocks and network",
        unit="histories",
        cases=10_000,
        per_case=SEEDS,
        run=partial(run_seeds, has_failover=False),
        quick=partial(run_seeds, 0, has_failover=False, seeds=QUICK_SEEDS),
        mode_of=always(Mode.FIXED),
        minutes=1.5,
        is_parallel=True,
        has_counterpart=True,
    ),
    Harness(
        name="elections",
        row=1,
        guarantee="the same holds with failover, and every node recovers once faults stop",
        method="the same simulator, in which nodes also elect masters, join, leave and move",
        unit="histories",
        cases=1_000,
        per_case=SEEDS,
        run=partial(run_seeds, has_failover=True),
        quick=partial(run_seeds, 0, has_failover=True, seeds=QUICK_SEEDS),
        mode_of=always(Mode.FAILOVER),
        minutes=3,
        is_parallel=True,
        has_counterpart=True,
    ),
)
