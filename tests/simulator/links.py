"""The per-link state of a simulated node.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass

from replog.core.events import PeerIndex
from replog.node.links import BatchVerifier
from tests.simulator.network import Endpoint


@dataclass(slots=True)
class SimLink:
    """The state that a simulated node keeps for one link.

    Attributes:
        acknowledged: On a master, the last id that currently counts for this link.
        is_known: Whether the core knows the link. Inbound links never reach a master's core.
    """

    end: Endpoint
    verifier: BatchVerifier
    opened_at: int
    secondary: PeerIndex | None
    acknowledged: int | None = None
    missing_id: int = 0
    is_known: bool = True
