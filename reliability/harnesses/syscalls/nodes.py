"""Rows 4 and 5 on running nodes: one call of one thread fails or kills the process.

A series selects the initial state, the thread, the system call and the fault. A case number N
selects the N-th such call of that thread.
"""

from __future__ import annotations

import json
import re
import signal
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from random import Random

import httpx2

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check
from reliability.features.consumers import exercise_consumer
from reliability.features.topics import exercise_topics
from reliability.features.trims import exercise_trims
from reliability.harness import NOT_REACHED, Counts, Violation
from reliability.harnesses.syscalls.setups import Setup
from reliability.harnesses.syscalls.traced_node import Thread, TracedNode
from reliability.recording import Recording, RecordingClient
from reliability.syscall_order import find_order_violations
from tests.support.cluster import MASTER, S1, S2, call, responds, wait_live
from tests.support.waiting import wait_until

PROGRAM = "reliability.harnesses.syscalls.small_node"

KILL = "signal=KILL"
EIO = "error=EIO"
NOTHING_WRITTEN = "retval=0"
"""A write that returns 0 without writing, the only short write that strace can make."""

PLAN = ((1, 1), (3, 2), (1, 3), (2, 2), (1, 1), (3, 3), (1, 2))
"""The size and write concern of each append. Together they fill several segments."""

PENDING_AFTER_S = 2.0
EXIT_TIMEOUT_S = 1.0
LATE_EXIT = "late exits"
_FAULT_MESSAGE = re.compile(r"Input/output error|EIO|stored 0 bytes")


@dataclass(frozen=True, slots=True)
class FaultSeries:
    """Cases 1 to `calls_max`, where case N applies `injection` to the N-th `call` of `thread`.

    Attributes:
        calls_max: A number of calls that no run reaches. The last case checks this.
    """

    setup: Setup
    thread: Thread
    call: str
    injection: str
    calls_max: int

    def __str__(self) -> str:
        return f"{self.setup.name}: {self.call} of the {self.thread} thread gets {self.injection}"


def run_series_case(
    series: FaultSeries, number: int, directory: Path, *, is_timed: bool = True
) -> Counts:
    """Run case `number` of a series, counting from 1.

    Args:
        is_timed: Whether a node whose disk failed must exit within `EXIT_TIMEOUT_S`.
    """
    with (
        HarnessCluster(directory, series.setup.mode, has_small_segments=False) as cluster,
        cluster.record() as recording,
    ):
        _prepare(series.setup, cluster, recording)
        counts = Counter(_run(series, number, cluster, recording, directory))
        if is_timed and counts[LATE_EXIT]:
            raise Violation(f"{series}, {number}: the node took over {EXIT_TIMEOUT_S:g} s to exit")
        for name in cluster.nodes:
            if not cluster.node[name].is_running:
                cluster.start(name)
        for name in cluster.nodes:
            wait_live(cluster, name)
        wait_until(
            lambda: _are_logs_complete(cluster), "all logs are repaired", explain=cluster.explain
        )
        failed = () if series.injection == KILL else (series.setup.node,)
        counts.update(converge_and_check(cluster, recording, failed=failed))
    return counts


def _prepare(setup: Setup, cluster: HarnessCluster, recording: Recording) -> None:
    """Prepare the disks, and start every node except the one that gets the fault."""
    for node in cluster.node.values():
        node.program = PROGRAM
    setup.prepare(cluster, recording)
    if setup.is_corrupt:
        recording.fault("rotted", cluster.url(setup.node))
    others = [name for name in (S2, S1, MASTER) if name != setup.node]
    for name in others:
        if not cluster.node[name].is_running:
            cluster.start(name)
    for name in others:
        wait_live(cluster, name)


def _are_logs_complete(cluster: HarnessCluster) -> bool:
    """Whether a read on each node returns the whole log of the master."""
    last_ids: list[int] = []
    try:
        for name in cluster.nodes:
            response = call("GET", f"{cluster.url(name)}/logs")
            entries = response.json() if response.status_code == 200 else [{"id": -1}]
            last_ids.append(entries[-1]["id"] if entries else 0)
        health = call("GET", f"{cluster.url(MASTER)}/health").json()
    except httpx2.TransportError:
        return False
    return set(last_ids) == {health["last_id"]}


def _run(
    series: FaultSeries, number: int, cluster: HarnessCluster, recording: Recording, directory: Path
) -> Counts:
    """Run the cluster until the faulty node exits, and check the result."""
    victim = cluster.node[series.setup.node]
    inject = f"{series.call}:{series.injection}:when={number}"
    traced = TracedNode(victim, directory, thread=series.thread, inject=inject)
    with traced:
        if traced.wait_serving():
            _run_workload(cluster, recording, series.setup)
        has_exited = not victim.is_running
        _assert_others_serve(cluster, recording, victim.name)
        status = victim.wait_for_exit() if has_exited else victim.end(signal.SIGTERM)
    violations = find_order_violations(traced.calls, lambda _: None)
    if violations:
        raise Violation(f"{series}, {number}: " + "\n".join(violations))
    if not traced.faulted:
        assert status == 0, (
            f"{series}, {number}: the node exited with {status}\n{victim.output()[-3000:]}"
        )
        return {NOT_REACHED: 1}
    if number == series.calls_max:
        raise Violation(
            f"{series}: the run made at least {number} such calls; raise the bound in call_plan.py"
        )
    try:
        return _check_reaction(series, traced, status)
    except AssertionError as error:
        where = ", ".join(map(str, traced.faulted))
        raise Violation(f"{series}, {number}, {where}: {error}") from error


def _check_reaction(series: FaultSeries, traced: TracedNode, status: int) -> Counts:
    """Assert that the node reacted correctly to its fault."""
    path = traced.faulted[0].path
    where = f"{series.call} of {_kind(path)}"
    if series.injection == KILL:
        assert status == -signal.SIGKILL, status
        return {f"killed at {where}": 1, "killed": 1}
    lines = traced.node.output().splitlines()
    assert not any("Traceback" in line for line in lines), "\n".join(lines)
    counts = Counter({f"{series.injection} from {where}": 1, "failed": 1})
    is_sync = series.call in {"fsync", "fdatasync"}
    if not is_sync and status == 0:
        counts["the node kept running"] += 1
        return counts
    if status == 0 and Path(path).name == "topics.db":
        # SQLite reports no failure of the checkpoint with which it closes a database. It keeps its
        # write-ahead log instead, and repeats the checkpoint later.
        assert Path(path).with_name("topics.db-wal").exists(), "the index's last changes are lost"
        counts["the topic index kept its write-ahead log"] += 1
        return counts
    assert status == 1, f"status {status} after a fault\n{traced.node.output()[-3000:]}"
    reasons = [line for line in lines if _FAULT_MESSAGE.search(line)]
    assert len(reasons) == 1, (
        f"expected one log line with the reason: {reasons}\n{traced.node.output()[-3000:]}"
    )
    after_s = traced.exit_delay_s(traced.faulted[-1])
    assert after_s is not None, "strace did not see the node exit"
    counts["the node exited"] += 1
    counts[LATE_EXIT] += after_s > EXIT_TIMEOUT_S
    return counts


def _kind(path: str) -> str:
    """Return the kind of a path in a data directory, such as "segments" or "marks"."""
    for kind in ("segments", "quarantine", "marks", "node.json", "incomplete.json", "index"):
        if kind in path:
            return kind
    return "the directory"


def _run_workload(cluster: HarnessCluster, recording: Recording, setup: Setup) -> None:
    """Append and read as planned while the faulty node is running."""
    url, node = cluster.url(MASTER), cluster.node[setup.node]
    wait_until(
        lambda: (
            not node.is_running
            or (responds(f"{url}/readyz") and (not setup.is_corrupt or _are_logs_complete(cluster)))
        ),
        "the master is ready",
        explain=cluster.explain,
    )
    if setup.is_elected:
        wait_until(
            lambda: _try_to_elect(cluster, setup.node),
            "the node is elected or exits",
            explain=cluster.explain,
        )
    client = RecordingClient(recording, 1, timeout_s=20)
    for index, (count, concern) in enumerate(PLAN):
        if not node.is_running:
            break
        messages = [f"message {one} of append {index} by plan" for one in range(count)]
        client.append(messages, w=concern, timeout=PENDING_AFTER_S, key=f"plan {index}")
        client.read(node.url)
    if cluster.has_failover:  # one round each, so that the number of calls stays bounded
        exercise_topics(client, Random(0))
        exercise_consumer(client)
        exercise_trims(client, Random(0))
    client.close()


def _try_to_elect(cluster: HarnessCluster, name: str) -> bool:
    """Request a leadership transfer, unless the node is the master or has exited."""
    if not cluster.node[name].is_running or cluster.current_master() == name:
        return True
    cluster.request(S2, "PUT", "/members/master", json.dumps({"node": cluster.url(name)}))
    return False


def _assert_others_serve(cluster: HarnessCluster, recording: Recording, victim: str) -> None:
    with closing(RecordingClient(recording, 2, timeout_s=20)) as client:
        if victim != MASTER:
            cluster.require_append(client, "a failed call")
        for name in (S1, S2) if victim == MASTER else (S2,):
            url = cluster.url(name)
            # A master that failed during its startup has not told the node what is committed. The
            # node then refuses reads, because an empty list could be a wrong answer.
            may_refuse = (
                victim == MASTER and not call("GET", f"{url}/health").json()["committed_id"]
            )
            # A trim aborts a read of the deleted entries.
            read = client.read(url, first=recording.trims.requested_id)
            if read.outcome not in ({"ok", "refused"} if may_refuse else {"ok"}):
                raise Violation(
                    f"P8: {name} stopped serving: {client.last_response}\n{cluster.explain()}"
                )


def locate_case(all_series: Sequence[FaultSeries], case: int) -> tuple[FaultSeries, int]:
    """Return the series that contains a case, and the case's number within it."""
    for series in all_series:
        if case < series.calls_max:
            return series, case + 1
        case -= series.calls_max
    raise IndexError(case)
