"""Fake programs for the machines of `machines.py`. Usage: `fake_programs.py NAME ARGUMENTS`.

`apt-get` does nothing, because the packages are already installed. `git clone` copies this
checkout, and creates a virtual environment with its packages. `apt install` installs such a copy
in place of the Debian package, which tests/package covers. `systemctl` starts and stops the command
of a unit file, and `systemd-run` runs one to its end. `journalctl` prints its output.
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
from contextlib import closing
from pathlib import Path

from tests.support.units import (
    StatusSocket,
    Unit,
    format_state,
    record_enablement,
    run_systemctl,
    write_transient_unit,
)

CHECKOUT = Path("/opt/host/checkout")
PACKAGES = Path("/opt/host/packages")
UNITS = (Path("/etc/systemd/system"), Path("/lib/systemd/system"))
PIDS = Path("/etc/pids")
WORKING = "working"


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


def apt(*arguments: str) -> None:
    assert arguments == ("install", "./replog_VERSION_amd64.deb"), arguments
    git("clone", "/opt/replog")
    subprocess.run(["sh", "/opt/replog/requirements/install.sh"], check=True)


def systemctl(*arguments: str) -> None:
    record_enablement(UNITS[0], arguments)
    match arguments:
        case ("show", _, unit) if is_running(unit):
            sys.stdout.write(format_state(UNITS[0] / unit, "active", WORKING))
        case ("show", _, unit):
            sys.stdout.write(format_state(UNITS[0] / unit, "inactive", ""))
        case _:
            sys.exit(run_systemctl(arguments, start=start, stop=stop))


def systemd_run(*arguments: str) -> None:
    path = Path("/etc/transient.service")
    write_transient_unit(path, arguments)
    unit = Unit(path)
    output = Path(unit.setting("StandardOutput").removeprefix("file:"))
    sys.exit(launch(unit, output).wait())


def journalctl(*arguments: str) -> None:
    sys.stdout.write(journal(arguments[-1].removeprefix("_SYSTEMD_UNIT=")).read_text())


def journal(service: str) -> Path:
    return Path("/var/lib", f"{service}.log")


def launch(unit: Unit, output: Path, **variables: str) -> subprocess.Popen[bytes]:
    unit.create_state_directories()
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"} | unit.environment() | variables
    command = unit.command(environment)
    with output.open("ab") as log:
        return subprocess.Popen(
            command, env=environment, cwd="/", stdout=log, stderr=log, start_new_session=True
        )


def start(name: str) -> int:
    """Wait for a service that reports its status, because no process stays to receive it later."""
    service = name.replace(".timer", ".service")  # A timer runs its service at once.
    [unit] = [Unit(path / service) for path in UNITS if (path / service).exists()]
    if unit.is_oneshot:
        return launch(unit, journal(service)).wait()
    if unit.setting("NotifyAccess"):
        with closing(StatusSocket()) as status:
            process = launch(unit, journal(service), NOTIFY_SOCKET=status.address)
            while process.poll() is None and status.latest() != WORKING:
                time.sleep(0.05)
    else:
        process = launch(unit, journal(service))
    PIDS.mkdir(exist_ok=True)
    (PIDS / service).write_text(str(process.pid))
    return 0


def is_running(unit: str) -> bool:
    try:
        stat = Path("/proc", (PIDS / unit).read_text(), "stat").read_text()
    except FileNotFoundError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"  # No init is here to reap it.


def stop(unit: str) -> None:
    if is_running(unit):
        os.kill(int((PIDS / unit).read_text()), signal.SIGTERM)
    while is_running(unit):
        time.sleep(0.05)


def main() -> None:
    name, *arguments = sys.argv[1:]
    programs = {
        "apt": apt,
        "git": git,
        "journalctl": journalctl,
        "systemctl": systemctl,
        "systemd-run": systemd_run,
    }
    if name != "apt-get":
        programs[name](*arguments)


if __name__ == "__main__":
    main()
