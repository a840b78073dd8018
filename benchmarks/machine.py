"""Describes the machine on which the benchmarks run."""

from __future__ import annotations

import os
import platform
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from benchmarks.report import Summary, summarize, table


@dataclass(frozen=True, slots=True)
class Machine:
    """The properties of the machine that affect the results."""

    system: str
    processor: str
    processors: int
    python: str
    filesystem: str
    """The type of the file system that holds the data directories."""
    sync_ms: Summary
    """The duration of one fdatasync after a write of 4 KiB on that file system."""


def inspect_machine(directory: Path) -> Machine:
    return Machine(
        system=f"{platform.system()} {'.'.join(platform.release().split('.')[:2])}",
        processor=processor(),
        processors=os.cpu_count() or 0,
        python=platform.python_version(),
        filesystem=filesystem_of(directory),
        sync_ms=summarize(time_syncs(directory / "sync")),
    )


def processor() -> str:
    """Return the processor's name from Linux, or from Python on other systems."""
    path = Path("/proc/cpuinfo")
    lines = path.read_text().splitlines() if path.exists() else []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.processor() or platform.machine()


def filesystem_of(directory: Path) -> str:
    """Return the type of the file system that holds `directory`, or "" if unknown."""
    mounts = Path("/proc/self/mounts")
    if not mounts.exists():
        return ""
    type_by_mount = {
        Path(words[1]): words[2] for words in map(str.split, mounts.read_text().splitlines())
    }
    for parent in (directory.resolve(), *directory.resolve().parents):
        if parent in type_by_mount:
            return type_by_mount[parent]
    return ""


@dataclass(frozen=True, slots=True)
class CpuTimes:
    """The CPU time used so far, in seconds of one processor.

    Attributes:
        all_s: The time of all programs and the kernel, including hypervisor steal time.
        own_s: The time of this process and the children that it has waited for.
    """

    all_s: float
    own_s: float
    at: float

    @classmethod
    def now(cls) -> Self:
        own = os.times()
        own_s = own.user + own.system + own.children_user + own.children_system
        return cls(_system_cpu_s(), own_s, time.perf_counter())

    def others_percent_since(self, before: Self) -> float:
        """Return the percentage of CPU capacity that other programs used, or 0 if unknown."""
        others_s = (self.all_s - before.all_s) - (self.own_s - before.own_s)
        capacity_s = (self.at - before.at) * (os.cpu_count() or 1)
        return max(0.0, 100 * others_s / capacity_s)


def _system_cpu_s() -> float:
    path = Path("/proc/stat")
    if not path.exists():
        return 0.0
    user, nice, system, _idle, _waiting, irq, soft_irq, stolen = map(
        int, path.read_text().split("\n", 1)[0].split()[1:9]
    )
    return (user + nice + system + irq + soft_irq + stolen) / os.sysconf("SC_CLK_TCK")


def process_cpu_s(pid: int) -> float:
    """Return the CPU time of a process, including threads that have ended (Linux only)."""
    clock_id = ~pid << 3 | 2  # Python lacks clock_getcpuclockid, which returns this.
    return time.clock_gettime(clock_id)


def process_tree_cpu_s(pid: int) -> float:
    """Return the CPU time of a server and its children, including those that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    ended_children_ticks = int(fields[13]) + int(fields[14])
    total_s = process_cpu_s(pid) + ended_children_ticks / os.sysconf("SC_CLK_TCK")
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        with suppress(OSError):  # It has just ended.
            total_s += process_cpu_s(int(child))
    return total_s


def time_syncs(path: Path, count: int = 200) -> list[float]:
    """Return the milliseconds of each of `count` syncs after a write."""
    sync = getattr(os, "fdatasync", os.fsync)
    durations_ms = []
    with path.open("wb", buffering=0) as file:
        for _ in range(count):
            file.write(bytes(4096))
            started = time.perf_counter()
            sync(file.fileno())
            durations_ms.append(1000 * (time.perf_counter() - started))
    path.unlink()
    return durations_ms


def describe(machine: Machine) -> str:
    rows = [
        ["system", machine.system],
        ["processor", f"{machine.processors} × {machine.processor}"],
        ["Python", machine.python],
        ["file system", machine.filesystem],
        ["fdatasync, ms", machine.sync_ms.text(2)],
    ]
    return table("Machine", ["", ""], rows)
