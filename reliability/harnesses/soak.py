"""Row 16: memory, descriptors and threads stay flat over hours of half load and faults."""

from __future__ import annotations

import http.client
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check
from reliability.features.topics import BUSY_TOPICS
from reliability.harness import Counts, Harness, mode_of
from reliability.recording import RecordingClient, Response
from reliability.resource_usage import Usage, UsageSampler, assert_no_growth, first_and_last_median
from reliability.storm import Storm
from reliability.workload import ClientLoop, Clients
from tests.support.prerequisites import PROC
from tests.support.waiting import wait_until

MINUTES = 10
FAULT_EVERY_S = 60.0
CLIENTS = 6
WARM_BYTES = 6 * 1024 * 1024
"""The log size at which a node's caches are full (about 12 MB of a master's memory)."""
PADDING = "." * 100
OPTIONS = ("--key-window", "1000")
"""A small key window, which fills up early so that it does not look like a leak."""


@dataclass(frozen=True, slots=True)
class SoakResult:
    """The result of a soak run. `samples` come from `spared`, the node never stopped."""

    counts: Counts
    spared: str
    samples: Sequence[Usage]


def run_soak(case: int, directory: Path) -> Counts:
    """Soak for `MINUTES`, and check that the spared node's resource usage did not grow."""
    result = soak(
        case, directory, seconds=60 * MINUTES, fault_every_s=FAULT_EVERY_S, warm_bytes=WARM_BYTES
    )
    assert_no_growth(result.spared, result.samples)
    first, last = first_and_last_median(result.samples)
    return {
        **result.counts,
        "KiB of memory in the first third": first.resident_bytes // 1024,
        "KiB of memory in the last third": last.resident_bytes // 1024,
    }


def run_briefly(directory: Path) -> Counts:
    """Soak for one fault, which is too short to judge the resource usage."""
    return soak(12, directory, seconds=1.5, fault_every_s=1).counts


def soak(
    case: int, directory: Path, *, seconds: float, fault_every_s: float, warm_bytes: int = 0
) -> SoakResult:
    """Load a cluster for the given time. One node, chosen by the case, is never stopped.

    Args:
        warm_bytes: The log size at which timing starts. Clients run at full load until then.
    """
    random = Random(f"soak {case}")
    with HarnessCluster(
        directory,
        mode_of(case),
        options=OPTIONS,
        has_small_segments=False,
        has_tls_tokens_and_retention=True,
    ) as cluster:
        cluster.start_all()
        spared = cluster.nodes[case % len(cluster.nodes)]
        with cluster.record() as recording:
            storm = Storm(cluster, recording, random)
            is_warm = threading.Event()
            recording.trims.retain(is_warm)
            client_loops: list[ClientLoop] = [partial(work_half_the_time, case, is_warm)] * CLIENTS
            with (
                Clients(
                    recording, seed=case, clients=0, client_loops=[*client_loops, subscribe]
                ) as clients,
                UsageSampler([cluster.node[spared].pid]) as watch,
            ):
                _wait_for_bytes(cluster, clients, warm_bytes)
                is_warm.set()
                recording.trims.release(is_warm)
                watch.begin()
                end = time.monotonic() + seconds
                while (due := time.monotonic() + fault_every_s) < end:
                    _inject_fault(storm, spared)
                    _wait_for_acks(storm, clients)
                    while time.monotonic() < due and clients.error is None:
                        time.sleep(0.1)
                [samples] = watch.samples.values()
                wait_until(lambda: len(samples) >= 3, "each third of the run has a sample")
            counts = converge_and_check(cluster, recording)
        log_bytes = _log_bytes(cluster)
        return SoakResult(
            {**storm.counts, **counts, "bytes of the log": log_bytes}, spared, samples
        )


def _inject_fault(storm: Storm, spared: str) -> None:
    """Apply one fault and end it. The spared node may be paused or delayed, but not stopped."""
    random, cluster = storm.random, storm.cluster
    others = [node for node in cluster.nodes if node != spared]
    node = random.choice(others)
    kind = random.choice(("kill", "kill", "stop", "pause", "delay", "kill both"))
    duration_s = random.choice((0.1, 1.0, 3.0, 7.0))
    if kind == "pause":
        storm.pause(random.choice(cluster.nodes), for_s=duration_s)
    elif kind == "delay":
        node = random.choice([node for node in cluster.nodes if node != storm.master])
        storm.delay(node, random.choice((0.05, 0.5)))
    elif kind == "stop" and duration_s < 1:
        storm.restart_twice(node)
    elif kind == "stop":
        storm.stop(node)
    else:
        storm.kill(others if kind == "kill both" else [node])
    time.sleep(duration_s)  # the fault's duration is a test parameter
    storm.heal()
    if kind == "delay":
        storm.delay(node, 0)


def _log_bytes(cluster: HarnessCluster) -> int:
    return sum(path.stat().st_size for path in cluster.master.segment_files())


def _wait_for_bytes(cluster: HarnessCluster, clients: Clients, count: int) -> None:
    wait_until(
        lambda: _log_bytes(cluster) >= count or clients.error is not None,
        f"the log has {count} bytes",
        deadline_s=600,
        explain=cluster.explain,
    )


def _wait_for_acks(storm: Storm, clients: Clients) -> None:
    target = clients.acknowledged + 20
    wait_until(
        lambda: clients.acknowledged >= target or clients.error is not None,
        "appends are acknowledged again",
        explain=storm.cluster.explain,
    )


# --- clients ------------------------------------------------------------------------------------


def work_half_the_time(
    case: int,
    is_warm: threading.Event,
    client: RecordingClient,
    random: Random,
    stopping: threading.Event,
) -> None:
    """Append and read; once warm, rest after each operation for as long as it took."""
    count, next_id = 0, 1
    while not stopping.is_set():
        started_at = time.monotonic()
        name = f"{case}-{client.number}-{count}"
        count += 1
        kind = random.choices(("one", "many", "keyed", "gives up", "reads"), (5, 2, 1, 0.2, 2))[0]
        w = random.choice((1, 1, 2, 3))
        if kind == "reads":
            first = max(client.recording.trims.requested_id, next_id - random.randrange(100))
            read = client.read(random.choice(client.recording.nodes), first=first, limit=500)
            next_id = read.first + len(read.messages or ())
        elif kind == "many":
            client.append(
                [f"{name}-{index}{PADDING}" for index in range(20)],
                w=w,
                topic=random.choice(BUSY_TOPICS),
            )
        else:
            client.append(
                [name],
                w=w,
                key=name if kind == "keyed" else None,
                give_up_s=0.002 if kind == "gives up" else None,
            )
        if is_warm.is_set():
            stopping.wait(max(time.monotonic() - started_at, 0.001))


def subscribe(client: RecordingClient, random: Random, stopping: threading.Event) -> None:
    """Repeatedly open a stream on a random node, read a few lines and disconnect."""
    credentials = client.recording.credentials
    headers = {"accept": "application/x-ndjson", **credentials.headers}
    while not stopping.is_set():
        node = random.choice(client.recording.nodes)
        connection = credentials.connection(node, timeout_s=2)
        with suppress(OSError, http.client.HTTPException):
            connection.request("GET", "/logs/stream", headers=headers)
            response = connection.getresponse()
            if response.status == 200:
                for _ in range(random.randrange(20)):
                    response.readline()
                client.recording.count("streams followed")
            else:
                refusal = Response(response.status, response.read(), {})
                client.recording.check_for_defect(node, "request for a stream", refusal)
        connection.close()
        stopping.wait(0.2)


HARNESSES = (
    Harness(
        name="soak",
        row=16,
        guarantee="memory, descriptors and threads stay flat, and all other guarantees hold",
        method=(
            "clients run at half load, and a random fault occurs each minute; a node that is never "
            "stopped may grow by 8 MiB, four file descriptors and one thread"
        ),
        unit="minutes",
        cases=36,
        per_case=MINUTES,
        run=run_soak,
        quick=run_briefly,
        minutes=MINUTES,
        needs=(PROC,),
        is_parallel=True,
    ),
)
