"""Tune the garbage collector and glibc's allocator for a node's process."""

from __future__ import annotations

import asyncio
import gc
import sys
from contextlib import suppress
from typing import Protocol

GC_THRESHOLDS = (700, 10, 100)
"""The garbage collector's thresholds, which make full collections ten times rarer than usual.

With 10,000 connections, a full collection blocks the event loop for 0.1 to 0.3 s and frees almost
nothing.
"""

M_ARENA_MAX = -8
"""The number of the `mallopt` parameter, from glibc's malloc.h."""

MALLOC_WARM_UP_BYTES = 16 * 1024 * 1024
"""The size of a block that is allocated and freed at startup, to raise glibc's mmap threshold.

Otherwise glibc returns each batch's memory to the kernel and requests it again. With the higher
threshold, batches of 1,000 entries are 1.15 times as fast.
"""

RELEASE_INTERVAL_S = 10.0


class _CFunction(Protocol):
    def __call__(self, *arguments: int) -> int: ...


def share_one_malloc_arena() -> None:
    """Make glibc serve all threads from one arena. Call this before the first thread starts.

    Otherwise each thread keeps its own freed memory, which adds 20 MB after large appends.
    """
    if mallopt := _glibc_function("mallopt"):
        mallopt(M_ARENA_MAX, 1)


def tune_after_startup() -> None:
    # Imported objects live forever, so exclude them from collections, including the one at exit.
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    gc.enable()
    bytes(MALLOC_WARM_UP_BYTES)  # The block is never written, so it uses no memory.


async def release_free_pages_regularly() -> None:
    """Return the heap's free pages to the kernel, until cancelled. This does nothing without glibc.

    Each TLS connection allocates a buffer of 256 KiB, so short connections fragment the heap. By
    itself, glibc releases only the free pages at the end of the heap.
    """
    if malloc_trim := _glibc_function("malloc_trim"):
        while True:
            await asyncio.sleep(RELEASE_INTERVAL_S)
            malloc_trim(0)


def _glibc_function(name: str) -> _CFunction | None:
    """Return a function of the C library, or None if it is not available."""
    if sys.platform == "linux":
        # Some Python builds have no ctypes, and musl does not provide these functions.
        # The import raises MemoryError where libffi can map no executable memory.
        with suppress(ImportError, MemoryError, AttributeError):
            import ctypes

            function: _CFunction = getattr(ctypes.CDLL(None), name)
            return function
    return None
