"""Collects reference cycles only on SIGUSR2, and then prints the types of their objects."""

from __future__ import annotations

import gc
import os
import signal

from replog.server import memory


def _report(*_: object) -> None:
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    names = " ".join({type(each).__name__ for each in gc.garbage})
    os.write(2, f"garbage: {names} end\n".encode())


assert memory.GC_THRESHOLDS
memory.GC_THRESHOLDS = (0, 0, 0)
signal.signal(signal.SIGUSR2, _report)
