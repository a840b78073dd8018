"""Write concern: how many nodes must store an entry before the append succeeds.

See rule R10 in docs/internals/protocol.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal, cast

if TYPE_CHECKING:  # keeps `replog --help` fast, because it avoids importing msgspec
    from replog.core.types import EntryId

WriteConcern = int | Literal["majority", "all"]
"""How many nodes must store an append (the `w` parameter): a number, "majority" or "all"."""


def copies_needed(concern: WriteConcern, *, nodes: int, voters: int | None = None) -> int | None:
    """Return how many nodes `concern` requires, or None if it can never be met.

    `nodes` includes the leader and the followers that are down. With failover, "majority" refers to
    the number of `voters`.
    """
    if concern == "all":
        return nodes
    if concern == "majority":
        return majority(nodes if voters is None else voters)
    return concern if 1 <= concern <= nodes else None


def majority(nodes: int) -> int:
    """Return the size of a majority quorum in a group of `nodes` nodes."""
    return nodes // 2 + 1


def acknowledged_id(durable: Iterable[EntryId], *, copies: int) -> EntryId:
    """Return the highest id that at least `copies` nodes hold on disk.

    This is Raft's commit rule with a variable quorum size (Ongaro & Ousterhout 2014, section 5.3).

    Args:
        durable: the last durable id of each node that counts, including the leader.
        copies: at least 1. The result is 0 if `durable` has fewer items.
    """
    ranked = sorted(durable, reverse=True)
    return ranked[copies - 1] if copies <= len(ranked) else cast("EntryId", 0)
