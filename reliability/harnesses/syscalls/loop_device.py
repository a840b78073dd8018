"""Row 4 with a real disk failure: ext4 on a loop device whose backing file cannot grow.

The backing file is sparse and lives on a small tmpfs. Once that is full, fdatasync fails with EIO,
or occasionally ENOSPC, and the dirty pages are lost. The next mount shows what remains. If another
process's sync fails first, ext4 becomes read-only and the node's next write fails.
"""

from __future__ import annotations

import errno
import json
import os
import re
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Self

from reliability.clusters import HarnessCluster
from reliability.convergence import converge_and_check
from reliability.disks import read_disk
from reliability.harness import Counts, Mode, Violation, mode_of
from reliability.harnesses.syscalls.after_failure import (
    first_failure,
    refused_but_written,
    syncs_after,
)
from reliability.harnesses.syscalls.nodes import EXIT_TIMEOUT_S
from reliability.recording import Recording, RecordingClient
from reliability.strace import Strace
from reliability.strace_parser import Trace
from reliability.workload import Clients
from replog.tools.history.parser import read_history
from tests.support.cluster import MASTER, S1, S2, ProcessCluster, wait_live
from tests.support.patched import patch
from tests.support.waiting import wait_until

VICTIMS = (MASTER, S1, MASTER)
"""The failing node, rotating by case. In the last position, a fixed master is alone."""
BRIEF_FAILURE_CASE = 4
"""This case runs `fail_briefly`. It is the first one with a fixed master."""
TMPFS_SIZE = "16m"
SIZE_BYTES = 32 * 1024 * 1024
JOURNAL_INODE = 8
FREE_BYTES_MAX = 1024 * 1024
"""The most space that is left to the device, enough for a few hundred appends."""

SYNCS_MAX = 100
LATER_SEED_OFFSET = 1_000_000
"""An offset to the seed of the later clients, so that their messages are unique."""
CALLS = (
    "openat", "close", "pwrite64", "write", "ftruncate", "fdatasync", "fsync", "sync_file_range",
    "syncfs", "rename", "unlink", "mkdir",
)  # fmt: skip
EXIT_BUCKETS_S = (0.01, 0.03, 0.1, 0.3, 1.0)
"""The histogram buckets for the time that a node takes to exit."""

_FAILING_BATCH = ("x" * 1_000_000,) * 5
"""It is too large for one request to the device, so some request finds no space at all. On some
kernels, a loop device reports a request that found space for its first page as a success."""
_FAULT_MESSAGE = re.compile(r"Input/output error|Read-only file system|sync failed .*No space")


class LoopDisk:
    """An ext4 filesystem at `mount`, on a loop device backed by a file in the tmpfs `memory`.

    Args:
        turns_read_only: Whether ext4 becomes read-only after the first failed data write.
    """

    def __init__(self, memory: Path, mount: Path, *, turns_read_only: bool) -> None:
        self._options = "loop,data_err=abort" if turns_read_only else "loop"
        self._memory = memory
        self._mount = mount
        self._image = memory / "image"
        self._ballast = memory / "ballast"

    def make(self) -> None:
        with self._image.open("wb") as file:
            file.truncate(SIZE_BYTES)
        run("mkfs.ext4", "-q", "-F", "-E", "lazy_itable_init=0,lazy_journal_init=1", self._image)

    def allocate_journal(self) -> None:
        """Give the journal its space now, so that a full device does not abort it."""
        block_bytes = os.statvfs(self._mount).f_frsize
        with self._image.open("r+b") as file:
            for block in run("debugfs", "-R", f"blocks <{JOURNAL_INODE}>", self._image).split():
                os.posix_fallocate(file.fileno(), int(block) * block_bytes, block_bytes)

    def mount(self) -> None:
        run("mount", "-o", self._options, self._image, self._mount)

    def unmount(self) -> None:
        """Unmount the file system, discarding everything that did not reach the device.

        A mount namespace created meanwhile, such as a container's, can briefly keep it mounted.
        """
        run("umount", self._mount)
        wait_until(lambda: not run("losetup", "-j", self._image), "the loop device is free")

    def exhaust_space(self, *, leave: int) -> None:
        """Leave the device only `leave` more bytes of space.

        Kernel write-back may use some of the space meanwhile, so the free space is checked again.
        """
        with self._ballast.open("wb") as file:
            while (size := self._free_bytes() - leave) > 0:
                try:
                    os.posix_fallocate(file.fileno(), 0, size)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                else:
                    return

    def _free_bytes(self) -> int:
        stats = os.statvfs(self._memory)
        return stats.f_bavail * stats.f_frsize

    def fail_another_sync(self) -> None:
        """Make the sync of another file fail, and wait until ext4 is read-only."""
        path = self._mount / "lost+found" / "another"
        for _ in range(SYNCS_MAX):
            try:
                with path.open("ab") as file:
                    file.write(bytes(1 << 16))
                    file.flush()
                    os.fsync(file.fileno())
            except OSError as error:
                if error.errno == errno.EROFS:
                    return
        raise AssertionError(f"{SYNCS_MAX} syncs on a full device did not make ext4 read-only")

    def release_space(self) -> None:
        self._ballast.unlink()


def run(*command: str | Path) -> str:
    """Run a command, assert that it succeeds, and return its output."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (command, done.stdout, done.stderr)
    return done.stdout


@contextmanager
def loop_disk(memory: Path, mount: Path, *, turns_read_only: bool) -> Iterator[LoopDisk]:
    """Yield a new mounted disk, and remove it completely afterwards."""
    for directory in (memory, mount):
        directory.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={TMPFS_SIZE}", "replog-reliability", memory)
    try:
        disk = LoopDisk(memory, mount, turns_read_only=turns_read_only)
        disk.make()
        disk.mount()
        try:
            yield disk
        finally:
            if mount.is_mount():
                run("umount", "--lazy", mount)
    finally:
        run("umount", "--lazy", memory)


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one case.

    Attributes:
        victim: The node whose disk fails.
        is_alone: Whether the secondaries are down, so that the victim has the only copy.
        is_read_only: Whether another process's sync fails first, which makes ext4 read-only.
    """

    case: int
    victim: str
    is_alone: bool
    is_read_only: bool

    @classmethod
    def of(cls, case: int) -> Self:
        round_, turn = divmod(case, len(VICTIMS))
        is_alone = turn == len(VICTIMS) - 1 and mode_of(case) is Mode.FIXED
        return cls(case, VICTIMS[turn], is_alone, round_ % 2 == 1)


def run_case(case: int, directory: Path, *patches: str, is_timed: bool = True) -> Counts:
    """Make one node's disk fail. The case number selects how and when.

    Args:
        patches: Bugs to plant in that node, for testing this harness.
        is_timed: Whether the node must exit within `EXIT_TIMEOUT_S`.
    """
    if case == BRIEF_FAILURE_CASE:
        return fail_briefly(directory, *patches)
    plan = Plan.of(case)
    with (
        loop_disk(
            directory / "memory", directory / plan.victim, turns_read_only=plan.is_read_only
        ) as disk,
        HarnessCluster(
            directory, mode_of(case), has_small_segments=False, has_tls_tokens_and_retention=True
        ) as cluster,
        cluster.record() as recording,
    ):
        node = cluster.node[plan.victim]
        patch(node, *patches)
        cluster.start_all()
        with Strace(node.pid, directory / "trace", calls=CALLS, all_threads=True) as strace:
            status = _fail(plan, disk, cluster, recording)
        counts = Counter(_check_exit(status, node.output().splitlines()))
        disk.unmount()
        recording.fault("lost-power", node.url)
        disk.release_space()
        disk.mount()
        for name in cluster.nodes:
            if not cluster.node[name].is_running:
                cluster.start(name)
                wait_live(cluster, name)
        counts.update(converge_and_check(cluster, recording, failed=(plan.victim,)))
        counts.update(
            _check_last_calls(
                plan.victim, strace.read(), str(node.data), recording.path, is_timed=is_timed
            )
        )
        cluster.close()
        return counts


def fail_briefly(directory: Path, *patches: str) -> Counts:
    """Fail one write of a single node, restart it without remounting, append, remount and verify.

    The restarted node finds the pages of the failed write in the cache, and continues after them.
    """
    with (
        loop_disk(directory / "memory", directory / MASTER, turns_read_only=False) as disk,
        ProcessCluster(directory, secondaries=0) as cluster,
    ):

        def append(*messages: str) -> bool:
            body = json.dumps([{"message": message} for message in messages])
            return cluster.request(MASTER, "POST", "/logs", body).is_success

        node, later = cluster.master, [f"later {number}" for number in range(10)]
        patch(node, *patches)
        disk.allocate_journal()
        cluster.start_all()
        assert append("before")
        run("sync", "--file-system", node.data)
        disk.exhaust_space(leave=0)
        assert not append(*_FAILING_BATCH), "the disk did not fail"
        counts = _check_exit(node.wait_for_exit(), node.output().splitlines())
        disk.release_space()
        cluster.start_all()
        assert all(map(append, later))
        cluster.stop(MASTER)
        disk.unmount()
        disk.mount()
        if lost := {"before", *later} - set(read_disk(node.data).messages):
            raise Violation(f"entries were lost after a brief disk failure: {sorted(lost)}")
        return counts


def _fail(plan: Plan, disk: LoopDisk, cluster: HarnessCluster, recording: Recording) -> int:
    """Make the disk fail under load, and return the node's exit status."""
    random = Random(plan.case)
    node = cluster.node[plan.victim]
    concerns = (1,) if plan.is_alone else (1, 2, 3)
    seeds = (plan.case, plan.case + LATER_SEED_OFFSET)
    before, after = (
        Clients(recording, seed=seed, clients=4, concerns=concerns, timeout_s=5) for seed in seeds
    )
    with ExitStack() as stack:
        stack.enter_context(before)
        begin = random.randrange(5, 100)
        wait_until(lambda: before.acknowledged >= begin, "appends", explain=cluster.explain)
        if plan.is_alone:
            for name in (S1, S2):
                cluster.kill(name)
        if plan.is_read_only:
            before.stop()  # with nothing left to sync, the next call is a write
            disk.exhaust_space(leave=0)
            disk.fail_another_sync()
            stack.enter_context(after)
        else:
            disk.exhaust_space(leave=random.randrange(FREE_BYTES_MAX))
        status = node.wait_for_exit(120)
        recording.fault("disk-failed", node.url)
        if not plan.is_alone:
            _assert_others_serve(recording, cluster, plan.victim)
    return status


def _assert_others_serve(recording: Recording, cluster: HarnessCluster, victim: str) -> None:
    with closing(RecordingClient(recording, 100, timeout_s=20)) as client:
        if victim == MASTER and not cluster.has_failover:
            outcomes = [client.read(cluster.url(name)).outcome for name in (S1, S2)]
            if set(outcomes) != {"ok"}:
                raise Violation(f"the other nodes stopped serving: {outcomes}\n{cluster.explain()}")
        else:
            for _ in range(5):
                cluster.require_append(client, "a failed disk")


def _check_exit(status: int, output: Sequence[str]) -> Counts:
    """Assert that the node exited with status 1 and logged the reason in one line."""
    assert status == 1, (status, output[-20:])
    assert not any("Traceback" in line for line in output), "\n".join(output)
    reasons = [line for line in output if _FAULT_MESSAGE.search(line)]
    assert len(reasons) == 1, "\n".join(output)
    return {"failed": 1}


def _check_last_calls(
    victim: str, trace: Trace, data: str, history: Path, *, is_timed: bool
) -> Counts:
    """Assert that the node exited soon, synced no more, and refused nothing that it wrote."""
    failure = first_failure(trace, data)
    syncs = syncs_after(failure, trace.calls, data)
    if syncs:
        raise Violation(f"P2: {failure.call}, and then {', '.join(map(str, syncs))}")
    with history.open("rb") as lines:
        appends = read_history(lines).appends
    refused = [one for line in appends if line.outcome == "refused" for one in line.messages]
    stored = refused_but_written(refused, trace.calls, data)
    if stored:
        raise Violation(f"P3: {victim} wrote messages that it reported as not stored: {stored}")
    if is_timed and failure.exit_delay_s > EXIT_TIMEOUT_S:
        raise Violation(f"{victim} exited only after {failure.exit_delay_s:.3f} s")
    within_s = next((one for one in EXIT_BUCKETS_S if failure.exit_delay_s <= one), None)
    bucket = "exited later" if within_s is None else f"exited within {within_s:g} s"
    return {f"{victim} exited after a failed {failure.call.name}": 1, bucket: 1}
