"""Adjusts the clocks of running nodes with libfaketime."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.cluster import Node

LIBRARIES = ("/usr/lib/*/faketime/libfaketime.so.1", "/usr/lib/faketime/libfaketime.so.1")


def library() -> Path | None:
    """Return the path of libfaketime, or None if it is not installed."""
    paths = (path for pattern in LIBRARIES for path in sorted(Path("/").glob(pattern[1:])))
    return next(paths, None)


class NodeClock:
    """Controls the clock of one node. It takes effect when the node next starts."""

    def __init__(self, node: Node) -> None:
        preloaded = library()
        assert preloaded is not None, "libfaketime is not installed"
        self._path = node.data.with_name(f"{node.name}.clock")
        self._node = node
        self.set(0)
        node.settings = node.settings | {
            "LD_PRELOAD": str(preloaded),
            "FAKETIME_TIMESTAMP_FILE": str(self._path),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            # This workaround for glibc before 2.30 makes waiting threads spin on newer versions.
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
        }

    def set(self, ahead_s: float) -> None:
        """Set the wall clock's offset. The monotonic clock and timeouts are not affected."""
        self._write(ahead_s, rate=1.0)

    def run_at(self, rate: float) -> None:
        """Make all clocks, including the monotonic one, run at `rate` from the next start.

        At a rate other than 1, libfaketime keeps the timed waits of threads from expiring. The
        event loop's timers work, but a disk worker would never retry a failed write.
        """
        self._write(0, rate=rate)
        fakes_all = rate != 1.0
        self._node.settings.pop("FAKETIME_DONT_FAKE_MONOTONIC", None)
        if not fakes_all:
            self._node.settings["FAKETIME_DONT_FAKE_MONOTONIC"] = "1"

    def _write(self, ahead_s: float, *, rate: float) -> None:
        # libfaketime divides `epoll` timeouts by the rate even if it leaves the monotonic clock
        # alone, so a rate cannot simulate the drift of only the wall clock.
        new = self._path.with_suffix(".new")
        new.write_text(f"{ahead_s:+f} x{rate:g}\n")
        os.replace(new, self._path)
