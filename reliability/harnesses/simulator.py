"""Row 1: the guarantees hold in every history that the simulators generate.

PURE.

Each case runs 1,000 seeds of one simulator. In `tests.simulator`, every fourth seed may destroy the
last copy and checks only safety. In `tests.core.harness.raft_world`, the nodes elect their masters.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from reliability.harness import Counts, Harness
from tests.core.harness.raft_histories import check_history
from tests.simulator.history import run_mixed
from tests.simulator.raft_storage import StoredWorld

SEEDS = 1000


def run_seeds(case: int, directory: Path) -> Counts:
    """Run the seeds of a case, and count the events that they covered."""
    del directory
    counts: Counter[str] = Counter()
    for seed in range(case * SEEDS, (case + 1) * SEEDS):
        counts.update(run_mixed(seed).counts)
    return counts


def run_elections(case: int, directory: Path) -> Counts:
    """Run the seeds of a case. Every fiftieth seed uses the real storage code.

    Of the others, a third trim the log and a third have writers that race on a topic condition.
    """
    del directory
    for seed in range(case * SEEDS, (case + 1) * SEEDS):
        if seed % 50:
            check_history(seed, trims=seed % 3 == 1, has_topics=seed % 3 == 2)
        else:
            check_history(seed, StoredWorld)
    return {"over the real storage": SEEDS // 50}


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
