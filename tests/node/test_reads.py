"""Small pages on the event loop, and the threads that take over from a slow disk."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from random import Random

import pytest

from replog.core.types import EntryId
from replog.node.reading import reads
from replog.node.reading.reads import AsyncLogReader
from replog.storage.reading import lookup
from tests.simulator.disk import SimFilesystem
from tests.storage.logs import append_durably, open_log

FIRST = EntryId(1)


@dataclass
class Clock:
    """A manual clock that advances on every reading."""

    now: float = 100.0
    step: float = 0.0

    def monotonic(self):
        self.now += self.step
        return self.now


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(reads, "time", clock)
    return clock


@pytest.fixture
def threads():
    with ThreadPoolExecutor(1) as threads:
        yield threads


@pytest.fixture
def entries(threads):
    log = open_log(SimFilesystem(Random(0)))
    append_durably(log, "one", "two")
    return AsyncLogReader(log, threads, stopping=asyncio.Event(), disk_busy_s=lambda: 0.0)


def test_two_consecutive_slow_reads_move_later_reads_to_threads(entries, clock):
    clock.step = 0.02
    assert entries.try_read_page(FIRST, FIRST) is not None
    assert entries.try_read_page(FIRST, FIRST) is not None
    assert entries.try_read_page(FIRST, FIRST) is None
    clock.step = 0.0
    assert entries.try_read_page(FIRST, FIRST) is None
    clock.now += 1.1
    assert entries.try_read_page(FIRST, FIRST) is not None


def test_single_slow_read_keeps_reads_on_the_event_loop(entries, clock):
    for step in (0.02, 0.0, 0.02, 0.0, 0.02, 0.0):
        clock.step = step
        assert entries.try_read_page(FIRST, FIRST) is not None


def test_a_long_page_is_never_read_on_the_loop(entries):
    assert entries.try_read_page(FIRST, EntryId(1001)) is None


def test_hash_at_reads_the_stored_hash_without_rehashing_the_batch(threads, monkeypatch):
    """A batch may have 16 MiB, and a thousand clients may ask for a page of it at once."""
    log = open_log(SimFilesystem(Random(0)))
    append_durably(log, "one", "two")
    monkeypatch.setattr(lookup, "end_of_batch", None)
    entries = AsyncLogReader(log, threads, stopping=asyncio.Event(), disk_busy_s=lambda: 0.0)
    assert asyncio.run(entries.hash_at(FIRST)) == log.head.hash
