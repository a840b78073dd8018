"""Runs `replog up` on free ports, and finds the nodes that it starts."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from replog.server.supervisor import LESSON_PORT_OFFSET
from replog.testing import LANE_PORTS, free_ports, is_port_free
from tests.support.cluster import clean_environment
from tests.support.launching import ROOT
from tests.support.waiting import DEADLINE_S, wait_until


@dataclass
class Up:
    """A running `replog up` on three consecutive ports, and its output."""

    process: subprocess.Popen[str]
    port: int
    lines: list[str]
    error_path: Path

    @property
    def urls(self) -> list[str]:
        return [f"http://127.0.0.1:{self.port + offset}" for offset in range(3)]

    def output(self) -> str:
        return "\n".join(self.lines) + self.error_path.read_text()

    def complaints(self) -> list[str]:
        """Return stderr without the appends, and the waiting notices that a slow machine causes."""
        lines = self.error_path.read_text().splitlines()
        return [
            line for line in lines if not re.match(r"starting…|not ready yet: |\S+ INFO ", line)
        ]

    def node_pids(self) -> dict[str, int]:
        """Return the pid of each node, by the name of its data directory."""
        return {
            Path(arguments.partition("--data-dir ")[2].partition(" --")[0].strip()).name: pid
            for pid, arguments in children_of(self.process.pid).items()
            if "--data-dir " in arguments  # it may have just exited or not started yet
        }


def children_of(parent: int) -> dict[int, str]:
    """Return the command lines of child processes. Uses /proc, because Linux may have no `ps`."""
    if Path("/proc/self/stat").exists():
        children = {}
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # the process has just exited
                if int((path / "stat").read_text().rpartition(")")[2].split()[1]) == parent:
                    arguments = (path / "cmdline").read_bytes().replace(b"\0", b" ")
                    children[int(path.name)] = arguments.decode()
        return children
    command = ["ps", "-A", "-ww", "-o", "pid=,ppid=,args="]
    listing = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    rows = [line.split(maxsplit=2) for line in listing.splitlines()]
    return {int(pid): arguments for pid, parent_pid, arguments in rows if int(parent_pid) == parent}


def port_for_up() -> int:
    """Return a `--port` for up to five nodes, and take all of their ports out of `free_ports`.

    The nodes outlive a killed `replog up` for a moment. If the next test got one of their ports,
    its new node would follow the old master. The lesson's two ports must also be in this process's
    range, and free: a server of a longer-lived fixture may hold one.
    """
    for _ in range(100):
        ports = free_ports(5)
        first = ports[0]
        if ports != [*range(first, first + 5)] or first % LANE_PORTS >= LANE_PORTS - 100:
            continue
        lesson_port = first + LESSON_PORT_OFFSET
        if is_port_free(lesson_port) and is_port_free(lesson_port + 1):
            return first
    raise AssertionError("no five free ports in a row")


def options_of_make(command: str) -> list[str]:
    """Return the options that a shell command such as `make up` passes to `replog up`."""
    environment = {"PATH": os.environ["PATH"], "MAKEFLAGS": "n"}  # This only prints the recipes.
    recipes = subprocess.check_output(["sh", "-c", command], cwd=ROOT, env=environment, text=True)
    [options] = re.findall(r"replog up (.*)", recipes)
    return shlex.split(options)


@contextmanager
def up(
    directory: Path, *arguments: str, environment: dict[str, str] | None = None, port: int = 0
) -> Iterator[Up]:
    """Start `replog up` in `directory` and wait for its greeting."""
    port = port or port_for_up()
    error_path = directory / "stderr"
    command = [sys.executable, "-m", "replog", "up", "--port", str(port), *arguments]
    with error_path.open("w") as error:
        process = subprocess.Popen(
            command,
            cwd=directory,
            stdout=subprocess.PIPE,
            stderr=error,
            text=True,
            env=clean_environment(environment),
            start_new_session=True,
        )
    running = Up(process, port, [], error_path)
    pids: Sequence[int] = ()
    try:
        assert process.stdout is not None
        while not (running.lines and running.lines[-1].startswith("ready in ")):
            line = process.stdout.readline()
            assert line, running.output()
            running.lines.append(line.rstrip("\n"))
        pids = list(running.node_pids().values())
        yield running
    finally:
        process.kill()
        process.communicate()
        for pid in pids:
            wait_until(lambda pid=pid: not is_running(pid), f"node {pid} is gone")  # type: ignore[misc]


def end(running: Up, number: signal.Signals) -> str:
    """Send a signal, check that the exit status is 0, and return the rest of stdout."""
    running.process.send_signal(number)
    rest, _ = running.process.communicate(timeout=DEADLINE_S)
    assert running.process.returncode == 0, running.output()
    return rest


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
