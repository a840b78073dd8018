"""Samples a process's resource usage from Linux's /proc, and checks it for growth."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from types import TracebackType
from typing import Self

import msgspec

from reliability.harness import Violation
from replog.storage.segment_set import OPEN_FILES_MAX
from tests.support.cluster import resident_bytes

MIB = 1024 * 1024


class Usage(msgspec.Struct, frozen=True):
    """The resources that one process used at one moment.

    Attributes:
        descriptors: The open file descriptors, excluding those of segments.
        segment_files: The open segment files. A node caches up to `OPEN_FILES_MAX` of them.
    """

    resident_bytes: int
    descriptors: int
    threads: int
    segment_files: int = 0

    @classmethod
    def of(cls, pid: int) -> Self:
        """Sample a process, or raise OSError or ValueError if it has exited."""
        process = Path("/proc", str(pid))
        opened = _open_paths(process / "fd")
        segment_files = sum("/segments/" in target for target in opened)
        return cls(
            resident_bytes=resident_bytes((process / "status").read_text()),
            descriptors=len(opened) - segment_files,
            threads=len(os.listdir(process / "task")),
            segment_files=segment_files,
        )


def _open_paths(descriptors: Path) -> list[str]:
    """Return the target of each descriptor, omitting any that were closed meanwhile."""
    paths = []
    for name in os.listdir(descriptors):
        with suppress(FileNotFoundError):
            paths.append(os.readlink(descriptors / name))
    return paths


GROWTH_MAX = Usage(resident_bytes=8 * MIB, descriptors=4, threads=1, segment_files=OPEN_FILES_MAX)
"""The allowed growth of the median from the first to the last third of a run.

It tolerates allocator noise, but not a leak of 100 bytes per append over 100,000 appends.
"""


class UsageSampler:
    """Samples the usage of some processes on a thread, from `begin` until the context exits."""

    def __init__(self, pids: Sequence[int], *, every_s: float = 0.5) -> None:
        self.samples: dict[int, list[Usage]] = {pid: [] for pid in pids}
        self._every_s = every_s
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watch")

    def begin(self) -> None:
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._ending.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        due = time.monotonic()
        while not self._ending.wait(max(0.0, due - time.monotonic())):
            due += self._every_s
            for pid, samples in self.samples.items():
                with suppress(OSError, ValueError):
                    samples.append(Usage.of(pid))


def first_and_last_median(samples: Sequence[Usage]) -> tuple[Usage, Usage]:
    """Return the medians of the first and of the last third."""
    third = len(samples) // 3
    assert third, f"{len(samples)} samples are too few"
    return _median(samples[:third]), _median(samples[-third:])


def assert_no_growth(node: str, samples: Sequence[Usage]) -> None:
    """Raise `Violation` if the last third exceeds the first by more than `GROWTH_MAX`."""
    first, last = first_and_last_median(samples)
    for name in Usage.__struct_fields__:
        before, after = getattr(first, name), getattr(last, name)
        if after - before > getattr(GROWTH_MAX, name):
            raise Violation(f"P10: {node} grew from {before:,} to {after:,} {name}")


def _median(samples: Sequence[Usage]) -> Usage:
    return Usage(
        *(
            round(median(getattr(sample, name) for sample in samples))
            for name in Usage.__struct_fields__
        )
    )
