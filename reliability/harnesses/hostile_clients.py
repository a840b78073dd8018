"""Row 12: hostile clients use little memory and time, and do not affect other clients."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

from reliability.harness import Counts, Harness, Violation
from reliability.normal_clients import CLIENTS, NEWCOMERS, Appended
from tests.http.raw import Connection
from tests.support import stories
from tests.support.cluster import MASTER, ProcessCluster, call, clean_environment, verify
from tests.support.needs import Need
from tests.support.waiting import wait_until

MIB: Final = 1 << 20
CLOSED_WITHIN_S: Final = 15.0
P99_FACTOR: Final = 2
"""Honest appends may take so many times as long under an attack, at their 99th percentile."""

HONEST: Final = "normal appends"
NEW: Final = "appends on new connections"
"""Of those every one is answered; how long that takes is told, and not judged."""

CALM_S: Final = 12.0
"""How long honest clients are measured before an attack."""

ATTACK_S: Final = 8.0
"""How long an attack lasts at least; then it ends, or the node ends it."""

LOOK_EVERY_S: Final = 0.5
"""A node with 10,000 connections is not asked how many it has all the time."""

BAD_SIGNS: Final = (
    "link to",
    "cannot reach",
    "is unhealthy",
    "Traceback",
    "internal error",
)
"""What a node says that was disturbed."""


@dataclass(frozen=True)
class Attack:
    """One kind of attack.

    Attributes:
        count: connections in a full run, and in the small one of the first cases.
        extra: by how much the memory of the node may grow.
        ends: the node ends all of its connections within `CLOSED_WITHIN_S`; those of the others
            end with the attacker.
    """

    kind: str
    count: int
    small: int
    extra: int = 64 * MIB
    ends: bool = True


ATTACKS: Final = (
    Attack("smuggled", 500, 40),
    Attack("header-floods", 200, 20),
    Attack("declared-bodies", 50, 5),
    Attack("chunked-bodies", 50, 5),
    Attack("tiny-chunks", 200, 20),
    Attack("slow-bodies", 2_000, 0),
    Attack("gzip-bombs", 200, 10),
    Attack("half-heads", 2_000, 0),
    Attack("half-bodies", 2_000, 0),
    Attack("stopped-readers", 100, 0),
    Attack("stopped-subscribers", 1_000, 0),
    Attack("idle", 10_000, 0, extra=96 * MIB),
    Attack("pipelines", 500, 0),
    Attack("invalid-peers", 500, 20),
)
LATER_ATTACKS: Final = (
    Attack("long-trailers", 50, 5),
    Attack("long-half-heads", 2_000, 0),
    Attack("many-headers", 1_000, 0),
    Attack("stopped-pages", 1_000, 0),
)
SMALL: Final = tuple(attack for attack in ATTACKS if attack.small)
SAMPLE: Final = (0, 1)
"""The first cases are small attacks on one cluster each: nothing is timed there."""

TIMED: Final = (*4 * ATTACKS, *4 * LATER_ATTACKS)
"""What the other cases are, in their order: it stays, so that a case is the same for ever."""


def _attack_of(case: int) -> tuple[Attack, int]:
    """Return a case's attack and its number of connections."""
    if case in SAMPLE:
        attack = SMALL[case]
        return attack, attack.small
    attack = TIMED[case - len(SAMPLE)]
    return attack, attack.count


# --- programs -------------------------------------------------------------------------------


@contextmanager
def _program(*command: str, is_elsewhere: bool = False) -> Iterator[subprocess.Popen[bytes]]:
    """Run a module until its input closes. The caller reads its first line of output.

    Args:
        is_elsewhere: Whether it represents another machine and so runs at idle priority.
    """
    with subprocess.Popen(
        [sys.executable, "-m", *command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**clean_environment(), "PYTHONPATH": ".:src"},
        cwd=Path(__file__).parents[2],
    ) as process:
        if is_elsewhere:
            os.sched_setscheduler(process.pid, os.SCHED_IDLE, os.sched_param(0))
        try:
            yield process
        finally:
            assert process.stdin is not None
            process.stdin.close()
            process.wait(60)


@contextmanager
def honest_clients(port: int) -> Iterator[Appended]:
    """Run well-behaved clients against `port`. Their results are available on exit."""
    appended = Appended()
    with _program("reliability.normal_clients", str(port)) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield appended
        told, _ = process.communicate(timeout=60)
    appended.take(told)


@contextmanager
def attacking(attack: Attack, port: int, count: int, seed: int) -> Iterator[None]:
    """Attack the node at `port`. All connections are open when the context is entered."""
    command = ("reliability.attacks", attack.kind, str(port), str(count), str(seed))
    with _program(*command, is_elsewhere=True) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        if int(line or 0) != count:
            raise Violation(f"the attacker opened {line!r} of {count} connections")
        yield


def p99_s(took_s: list[float]) -> float:
    return sorted(took_s)[int(len(took_s) * 0.99)]


# --- the cluster under attack ---------------------------------------------------------------


class Watched:
    """A cluster with baseline measurements from before an attack."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self._cluster = cluster
        self._rss = {node: cluster.memory_bytes(node) for node in cluster.nodes}
        self._files = {node: self._open_files(node) for node in cluster.nodes}
        self._said = {node: len(cluster.node[node].said()) for node in cluster.nodes}
        self._health = self.links()
        for node in cluster.nodes:  # reset the peak memory counter (VmHWM)
            Path(f"/proc/{cluster.node[node].pid}/clear_refs").write_text("5")

    def links(self) -> tuple[object, ...]:
        """Return the epoch and, of each link, its state and its node's health."""
        health = call("GET", f"{self._cluster.url(MASTER)}/health").json()
        each = health["secondaries"]
        return (health["epoch"], *((one["link"], one["health"], one["node_id"]) for one in each))

    def _open_files(self, node: str) -> int:
        return len(os.listdir(f"/proc/{self._cluster.node[node].pid}/fd"))

    def is_rid(self, node: str) -> bool:
        """Whether the node has closed all new connections except those of honest clients."""
        return self._open_files(node) <= self._files[node] + CLIENTS + NEWCOMERS + 6

    def suspected(self) -> int:
        """Count how often a node suspected another, which a busy machine can cause briefly."""
        nodes = self._cluster.nodes
        return sum(
            self._cluster.node[node].said()[self._said[node] :].count("is suspected")
            for node in nodes
        )

    def check(self, attack: Attack, what: str) -> Mapping[str, int]:
        """Return the peak memory growth, and raise Violation if it exceeds the limit."""
        grown: dict[str, int] = {}
        for node in self._cluster.nodes:
            status = Path(f"/proc/{self._cluster.node[node].pid}/status").read_text()
            [peak] = [line.split()[1] for line in status.splitlines() if "VmHWM" in line]
            grown[node] = 1024 * int(peak) - self._rss[node]
            if grown[node] > attack.extra:
                raise Violation(f"P10: {node} grew by {grown[node] / MIB:.0f} MiB under {what}")
        for node in self._cluster.nodes:
            said = self._cluster.node[node].said()[self._said[node] :].splitlines()
            bad = [line for line in said if any(sign in line for sign in BAD_SIGNS)]
            if bad:
                raise Violation(f"under {what}, {node} logged: {bad[:3]}")
        if self.links() != self._health:
            raise Violation(f"the links changed from {self._health} to {self.links()} after {what}")
        return grown


def run(case: int, directory: Path) -> Counts:
    """Attack a cluster. If honest appends were slow, run twice more and use the median.

    One disk stall of 40 ms delays every client's append, and five such stalls are enough to move
    the 99th percentile.
    """
    attack, count = _attack_of(case)
    first = _attack_a_cluster(case, directory / "1")
    if case in SAMPLE:
        return first.counts
    runs = [first]
    if first.ratios[HONEST] > P99_FACTOR:
        runs += [_attack_a_cluster(case, directory / str(number)) for number in (2, 3)]
    counts = {**first.counts, "p99 checked": 1, "p99 checked over three runs": len(runs) // 3}
    for whose in first.ratios:
        ratio = median(each.ratios[whose] for each in runs)
        for bound in (1, 1.5, P99_FACTOR):
            counts[f"p99 of {whose} <= {bound:g} x"] = int(ratio <= bound)
        if whose == HONEST and ratio > P99_FACTOR:
            raise Violation(
                f"under {count} {attack.kind}, {whose} took {ratio:.2f} times as long (p99)"
            )
    return counts


@dataclass
class _Outcome:
    """The result of an attack.

    Attributes:
        ratios: The p99 latency under attack relative to the baseline, by operation.
    """

    counts: Counts
    ratios: dict[str, float]


def _attack_a_cluster(case: int, directory: Path) -> _Outcome:
    attack, count = _attack_of(case)
    random = Random(f"hostile {case}")
    directory.mkdir()
    with ProcessCluster(directory) as cluster:
        cluster.start_all()
        stories.wait_linked(cluster)
        if attack.kind.startswith("stopped-"):
            _fill(cluster)
        victim = MASTER if random.random() < 0.7 else random.choice(cluster.nodes[1:])
        if attack.kind == "invalid-peers":
            victim = random.choice(cluster.nodes)
        what = f"{count} {attack.kind} at {victim}, case {case}"
        calm = Appended()
        if case not in SAMPLE:
            with honest_clients(cluster.master.port) as calm:
                time.sleep(CALM_S)
        watched = Watched(cluster)
        attacked = _attack(cluster, watched, attack, count, victim=victim, seed=case, what=what)
        grown = watched.check(attack, what)
        if case not in SAMPLE:
            _judge_times(watched, attacked, what)
        _check_log(cluster, what)
    counts = {
        f"{attack.kind} connections": count,
        HONEST: len(attacked.honest.took_s),
        NEW: len(attacked.honest.new_took_s),
        "grew MiB": max(grown.values()) // MIB,
    }
    return _Outcome(counts, {} if case in SAMPLE else _ratios(attacked.honest, calm))


def _ratios(attacked: Appended, calm: Appended) -> dict[str, float]:
    return {
        HONEST: p99_s(attacked.took_s) / p99_s(calm.took_s),
        NEW: p99_s(attacked.new_took_s) / p99_s(calm.new_took_s),
    }


@dataclass
class _Attacked:
    """When the node closed the attacker's connections, and the honest clients' results."""

    rid_s: float
    honest: Appended


def _attack(
    cluster: ProcessCluster,
    watched: Watched,
    attack: Attack,
    count: int,
    *,
    victim: str,
    seed: int,
    what: str,
) -> _Attacked:
    port = cluster.node[victim].port
    with honest_clients(cluster.master.port) as honest, attacking(attack, port, count, seed):
        began = time.monotonic()
        wait_until(
            lambda: watched.is_rid(victim),
            f"{victim} has closed the connections of {what}",
            deadline_s=120,
            explain=cluster.explain,
            look_every_s=LOOK_EVERY_S,
        )
        rid_s = time.monotonic() - began
        if seed not in SAMPLE:
            time.sleep(max(0.0, ATTACK_S - rid_s))
    if honest.failed:
        raise Violation(f"under {what}, normal appends failed: {honest.failed[:3]}")
    return _Attacked(rid_s, honest)


def _judge_times(watched: Watched, attacked: _Attacked, what: str) -> None:
    if watched.suspected():
        raise Violation(f"under {what}, heartbeats were late")
    if attacked.rid_s > CLOSED_WITHIN_S:
        raise Violation(f"the node took {attacked.rid_s:.1f} s to close the connections of {what}")


def _fill(cluster: ProcessCluster) -> None:
    """Make the log 100 MB long."""
    lines = b'{"message":"%b"}\n' % (b"m" * 1_000)
    for _ in range(10):
        with Connection(cluster.master.port) as connection:
            headers = {"Content-Type": "application/x-ndjson"}
            answer = connection.request("POST", "/logs", lines * 10_000, headers)
            assert answer.status == 200, answer


def _check_log(cluster: ProcessCluster, what: str) -> None:
    """Check that the log accepts appends, has no smuggled entries and is equal on all nodes."""
    stories.wait_linked(cluster)
    shown = call("GET", f"{cluster.url(MASTER)}/logs").content
    if b"smuggled" in shown:
        raise Violation(f"a smuggled request was executed: {what}")
    for node in cluster.nodes:
        cluster.stop(node)
    verify(cluster)


def _lacks_proc() -> str | None:
    return None if Path("/proc/self/clear_refs").exists() else "needs Linux's /proc/PID/clear_refs"


HARNESSES = (
    Harness(
        name="hostile-clients",
        row=12,
        promise="hostile clients do not affect other clients",
        how=(
            "endless, slow and huge bodies, gzip bombs, partial and smuggled requests, header "
            "floods, stalled readers, idle connections and invalid peers; the node must close "
            "them within 15 s, grow by "
            "at most 64 MiB (96 MiB with 10,000 idle connections), keep its links, and at most "
            "double the p99 latency of normal clients"
        ),
        unit="attacks",
        cases=len(SAMPLE) + len(TIMED),
        run=run,
        sample=SAMPLE[:1],
        needs=(Need("/proc", _lacks_proc),),
    ),
)
