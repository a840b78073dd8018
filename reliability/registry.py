"""All harnesses, by row.

PURE.
"""

from __future__ import annotations

from reliability.harness import Harness
from reliability.harnesses import (
    bad_input,
    clocks,
    compose_storms,
    corruption,
    decoders,
    dropped_packets,
    failovers,
    full_disks,
    hostile_clients,
    kill_storms,
    lost_entries,
    partitions,
    planted,
    power_cuts,
    rejoin,
    retries,
    rolling_restarts,
    simulator,
    slow_disks,
    soak,
    syscalls,
)

HARNESSES: tuple[Harness, ...] = (
    *simulator.HARNESSES,
    *planted.HARNESSES,
    *power_cuts.HARNESSES,
    *syscalls.HARNESSES,
    *corruption.HARNESSES,
    *rejoin.HARNESSES,
    *partitions.HARNESSES,
    *dropped_packets.HARNESSES,
    *failovers.HARNESSES,
    *lost_entries.HARNESSES,
    *kill_storms.HARNESSES,
    *rolling_restarts.HARNESSES,
    *compose_storms.HARNESSES,
    *retries.HARNESSES,
    *bad_input.HARNESSES,
    *hostile_clients.HARNESSES,
    *full_disks.HARNESSES,
    *slow_disks.HARNESSES,
    *clocks.HARNESSES,
    *decoders.HARNESSES,
    *soak.HARNESSES,
)

HARNESS_BY_NAME = {harness.name: harness for harness in HARNESSES}
assert len(HARNESS_BY_NAME) == len(HARNESSES), "two harnesses have one name"
