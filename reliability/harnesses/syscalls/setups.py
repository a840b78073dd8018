"""Initial cluster states that make a node perform the disk operations under test.

With a fixed master, the product's storage code creates the directories, and their contents are
added to the history. With failover, a running cluster creates them.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass

from reliability.clusters import HarnessCluster
from reliability.harness import Mode
from reliability.harnesses.syscalls.programs import (
    COMMON_BATCHES,
    SIZES,
    corrupt_log,
    make_log,
    messages_of,
    simulate_kill_during_write,
)
from reliability.recording import Recording, RecordingClient
from replog.core.types import NodeId
from replog.node.monitoring.status import Role
from replog.tools.history.records import AppendRecord
from tests.support.cluster import MASTER, S1, S2, Node
from tests.support.waiting import DEADLINE_S

NODE_IDS = {
    MASTER: NodeId("000000000000000a"),
    S1: NodeId("000000000000000b"),
    S2: NodeId("000000000000000c"),
}

Prepare = Callable[[HarnessCluster, Recording], None]


@dataclass(frozen=True, slots=True)
class Setup:
    """One initial cluster state.

    Attributes:
        name: A short description for messages.
        node: The node that gets the fault.
        is_corrupt: Whether the node's data is corrupt when it starts.
        prepare: Fills the data directories and begins the history. It leaves `node` stopped.
        is_elected: Whether the node is made the master once it has started.
    """

    name: str
    node: str
    prepare: Prepare
    is_corrupt: bool = False
    mode: Mode = Mode.FIXED
    is_elected: bool = False


def _make(
    node: Node, batches: int, *, tail: int = 0, author: str = "another master", epoch: int = 1
) -> None:
    role = Role.MASTER if node.name == MASTER else Role.SECONDARY
    node.data.mkdir()
    make_log(
        node.data,
        role,
        batches,
        tail=tail,
        author=author,
        epoch=epoch,
        node_id=NODE_IDS[node.name],
        owner=NODE_IDS[MASTER],
    )


def _history_of(
    batches: int, *, author: str = "the log", begin: int = 0, is_acknowledged: bool = True
) -> list[AppendRecord]:
    """Return history records for the appends that created these initial batches."""
    return [
        AppendRecord(
            client=100,
            invoked=0.0,
            outcome="ok" if is_acknowledged else "unknown",
            messages=messages_of(batch, author=author),
            w=1,
            returned=0.0 if is_acknowledged else None,
            first_id=sum(SIZES[:batch]) + 1 if is_acknowledged else None,
        )
        for batch in range(begin, batches)
    ]


def _empty(cluster: HarnessCluster) -> Sequence[AppendRecord]:
    del cluster
    return ()


def _adopt(cluster: HarnessCluster) -> Sequence[AppendRecord]:
    """A secondary holds four unacknowledged batches that the master lost.

    A starting master waits only a few seconds for its secondaries (R8).
    """
    _make(cluster.node[MASTER], COMMON_BATCHES)
    _make(cluster.node[S1], COMMON_BATCHES + 4)
    _make(cluster.node[S2], COMMON_BATCHES)
    return [
        *_history_of(COMMON_BATCHES),
        *_history_of(COMMON_BATCHES + 4, begin=COMMON_BATCHES, is_acknowledged=False),
    ]


def _divergent_tail(cluster: HarnessCluster) -> Sequence[AppendRecord]:
    """A secondary has four batches from an old epoch that conflict with the master's log."""
    _make(cluster.node[MASTER], COMMON_BATCHES, tail=5, author="the master", epoch=2)
    _make(cluster.node[S1], COMMON_BATCHES, tail=4, author="nobody")
    _make(cluster.node[S2], COMMON_BATCHES)
    return [
        *_history_of(COMMON_BATCHES),
        *_history_of(COMMON_BATCHES + 5, author="the master", begin=COMMON_BATCHES),
        *_history_of(
            COMMON_BATCHES + 4, author="nobody", begin=COMMON_BATCHES, is_acknowledged=False
        ),
    ]


def _corrupted(name: str) -> Callable[[HarnessCluster], Sequence[AppendRecord]]:
    def prepare(cluster: HarnessCluster) -> Sequence[AppendRecord]:
        for node in cluster.node.values():
            _make(node, len(SIZES))
        corrupt_log(cluster.node[name].data)
        return _history_of(len(SIZES))

    return prepare


def _killed(name: str) -> Callable[[HarnessCluster], Sequence[AppendRecord]]:
    """Return a setup in which node `name` was killed in the middle of a write."""

    def prepare(cluster: HarnessCluster) -> Sequence[AppendRecord]:
        for node in cluster.node.values():
            if node.name == name:
                role = Role.MASTER if name == MASTER else Role.SECONDARY
                node.data.mkdir()
                simulate_kill_during_write(
                    node.data, role, node_id=NODE_IDS[name], owner=NODE_IDS[MASTER]
                )
            else:
                _make(node, COMMON_BATCHES if name == MASTER or node.name == S2 else len(SIZES))
        if name == MASTER:
            return [
                *_history_of(COMMON_BATCHES),
                *_history_of(COMMON_BATCHES + 3, begin=COMMON_BATCHES, is_acknowledged=False),
            ]
        return _history_of(len(SIZES))

    return prepare


def _from_files(write: Callable[[HarnessCluster], Sequence[AppendRecord]]) -> Prepare:
    def prepare(cluster: HarnessCluster, recording: Recording) -> None:
        for line in write(cluster):
            recording.write(line)

    return prepare


# --- with failover ------------------------------------------------------------------------------


def _append(cluster: HarnessCluster, recording: Recording, count: int, *, w: int) -> None:
    with closing(RecordingClient(recording, 100, timeout_s=DEADLINE_S)) as client:
        for _ in range(count):
            url = cluster.url(cluster.current_master())
            client.append([f"before the fault, at {recording.now():.6f}"], w=w, node=url)


def _killed_voter(cluster: HarnessCluster, recording: Recording) -> None:
    """S1 was killed as a secondary, and has missed some entries."""
    cluster.start_all()
    _append(cluster, recording, 12, w=3)
    cluster.transfer_leadership(MASTER)
    cluster.kill(S1)
    _append(cluster, recording, 3, w=2)


def _corrupted_voter(cluster: HarnessCluster, recording: Recording) -> None:
    _killed_voter(cluster, recording)
    corrupt_log(cluster.node[S1].data)


def _wiped_voter(cluster: HarnessCluster, recording: Recording) -> None:
    _killed_voter(cluster, recording)
    cluster.empty(S1)
    recording.fault("wiped", cluster.url(S1))


def _deposed_master(cluster: HarnessCluster, recording: Recording) -> None:
    """S1 was the master, and has an entry that its successor lacks."""
    cluster.start_all()
    _append(cluster, recording, 6, w=3)
    cluster.transfer_leadership(S1)
    _append(cluster, recording, 1, w=3)
    for name in (MASTER, S2):
        cluster.node[name].send(signal.SIGSTOP)
    with closing(RecordingClient(recording, 100)) as client:
        client.append(["only on the deposed master"], w=1, timeout=0.2, node=cluster.url(S1))
    for name in (S1, MASTER, S2):
        cluster.kill(name)
    for name in (MASTER, S2):
        cluster.start(name)
    _append(cluster, recording, 2, w=2)


SETUPS: Sequence[Setup] = (
    Setup("a new master", MASTER, _from_files(_empty)),
    Setup("a new secondary", S1, _from_files(_empty)),
    Setup("adopting", MASTER, _from_files(_adopt)),
    Setup("truncating", S1, _from_files(_divergent_tail)),
    Setup("a master's repair", MASTER, _from_files(_corrupted(MASTER)), is_corrupt=True),
    Setup("a secondary's repair", S1, _from_files(_corrupted(S1)), is_corrupt=True),
    Setup("a master after a kill", MASTER, _from_files(_killed(MASTER))),
    Setup("a secondary after a kill", S1, _from_files(_killed(S1))),
    Setup("a voter after a kill", S1, _killed_voter, mode=Mode.FAILOVER),
    Setup("an elected voter", S1, _killed_voter, mode=Mode.FAILOVER, is_elected=True),
    Setup("a deposed master", S1, _deposed_master, mode=Mode.FAILOVER),
    Setup("a voter's repair", S1, _corrupted_voter, is_corrupt=True, mode=Mode.FAILOVER),
    Setup("a wiped voter", S1, _wiped_voter, mode=Mode.FAILOVER),
)
