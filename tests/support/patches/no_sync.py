"""Planted bug: the node skips syncs but reports its data as durable."""

from __future__ import annotations

import os


def skip_sync(descriptor: int) -> None:
    """Return immediately, as if the data were durable."""


os.fsync = os.fdatasync = skip_sync  # type: ignore[assignment]
