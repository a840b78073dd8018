"""A small tmpfs that fills up and returns ENOSPC.

This needs root on Linux. Space is allocated in pages, so a write may partly succeed.
"""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def ignoring_enospc() -> Iterator[None]:
    """Ignore the error when no space is left."""
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise


class SmallDisk:
    """A mounted disk that is filled with files next to the node's own."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._ballast = directory / "ballast"
        self._names = directory / "names"

    @property
    def free_bytes(self) -> int:
        stats = os.statvfs(self._directory)
        return stats.f_bavail * stats.f_frsize

    @property
    def size_bytes(self) -> int:
        stats = os.statvfs(self._directory)
        return stats.f_blocks * stats.f_frsize

    def fill(self, *, leave: int) -> None:
        """Use up all space except `leave` bytes, which a running node may then use."""
        with ignoring_enospc(), self._ballast.open("ab", buffering=0) as file:
            file.write(bytes(max(0, self.free_bytes - leave)))

    def fill_inodes(self, *, leave: int) -> None:
        """Use up all inodes except `leave`. Existing files can still grow."""
        self._names.mkdir(exist_ok=True)
        number = 0
        with ignoring_enospc():
            while os.statvfs(self._directory).f_favail > leave:
                (self._names / str(number)).touch()
                number += 1

    def free(self) -> None:
        """Remove the files created by `fill` and `fill_inodes`."""
        self._ballast.unlink(missing_ok=True)
        for path in self._names.glob("*"):
            path.unlink()

    def resize(self, size: str) -> None:
        """Change the size of the disk, for example to "16m"."""
        _run("mount", "-o", f"remount,size={size}", self._directory)


@contextmanager
def small_disk(directory: Path, *, size: str, files: int | None = None) -> Iterator[SmallDisk]:
    """Create `directory` and mount an empty disk on it.

    Args:
        files: The number of inodes. None uses the tmpfs default.
    """
    directory.mkdir(parents=True)
    options = f"size={size}" + ("" if files is None else f",nr_inodes={files}")
    _run("mount", "-t", "tmpfs", "-o", options, "replog-test", directory)
    try:
        yield SmallDisk(directory)
    finally:
        _run("umount", "--lazy", directory)


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr}"
