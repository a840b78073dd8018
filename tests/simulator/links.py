"""The per-link state of a simulated node.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass

from replog.core.events import PeerIndex
from replog.node.links import BatchVerifier
from tests.simulator.network import End


@dataclass(slots=True)
class LinkSeen:
    """The state that a simulated node keeps for one link.

    Attributes:
        acknowledged: On a master, the last id that currently counts for this link.
        is_known: Whether the core was told of the link. A master is not told of inbound links.
    """

    end: End
    verifier: BatchVerifier
    opened_at: int
    secondary: PeerIndex | None
    acknowledged: int | None = None
    missing_id: int = 0
    is_known: bool = True
