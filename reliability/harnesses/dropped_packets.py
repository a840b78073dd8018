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

from reliability.convergence import settle_and_judge
from reliability.harness import Counts, Harness, Violation
from reliability.harnesses.partitions import (
    HEALS_WITHIN_S,
    NOTICED_LATE_S,
    health_of,
    wait_well,
)
from reliability.recording import Clients, Recording
from tests.support.cluster import MASTER, S1, S2, ProcessCluster
from tests.support.namespaces import Hosts
from tests.support.needs import NAMESPACES
from tests.support.waiting import wait_until

CASES = 24
"""The one behind them is brief, and not judged by time: `make test-long` runs it."""

ACTS: tuple[tuple[str, Callable[[Hosts], None]], ...] = (
    ("master isolated", lambda hosts: hosts.part(MASTER, S1, S2)),
    ("one secondary isolated", lambda hosts: hosts.part(MASTER, S1)),
    ("master unplugged", lambda hosts: hosts.unplug(MASTER)),
    ("secondary unplugged", lambda hosts: hosts.unplug(S2)),
    ("drops from the master", lambda hosts: hosts.misdirect(MASTER, S1)),
    ("drops to the master", lambda hosts: hosts.misdirect(S1, MASTER)),
)
PARTED = {
    "one secondary isolated": S1,
    "drops from the master": S1,
    "drops to the master": S1,
    "secondary unplugged": S2,
}
"""Whom the master loses while it keeps the other one, and its clients."""


def drop_packets(case: int, directory: Path) -> Counts:
    """Drop the packets between some hosts under load, and check the history."""
    random = Random(f"dropped packets {case}")
    is_brief = case >= CASES
    name, act = ACTS[1 if is_brief else case % len(ACTS)]
    hold_s = 0.7 if is_brief else random.uniform(1, 10)
    with ExitStack() as stack:
        cluster = stack.enter_context(ProcessCluster(directory))
        hosts = stack.enter_context(Hosts(cluster))
        stack.callback(cluster.close)  # while its hosts are there
        cluster.start_all()
        recording = stack.enter_context(Recording(directory / "run.jsonl", cluster.urls))
        with Clients(
            recording, seed=case, clients=6, timeouts=(None, 0.3), pause_s=0.01, timeout_s=3.0
        ) as clients:
            wait_until(lambda: clients.acknowledged > 30, "appends are acknowledged")
            recording.fault(name)
            act(hosts)
            began = time.monotonic()
            if name in PARTED and not is_brief:
                _is_noticed(cluster, PARTED[name], until_s=began + hold_s)
            time.sleep(max(0.0, began + hold_s - time.monotonic()))
            hosts.heal()
            took_s = wait_well(cluster, recording)
        if took_s > HEALS_WITHIN_S and not is_brief:
            raise Violation(
                f"{took_s:.1f} s after {name} ({hold_s:.1f} s) until the cluster recovered"
            )
        judged = settle_and_judge(cluster, recording)
    return {**judged, name: 1, f"healed within {int(took_s) + 1} s": 1}


def _is_noticed(cluster: ProcessCluster, node: str, *, until_s: float) -> None:
    """Check that timeouts mark the node as SUSPECTED and then UNHEALTHY in time (R11)."""
    began = time.monotonic()
    for word, after_s in (("SUSPECTED", 2.0), ("UNHEALTHY", 5.0)):
        while health_of(cluster)[node] not in {word, "UNHEALTHY"}:
            now = time.monotonic()
            if now > until_s:
                return
            if now - began > after_s + NOTICED_LATE_S:
                raise Violation(f"R11: {node} is not {word} after {now - began:.1f} s")
            time.sleep(0.02)


HARNESSES = (
    Harness(
        name="dropped-packets",
        row=8,
        promise="the cluster stays safe and recovers when packets are dropped",
        how="a switch between network namespaces drops packets in one or both directions",
        unit="partitions",
        cases=CASES + 1,
        run=drop_packets,
        sample=(CASES,),
        needs=(NAMESPACES,),
    ),
)
