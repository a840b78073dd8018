"""Fake programs for the machines of `machines.py`. Usage: `fake_programs.py NAME ARGUMENTS`.

`apt-get` does nothing, because the packages are already installed. `git clone` copies this
checkout, and creates a virtual environment with its packages. `systemctl` starts and stops the
command of a unit file.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
import venv
from pathlib import Path

from tests.support.units import Unit, run_systemctl

CHECKOUT = Path("/opt/host/checkout")
PACKAGES = Path("/opt/host/packages")
UNITS = (Path("/etc/systemd/system"), Path("/lib/systemd/system"))
PIDS = Path("/etc/pids")


def git(*arguments: str) -> None:
    clone = Path(arguments[-1])
    (clone / "requirements").mkdir(parents=True)
    (clone / "requirements" / "setup.sh").touch()
    shutil.copy(CHECKOUT / "requirements" / "install.sh", clone / "requirements")
    shutil.copytree(CHECKOUT / "src", clone / "src")
    environment = clone / ".venv"
    venv.create(environment, symlinks=True)
    site = sysconfig.get_path("purelib", "venv", {"base": str(environment)})
    Path(site, "replog.pth").write_text(f"{clone}/src\n{PACKAGES}\n")
    program = environment / "bin" / "replog"
    program.write_text(f"#!{environment}/bin/python\nfrom replog.__main__ import main\nmain()\n")
    program.chmod(0o755)


def systemctl(*arguments: str) -> None:
    sys.exit(run_systemctl(arguments, start=start, stop=stop))


def start(name: str) -> int:
    service = name.replace(".timer", ".service")  # A timer runs its service at once.
    [unit] = [Unit(path / service) for path in UNITS if (path / service).exists()]
    unit.create_state_directories()
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"} | unit.environment()
    command = unit.command(environment)
    with Path("/var/lib", f"{service}.log").open("ab") as log:
        process = subprocess.Popen(
            command, env=environment, cwd="/", stdout=log, stderr=log, start_new_session=True
        )
    if unit.is_oneshot:
        return process.wait()
    PIDS.mkdir(exist_ok=True)
    (PIDS / service).write_text(str(process.pid))
    return 0


def stop(unit: str) -> None:
    file = PIDS / unit
    if not file.exists():
        return
    pid = int(file.read_text())
    os.kill(pid, signal.SIGTERM)
    stat_file = Path(f"/proc/{pid}/stat")
    while stat_file.read_text().rpartition(")")[2].split()[0] != "Z":  # no init is here to reap it
        time.sleep(0.05)


def main() -> None:
    name, *arguments = sys.argv[1:]
    if name != "apt-get":
        {"git": git, "systemctl": systemctl}[name](*arguments)


if __name__ == "__main__":
    main()
