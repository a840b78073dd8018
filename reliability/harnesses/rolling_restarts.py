"""Row 9: each node in turn is stopped cleanly and restarted under load."""

from __future__ import annotations

import json
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

from reliability.convergence import settle_and_judge
from reliability.disks import held_on_disk
from reliability.harness import Counts, Harness, Violation
from reliability.pending_appends import Sent
from reliability.recording import Clients, Recording, RecordingClient, brief
from reliability.storm import Storm
from replog import Client, ClientError
from replog.history.records import AppendRecord
from tests.support.cluster import MASTER, Cluster, ProcessCluster, call, wait_live
from tests.support.waiting import wait_until


def run_restart(case: int, directory: Path) -> Counts:
    """Restart every node once, in random order. Each must exit with status 0.

    In half of the cases the next node is stopped once the previous one has caught up, and otherwise
    as soon as it serves. In a third, the master is stopped while an append waits for a secondary
    that is down, and the response must be "pending". In a quarter, each other node is stopped again
    during startup. Users of the package's client must see no errors.
    """
    random = Random(f"rolling-restarts {case}")
    with ProcessCluster(directory) as cluster:
        cluster.start_all()
        with Recording(directory / "run.jsonl", cluster.urls) as recording:
            storm = Storm(cluster, recording, random)
            with (
                Clients(recording, seed=case, clients=5, lives=[use_the_package]) as clients,
                ExitStack() as at_a_failure,
            ):
                # A client that waits for a node that is down would wait for ever.
                at_a_failure.callback(cluster.close)
                for node in random.sample(cluster.nodes, len(cluster.nodes)):
                    _wait_for_answers(cluster, clients)
                    if node == MASTER and case % 3 == 2:
                        restart_while_one_waits(storm)
                    elif case % 4 == 1:
                        storm.restart_twice(node)
                    else:
                        storm.stop(node)
                        storm.start(node)
                    wait_live(cluster, node)
                    if case % 2:
                        wait_until(
                            partial(_is_linked, cluster), "all are linked", explain=cluster.explain
                        )
                _wait_for_answers(cluster, clients)
                at_a_failure.pop_all()
            counts = settle_and_judge(cluster, recording)
            _check_cut_off(cluster, recording)
        return {**storm.counts, **counts, "appends without a response": len(recording.cut_off)}


def _wait_for_answers(cluster: Cluster, clients: Clients) -> None:
    wanted = clients.acknowledged + 20
    wait_until(
        lambda: clients.acknowledged >= wanted, "appends are acknowledged", explain=cluster.explain
    )


def _is_linked(cluster: Cluster) -> bool:
    """Return whether every secondary has verified its log and is receiving the stream."""
    health = json.loads(call("GET", f"{cluster.url(MASTER)}/health").content)
    return all(one["link"] == "streaming" for one in health["secondaries"])


def restart_while_one_waits(storm: Storm) -> None:
    """Restart the master, and a secondary for which an append waits.

    Raises:
        Violation: the append was not answered as pending (P3).
    """
    cluster, recording = storm.cluster, storm.recording
    secondary = storm.random.choice(cluster.nodes[1:])
    storm.stop(secondary)
    message = f"waits for {secondary} while the master stops"
    sent = Sent(recording, [message], w=len(cluster.nodes))
    wait_until(
        lambda: message in call("GET", f"{cluster.url(MASTER)}/logs?last=5000").text,
        "the waiting append is stored",
        explain=cluster.explain,
    )
    storm.stop(MASTER)
    line = sent.answer()
    if line.outcome != "pending":
        raise Violation(
            "P3: the master stopped cleanly, but a waiting append was not reported as pending: "
            f"{brief(line)}"
        )
    storm.counts["responses from a stopping master"] += 1
    for node in (MASTER, secondary):
        storm.start(node)


def use_the_package(client: RecordingClient, random: Random, stopping: threading.Event) -> None:
    """Append with the package's client, and read back; raise whatever it raises."""
    recording = client.recording
    made = 0
    with Client(recording.nodes, retry_for=60) as package:
        while not stopping.is_set():
            message = f"package-{made}"
            w = random.choice((1, 2, 3))
            line = AppendRecord(
                client.number, recording.now(), "unknown", [message], w, key=message
            )
            try:
                stored = package.append(message, w=w, key=message)
                line.returned = recording.now()
                line.outcome = "pending" if stored.is_pending else "ok"
                line.first_id = stored.id
                if made % 8 == 0 and package.get(stored.id).message != message:
                    raise Violation(f"P4: entry {stored.id} was read back with a different message")
            except ClientError as error:
                raise Violation(f"replog.Client raised {error!r} on {brief(line)}") from error
            finally:
                recording.write(line)
            made += 1
            recording.count("appends by the package's client")
            stopping.wait(0.005)


def _check_cut_off(cluster: ProcessCluster, recording: Recording) -> None:
    """Raise Violation if a cleanly stopped node accepted an append without answering it.

    A request that races with the close of an idle connection was never read, and does not count.
    """
    stored = set(held_on_disk(cluster.master.data).messages)
    for line in recording.cut_off:
        if not stored.isdisjoint(line.messages):
            raise Violation(
                "P3: all nodes stopped cleanly, but this append was stored without a response: "
                f"{brief(line)}"
            )


HARNESSES = (
    Harness(
        name="rolling-restarts",
        row=9,
        promise="rolling restarts lose nothing, and nodes exit cleanly",
        how=(
            "under load, each node in turn is stopped with SIGTERM and restarted; in a quarter "
            "of the cases it is stopped again during startup"
        ),
        unit="rolling restarts",
        cases=100,
        run=run_restart,
        sample=(),  # reliability/tests/test_planted.py restarts nodes with a bug
    ),
)
