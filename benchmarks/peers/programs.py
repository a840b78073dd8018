"""Finds the peers' executables, and rejects versions that cannot fsync on a majority."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.peers import BenchmarkError


@dataclass(frozen=True, slots=True)
class Requirement:
    """What the benchmark needs in order to run one peer.

    Attributes:
        executables: The accepted names of the server, in order of preference.
        feature: What older versions lack.
        sources: Where a user can get a suitable version.
    """

    executables: tuple[str, ...]
    version_min: str
    feature: str
    sources: str


@dataclass(frozen=True, slots=True)
class Program:
    path: Path
    version: str

    def is_at_least(self, version: str) -> bool:
        return _numbers(self.version) >= _numbers(version)


ETCD = Requirement(
    ("etcd",),
    "3.4",
    "the /v3 status API",
    "the Debian package etcd-server, or a release from etcd.io",
)
NATS = Requirement(
    ("nats-server",),
    "2.10.23",
    "`sync_interval: always` for replicated streams",
    "the package nats-server of Debian 13 or later, or a release from nats.io",
)
VALKEY = Requirement(
    ("valkey-server", "redis-server"),
    "7.2",
    "WAITAOF",
    "the package valkey-server of Debian 13 or conda-forge, or a release from valkey.io",
)
POSTGRES = Requirement(
    ("postgres",), "10", "quorum commit", "the package postgresql of Debian or conda-forge"
)
STRACE = Requirement(("strace",), "5.3", "--seccomp-bpf", "the Debian package strace")


def search_path(directories: Sequence[Path]) -> list[Path]:
    """Return `directories`, then PATH, then the directories where Debian installs servers."""
    debian = [Path("/usr/sbin"), *sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)]
    return [*directories, *map(Path, os.get_exec_path()), *debian]


def find(requirement: Requirement, directories: Sequence[Path]) -> Program:
    """Return the first executable in `directories` that is new enough.

    Raises:
        BenchmarkError: There is none. The message says what was found and what to install.
    """
    problem = f"{' or '.join(requirement.executables)} was not found"
    for directory in directories:
        for name in requirement.executables:
            if not shutil.which(name, path=directory):
                continue
            path = (directory / name).absolute()
            version = _version_of(path)
            if version is None:
                problem = f"`{path} --version` did not report a version"
            elif _numbers(version) < _numbers(requirement.version_min):
                problem = f"{path} is version {version}, which lacks {requirement.feature}"
            else:
                return Program(path, version)
    raise BenchmarkError(
        f"{problem}. Install version {requirement.version_min} or later ({requirement.sources}), "
        "and add its directory to PATH or pass it with --programs."
    )


def _version_of(path: Path) -> str | None:
    try:
        output = subprocess.check_output([path, "--version"], text=True, timeout=30)
    except OSError, subprocess.SubprocessError:
        return None
    match = re.search(r"\d+(\.\d+)+", output)
    return match[0] if match else None


def _numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]
