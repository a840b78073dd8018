"""Planted bug: the node repeats a failed sync, although it still reports the failure."""

from __future__ import annotations

import os
from contextlib import suppress

_fdatasync = os.fdatasync


def sync_again(descriptor: int) -> None:
    """Sync, and retry once after a failure before raising the original error."""
    try:
        _fdatasync(descriptor)
    except OSError:
        with suppress(OSError):
            _fdatasync(descriptor)
        raise


os.fdatasync = sync_again  # type: ignore[assignment]
