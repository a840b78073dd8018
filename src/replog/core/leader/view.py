"""The interfaces between `Leader` and its collaborators, which cannot import it."""

from __future__ import annotations

from typing import Protocol

from replog.core.effects import Refused
from replog.core.leader.consumer_offsets import ConsumerOffsets
from replog.core.membership import Members
from replog.core.types import Epoch, NodeId


class ServingGate(Protocol):
    """Tells a leader that was not elected whether its log and epoch may be trusted."""

    @property
    def is_open(self) -> bool:
        """Whether the startup checks have passed. Until then, appends wait."""

    def deposed_refusal(self) -> Refused | None:
        """Return the error for clients if another leader or another log has replaced this one."""

    def incomplete_refusal(self) -> Refused | None:
        """Return the error for appends while this log is damaged or may lack entries."""


class LeaderView(Protocol):
    """The attributes and methods of `Leader` that its collaborators use."""

    epoch: Epoch
    members: Members | None
    voters: frozenset[NodeId]
    has_other_voters: bool
    knows_commit_index: bool
    gate: ServingGate | None
    node_count: int
    disk_error: str
    offsets: ConsumerOffsets

    @property
    def is_serving(self) -> bool: ...

    @property
    def is_authoritative(self) -> bool: ...

    @property
    def is_stopping(self) -> bool: ...

    def deposed_refusal(self) -> Refused | None: ...

    def append_refusal(self) -> Refused | None: ...
