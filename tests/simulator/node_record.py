"""The checker's per-node state.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass

from tests.simulator.disk import SimFilesystem
from tests.simulator.reader import DurableView


@dataclass(slots=True)
class NodeRecord:
    """The state that the checker keeps for one node.

    Attributes:
        kept: The last committed id that this disk held durably and must still hold.
        floor: The lowest id that a read here must reach while a master is live (P4).
        shown: The last id that is visible in the current process.
        shown_before: The last visible id before a `kill -9`, which must become visible again.
        is_rotten: Whether the disk was corrupted and has not been seen intact since.
    """

    name: str
    disk: SimFilesystem
    view: DurableView
    kept: int = 0
    floor: int = 0
    shown: int = 0
    shown_before: int = 0
    is_rotten: bool = False
