"""Slows down the deletion of segments, so that a test can kill a node in the middle of a trim."""

from __future__ import annotations

import time

from replog.storage.files import PosixFilesystem

REMOVAL_S = 0.1

_remove = PosixFilesystem.remove


def _remove_slowly(self: PosixFilesystem, path: str) -> None:
    if path.endswith(".ndjson"):
        time.sleep(REMOVAL_S)
    _remove(self, path)


setattr(PosixFilesystem, "remove", _remove_slowly)  # noqa: B010 - a patch
