"""Row 7: a returning secondary recovers a byte-identical copy of the master's log."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from types import MappingProxyType
from typing import Final

from reliability.convergence import settle_and_judge, wait_equal
from reliability.harness import Counts, Harness, Violation
from reliability.harnesses.rejoin import latency, scenarios
from reliability.harnesses.rejoin.fixture import Stage
from reliability.harnesses.rejoin.scenarios import Story
from reliability.recording import Recording, RecordingClient
from tests.support.cluster import MASTER, S2, ProcessCluster

STORIES: Final[Mapping[str, Story]] = MappingProxyType(
    {
        "wiped": scenarios.wiped,
        "missed 0": scenarios.away(0),
        "missed 1": scenarios.away(1),
        "missed 1,000": scenarios.away(1000),
        "tail truncated": scenarios.tail_is_cut,
        "tail adopted": scenarios.tail_is_adopted,
        "tail diverged": scenarios.tail_has_diverged,
        "stale backup": scenarios.stale_backup,
        "hole": scenarios.hole,
        "killed": scenarios.killed_while_catching_up(S2),
        "master killed": scenarios.killed_while_catching_up(MASTER),
        "wiped again": scenarios.wiped,
    }
)
MILLION: Final = 1_000_000
HOLES_MAX: Final = 10
"""More than any story makes."""


def rejoin(case: int, directory: Path) -> Counts:
    """Run one scenario, and check that the logs converge with no acknowledged entry lost."""
    name = list(STORIES)[case % len(STORIES)]
    return _play(case, directory, {name: STORIES[name]}, is_grown=name == "hole")


def rejoin_far_behind(case: int, directory: Path) -> Counts:
    """A secondary misses a million entries; in every other case its disk is wiped as well."""
    return _play(case, directory, {"missed 1,000,000": scenarios.far_behind(MILLION)})


def _play(
    case: int, directory: Path, named: Mapping[str, Story], *, is_grown: bool = False
) -> Counts:
    [(name, story)] = named.items()
    with (
        ProcessCluster(directory) as cluster,
        Recording(directory / "run.jsonl", cluster.urls) as recording,
    ):
        stage = Stage(cluster, recording, case)
        if is_grown:
            scenarios.grown(stage)
        cluster.start_all()
        story(stage)
        stage.close()
        if is_grown:
            _come_by_holes(cluster, recording)
        return {name: 1, **stage.counts, **settle_and_judge(cluster, recording)}


def _come_by_holes(cluster: ProcessCluster, recording: Recording) -> None:
    """Read from every node until a read completes.

    A node does not know of a hole in a segment until it reads that segment. The read that reaches
    the hole is aborted (R13), and is retried after the repair.
    """
    with closing(RecordingClient(recording, 0)) as client:
        for node in cluster.nodes:
            for _ in range(HOLES_MAX):
                wait_equal(cluster)
                if client.read(cluster.url(node)).outcome == "ok":
                    break
            else:
                raise Violation(f"R13: {node} aborted {HOLES_MAX} reads\n{cluster.explain()}")


HARNESSES = (
    Harness(
        name="rejoins",
        row=7,
        promise="a returning node ends up with an identical log",
        how=(
            "a secondary returns after missing 0, 1 or 1,000 entries, or with a divergent tail, "
            "an old backup, a "
            "gap or an empty disk; it or the master may be killed during catch-up"
        ),
        unit="rejoins",
        cases=300,
        run=rejoin,
        sample=(0,),
    ),
    Harness(
        name="rejoin-far",
        row=7,
        promise="a node catches up however far behind it is",
        how=(
            "a secondary returns after missing 1,000,000 entries, "
            "with its log or with an empty disk"
        ),
        unit="rejoins",
        cases=4,
        run=rejoin_far_behind,
        sample=(),
    ),
    *latency.HARNESSES,
)
