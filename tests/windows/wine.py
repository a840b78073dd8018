"""Runs CPython for Windows under Wine, which `.ci/test-windows` sets up."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, CompletedProcess, Popen

from tests.project.source import SOURCE
from tests.support.waiting import scaled

PYTHON = os.environ.get("REPLOG_TEST_WINDOWS_PYTHON", "")
PROGRAM_DEADLINE_S = scaled(120)

_INHERITED_PREFIXES = ("WINE", "PATH", "HOME", "LC_ALL", "TMPDIR", "XDG_RUNTIME_DIR")
"""Other variables, such as PYTHONUTF8, could hide a difference between the systems."""


def windows_path(path: Path) -> str:
    return "Z:" + str(path).replace("/", "\\")


@dataclass(frozen=True)
class Windows:
    """Starts programs in `directory`, with the variables in `settings`."""

    directory: Path
    settings: dict[str, str]

    @contextmanager
    def start_python(self, *arguments: str) -> Iterator[Popen[bytes]]:
        inherited = {k: v for k, v in os.environ.items() if k.startswith(_INHERITED_PREFIXES)}
        environment = inherited | self.settings | {"PYTHONPATH": windows_path(SOURCE)}
        command = ["wine", PYTHON, *arguments]
        with Popen(
            command, stdin=PIPE, stdout=PIPE, stderr=PIPE, cwd=self.directory, env=environment
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def python(self, *arguments: str, stdin: bytes = b"", status: int = 0) -> CompletedProcess:
        """Run Python, and assert its exit status."""
        with self.start_python(*arguments) as process:
            stdout, stderr = process.communicate(stdin, PROGRAM_DEADLINE_S)
        assert process.returncode == status, (stdout + stderr).decode(errors="replace")
        return CompletedProcess(arguments, status, stdout, stderr)

    def replog(self, *arguments: str, stdin: bytes = b"", status: int = 0) -> CompletedProcess:
        return self.python("-m", "replog", *arguments, stdin=stdin, status=status)
