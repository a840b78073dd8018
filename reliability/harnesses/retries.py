"""Row 10: write concerns, clients that give up, and retries under a key, across kills and delays.

NETWORK.
"""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from random import Random

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check, finish_retention, wait_equal
from reliability.harness import Counts, Harness, Violation, mode_of
from reliability.pending_appends import PendingAppend
from reliability.recording import RecordingClient, summarize
from reliability.storm import Storm
from reliability.workload import Clients
from replog.tools.history.records import AppendRecord
from tests.support.cluster import wait_live
from tests.support.waiting import DEADLINE_S, wait_until

RETRIES = 50
"""A case runs until this many retries have reached the master."""
RESPONSE_TIMEOUT_S = 60.0
"""A timeout far longer than any fault here, so a client that reaches it is stuck."""
SLOTS = 8
"""The master's limit on waiting appends, which the clients sometimes exceed."""
HEAVY_BYTES = 48 * 1024
LIMITS = (
    *("--waiting-appends-max", str(SLOTS)),
    *("--request-bytes-in-flight-max", str(1024 * 1024)),
    *("--message-bytes-max", str(64 * 1024)),
)
STATUSES = {200, 202, 503}
FAILOVER_STATUSES = {500, 502}
"""`Recording` accepts these only if they say that a change of master hid the outcome."""


def run_retries(case: int, directory: Path) -> Counts:
    """Retry keyed appends until each succeeds, then check for leaked waiters.

    Raises:
        AssertionError: As in `converge_and_check`, or a response never came, one key got two ids,
            or the master kept a waiter slot for a disconnected client.
    """
    random = Random(f"retries {case}")
    with HarnessCluster(
        directory, mode_of(case), options=LIMITS, has_tls_tokens_and_retention=True
    ) as cluster:
        cluster.start_all()
        with cluster.record() as recording:
            storm = Storm(cluster, recording, random)
            client_loops = [partial(append_until_ok, case)] * 6
            with Clients(
                recording,
                seed=case,
                clients=2,
                client_loops=client_loops,
                timeout_s=RESPONSE_TIMEOUT_S,
            ) as clients:
                _inject_faults(storm, clients)
                storm.heal()
                for node in cluster.nodes if cluster.has_failover else cluster.nodes[1:]:
                    storm.delay(node, 0)
            check_no_stuck_waiters(storm)
            return {**storm.counts, **converge_and_check(cluster, recording)}


def _inject_faults(storm: Storm, clients: Clients) -> None:
    """Kill, stop, start and delay nodes until there were enough retries."""
    random, cluster = storm.random, storm.cluster
    counts = storm.recording.counts
    end = time.monotonic() + 2 * RESPONSE_TIMEOUT_S
    while counts.get("retries", 0) < RETRIES and clients.error is None:
        assert time.monotonic() < end, f"too few retries before the deadline\n{cluster.explain()}"
        kind = random.choice(("master", "secondary", "secondary", "delay", "delay", "stop", "all"))
        master = storm.master
        up = [node for node in storm.up() if node != master]
        if master in storm.down:
            storm.start(master)
        if kind == "delay":
            if up:
                node = random.choice(up)
                wait_live(cluster, node)
                storm.delay(node, random.choice((0, 0.05, 0.3, 1.0)))
        elif kind == "stop":
            storm.stop(master)
            storm.start(master)
        elif kind == "secondary":
            storm.kill([random.choice(up)] if up else [master])
        else:
            storm.kill([master] if kind == "master" else storm.up())
        for node in sorted(storm.down):
            if node == master or random.random() < 0.5:
                storm.start(node)
        time.sleep(random.uniform(0.05, 1.2))  # randomise the timing


# --- clients ------------------------------------------------------------------------------------


def append_until_ok(
    case: int, client: RecordingClient, random: Random, stopping: threading.Event
) -> None:
    """Append sequentially, retrying each append under its key at any `w` until it is "ok".

    An append in progress is finished even if `stopping` is set.
    """
    count = 0
    while not stopping.is_set():
        key = f"{case}-{client.number}-{count}"
        padding = "." * HEAVY_BYTES if random.random() < 0.25 else ""
        messages = [f"{key}-{index}{padding}" for index in range(random.choice((1, 1, 3)))]
        count += 1
        client.recording.trims.retain(client, after_id=client.recording.highest_id)
        first_id = None
        is_first = True
        is_done = False
        while not is_done:
            lines = _attempt(client, random, key, messages[:1] if padding else messages)
            if client.was_connected and not is_first:
                client.recording.count("retries")
            is_first = False
            for line in lines:
                first_ids = {first_id, line.first_id} - {None}
                if len(first_ids) > 1:
                    raise Violation(
                        f"P6: the first id of {key} was {first_id}, and then {summarize(line)}"
                    )
                first_id = first_id or line.first_id
            is_ok = any(line.outcome == "ok" for line in lines)
            is_done = is_ok and random.random() < 0.6
            if not is_done:
                time.sleep(random.uniform(0, 0.05) if client.was_connected else 0.2)


def _attempt(
    client: RecordingClient, random: Random, key: str, messages: list[str]
) -> list[AppendRecord]:
    """Send one attempt or two concurrent ones. Each waits, times out or disconnects."""
    recording = client.recording
    w = random.choice((1, 2, 3))
    kind = random.choice(("wait", "wait", "wait", "timeout", "give up", "two"))
    if kind == "timeout":
        return [client.append(messages, w=w, key=key, timeout=round(random.uniform(0, 0.3), 3))]
    if kind == "give up":
        return [client.append(messages, w=w, key=key, give_up_s=random.uniform(0.005, 0.8))]
    if kind == "wait":
        return [client.append(messages, w=w, key=key)]
    other = PendingAppend(recording, messages, w=random.choice((1, 2, 3)), key=key)
    if other.was_connected:
        recording.count("retries")
    own = client.append(messages, w=w, key=key)
    return [own, other.disconnect() if random.random() < 0.3 else other.wait()]


# --- waiter slots -------------------------------------------------------------------------------


def check_no_stuck_waiters(storm: Storm, *, within_s: float = DEADLINE_S) -> None:
    """Raise Violation unless the master still has its full capacity for waiting appends.

    All nodes must be healthy and idle. With one secondary delayed indefinitely, appends at "all"
    fill every slot and the next one is refused. Clients that disconnect must free their slots
    within `within_s`. The others must be answered when the delay ends.
    """
    cluster, recording = storm.cluster, storm.recording
    statuses = STATUSES | FAILOVER_STATUSES if cluster.has_failover else STATUSES
    for status in range(100, 600):
        count = recording.counts.get(f"responses with status {status}", 0)
        if count and status not in statuses:
            raise Violation(f"{count} appends were answered with status {status}")
    late = recording.counts.get("response timeouts", 0)
    if late:
        raise Violation(f"P8: {late} clients got no response within {RESPONSE_TIMEOUT_S:g} s")
    wait_equal(cluster)
    finish_retention(cluster, recording)  # A trim aborts a read of the deleted entries.
    with ExitStack() as stack:
        _check_slots(storm, stack, within_s)
    storm.counts["free slots verified"] += SLOTS


def _check_slots(storm: Storm, stack: ExitStack, within_s: float) -> None:
    cluster, recording = storm.cluster, storm.recording
    client = stack.enter_context(
        closing(RecordingClient(recording, 0, timeout_s=RESPONSE_TIMEOUT_S))
    )
    master, *secondaries = cluster.by_role()
    recording.master = url = cluster.url(master)
    delayed = storm.random.choice(secondaries)
    storm.delay(delayed, 3600)
    sent = _fill(storm, stack, SLOTS, "first", within_s=0)
    refused = client.append(["one too many"], w=len(cluster.nodes), timeout=0.1, node=url)
    if refused.outcome != "refused":
        raise Violation(
            f"P10: all {SLOTS} slots are taken, but an append was not refused: {summarize(refused)}"
        )
    for one in sent[SLOTS // 2 :]:
        one.disconnect()
    sent = sent[: SLOTS // 2]
    attempts = iter(range(10_000))

    def is_there_room() -> AppendRecord:  # each write concern has its own slots
        message = f"is there room? {next(attempts)}"
        return client.append([message], w=len(cluster.nodes), timeout=0, node=url)

    wait_until(
        lambda: is_there_room().outcome == "pending",
        "the slots of disconnected clients are released",
        deadline_s=within_s,
        explain=cluster.explain,
    )
    sent += _fill(storm, stack, SLOTS - len(sent), "second", within_s=within_s)
    storm.delay(delayed, 0)
    for one in sent:
        line = one.wait()
        if line.outcome != "ok":
            raise Violation(
                f"P8: the write concern is met, but the append failed: {summarize(line)}"
            )


def _fill(
    storm: Storm, stack: ExitStack, slots: int, name: str, *, within_s: float
) -> list[PendingAppend]:
    """Send appends that will block, and return once they are waiting.

    A refused append is retried for up to `within_s`, because the slots of disconnected clients are
    not all freed at once.
    """
    cluster = storm.cluster
    end = time.monotonic() + within_s
    attempts = iter(range(10_000))

    def send(index: int) -> PendingAppend:
        # Each attempt has a different message, because it has no idempotency key.
        message = f"{name} {index}.{next(attempts)}{'.' * HEAVY_BYTES}"
        one = PendingAppend(storm.recording, [message], w=len(cluster.nodes))
        stack.callback(one.close)
        return one

    sent = [send(index) for index in range(slots)]

    def are_stored() -> bool:
        for index, one in enumerate(sent):
            if one.is_answered:
                line = one.wait()
                if line.outcome != "refused" or time.monotonic() > end:
                    raise Violation(
                        f"P10: {slots} slots should be free, but an append did not wait: "
                        f"{summarize(line)}"
                    )
                sent[index] = send(index)
        visible = cluster.request(storm.master, "GET", f"/logs?last={2 * slots}").text
        return all(f"{name} {index}." in visible for index in range(slots))

    wait_until(are_stored, f"{slots} appends are stored and waiting", explain=cluster.explain)
    return sent


HARNESSES = (
    Harness(
        name="retries",
        row=10,
        guarantee="retries never hang or create duplicates",
        method=(
            "clients wait, time out or disconnect, and retry with idempotency "
            "keys while nodes are killed and delayed; each must get a response within "
            f"{RESPONSE_TIMEOUT_S:.0f} s"
        ),
        unit="retries",
        cases=10_000 // RETRIES,
        per_case=RETRIES,
        run=run_retries,
        quick=partial(run_retries, 4),
        minutes=2,
    ),
)
