"""A node returns free memory to the kernel."""

import asyncio
import platform
from pathlib import Path

import pytest

from replog.server import memory
from tests.support.cluster import resident_bytes
from tests.support.nodes import until

BLOCK_BYTES = 64 * 1024
"""This is below glibc's lowest mmap threshold, so the blocks are on the heap."""


def own_bytes():
    return resident_bytes(Path("/proc/self/status").read_text())


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
async def test_free_pages_in_the_middle_of_the_heap_are_released(monkeypatch):
    monkeypatch.setattr(memory, "RELEASE_INTERVAL_S", 0.01)
    blocks = [b"x" * BLOCK_BYTES for _ in range(1024)]
    blocks = [*blocks[::16], blocks[-1]]  # This frees 60 MiB between the remaining blocks.
    limit = own_bytes() - 30 * 1024 * 1024
    task = asyncio.ensure_future(memory.release_free_pages_regularly())
    try:
        await until(lambda: own_bytes() < limit, "the pages are released")
    finally:
        task.cancel()
