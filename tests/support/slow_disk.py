"""Slows down or blocks the syncs of a running node.

The node sleeps on the syncing thread before each sync. See `patches/slow_sync.py`.
"""

from __future__ import annotations

from pathlib import Path

from tests.support.cluster import Node
from tests.support.patched import patch


class SlowDisk:
    """Controls the sync duration of one node. Syncs are not slowed until requested."""

    def __init__(self, node: Node, directory: Path, *patches: str) -> None:
        """Attach to a node that has not started. The node may have other patches.

        Args:
            directory: Created to hold the control files.
        """
        directory.mkdir(parents=True)
        self._directory = directory
        patch(node, "slow_sync", *patches, SLOW_DISK=str(directory))

    def set_sync_duration(self, seconds: float, *, part: float = 1.0) -> None:
        """Slow down a random fraction `part` of the syncs to this duration."""
        self._write_control_file("plan", f"{seconds} {part}")

    def hold(self) -> None:
        """Block every sync that starts from now on, until `release` is called."""
        self._write_control_file("hold", "")

    def release(self) -> None:
        (self._directory / "hold").unlink()

    @property
    def is_syncing(self) -> bool:
        """Whether a slowed sync is in progress."""
        events = self._events()
        return events.count("begins") > events.count("ends")

    @property
    def syncs_started(self) -> int:
        """The number of slowed syncs that have started."""
        return self._events().count("begins")

    @property
    def syncs_finished(self) -> int:
        """The number of slowed syncs that have finished."""
        return self._events().count("ends")

    def _events(self) -> list[str]:
        log = self._directory / "log"
        return log.read_text().split() if log.exists() else []

    def _write_control_file(self, name: str, text: str) -> None:
        new = self._directory / f"{name}.new"
        new.write_text(text)
        new.rename(self._directory / name)
