"""Finds the programs of other systems, and installs missing ones from Debian packages.

If the machine has no `policy-rc.d`, a temporary one keeps the packages' services from starting.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

PACKAGES = {
    "etcd": "etcd-server",
    "nats-server": "nats-server",
    "redis-server": "redis-server",
    "nginx": "nginx-light",
}
"""Package by the program that it brings."""

POLICY = Path("/usr/sbin/policy-rc.d")


def find(program: str) -> str | None:
    """Return the path of a program, also of one that only root has on its PATH."""
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
    return shutil.which(program, path=path)


def path_of(program: str) -> str:
    """Return the path of an installed program."""
    path = find(program)
    assert path is not None, program
    return path


def said_version(program: str, flag: str = "--version") -> str:
    """Return a program's version output."""
    command = [path_of(program), flag]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    return (done.stdout + done.stderr).strip()


def command_line(programs: Sequence[str]) -> str:
    """Return the command that a user can run to install `programs`."""
    packages = " ".join(PACKAGES[program] for program in programs)
    return f"apt-get install --no-install-recommends {packages}"


def install_missing(programs: Sequence[str]) -> list[str]:
    """Install the missing `programs` as root on Debian, and return those still missing."""
    missing = [program for program in programs if find(program) is None]
    if not missing or os.geteuid() != 0 or shutil.which("apt-get") is None:
        return missing
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    install = ["apt-get", "install", "-y", "-qq", "--no-install-recommends"]
    with _services_not_started():
        for command in (
            ["apt-get", "update", "-qq"],
            [*install, *(PACKAGES[program] for program in missing)],
        ):
            subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=False)
    return [program for program in missing if find(program) is None]


@contextmanager
def _services_not_started() -> Iterator[None]:
    if POLICY.exists():  # respect the machine's own policy
        yield
        return
    POLICY.write_text("#!/bin/sh\nexit 101\n")
    try:
        POLICY.chmod(0o755)
        yield
    finally:
        POLICY.unlink()
