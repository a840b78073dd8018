"""Row 8: partitions in which the kernel drops packets between network namespaces.

These cases are fewer and slower than those of `partitions`, and they validate its proxy. Here TCP
acknowledges only delivered bytes, and retransmits, backs off and times out by itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from random import Random

from reliability.convergence import converge_and_check
from reliability.harness import Counts, Harness, Violation
from reliability.harnesses.partitions import (
    DETECTION_MARGIN_S,
    RECOVERY_TIMEOUT_S,
    health_of,
    wait_recovered,
)
from reliability.recording import Clients, Recording
from tests.support.cluster import MASTER, S1, S2, ProcessCluster
from tests.support.namespaces import Hosts
from tests.support.prerequisites import NAMESPACES
from tests.support.waiting import wait_until

CASES = 24
"""The number of full cases. One more short case skips the timing checks and runs in tests."""

FAULTS: tuple[tuple[str, Callable[[Hosts], None]], ...] = (
    ("master isolated", lambda hosts: hosts.partition(MASTER, S1, S2)),
    ("one secondary isolated", lambda hosts: hosts.partition(MASTER, S1)),
    ("master unplugged", lambda hosts: hosts.unplug(MASTER)),
    ("secondary unplugged", lambda hosts: hosts.unplug(S2)),
    ("drops from the master", lambda hosts: hosts.drop_one_way(MASTER, S1)),
    ("drops to the master", lambda hosts: hosts.drop_one_way(S1, MASTER)),
)
ISOLATED_SECONDARY = {
    "one secondary isolated": S1,
    "drops from the master": S1,
    "drops to the master": S1,
    "secondary unplugged": S2,
}
"""The secondary that each fault cuts off, if the master keeps its other connections."""


def drop_packets(case: int, directory: Path) -> Counts:
    """Drop the packets between some hosts under load, and check the history."""
    random = Random(f"dropped packets {case}")
    is_brief = case >= CASES
    name, fault = FAULTS[1 if is_brief else case % len(FAULTS)]
    hold_s = 0.7 if is_brief else random.uniform(1, 10)
    with ExitStack() as stack:
        cluster = stack.enter_context(ProcessCluster(directory))
        hosts = stack.enter_context(Hosts(cluster))
        stack.callback(cluster.close)  # stop the nodes before their namespaces are removed
        cluster.start_all()
        recording = stack.enter_context(Recording(directory / "run.jsonl", cluster.urls))
        with Clients(
            recording, seed=case, clients=6, timeouts=(None, 0.3), pause_s=0.01, timeout_s=3.0
        ) as clients:
            wait_until(lambda: clients.acknowledged > 30, "appends are acknowledged")
            recording.fault(name)
            fault(hosts)
            started_at = time.monotonic()
            if name in ISOLATED_SECONDARY and not is_brief:
                _check_detection(cluster, ISOLATED_SECONDARY[name], until_s=started_at + hold_s)
            time.sleep(max(0.0, started_at + hold_s - time.monotonic()))
            hosts.heal()
            took_s = wait_recovered(cluster, recording)
        if took_s > RECOVERY_TIMEOUT_S and not is_brief:
            raise Violation(
                f"{took_s:.1f} s after {name} ({hold_s:.1f} s) until the cluster recovered"
            )
        checked_counts = converge_and_check(cluster, recording)
    return {**checked_counts, name: 1, f"healed within {int(took_s) + 1} s": 1}


def _check_detection(cluster: ProcessCluster, node: str, *, until_s: float) -> None:
    """Check that timeouts mark the node as SUSPECTED and then UNHEALTHY in time (R11)."""
    started_at = time.monotonic()
    for state, after_s in (("SUSPECTED", 2.0), ("UNHEALTHY", 5.0)):
        while health_of(cluster)[node] not in {state, "UNHEALTHY"}:
            now = time.monotonic()
            if now > until_s:
                return
            if now - started_at > after_s + DETECTION_MARGIN_S:
                raise Violation(f"R11: {node} is not {state} after {now - started_at:.1f} s")
            time.sleep(0.02)


HARNESSES = (
    Harness(
        name="dropped-packets",
        row=8,
        guarantee="the cluster stays safe and recovers when packets are dropped",
        method="a switch between network namespaces drops packets in one or both directions",
        unit="partitions",
        cases=CASES + 1,
        run=drop_packets,
        sample=(CASES,),
        needs=(NAMESPACES,),
    ),
)
