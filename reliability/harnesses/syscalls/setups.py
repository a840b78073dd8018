"""Initial cluster states that make a node perform the disk operations under test.

The product's storage code creates the directories, and their contents are added to the history.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from reliability.harnesses.syscalls.programs import (
    COMMON,
    SIZES,
    end_amid_a_write,
    make_log,
    messages_of,
    rot,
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
class Script:
    """One initial cluster state.

    Attributes:
        of: The description used in the table.
        node: The node that gets the fault.
        is_rotten: Whether the node's data is corrupt when it starts.
        prepare: Fills the data directories and returns the start of the history.
    """

    of: str
    node: str
    prepare: Callable[[ProcessCluster], Sequence[AppendRecord]]
    is_rotten: bool = False


def _make(
    node: Node, batches: int, *, tail: int = 0, of: str = "another master", epoch: int = 1
) -> None:
    role = Role.MASTER if node.name == MASTER else Role.SECONDARY
    node.data.mkdir()
    make_log(
        node.data,
        role,
        batches,
        tail=tail,
        of=of,
        epoch=epoch,
        node_id=NODE_IDS[node.name],
        owner=NODE_IDS[MASTER],
    )


def _told(
    batches: int, *, of: str = "the log", begin: int = 0, known: bool = True
) -> list[AppendRecord]:
    """Return history records for the appends that created these initial batches."""
    return [
        AppendRecord(
            client=100,
            invoked=0.0,
            outcome="ok" if known else "unknown",
            messages=messages_of(batch, of=of),
            w=1,
            returned=0.0 if known else None,
            first_id=sum(SIZES[:batch]) + 1 if known else None,
        )
        for batch in range(begin, batches)
    ]


def _nothing(cluster: ProcessCluster) -> Sequence[AppendRecord]:
    del cluster
    return ()


def _adopt(cluster: ProcessCluster) -> Sequence[AppendRecord]:
    """A secondary holds four unacknowledged batches that the master lost.

    A starting master waits only a few seconds for its secondaries (R8).
    """
    _make(cluster.node[MASTER], COMMON)
    _make(cluster.node[S1], COMMON + 4)
    _make(cluster.node[S2], COMMON)
    return [*_told(COMMON), *_told(COMMON + 4, begin=COMMON, known=False)]


def _cut(cluster: ProcessCluster) -> Sequence[AppendRecord]:
    """A secondary has four batches of an epoch in which the master made others."""
    _make(cluster.node[MASTER], COMMON, tail=5, of="the master", epoch=2)
    _make(cluster.node[S1], COMMON, tail=4, of="nobody")
    _make(cluster.node[S2], COMMON)
    return [
        *_told(COMMON),
        *_told(COMMON + 5, of="the master", begin=COMMON),
        *_told(COMMON + 4, of="nobody", begin=COMMON, known=False),
    ]


def _rotten(name: str) -> Callable[[ProcessCluster], Sequence[AppendRecord]]:
    def prepare(cluster: ProcessCluster) -> Sequence[AppendRecord]:
        for node in cluster.node.values():
            _make(node, len(SIZES))
        rot(cluster.node[name].data)
        return _told(len(SIZES))

    return prepare


def _ended(name: str) -> Callable[[ProcessCluster], Sequence[AppendRecord]]:
    """The node was killed amid a write; as a secondary it wrote what the master has."""

    def prepare(cluster: ProcessCluster) -> Sequence[AppendRecord]:
        for node in cluster.node.values():
            if node.name == name:
                role = Role.MASTER if name == MASTER else Role.SECONDARY
                node.data.mkdir()
                end_amid_a_write(node.data, role, node_id=NODE_IDS[name], owner=NODE_IDS[MASTER])
            else:
                _make(node, COMMON if name == MASTER or node.name == S2 else len(SIZES))
        if name == MASTER:
            return [*_told(COMMON), *_told(COMMON + 3, begin=COMMON, known=False)]
        return _told(len(SIZES))

    return prepare


SCRIPTS: Sequence[Script] = (
    Script("a new master", MASTER, _nothing),
    Script("a new secondary", S1, _nothing),
    Script("adopting", MASTER, _adopt),
    Script("truncating", S1, _cut),
    Script("a master's repair", MASTER, _rotten(MASTER), is_rotten=True),
    Script("a secondary's repair", S1, _rotten(S1), is_rotten=True),
    Script("a master after a kill", MASTER, _ended(MASTER)),
    Script("a secondary after a kill", S1, _ended(S1)),
)
