"""Makes the master enforce retention every 0.2 s instead of every 5 s."""

from __future__ import annotations

from replog.core.types import ticks
from replog.node import node

assert node.RETENTION_INTERVAL_TICKS
node.RETENTION_INTERVAL_TICKS = ticks(0.2)
