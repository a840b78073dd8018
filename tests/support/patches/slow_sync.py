"""Slows down syncs under the control of `tests.support.slow_disk`.

Each sync reads the control files in the directory `SLOW_DISK`. `plan` holds the delay in seconds
and the fraction of syncs to delay. While `hold` exists, every sync blocks. A slowed sync appends a
line to `log` when it starts and when it ends.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

POLL_INTERVAL_S = 0.005

_directory = Path(os.environ["SLOW_DISK"])
_random = Random(_directory.name)


def slowed(sync: Callable[[int], None]) -> Callable[[int], None]:
    """Wrap `sync` so that it obeys the control files."""

    def sync_slowly(descriptor: int) -> None:
        seconds = _seconds()
        is_held = (_directory / "hold").exists()
        if seconds or is_held:
            _record("begins")
            end = time.monotonic() + seconds
            while time.monotonic() < end or (_directory / "hold").exists():
                time.sleep(POLL_INTERVAL_S)
            sync(descriptor)
            _record("ends")
        else:
            sync(descriptor)

    return sync_slowly


def _seconds() -> float:
    try:
        seconds, fraction = map(float, (_directory / "plan").read_text().split())
    except FileNotFoundError:
        return 0.0
    return seconds if _random.random() < fraction else 0.0


def _record(event: str) -> None:
    with (_directory / "log").open("a") as file:
        file.write(f"{event}\n")


os.fsync = slowed(os.fsync)  # type: ignore[assignment]
os.fdatasync = slowed(os.fdatasync)  # type: ignore[assignment]
