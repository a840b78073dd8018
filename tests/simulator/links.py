"""What a simulated shell keeps of a link.

PURE.
"""

from __future__ import annotations

from dataclasses import dataclass

from replog.core.events import PeerIndex
from replog.node.links import BatchVerifier
from tests.simulator.network import End


@dataclass(slots=True)
class LinkSeen:
    """What the shell keeps of one link.

    Attributes:
        acknowledged: at a master, the last id that counts on this link for now.
        is_known: the core was told of it; a master takes no links and hears of none.
    """

    end: End
    verifier: BatchVerifier
    opened_at: int
    secondary: PeerIndex | None
    acknowledged: int | None = None
    missing_id: int = 0
    is_known: bool = True
