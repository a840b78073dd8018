"""What stands in for programs on the machines of `machines.py`: `stand_in.py NAME ARGUMENTS`.

apt-get: what it would install is here. git: a clone is this checkout, with what was
installed for it. scp: copies between the machines' files. systemctl: starts what a unit says.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests.support.launching import ROOT

UNITS = (Path("/etc/systemd/system"), Path("/lib/systemd/system"))
PIDS = Path("/etc/pids")


def git(*words: str) -> None:
    if words[-1] == "pull":
        return
    clone = Path(words[-1])
    (clone / "requirements").mkdir(parents=True)
    (clone / "requirements" / "setup.sh").touch()
    for name in ("src", "deploy", ".venv"):
        (clone / name).symlink_to(ROOT / name)


def scp(*words: str) -> None:
    *files, target = words
    host, _, directory = target.removeprefix("root@").partition(":")
    for file in files:
        shutil.copy(file, f"{os.environ['MACHINES']}/{host}{directory}")


def systemctl(command: str, *words: str) -> None:
    if command == "enable":
        assert words[0] == "--now"
        start(words[1])
    elif command in {"start", "stop", "restart"}:
        if command != "start":
            stop(words[0])
        if command != "stop":
            start(words[0])
    else:
        raise SystemExit(f"no stand-in for systemctl {command}")


def settings_of(unit: str) -> dict[str, list[str]]:
    [text] = [(path / unit).read_text() for path in UNITS if (path / unit).exists()]
    settings: dict[str, list[str]] = {}
    for name, value in re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE):
        settings.setdefault(name, []).append(value)
    return settings


def start(unit: str) -> None:
    if unit.endswith(".timer"):  # run the timer's service now
        unit = unit.replace(".timer", ".service")
    elif "." not in unit:
        unit += ".service"
    settings = settings_of(unit)
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    given = list(settings.get("Environment", ()))
    for file in settings.get("EnvironmentFile", ()):
        given += [line for line in Path(file).read_text().splitlines() if "=" in line[1:]]
    for line in given:
        name, _, value = line.partition("=")
        if not name.startswith("#"):
            environment[name] = value.strip('"')
    for directory in settings.get("StateDirectory", ()):
        Path("/var/lib", directory).mkdir(exist_ok=True)
    [command] = settings["ExecStart"]
    words = [word for word in shlex.split(command) if word != "$ARGS"]
    with Path("/var/lib", f"{unit}.log").open("ab") as log:
        process = subprocess.Popen(
            words, env=environment, cwd="/", stdout=log, stderr=log, start_new_session=True
        )
    if settings.get("Type") == ["oneshot"]:
        raise SystemExit(process.wait())
    PIDS.mkdir(exist_ok=True)
    (PIDS / unit.removesuffix(".service")).write_text(str(process.pid))


def stop(unit: str) -> None:
    file = PIDS / unit
    if not file.exists():
        return
    pid = int(file.read_text())
    os.kill(pid, signal.SIGTERM)
    state = Path(f"/proc/{pid}/stat")
    while state.read_text().rpartition(")")[2].split()[0] != "Z":  # no init is here to reap it
        time.sleep(0.05)


def main() -> None:
    name, *words = sys.argv[1:]
    if name != "apt-get":
        {"git": git, "scp": scp, "systemctl": systemctl}[name](*words)


if __name__ == "__main__":
    main()
