"""Planted bug: the node repeats a failed sync, although it still reports the failure."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial


def sync_again(sync: Callable[[int], None], descriptor: int) -> None:
    """Sync, and retry once after a failure before raising the original error."""
    try:
        sync(descriptor)
    except OSError:
        with suppress(OSError):
            sync(descriptor)
        raise


os.fdatasync = partial(sync_again, os.fdatasync)
os.fsync = partial(sync_again, os.fsync)
