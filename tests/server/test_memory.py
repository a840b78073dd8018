"""A node returns free memory to the kernel."""

import asyncio
import platform
import sys
from pathlib import Path
from types import SimpleNamespace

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


async def test_tuning_is_skipped_where_ctypes_can_map_no_executable_memory(monkeypatch):
    def find_spec(name, *_):
        if name == "ctypes":
            raise MemoryError

    monkeypatch.delitem(sys.modules, "ctypes", raising=False)
    monkeypatch.setattr(sys, "meta_path", [SimpleNamespace(find_spec=find_spec), *sys.meta_path])
    memory.share_one_malloc_arena()
    await asyncio.wait_for(memory.release_free_pages_regularly(), timeout=10)
