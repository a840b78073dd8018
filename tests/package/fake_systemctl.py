"""The `systemctl` of `machine.py`. It runs the node, and only notes the state of other units.

A stop or a restart also reaches the units with `Requires=`, as in systemd, but a start does not.
A timer starts its service at the worst moment, which is just before the timer stops.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from fnmatch import fnmatch
from pathlib import Path

STATE = Path("/run/fake")
UNITS = Path("/etc/systemd/system")
NODE = "replog.service"


def setting(unit, name):
    path = UNITS / unit
    if not path.exists():
        path = UNITS / re.sub(r"@.*\.", "@.", unit)
    values = re.findall(rf"(?m)^{name}=(.*)", path.read_text())
    return values[-1] if values else ""


def is_active(unit):
    try:
        pid = (STATE / f"{unit}.active").read_text()
        stat = Path("/proc", pid, "stat").read_text()
    except FileNotFoundError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"  # No init is here to reap the node.


def active_units(patterns):
    units = sorted(path.stem for path in STATE.glob("*.active"))
    return [unit for unit in units if is_active(unit) and any(fnmatch(unit, p) for p in patterns)]


def active_dependents(unit):
    return [other for other in active_units(["*"]) if setting(other, "Requires") == unit]


def start(unit):
    if is_active(unit):
        return
    pid = 1
    if unit == NODE:
        subprocess.run(["install", "-d", "-o", "replog", "/var/lib/replog"], check=True)
        with (STATE / "journal").open("ab") as journal:
            pid = subprocess.Popen(
                shlex.split(setting(unit, "ExecStart")),
                env={"REPLOG_DEFAULT_DATA_DIR": "/var/lib/replog"},
                cwd="/",
                user="replog",
                group="replog",
                stdin=subprocess.DEVNULL,
                stdout=journal,
                stderr=journal,
                start_new_session=True,
            ).pid
    (STATE / f"{unit}.active").write_text(str(pid))


def stop(unit):
    if unit.endswith(".timer") and is_active(unit):
        start(unit.replace(".timer", ".service"))
    if unit == NODE and is_active(unit):
        os.kill(int((STATE / f"{unit}.active").read_text()), signal.SIGTERM)
        while is_active(unit):
            time.sleep(0.05)
    (STATE / f"{unit}.active").unlink(missing_ok=True)


def main(*arguments):
    action, *names = [word for word in arguments if not word.startswith("-")]
    units = [name if "." in name or "*" in name else f"{name}.service" for name in names]
    if action in {"list-units", "try-restart"}:
        units = active_units(units)
    for unit in units:
        match action:
            case "list-units":
                sys.stdout.write(f"{unit} loaded active running\n")
            case "is-active":
                sys.exit(0 if is_active(unit) else 3)
            case "is-enabled":
                is_enabled = (STATE / f"{unit}.enabled").exists()
                sys.stdout.write("enabled\n" if is_enabled else "disabled\n")
            case "show":
                name = arguments[1].removeprefix("--property=")
                sys.stdout.write(f"{name}={setting(unit, name)}\n")
            case "enable":
                (STATE / f"{unit}.enabled").touch()
                if "--now" in arguments:
                    start(unit)
            case "disable":
                (STATE / f"{unit}.enabled").unlink()
            case "start":
                start(unit)
            case "stop" if "--job-mode=ignore-requirements" in arguments:
                stop(unit)
            case "stop":
                for each in (*active_dependents(unit), unit):
                    stop(each)
            case "restart" | "try-restart":
                for each in (unit, *active_dependents(unit)):
                    stop(each)
                    start(each)
            case _:
                sys.exit(f"the fake systemctl lacks `{action}`")


if __name__ == "__main__":
    main(*sys.argv[1:])
