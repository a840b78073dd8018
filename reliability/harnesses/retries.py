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

from reliability.convergence import settle_and_judge, wait_equal
from reliability.harness import Counts, Harness, Violation
from reliability.pending_appends import Sent
from reliability.recording import Clients, Recording, RecordingClient, brief
from reliability.storm import Storm
from replog.history.records import AppendRecord
from tests.support.cluster import MASTER, ProcessCluster, call, wait_live
from tests.support.waiting import DEADLINE_S, wait_until

RETRIES = 50
"""A case goes on until so many attempts reached the master that were not the first."""
ANSWER_WITHIN_S = 60.0
"""Far beyond what any fault here lasts: whoever waits for longer is stuck."""
PLACES = 8
"""Appends that may wait at the master: fewer than there are clients at times."""
HEAVY_BYTES = 48 * 1024
LIMITS = (
    *("--waiting-appends-max", str(PLACES)),
    *("--request-bytes-in-flight-max", str(1024 * 1024)),
    *("--message-bytes-max", str(64 * 1024)),
)
STATUSES = {200, 202, 503}


def run_retries(case: int, directory: Path) -> Counts:
    """Retry keyed appends until each succeeds, then check for leaked waiters.

    Raises:
        AssertionError: As in `settle_and_judge`, or a response never came, one key got two ids, or
            the master kept a waiter slot for a disconnected client.
    """
    random = Random(f"retries {case}")
    with ProcessCluster(directory, master_options=LIMITS) as cluster:
        cluster.start_all()
        with Recording(directory / "run.jsonl", cluster.urls) as recording:
            storm = Storm(cluster, recording, random)
            lives = [partial(append_until_ok, case)] * 6
            with Clients(
                recording, seed=case, clients=2, lives=lives, timeout_s=ANSWER_WITHIN_S
            ) as clients:
                _rage(storm, clients)
                storm.heal()
                for node in cluster.nodes[1:]:
                    storm.delay(node, 0)
            look_for_stuck_waiters(storm)
            return {**storm.counts, **settle_and_judge(cluster, recording)}


def _rage(storm: Storm, clients: Clients) -> None:
    """Kill, stop, start and delay nodes until there were enough retries."""
    random, cluster = storm.random, storm.cluster
    counts = storm.recording.counts
    end = time.monotonic() + 2 * ANSWER_WITHIN_S
    while counts.get("retries", 0) < RETRIES and clients.error is None:
        assert time.monotonic() < end, f"too few retries before the deadline\n{cluster.explain()}"
        kind = random.choice(("master", "secondary", "secondary", "delay", "delay", "stop", "all"))
        if kind == "delay":
            up = [node for node in storm.up() if node != MASTER]
            if up:
                node = random.choice(up)
                wait_live(cluster, node)
                storm.delay(node, random.choice((0, 0.05, 0.3, 1.0)))
        elif kind == "stop":
            storm.stop(MASTER)
            storm.start(MASTER)
        elif kind == "secondary":
            up = [node for node in storm.up() if node != MASTER]
            storm.kill([random.choice(up)] if up else [MASTER])
        else:
            storm.kill([MASTER] if kind == "master" else storm.up())
        for node in sorted(storm.down):
            if node == MASTER or random.random() < 0.5:
                storm.start(node)
        time.sleep(random.uniform(0.05, 1.2))  # randomise the timing


# --- clients ------------------------------------------------------------------------------------


def append_until_ok(
    case: int, client: RecordingClient, random: Random, stopping: threading.Event
) -> None:
    """Append sequentially, retrying each append under its key at any `w` until it is "ok".

    An append in progress is finished even if `stopping` is set.
    """
    made = 0
    while not stopping.is_set():
        key = f"{case}-{client.number}-{made}"
        filling = "." * HEAVY_BYTES if random.random() < 0.25 else ""
        messages = [f"{key}-{place}{filling}" for place in range(random.choice((1, 1, 3)))]
        made += 1
        first_id = None
        is_first = True
        is_done = False
        while not is_done:
            lines = _attempt(client, random, key, messages[:1] if filling else messages)
            if client.was_connected and not is_first:
                client.recording.count("retries")
            is_first = False
            for line in lines:
                told = {first_id, line.first_id} - {None}
                if len(told) > 1:
                    raise Violation(
                        f"P6: the first id of {key} was {first_id}, and then {brief(line)}"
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
    other = Sent(recording, messages, w=random.choice((1, 2, 3)), key=key)
    if other.was_connected:
        recording.count("retries")
    own = client.append(messages, w=w, key=key)
    return [own, other.hang_up() if random.random() < 0.3 else other.answer()]


# --- what the master keeps ----------------------------------------------------------------------


def look_for_stuck_waiters(storm: Storm, *, within_s: float = DEADLINE_S) -> None:
    """Raise Violation unless the master still has its full capacity for waiting appends.

    All nodes must be healthy and idle. With one secondary delayed indefinitely, appends at "all"
    fill every slot and the next one is refused. Clients that disconnect must free their slots
    within `within_s`. The others must be answered when the delay ends.
    """
    cluster, recording = storm.cluster, storm.recording
    for status in range(100, 600):
        count = recording.counts.get(f"responses with status {status}", 0)
        if count and status not in STATUSES:
            raise Violation(f"{count} appends were answered with status {status}")
    late = recording.counts.get("response timeouts", 0)
    if late:
        raise Violation(f"P8: {late} clients got no response within {ANSWER_WITHIN_S:g} s")
    wait_equal(cluster)
    with ExitStack() as stack:
        _check_places(storm, stack, within_s)
    storm.counts["free slots verified"] += PLACES


def _check_places(storm: Storm, stack: ExitStack, within_s: float) -> None:
    cluster, recording = storm.cluster, storm.recording
    client = stack.enter_context(closing(RecordingClient(recording, 0, timeout_s=ANSWER_WITHIN_S)))
    delayed = storm.random.choice(cluster.nodes[1:])
    storm.delay(delayed, 3600)
    sent = _fill(storm, stack, PLACES, "first", within_s=0)
    refused = client.append(["one too many"], w=len(cluster.nodes), timeout=0.1)
    if refused.outcome != "refused":
        raise Violation(
            f"P10: all {PLACES} slots are taken, but an append was not refused: {brief(refused)}"
        )
    for one in sent[PLACES // 2 :]:
        one.hang_up()
    sent = sent[: PLACES // 2]
    tries = iter(range(10_000))

    def is_there_room() -> AppendRecord:  # each write concern has its own slots
        message = f"is there room? {next(tries)}"
        return client.append([message], w=len(cluster.nodes), timeout=0)

    wait_until(
        lambda: is_there_room().outcome == "pending",
        "the slots of disconnected clients are released",
        deadline_s=within_s,
        explain=cluster.explain,
    )
    sent += _fill(storm, stack, PLACES - len(sent), "second", within_s=within_s)
    storm.delay(delayed, 0)
    for one in sent:
        line = one.answer()
        if line.outcome != "ok":
            raise Violation(f"P8: the write concern is met, but the append failed: {brief(line)}")


def _fill(storm: Storm, stack: ExitStack, places: int, name: str, *, within_s: float) -> list[Sent]:
    """Send appends that will block, and return once they are waiting.

    A refused append is retried for up to `within_s`, because the slots of disconnected clients are
    not all freed at once.
    """
    cluster = storm.cluster
    end = time.monotonic() + within_s
    tries = iter(range(10_000))

    def send(place: int) -> Sent:
        # What is sent again is told apart; the history is of appends, not of retries.
        message = f"{name} {place}.{next(tries)}{'.' * HEAVY_BYTES}"
        one = Sent(storm.recording, [message], w=len(cluster.nodes))
        stack.callback(one.close)
        return one

    sent = [send(place) for place in range(places)]

    def are_stored() -> bool:
        for place, one in enumerate(sent):
            if one.is_answered:
                line = one.answer()
                if line.outcome != "refused" or time.monotonic() > end:
                    raise Violation(
                        f"P10: {places} slots should be free, but an append did not wait: "
                        f"{brief(line)}"
                    )
                sent[place] = send(place)
        shown = call("GET", f"{cluster.url(MASTER)}/logs?last={2 * places}").text
        return all(f"{name} {place}." in shown for place in range(places))

    wait_until(are_stored, f"{places} appends are stored and waiting", explain=cluster.explain)
    return sent


HARNESSES = (
    Harness(
        name="retries",
        row=10,
        promise="P6, P8: retries never hang or create duplicates",
        how=(
            "clients wait, time out or disconnect, and retry with idempotency "
            "keys while nodes are killed and delayed"
        ),
        unit="retries",
        cases=10_000 // RETRIES,
        per_case=RETRIES,
        run=run_retries,
        sample=(),  # reliability/tests/test_planted.py looks for stuck waiters where some are
    ),
)
