"""Runs `replog` in the network namespace named by an environment variable.

`tests.support.namespaces` starts this module instead of `replog`. It needs root on Linux.
"""

from __future__ import annotations

import ctypes
import os

from replog.__main__ import main as run_command_line

NAMESPACE = "TEST_NETWORK_NAMESPACE"
_CLONE_NEWNET = 0x40000000


def main() -> None:
    with open(os.environ[NAMESPACE]) as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), _CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "setns")
    run_command_line()


if __name__ == "__main__":
    main()
