"""Runs a command on a pseudo-terminal."""

from __future__ import annotations

import os
import select
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.support.cluster import clean_environment
from tests.support.waiting import DEADLINE_S


class Terminal:
    """Runs a shell command on a pseudo-terminal. `close` kills the command."""

    def __init__(self, command: str, directory: Path, **settings: str) -> None:
        self._controller, theirs = os.openpty()
        self._output = b""
        self.process = subprocess.Popen(
            ["/bin/sh", "-c", command],
            cwd=directory, stdin=subprocess.DEVNULL, stdout=theirs, stderr=theirs,
            env=clean_environment({"NO_COLOR": "1", **settings}), start_new_session=True,
        )  # fmt: skip
        os.close(theirs)

    @property
    def shown(self) -> str:
        return self._output.decode(errors="replace").replace("\r\n", "\n")

    def type(self, keys: bytes) -> None:
        os.write(self._controller, keys)

    def read_until(self, is_enough: Callable[[str], bool], *, within_s: float = DEADLINE_S) -> None:
        """Read until `is_enough` accepts the output or the terminal closes."""
        while not is_enough(self.shown):
            assert select.select([self._controller], [], [], within_s)[0], self.shown
            try:
                data = os.read(self._controller, 65536)
            except OSError:  # Linux: EIO at the end
                data = b""
            if not data:
                return
            self._output += data

    def hang_up(self) -> None:
        """Close the terminal, as when a user closes its window. A second call does nothing."""
        if self._controller >= 0:
            os.close(self._controller)
            self._controller = -1

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        self.hang_up()
