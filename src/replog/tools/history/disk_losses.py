"""Determine from a history's faults when each node may have lost data.

PURE.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Sequence
from math import inf

from replog.tools.history.records import AppendRecord, FaultRecord

RECOVERY_EVENTS = frozenset({"repaired", "healed"})


class DataLosses:
    """For each node, the times of the faults that may have destroyed its data.

    Args:
        faults: all faults, in any order. A fault without a node applies to all nodes.
        nodes: all nodes.
        master: the fixed master, or None with failover.
        power_sensitive: the nodes for which a power loss also counts as a loss.
    """

    def __init__(
        self,
        faults: Sequence[FaultRecord],
        nodes: Sequence[str],
        master: str | None,
        power_sensitive: Collection[str] = (),
    ) -> None:
        self._master = master
        self._times: dict[str, list[float]] = {node: [] for node in nodes}
        self._since: dict[str, list[float]] = {node: [-inf] for node in nodes}
        self._wiped: dict[str, float] = {}
        is_corrupt = dict.fromkeys(nodes, False)
        for fault in sorted(faults, key=lambda fault: fault.at):
            for node in nodes if fault.node is None else (fault.node,):
                if fault.what == "rotted":
                    since = inf
                    is_corrupt[node] = True
                elif fault.what in RECOVERY_EVENTS and is_corrupt[node]:
                    since = fault.at
                    is_corrupt[node] = False
                elif fault.what == "wiped":
                    since = fault.at
                    is_corrupt[node] = False  # a new disk has no corruption
                    self._wiped[node] = fault.at
                elif (
                    fault.what == "lost-power" and node in power_sensitive and not is_corrupt[node]
                ):
                    since = fault.at
                else:
                    continue
                self._times[node].append(fault.at)
                self._since[node].append(since)

    def has_loss(self, node: str) -> bool:
        """Return whether any fault may have destroyed data on `node`."""
        return bool(self._times[node])

    def wiped_at(self, node: str) -> float:
        """Return when `node`'s disk was last wiped, or minus infinity if it never was."""
        return self._wiped.get(node, -inf)

    @property
    def master_wiped_at(self) -> float:
        """When a fixed master last lost its disk. With failover, no single disk matters."""
        return -inf if self._master is None else self.wiped_at(self._master)

    def may_have_destroyed(self, append: AppendRecord) -> bool:
        """Return whether faults may have destroyed every acknowledged copy of `append`.

        That requires a later wipe of the master's disk, and at least `w` lost disks in total. A
        disk that was corrupt at or after that wipe counts as lost.
        """
        master_wiped_at = self.master_wiped_at
        if master_wiped_at < append.invoked:
            return False
        lost_nodes = [
            node
            for node in self._times
            if self.wiped_at(node) >= append.invoked
            or self.last_loss_at(node, inf) >= master_wiped_at
        ]
        return len(lost_nodes) >= (append.w if append.outcome == "ok" else 1)

    def is_corrupt(self, node: str, at: float) -> bool:
        return self.last_loss_at(node, at) == inf

    def last_loss_at(self, node: str, at: float) -> float:
        """Return when `node` last lost data, as of time `at`. Guarantees apply only after that
        loss.

        The result is infinity while the disk is corrupt, and minus infinity if there was no loss.
        """
        times = self._times[node]
        return self._since[node][bisect_right(times, at)] if times else -inf
