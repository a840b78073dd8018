"""Runs `replog` commands in the background while a test continues."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.cluster import clean_environment

_INTERRUPTIBLE = """
import signal
from replog.cli.main import main
signal.signal(signal.SIGINT, signal.default_int_handler)
main()
"""


def interruptible(*arguments: str) -> list[str]:
    """Return a command line for `replog ARGUMENTS` that responds to Ctrl-C.

    This also works when the tests run as a background job, whose children ignore SIGINT.
    """
    return [sys.executable, "-c", _INTERRUPTIBLE, *arguments]


@contextmanager
def running(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Start a command with pipes for its standard streams, and kill it when the block ends."""
    pipe = subprocess.PIPE
    with subprocess.Popen(
        interruptible(*arguments),
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        text=True,
        env=clean_environment(),
    ) as process:
        try:
            yield process
        finally:
            process.kill()
