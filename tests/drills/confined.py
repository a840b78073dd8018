"""`replog` as it runs on a machine of a drill: with that machine's files, and small segments.

`DRILL_ROOT` is the machine's directory, and `PATCHES` names further `tests.support.patches`.
"""

from __future__ import annotations

import os
import pwd
import sys
from dataclasses import asdict, replace
from pathlib import Path

from replog.cli.provisioning import service
from tests.support import patched


def main() -> None:
    root = os.environ["DRILL_ROOT"]
    os.chdir(os.environ["PWD"])
    # The fork server's streams remember whether its own files were seekable, but these are pipes.
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout, sys.stderr = (open(fd, "w", buffering=1, closefd=False) for fd in (1, 2))  # noqa: SIM115
    paths = {name: Path(f"{root}{path}") for name, path in asdict(service.PATHS).items()}
    service.PATHS = replace(service.PATHS, **paths)
    service.UNIT = Path(f"{root}{service.UNIT}")
    service.USER = pwd.getpwuid(os.getuid()).pw_name
    service.check_machine = lambda address: None  # It requires root and an installation in /opt.
    if sys.argv[1:2] == ["service"]:
        _confine_service_command(root)
    os.environ[patched.VARIABLE] = f"small_segments {os.environ.get(patched.VARIABLE, '')}"
    patched.main()


def _confine_service_command(root: str) -> None:
    # Older releases also run this module, and lack the package.
    from replog.cli.services import plan, systemd  # noqa: PLC0415

    service.check_systemd = lambda: None
    plan.HIDDEN_DIRECTORIES = (f"{root}/root",)  # The whole machine is in a temporary directory.
    systemd.RUNTIME_DIRECTORY = Path(root, "run")
    systemd.SETTLE_S = 0
