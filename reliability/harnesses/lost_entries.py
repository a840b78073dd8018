"""Row 8: after a recovery that reuses ids, an exactly-once consumer skips no new entry."""

from __future__ import annotations

from pathlib import Path
from random import Random

from reliability.harness import Counts, Harness, Mode
from tests.support.cluster import ProcessCluster
from tests.support.lost_entries import (
    accept_loss,
    lose_and_resume,
    restore_from_secondaries,
    take_over,
)

RECOVERIES = (
    (take_over, Mode.FAILOVER),
    (take_over, Mode.FIXED),
    (accept_loss, Mode.FIXED),
    (take_over, Mode.FAILOVER),
    (restore_from_secondaries, Mode.FIXED),
)


def _mode_of(case: int) -> Mode:
    _, mode = RECOVERIES[case % len(RECOVERIES)]
    return mode


def run_recovery(case: int, directory: Path) -> Counts:
    """Lose some entries or none, and let the log grow to or beyond the lost ids, or not."""
    random = Random(case)
    recovery, mode = RECOVERIES[case % len(RECOVERIES)]
    has_failover = mode is Mode.FAILOVER
    with ProcessCluster(directory, failover=has_failover) as cluster:
        cluster.start_all()
        if has_failover:
            cluster.wait_voting()
        refusals = lose_and_resume(
            cluster,
            directory,
            recovery,
            lost_count=random.choice((0, 1, 5)),
            new_count=random.choice((0, 1, 5, 20)),
            is_restarted=random.random() < 0.5,
        )
    return {recovery.__name__: 1, "consumers stopped": refusals}


HARNESSES = (
    Harness(
        name="lost-entries",
        row=8,
        guarantee="a recovery stops exactly the readers that have processed lost entries",
        method=(
            "a take-over, an accepted loss or a restore from secondaries loses up to five entries; "
            "a refused reader or consumer follows the advice, and none may skip or repeat"
        ),
        unit="recoveries",
        cases=12 * len(RECOVERIES),
        run=run_recovery,
        quick=None,
        mode_of=_mode_of,
        is_parallel=True,
    ),
)
