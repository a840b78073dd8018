"""The list of nodes that share a log, as the log itself keeps it.

PURE. A log without a list has one voter: its master.
"""

from __future__ import annotations

import msgspec

from replog.core.types import NO_ENTRY, EntryId, NodeId


class Member(msgspec.Struct, frozen=True, gc=False, rename={"has_vote": "vote"}):
    """One node. As JSON it stands in the log: docs/internals/storage-format.md.

    Attributes:
        node_id: of its data directory: votes belong to it, never to a URL.
        url: where clients reach it.
        peer_url: where the other nodes dial it.
        has_vote: it takes part in elections and commit; a copy only follows.
    """

    node_id: NodeId
    url: str
    peer_url: str
    has_vote: bool


class Members(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, rename={"first_id": "first"}
):
    """All nodes, copies too; and where the log begins.

    Attributes:
        number: 1 for the first list of a log; each later one has the next. 0 names no nodes: the
            master is fixed, and only says where the log begins.
        first_id: the first entry that the log keeps; 0 where it was never trimmed.
    """

    number: int
    nodes: tuple[Member, ...]
    first_id: EntryId = NO_ENTRY

    @property
    def voters(self) -> frozenset[NodeId]:
        """The nodes of whose votes and disks a majority decides."""
        return frozenset(node.node_id for node in self.nodes if node.has_vote)
