"""A single node that serves a restored backup."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from replog import Client
from tests.support.cluster import ProcessCluster, replog
from tests.support.launching import SOURCE


@contextmanager
def restored_from(
    backup: str | Path, directory: Path, *options: str, source: Path = SOURCE
) -> Iterator[Client]:
    """Verify and restore `backup`, and yield a client of the new log.

    Args:
        options: Further options for `replog restore`.
        source: The release that verifies and restores. The node always runs this version.
    """
    directory.mkdir()
    with ProcessCluster(directory, secondaries=0) as restored:
        restore = ["restore", "--from", backup, restored.master.data, *options]
        for arguments in (["verify", backup], restore):
            done = replog(*arguments, source=source)
            assert done.returncode == 0, done.stdout + done.stderr
        with Client(restored.start_all().urls) as client:
            yield client
