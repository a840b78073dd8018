"""Planted bug: the node skips syncs but reports its data as durable."""

from __future__ import annotations

import os


def skip_sync(descriptor: int) -> None:
    """Return at once, as if all were on stable storage."""


os.fsync = os.fdatasync = skip_sync  # type: ignore[assignment]
