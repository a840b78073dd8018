"""Starts and stops server processes, and reads their CPU time. This module requires Linux."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from benchmarks.peers import BenchmarkError

START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 10.0
_UNPRIVILEGED_ID = 65534


class Processes:
    """The processes of one cluster. They run in `directory` and write their output there.

    `wrapper` is a prefix for each server's command. It must run until the server has exited.
    """

    def __init__(self, directory: Path, wrapper: Sequence[str] = ()) -> None:
        self.directory = directory
        self._wrapper = wrapper
        self._log = directory / "output.log"
        self._started: list[subprocess.Popen[bytes]] = []
        self._user: int | None = None

    def avoid_root(self) -> None:
        """Run all later commands as `nobody` if this process is root."""
        if os.geteuid() == 0:
            self._user = _UNPRIVILEGED_ID
            os.chown(self.directory, _UNPRIVILEGED_ID, _UNPRIVILEGED_ID)

    def start(self, *command: object) -> None:
        with self._log.open("ab") as log:
            self._started.append(self._spawn((*self._wrapper, *command), log.fileno()))

    def run(self, *command: object) -> str:
        """Run a command to completion, and return its output."""
        with self._spawn(command, subprocess.PIPE) as process:
            output = process.communicate()[0].decode(errors="replace").strip()
        if process.returncode:
            raise BenchmarkError(f"{command[0]} failed: {output[-1000:]}")
        return output

    def _spawn(self, command: Iterable[object], output: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [str(word) for word in command],
            cwd=self.directory,
            # These variables could change the settings of etcd or PostgreSQL.
            env={k: v for k, v in os.environ.items() if not k.startswith(("ETCD_", "PG"))},
            user=self._user,
            group=self._user,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            process_group=0,  # Ctrl-C reaches only the benchmark, which then calls `stop`
        )

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Poll `condition` until it is true. It may raise while the servers are starting."""
        deadline, reason = time.monotonic() + START_TIMEOUT_S, "timed out"
        while time.monotonic() < deadline:
            if any(process.poll() is not None for process in self._started):
                reason = "a server exited"
                break
            try:
                if condition():
                    return
            except (OSError, BenchmarkError) as error:
                reason = str(error)
            time.sleep(0.1)
        output = self._log.read_text(errors="replace")[-2000:]
        raise BenchmarkError(f"gave up waiting for {what}: {reason}\n{output}")

    def pids(self) -> list[int]:
        """Return the ids of the running servers and of all their descendants."""
        children = defaultdict(list)
        for directory in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # the process has exited
                parent = _stat_fields(directory)[1]
                children[int(parent)].append(int(directory.name))
        pids = [process.pid for process in self._started if process.poll() is None]
        for pid in pids:
            pids.extend(children[pid])
        return pids

    def stop(self) -> None:
        """Interrupt the servers, and kill those that have not exited in time."""
        for process in self._started:
            if process.poll() is None:
                # strace does not pass signals on, so the whole group gets this one.
                os.killpg(process.pid, signal.SIGINT)  # lets PostgreSQL free its shared memory
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for process in self._started:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
        for pid in self.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for process in self._started:
            process.wait()


def _stat_fields(process_directory: Path) -> list[str]:
    """Return the fields of proc_pid_stat(5) that follow the command's name."""
    return (process_directory / "stat").read_text().rpartition(")")[2].split()


def cpu_s(pids: Iterable[int], *, with_exited_children: bool = False) -> dict[int, float]:
    """Return the CPU time that each process has used, omitting those that have exited."""
    used_s = {}
    for pid in pids:
        with suppress(OSError):
            # This is the id from clock_getcpuclockid(3). /proc counts only in steps of 10 ms.
            used_s[pid] = time.clock_gettime(~pid << 3 | 2)
            if with_exited_children:
                ticks = _stat_fields(Path(f"/proc/{pid}"))[13:15]
                used_s[pid] += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
    return used_s
