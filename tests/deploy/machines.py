"""Simulated Debian machines, each with its own files, host name, processes and network.

This needs root on Linux. Each machine has a private /etc, /opt, /usr/local, /var/lib and home
directory, and its processes are killed when it stops. Programs that would need the internet or an
init system are replaced by the fakes in `fake_programs.py`.
"""

from __future__ import annotations

import shlex
import subprocess
import sys
import sysconfig
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.support.launching import ROOT
from tests.support.namespaces import Network
from tests.support.waiting import DEADLINE_S

FAKE_PROGRAMS = ("apt", "apt-get", "git", "journalctl", "systemctl", "systemd-run")
HOST_DIRECTORIES = {
    "/opt/host/checkout": str(ROOT),
    "/opt/host/python": sys.base_prefix,
    "/opt/host/packages": sysconfig.get_path("purelib"),
}
"""Where a machine sees the code under test.

The host's paths would not do: they may be in a directory that is private to the machine, or in a
home directory, from which `replog join` refuses to install a service.
"""
PYTHON = f"/opt/host/python/bin/python{sysconfig.get_python_version()}"
# The machines start without CA certificates, because hashing them takes two seconds each.
SETUP_SCRIPT = """
set -e
read pid rest </proc/self/stat
hostname {name}
mount -t proc proc /proc
{mounts}
for one in etc opt usr/local var/lib; do mount --rbind {files}/$one /$one; done
mount -t tmpfs certs /etc/ssl/certs
: >/etc/ca-certificates.conf
echo $pid
exec sleep infinity
"""


class Machines:
    """Runs scripts as root on the named machines, which can reach each other by name."""

    def __init__(self, directory: Path, *names: str) -> None:
        self._directory = directory
        self._network = Network(names)
        self._names = names
        self._pids: dict[str, int] = {}
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(self._network)
            programs = self._directory / "programs"
            programs.mkdir()
            for name in FAKE_PROGRAMS:
                program = programs / name
                program.write_text(
                    f'#!/bin/sh\nexec {PYTHON} -m tests.deploy.fake_programs {name} "$@"\n'
                )
                program.chmod(0o755)
            for name in self._names:
                self._start(name, stack)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._cleanup.close()

    def files(self, name: str) -> Path:
        """Return the host directory that holds the machine's private directories."""
        return self._directory / name

    def network_prefix(self, name: str) -> list[str]:
        """Return a command that runs a program of the host in the machine's network."""
        return ["nsenter", f"--net={self._network.namespace(name)}"]

    def address(self, name: str) -> str:
        return self._network.address(name)

    def _start(self, name: str, stack: ExitStack) -> None:
        files = self.files(name)
        for one in ("home", "opt", "usr/local/bin", "usr/local/share/ca-certificates", "var/lib"):
            (files / one).mkdir(parents=True)
        subprocess.run(["cp", "-a", "/etc", files], check=True)
        hosts = [f"{self.address(one)} {one}\n" for one in self._names]
        (files / "etc" / "hosts").write_text("127.0.0.1 localhost\n" + "".join(hosts))
        unshare = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child"]
        command = [*self.network_prefix(name), *unshare, "sh", "-c"]
        mounts = []
        for inside, outside in HOST_DIRECTORIES.items():
            Path(f"{files}{inside}").mkdir(parents=True)
            mounts.append(shlex.join(["mount", "--bind", outside, f"{files}{inside}"]))
        text = SETUP_SCRIPT.format(name=name, files=files, mounts="\n".join(mounts))
        machine = subprocess.Popen([*command, text], stdout=subprocess.PIPE, text=True)
        stack.enter_context(machine)
        stack.callback(machine.kill)  # this also kills every process on the machine
        assert machine.stdout is not None
        self._pids[name] = int(machine.stdout.readline())

    def run(self, name: str, script: str) -> str:
        """Run `script` in the directory where the previous script ended, and return its output.

        The test fails if any command in the script fails. The umask is that of a hardened machine.
        """
        script = f'umask 077; cd "$(cat ~/.cwd 2>/dev/null)"\n{script}\npwd >~/.cwd'
        environment = {
            "PATH": f"{self._directory}/programs:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(self.files(name) / "home"),
            "PYTHONPATH": "/opt/host/checkout",
        }
        done = subprocess.run(
            ["nsenter", f"--target={self._pids[name]}", "--all", "sh", "-ec", script],
            env=environment,
            cwd="/",
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=4 * DEADLINE_S,  # a long script is slow on a busy host
        )
        assert done.returncode == 0, f"{name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout
