"""`replog` as it runs on a machine of a drill: with that machine's files, and small segments.

`DRILL_ROOT` is the machine's directory, and `PATCHES` names further `tests.support.patches`.
"""

from __future__ import annotations

import os
import pwd
import sys
from dataclasses import asdict, replace
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from tests.support import patched

# Older releases also run this module, and have the installer in `cli`.
_INSTALLER = "replog.admin" if find_spec("replog.admin") else "replog.cli"
service = import_module(f"{_INSTALLER}.provisioning.service")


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
    plan = import_module(f"{_INSTALLER}.services.plan")
    systemd = import_module(f"{_INSTALLER}.services.systemd")
    service.check_systemd = lambda: None
    plan.HIDDEN_DIRECTORIES = (f"{root}/root",)  # The whole machine is in a temporary directory.
    systemd.RUNTIME_DIRECTORY = Path(root, "run")
    systemd.SETTLE_S = 0
