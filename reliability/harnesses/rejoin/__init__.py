"""Row 7: a returning secondary recovers a byte-identical copy of the master's log."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from types import MappingProxyType
from typing import Final

from reliability.convergence import converge_and_check, wait_equal
from reliability.harness import Counts, Harness, Violation
from reliability.harnesses.rejoin import latency, scenarios
from reliability.harnesses.rejoin.fixture import RejoinFixture
from reliability.harnesses.rejoin.scenarios import Scenario
from reliability.recording import Recording, RecordingClient
from tests.support.cluster import MASTER, S2, ProcessCluster

SCENARIOS: Final[Mapping[str, Scenario]] = MappingProxyType(
    {
        "wiped": scenarios.wiped,
        "missed 0": scenarios.misses_entries(0),
        "missed 1": scenarios.misses_entries(1),
        "missed 1,000": scenarios.misses_entries(1000),
        "tail truncated": scenarios.tail_is_truncated,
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
"""An upper bound on the number of gaps that a scenario creates."""


def rejoin(case: int, directory: Path) -> Counts:
    """Run one scenario, and check that the logs converge with no acknowledged entry lost."""
    name = list(SCENARIOS)[case % len(SCENARIOS)]
    return _run_scenario(case, directory, {name: SCENARIOS[name]}, is_prefilled=name == "hole")


def rejoin_far_behind(case: int, directory: Path) -> Counts:
    """Let a secondary miss a million entries, and wipe its disk in about half the cases."""
    return _run_scenario(case, directory, {"missed 1,000,000": scenarios.far_behind(MILLION)})


def _run_scenario(
    case: int,
    directory: Path,
    scenario_by_name: Mapping[str, Scenario],
    *,
    is_prefilled: bool = False,
) -> Counts:
    [(name, scenario)] = scenario_by_name.items()
    with (
        ProcessCluster(directory) as cluster,
        Recording(directory / "run.jsonl", cluster.urls) as recording,
    ):
        fixture = RejoinFixture(cluster, recording, case)
        if is_prefilled:
            scenarios.prefill(fixture)
        cluster.start_all()
        scenario(fixture)
        fixture.close()
        if is_prefilled:
            _read_until_repaired(cluster, recording)
        return {name: 1, **fixture.counts, **converge_and_check(cluster, recording)}


def _read_until_repaired(cluster: ProcessCluster, recording: Recording) -> None:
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
        guarantee="a returning node ends up with an identical log",
        method=(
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
        guarantee="a node catches up however far behind it is",
        method=(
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
