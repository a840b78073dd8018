"""The links of a simulated process, and the diallers that keep them open.

PURE.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from replog.core.events import PeerIndex
from replog.node.links import BatchVerifier
from replog.transport.dialer import backoff_delays
from tests.simulator.clock import seconds
from tests.simulator.network import Endpoint

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode

BACKOFF_RESET_AFTER = seconds(1.0)


@dataclass(slots=True)
class SimLink:
    """The state that a simulated node keeps for one link.

    Attributes:
        peer_index: The dialler that opened the link, or None for an inbound link.
        acknowledged: On a master, the last id that currently counts for this link.
        is_known: Whether the core knows the link. Inbound links never reach a fixed master's core.
    """

    end: Endpoint
    verifier: BatchVerifier
    opened_at: int
    peer_index: PeerIndex | None
    acknowledged: int | None = None
    missing_id: int = 0
    is_known: bool = True


class SimDiallers:
    """The addresses that one process keeps dialling, with the back-off of a real node."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._urls: dict[PeerIndex, str] = {}
        self._delays: dict[PeerIndex, Iterator[float]] = {}

    def __contains__(self, index: PeerIndex) -> bool:
        return index in self._urls

    def start(self, index: PeerIndex, url: str) -> None:
        self._urls[index] = url
        self._delays[index] = backoff_delays(self._node.world.random)
        self._node.after(0, partial(self._dial, index))

    def stop(self, index: PeerIndex) -> None:
        del self._urls[index]
        for link, sim_link in self._node.links.items():
            if sim_link.peer_index == index:
                self._node.close_link(link, "the peer is no longer dialled")

    def redial(self, index: PeerIndex, *, was_open_for: int = 0) -> None:
        if was_open_for >= BACKOFF_RESET_AFTER:
            self._delays[index] = backoff_delays(self._node.world.random)
        self._node.after(seconds(next(self._delays[index])), partial(self._dial, index))

    def _dial(self, index: PeerIndex) -> None:
        if index in self._urls:
            world = self._node.world
            resolve = partial(world.host_at, self._urls[index], self._node)
            world.network.dial(self._node, resolve, index)
