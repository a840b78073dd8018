"""Deliberate bugs in the core, the log and the shell, which the tests must detect.

PURE.
"""

from __future__ import annotations

from tests.simulator.planted import counting, disk, keys, links, losses, reading, reigns, streams
from tests.simulator.planted.bug import Planted

PLANTED: tuple[Planted, ...] = (
    *disk.BUGS,
    *streams.BUGS,
    *links.BUGS,
    *reigns.BUGS,
    *losses.BUGS,
    *counting.BUGS,
    *reading.BUGS,
    *keys.BUGS,
)

BUG_BY_NAME = {planted.name: planted for planted in PLANTED}
assert len(BUG_BY_NAME) == len(PLANTED), "two bugs have one name"
