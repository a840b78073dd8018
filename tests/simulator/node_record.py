"""The checker's per-node state.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from tests.simulator.disk import SimFilesystem
from tests.simulator.reader import DurableView


@dataclass(slots=True)
class Promises:
    """What the processes on one data directory have told other nodes, and so must never forget.

    Attributes:
        votes: The candidate of its first vote in each epoch.
        change_number: The latest change of the members in the log that it last reported.
        has_lost_tail: Whether it has truncated committed entries, and not yet caught up.
    """

    epoch: int = 0
    votes: dict[int, str] = field(default_factory=dict)
    change_number: int = 0
    has_lost_tail: bool = False


@dataclass(slots=True)
class NodeRecord:
    """The state that the checker keeps for one node.

    Attributes:
        retained_id: The last committed id that this disk held durably and must still hold.
        read_floor_id: The lowest id that a read here must reach while a master is live (P4).
        visible_id: The last id that is visible in the current process.
        visible_id_before_kill: The last visible id before a `kill -9`, which must become visible
            again.
        visible_id_before_loss: The last visible id before this process lost all visible entries.
            The node may notice the loss late, so its reads may name that id until it restarts.
        presented_id: The highest id up to which this node, or one that it replaced, has presented
            the log as whole.
        may_lag: Whether a power loss may have lowered the stored commit id below `presented_id`.
        has_read_errors: Whether reads fail, or the node still takes such failures for damage.
        has_intact_bytes: Whether `is_corrupt` is only due to read errors.
        is_corrupt: Whether the disk was corrupted and has not been seen intact since.
        truncated_hashes: The batches that this node has truncated.
        is_discarding_log: Whether the node is deleting a log that was trimmed elsewhere.
    """

    name: str
    disk: SimFilesystem
    view: DurableView
    retained_id: int = 0
    read_floor_id: int = 0
    visible_id: int = 0
    visible_id_before_kill: int = 0
    visible_id_before_loss: int = 0
    presented_id: int = 0
    may_lag: bool = False
    has_read_errors: bool = False
    has_intact_bytes: bool = False
    is_corrupt: bool = False
    truncated_hashes: set[bytes] = field(default_factory=set)
    is_discarding_log: bool = False
