"""Measures the size of the log and the free space on its disk."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

MEASUREMENT_INTERVAL_S: Final = 1.0
MEASUREMENT_WAIT_S: Final = 0.05
"""How long a report waits for a measurement. Other nodes may wait only 0.1 s for the report."""


@dataclass(frozen=True, slots=True)
class DiskUsage:
    log_bytes: int
    free_bytes: int


def measure_disk_usage(data_dir: str, *, intact_log_bytes: int, is_damaged: bool) -> DiskUsage:
    """Call this in a thread, because it blocks on a hanging disk. Raises: OSError."""
    disk = os.statvfs(data_dir)
    log_bytes = intact_log_bytes
    if is_damaged:  # Only the directory knows the files after the damage.
        with os.scandir(os.path.join(data_dir, "segments")) as files:
            log_bytes = sum(file.stat().st_size for file in files)
    return DiskUsage(log_bytes, disk.f_bavail * disk.f_frsize)


class DiskUsageSampler:
    """Measures for frequent reports, which a hanging disk must not delay.

    Only one measurement runs at a time, so such a disk occupies a single thread.
    """

    def __init__(self, data_dir: str) -> None:
        self._data_dir = data_dir
        self._usage: DiskUsage | None = None
        self._measurement: asyncio.Task[None] | None = None
        self._due_at = 0.0

    async def latest(self, *, intact_log_bytes: int, is_damaged: bool) -> DiskUsage | None:
        """Return the last measurement, or None if it has failed or none has finished yet."""
        is_idle = self._measurement is None or self._measurement.done()
        if is_idle and time.monotonic() >= self._due_at:
            self._due_at = time.monotonic() + MEASUREMENT_INTERVAL_S
            self._measurement = asyncio.create_task(
                self._measure(intact_log_bytes, is_damaged=is_damaged)
            )
            await asyncio.wait([self._measurement], timeout=MEASUREMENT_WAIT_S)
        return self._usage

    async def _measure(self, intact_log_bytes: int, *, is_damaged: bool) -> None:
        usage = None
        with suppress(OSError):
            usage = await asyncio.to_thread(
                measure_disk_usage,
                self._data_dir,
                intact_log_bytes=intact_log_bytes,
                is_damaged=is_damaged,
            )
        self._usage = usage
