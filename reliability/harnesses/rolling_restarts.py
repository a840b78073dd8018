"""Row 9: each node in turn is stopped cleanly and restarted under load."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check
from reliability.disks import read_disk
from reliability.harness import Counts, Harness, Violation, mode_of
from reliability.pending_appends import PendingAppend
from reliability.recording import Recording, RecordingClient, summarize
from reliability.storm import Storm
from reliability.workload import Clients
from replog import Client, ClientError
from replog.tools.history.records import AppendRecord
from tests.support.cluster import Cluster, wait_live
from tests.support.waiting import wait_until


def run_restart(case: int, directory: Path) -> Counts:
    """Restart every node once, in random order. Each must exit with status 0.

    In half of the cases the next node is stopped once the previous one has caught up, and otherwise
    as soon as it serves. In a third, the master is stopped while an append waits for a secondary
    that is down, and the response must be "pending". In a quarter, each other node is stopped again
    during startup. Users of the package's client must see no errors.
    """
    random = Random(f"rolling-restarts {case}")
    with HarnessCluster(directory, mode_of(case), has_tls_tokens_and_retention=True) as cluster:
        cluster.start_all()
        with cluster.record() as recording:
            storm = Storm(cluster, recording, random)
            with (
                Clients(
                    recording,
                    seed=case,
                    clients=5,
                    client_loops=[partial(use_client_library, cluster)],
                ) as clients,
                ExitStack() as on_failure,
            ):
                # A client that waits for a node that is down would wait forever.
                on_failure.callback(cluster.close)
                for node in random.sample(cluster.nodes, len(cluster.nodes)):
                    _wait_for_acks(cluster, clients)
                    if case % 3 == 2 and node == cluster.by_role()[0]:
                        restart_with_a_waiting_append(storm)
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
                _wait_for_acks(cluster, clients)
                on_failure.pop_all()
            counts = converge_and_check(cluster, recording)
            _check_unanswered(cluster, recording)
        return {**storm.counts, **counts, "appends without a response": len(recording.unanswered)}


def _wait_for_acks(cluster: Cluster, clients: Clients) -> None:
    target = clients.acknowledged + 20
    wait_until(
        lambda: clients.acknowledged >= target, "appends are acknowledged", explain=cluster.explain
    )


def _is_linked(cluster: HarnessCluster) -> bool:
    """Return whether every secondary has verified its log and is receiving the stream."""
    reports = cluster.secondary_reports(cluster.by_role()[0])
    return {report["link"] for report in reports.values()} == {"streaming"}


def restart_with_a_waiting_append(storm: Storm) -> None:
    """Stop a secondary, stop the master while an append waits, and start both again.

    Raises:
        Violation: The append was not reported as pending (P3).
    """
    cluster, recording = storm.cluster, storm.recording
    master, *secondaries = cluster.by_role()
    secondary = storm.random.choice(secondaries)
    storm.stop(secondary)
    after_id = recording.highest_id
    recording.trims.retain(secondary, after_id=after_id)  # A trim aborts a read of older entries.
    message = f"waits for {secondary} while {master} stops"
    sent = PendingAppend(recording, [message], w=len(cluster.nodes), node=cluster.url(master))
    wait_until(
        lambda: message in cluster.request(master, "GET", f"/logs?from={after_id + 1}").text,
        "the waiting append is stored",
        explain=cluster.explain,
    )
    storm.stop(master)
    line = sent.wait()
    recording.trims.release(secondary)
    if line.outcome != "pending":
        raise Violation(
            "P3: the master stopped cleanly, but a waiting append was not reported as pending: "
            f"{summarize(line)}"
        )
    storm.counts["responses from a stopping master"] += 1
    for node in (master, secondary):
        storm.start(node)


def use_client_library(
    cluster: HarnessCluster, client: RecordingClient, random: Random, stopping: threading.Event
) -> None:
    """Append and read back with `replog.Client`. Any client error is a violation."""
    recording = client.recording
    count = 0
    recording.trims.retain(client)
    ca = cluster.authority.file if cluster.authority else None
    with Client(recording.nodes, token=cluster.token, ca=ca, retry_for=60) as library:
        while not stopping.is_set():
            message = f"package-{count}"
            w = random.choice((1, 2, 3))
            line = AppendRecord(
                client.number, recording.now(), "unknown", [message], w, key=message
            )
            try:
                stored = library.append(message, w=w, key=message)
                line.returned = recording.now()
                line.outcome = "pending" if stored.is_pending else "ok"
                line.first_id = stored.id
                if count % 8 == 0 and library.get(stored.id).message != message:
                    raise Violation(f"P4: entry {stored.id} was read back with a different message")
            except ClientError as error:
                raise Violation(f"replog.Client raised {error!r} on {summarize(line)}") from error
            finally:
                recording.write(line)
            recording.trims.retain(client, after_id=stored.id - 1)
            count += 1
            recording.count("appends by the package's client")
            stopping.wait(0.005)


def _check_unanswered(cluster: HarnessCluster, recording: Recording) -> None:
    """Raise Violation if a cleanly stopped node accepted an append without answering it.

    A request that races with the close of an idle connection was never read, and does not count.
    """
    stored = set(read_disk(cluster.master.data, recording.trims.archive).messages)
    for line in recording.unanswered:
        if not stored.isdisjoint(line.messages):
            raise Violation(
                "P3: all nodes stopped cleanly, but this append was stored without a response: "
                f"{summarize(line)}"
            )


HARNESSES = (
    Harness(
        name="rolling-restarts",
        row=9,
        guarantee="rolling restarts lose nothing, and nodes exit cleanly",
        method=(
            "under load, each node in turn is stopped with SIGTERM and restarted; in a quarter "
            "of the cases it is stopped again during startup"
        ),
        unit="rolling restarts",
        cases=100,
        run=run_restart,
        quick=partial(run_restart, 14),
        minutes=1,
    ),
)
