"""Checks that no node accepts the position of a reader that has seen a lost entry.

PURE.

A reader may stop at any entry that any node has made visible, and holds that node's log id. Another
node must refuse that position if its own log has different entries there because of a take-over or
an accepted loss. Uncapped faults can also lose entries without leaving a trace, for example on a
disk that lies. No operator has declared such a loss, and no node can know of it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import takewhile
from typing import TYPE_CHECKING

from replog.core.lineage import Lineage
from tests.simulator.reader import ParsedBatch
from tests.simulator.violation import raise_violation

if TYPE_CHECKING:
    from tests.simulator.shell import SimNode
    from tests.simulator.world import World


class Positions:
    """The positions that the readers of one uncapped history may hold."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._seen: defaultdict[str, dict[bytes, ParsedBatch]] = defaultdict(dict)
        """The batches with entries that were visible under each log id, by hash."""
        self._after_loss: set[tuple[bytes, int]] = set()
        """The previous hash and the epoch of each batch that may replace lost entries."""

    def record_loss(self, head: bytes, epoch: int, *, is_elected: bool) -> None:
        """Record that a master continues from `head` in `epoch`, although entries may be lost.

        An elected master must also distrust its entries that no node has committed yet.
        """
        self._after_loss.add((head, epoch))
        if not is_elected:
            return
        for batch in self._world.checker.chain(head, 0):
            if batch.messages and not any(batch.hash in seen for seen in self._seen.values()):
                self._after_loss.add((batch.prev, batch.epoch))

    def check(self, node: SimNode, head: bytes, visible_id: int) -> None:
        """Hand out the positions of a node's visible entries, and present all others to it."""
        if not visible_id:
            return
        lineage = Lineage.parse(node.core.state.log_id, node.core.consumers)
        chain = self._world.checker.chain(head, 0)
        visible = {one.hash: one for one in chain if one.messages and one.last_id <= visible_id}
        self._seen[lineage.log_id] |= visible
        for log_id, seen in self._seen.items():
            for batch in seen.values():
                if batch.hash in visible or batch.first_id > visible_id:
                    continue
                seen_id = batch.first_id
                if lineage.last_shared_id(log_id, seen_id) != seen_id:
                    self._world.count("position of a lost entry refused")
                elif self._is_declared_loss(chain, batch):
                    text = f"{node.name} accepts {seen_id}-{log_id}, but has another entry there"
                    raise_violation("P3", text)

    def _is_declared_loss(self, own_chain: Sequence[ParsedBatch], seen: ParsedBatch) -> bool:
        """Whether the two logs part where a master has continued after a loss."""
        seen_chain = self._world.checker.chain(seen.hash, 0)
        pairs = zip(own_chain, seen_chain, strict=False)
        common = len(list(takewhile(lambda pair: pair[0].hash == pair[1].hash, pairs)))
        return any(self._begins_after_loss(chain[common:]) for chain in (own_chain, seen_chain))

    def _begins_after_loss(self, branch: Sequence[ParsedBatch]) -> bool:
        for batch in branch:
            if (batch.prev, batch.epoch) in self._after_loss:
                return True
            if batch.messages:
                break
        return False
