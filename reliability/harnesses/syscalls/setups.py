"""Initial cluster states that make a node perform the disk operations under test.

The product's storage code creates the directories, and their contents are added to the history.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from reliability.harnesses.syscalls.programs import (
    COMMON_BATCHES,
    SIZES,
    corrupt_log,
    make_log,
    messages_of,
    simulate_kill_during_write,
)
from replog.core.types import NodeId
from replog.history.records import AppendRecord
from replog.node.status import Role
from tests.support.cluster import MASTER, S1, S2, Node, ProcessCluster

NODE_IDS = {
    MASTER: NodeId("000000000000000a"),
    S1: NodeId("000000000000000b"),
    S2: NodeId("000000000000000c"),
}


@dataclass(frozen=True, slots=True)
class Setup:
    """One initial cluster state.

    Attributes:
        name: A short description for messages.
        node: The node that gets the fault.
        is_corrupt: Whether the node's data is corrupt when it starts.
        prepare: Fills the data directories and returns the start of the history.
    """

    name: str
    node: str
    prepare: Callable[[ProcessCluster], Sequence[AppendRecord]]
    is_corrupt: bool = False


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


def _empty(cluster: ProcessCluster) -> Sequence[AppendRecord]:
    del cluster
    return ()


def _adopt(cluster: ProcessCluster) -> Sequence[AppendRecord]:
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


def _divergent_tail(cluster: ProcessCluster) -> Sequence[AppendRecord]:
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


def _corrupted(name: str) -> Callable[[ProcessCluster], Sequence[AppendRecord]]:
    def prepare(cluster: ProcessCluster) -> Sequence[AppendRecord]:
        for node in cluster.node.values():
            _make(node, len(SIZES))
        corrupt_log(cluster.node[name].data)
        return _history_of(len(SIZES))

    return prepare


def _killed(name: str) -> Callable[[ProcessCluster], Sequence[AppendRecord]]:
    """Return a setup in which node `name` was killed in the middle of a write."""

    def prepare(cluster: ProcessCluster) -> Sequence[AppendRecord]:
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


SETUPS: Sequence[Setup] = (
    Setup("a new master", MASTER, _empty),
    Setup("a new secondary", S1, _empty),
    Setup("adopting", MASTER, _adopt),
    Setup("truncating", S1, _divergent_tail),
    Setup("a master's repair", MASTER, _corrupted(MASTER), is_corrupt=True),
    Setup("a secondary's repair", S1, _corrupted(S1), is_corrupt=True),
    Setup("a master after a kill", MASTER, _killed(MASTER)),
    Setup("a secondary after a kill", S1, _killed(S1)),
)
