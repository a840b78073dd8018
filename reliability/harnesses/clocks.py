"""Row 14: correctness does not depend on any node's wall clock.

Each node runs under libfaketime with its own clock, which is changed while the node runs.
"""

from __future__ import annotations

import re
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from random import Random
from typing import Self

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check
from reliability.disks import segment_files
from reliability.harness import Counts, Harness, Violation, mode_of
from reliability.recording import Recording, RecordingClient
from reliability.workload import Clients
from replog.tools.history.records import AppendRecord
from tests.support.clocks import NodeClock
from tests.support.cluster import MASTER, S1, S2, call, wait_live
from tests.support.prerequisites import FAKETIME
from tests.support.scenarios import LONG_S
from tests.support.waiting import wait_until

CASES = 60
HOUR_S = 3600.0
YEAR_S = 365 * 24 * HOUR_S
IMPLAUSIBLE_S = HOUR_S / 2
"""A duration that no case reaches, so a larger measurement must come from a wall clock."""
STALL_S = 1.0
"""If this process stalls for this long, the nodes may have too, so health is not checked."""
DRIFT_RATES = (0.01, 0.5, 0.99, 1.01, 2.0, 100.0)
DRIFT_STEP_S = 0.05
STATE_CHANGE = re.compile(r"(?:is|may be) unreachable|was lost:|has sent nothing|was closed: ")
TRAILER_TIME = re.compile(rb'^\{"batch":\{.*?"time":"([^"]+)"', re.MULTILINE)


@dataclass(frozen=True, slots=True)
class CaseContext:
    """The cluster, clocks and random choices of one case."""

    cluster: HarnessCluster
    clocks: dict[str, NodeClock]
    recording: Recording
    random: Random
    hold_s: float

    def set_all(self, draw: Callable[[], float]) -> None:
        for clock in self.clocks.values():
            clock.set(draw())

    def hold(self, fault: Callable[[], object]) -> None:
        """Call `fault` repeatedly, with random pauses, for `hold_s` seconds."""
        end = time.monotonic() + self.hold_s
        while time.monotonic() < end:
            fault()
            time.sleep(self.random.uniform(0.05, 0.5))


Fault = Callable[[CaseContext], None]


# --- clock faults -----------------------------------------------------------------------------


def jumps(context: CaseContext) -> None:
    """Make each clock jump independently by up to an hour in either direction."""
    context.clocks[context.cluster.by_role()[0]].set(HOUR_S)
    _append(context)

    def jump() -> None:
        clock = context.random.choice(list(context.clocks.values()))
        clock.set(context.random.uniform(-HOUR_S, HOUR_S))

    context.hold(jump)


def _append(context: CaseContext) -> None:
    """Append a batch, so that it is stamped by the changed clock."""
    client = RecordingClient(context.recording, 82, timeout_s=LONG_S)
    client.append([f"what time is it at {context.recording.now()}?"], w=1)
    client.close()


def jumps_while_appends_wait(context: CaseContext) -> None:
    """Check that clock jumps affect neither timeouts nor idempotency keys."""
    client = RecordingClient(context.recording, 80, timeout_s=LONG_S)
    master, _, secondary = context.cluster.by_role()
    context.recording.writable_nodes = [context.cluster.url(master)]
    context.recording.trims.retain(client, after_id=context.recording.highest_id)
    first = client.append(["once"], w=2, key="once")
    context.set_all(lambda: -HOUR_S)
    context.cluster.kill(secondary)
    with WaitingClient(context.recording) as waiting:
        context.set_all(lambda: HOUR_S)
        reports = context.cluster.secondary_reports(master)
        short = client.append(["not for long"], w=3, timeout=0.3)
        context.set_all(lambda: -HOUR_S)
        also_short = client.append(["nor this"], w=3, timeout=0.3)
        again = client.append(["once"], w=2, key="once")
        if waiting.append is not None:
            raise Violation(f"R11: a wait for {IMPLAUSIBLE_S} s ended early: {waiting.append}")
        context.cluster.start(secondary)
    client.close()
    outcomes = [short.outcome, also_short.outcome, again.outcome, waiting.outcome]
    if outcomes != ["pending", "pending", "ok", "ok"] or again.first_id != first.first_id:
        raise Violation(f"P6, R11: {outcomes}, {first} and {again}")
    # The last contact was before the jump. A master that was only just elected may have had none.
    silent_s = reports[secondary]["last_contact_s"]
    is_plausible = (
        context.cluster.has_failover if silent_s is None else 0 <= silent_s < IMPLAUSIBLE_S
    )
    if not is_plausible:
        raise Violation(f"R11: the killed secondary was last contacted {silent_s} s ago")


class WaitingClient:
    """A client whose append waits for all nodes on a separate thread."""

    def __init__(self, recording: Recording) -> None:
        self._client = RecordingClient(recording, 81, timeout_s=LONG_S)
        self._thread = threading.Thread(target=self._run)
        self.append: AppendRecord | None = None

    @property
    def outcome(self) -> str:
        return "none" if self.append is None else self.append.outcome

    def _run(self) -> None:
        self.append = self._client.append(["it waits for all"], w=3, timeout=IMPLAUSIBLE_S)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._thread.join()
        self._client.close()


def drift(context: CaseContext) -> None:
    """Make each wall clock drift at its own rate, by changing its offset in small steps."""
    drifts = {
        clock: (context.random.uniform(-HOUR_S, HOUR_S), context.random.choice(DRIFT_RATES))
        for clock in context.clocks.values()
    }
    started_at = time.monotonic()
    while (elapsed_s := time.monotonic() - started_at) < context.hold_s:
        for clock, (ahead_s, rate) in drifts.items():
            clock.set(ahead_s + (rate - 1) * elapsed_s)
        time.sleep(DRIFT_STEP_S)


def far_future(context: CaseContext) -> None:
    """Set the master's clock a century ahead for a while. Its trailers keep that time."""
    clock = context.clocks[context.cluster.by_role()[0]]
    clock.set(100 * YEAR_S)
    _append(context)
    context.hold(lambda: None)
    clock.set(0)


def behind_after_a_restart(context: CaseContext) -> None:
    """Restart each node with its clock set back by an hour or to 1970."""
    for node in (MASTER, S1, S2):
        behind_s = context.random.choice([HOUR_S, time.time() - 10.0])
        context.cluster.stop(node)
        context.clocks[node].set(-behind_s)
        context.cluster.start(node)
        wait_live(context.cluster, node)
        context.recording.fault("restart", context.cluster.url(node))
        context.hold(lambda: None)


def mild_clock_rates(context: CaseContext) -> None:
    """Wait while the monotonic clocks run at rates that the health checks must tolerate."""
    context.hold(lambda: None)


def extreme_clock_rates(context: CaseContext) -> None:
    """Wait under extreme clock rates, which may affect health but no guarantee, then restart."""
    context.hold(lambda: None)
    for node in (S2, S1, MASTER):
        context.cluster.stop(node)
        context.clocks[node].run_at(1.0)
    context.cluster.start_all()


FAULTS: tuple[Fault, ...] = (
    jumps,
    jumps_while_appends_wait,
    drift,
    far_future,
    behind_after_a_restart,
    mild_clock_rates,
    extreme_clock_rates,
)
STEADY = frozenset({jumps, drift, far_future, mild_clock_rates})
"""The faults that stop no node, and so must not change any health or link state."""
MONOTONIC_RATES: dict[Fault, tuple[float, ...]] = {
    mild_clock_rates: (0.7, 1.0, 1.4),
    extreme_clock_rates: (0.3, 1.0, 10.0),
}
"""The rates of the monotonic clocks for each fault. Every case has the slowest and the fastest.

At a ratio of two, heartbeats seem 1 s apart instead of 0.5 s, well below the 2 s for SUSPECTED.
"""
JUMP_MIN_S: dict[Fault, float] = {jumps: 0.9 * HOUR_S, far_future: 99 * YEAR_S}
"""The minimum gap between two consecutive trailers, which proves that libfaketime worked."""


def set_clocks(case: int, directory: Path, *, is_brief: bool = False) -> Counts:
    """Change the clocks of three nodes under load, and check the history.

    Args:
        is_brief: Whether the fault is short, and changes of health are allowed.
    """
    random = Random(f"clocks {case}")
    fault = FAULTS[case % len(FAULTS)]
    with HarnessCluster(directory, mode_of(case)) as cluster:
        clocks = {name: NodeClock(node) for name, node in cluster.node.items()}
        if fault in MONOTONIC_RATES:
            mixes = product(MONOTONIC_RATES[fault], repeat=len(clocks))
            extremes = {min(MONOTONIC_RATES[fault]), max(MONOTONIC_RATES[fault])}
            rates = random.choice([mix for mix in mixes if extremes <= set(mix)])
            for clock, rate in zip(clocks.values(), rates, strict=True):
                clock.run_at(rate)
        cluster.start_all()
        with cluster.record() as recording:
            hold_s = 0.5 if is_brief else random.uniform(2, 6)
            context = CaseContext(cluster, clocks, recording, random, hold_s)
            stalls = StallMonitor()
            clients = Clients(
                recording, seed=case, clients=4, timeouts=(None, 0.3), pause_s=0.01, timeout_s=3.0
            )
            if fault is not extreme_clock_rates:
                _wait_healthy(cluster)
            with stalls, clients:
                _wait_for_acks(cluster, clients)
                before = _changes(cluster)
                recording.fault(fault.__name__)
                fault(context)
                changes = _changes(cluster) - before
                _wait_for_acks(cluster, clients)
            if fault in STEADY and not is_brief and changes and stalls.longest_s < STALL_S:
                raise Violation(f"R11: health or links changed: {changes}\n{cluster.explain()}")
            _check_reported_ages(cluster)
            checked_counts = converge_and_check(cluster, recording)
            jumped_s = _longest_between_trailers_s(
                segment_files(cluster.master.data, recording.trims.archive)
            )
    if jumped_s < JUMP_MIN_S.get(fault, 0.0):
        raise Violation(
            f"libfaketime had no effect: the master's clock jumped by only {jumped_s} s"
        )
    return {
        **checked_counts,
        fault.__name__.replace("_", " "): 1,
        "seconds that clocks jumped ahead": int(jumped_s),
        "changes of health": changes.total(),
        "health not checked because the machine stalled": int(stalls.longest_s >= STALL_S),
    }


def _wait_for_acks(cluster: HarnessCluster, clients: Clients) -> None:
    reached = clients.acknowledged
    wait_until(
        lambda: clients.acknowledged > reached + 20, "appends continue", explain=cluster.explain
    )


def _wait_healthy(cluster: HarnessCluster) -> None:
    wait_until(
        lambda: all(one["health"] == "HEALTHY" for one in _secondary_statuses(cluster)),
        "all are healthy",
        explain=cluster.explain,
    )


def _secondary_statuses(cluster: HarnessCluster) -> list[dict[str, object]]:
    return list(cluster.secondary_reports(cluster.by_role()[0]).values())


def _changes(cluster: HarnessCluster) -> Counter[str]:
    """Return how many health and link changes each node has logged."""
    changes = {name: STATE_CHANGE.findall(node.output()) for name, node in cluster.node.items()}
    return Counter({name: len(each) for name, each in changes.items()})


def _check_reported_ages(cluster: HarnessCluster) -> None:
    """Check that the ages that nodes report do not come from a wall clock."""
    for one in _secondary_statuses(cluster):
        silent_s = one["last_contact_s"]
        if not isinstance(silent_s, float) or not 0 <= silent_s < IMPLAUSIBLE_S:
            raise Violation(f"R11: {one['url']} was last contacted {silent_s} s ago")
    for name in cluster.by_role()[1:]:
        response = call(
            "GET", f"{cluster.url(name)}/logs?last=1&max_lag_ms={IMPLAUSIBLE_S * 1000:.0f}"
        )
        lag_s = response.headers.get("log-lag")
        if response.status_code != 200 or lag_s is None or not 0 <= float(lag_s) < IMPLAUSIBLE_S:
            raise Violation(f"R11: {name} reports a lag of {lag_s} s: {response.text[:200]}")


def _longest_between_trailers_s(segments: list[Path]) -> float:
    """Return the largest time gap between consecutive trailers, which must be in order."""
    times = [
        datetime.fromisoformat(found.decode())
        for path in segments
        for found in TRAILER_TIME.findall(path.read_bytes())
    ]
    gaps = [(after - before).total_seconds() for before, after in pairwise(times)]
    if min(gaps) < 0:
        raise Violation(f"the time of a trailer goes back by {-min(gaps)} s")
    return max(gaps)


class StallMonitor:
    """Measures this process's longest scheduling stall, which a node may also have had."""

    def __init__(self) -> None:
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.longest_s = 0.0

    def _run(self) -> None:
        now = time.monotonic()
        while not self._ended.wait(0.05):
            before, now = now, time.monotonic()
            self.longest_s = max(self.longest_s, now - before - 0.05)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._ended.set()
        self._thread.join()


HARNESSES = (
    Harness(
        name="clocks",
        row=14,
        guarantee="ordering, timeouts and health do not depend on wall clocks",
        method=(
            "each node has its own clock, which under load jumps, drifts, "
            "or is set a century ahead or back to 1970"
        ),
        unit="runs",
        cases=CASES,
        run=set_clocks,
        quick=partial(set_clocks, 0, is_brief=True),
        minutes=1,
        needs=(FAKETIME,),
    ),
)
