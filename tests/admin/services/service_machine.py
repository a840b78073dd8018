"""A machine for `replog service`: temporary directories, and units that run as real processes."""

from __future__ import annotations

import os
import pwd
import re
import signal
import subprocess
from pathlib import Path

import pytest

from replog.admin.provisioning import service
from replog.admin.provisioning.node_files import NodePaths
from replog.admin.services import plan, systemd, token
from tests.support import units
from tests.support.cluster import clean_environment
from tests.support.launching import Process, launch
from tests.support.waiting import DEADLINE_S


class ServiceMachine:
    """It has the users `replog` and `shop`, but runs everything as the test's user.

    Attributes:
        id_file: The stand-in for /etc/machine-id.
        failures: The exception that the next `systemctl` with each action raises.
        failed_stops: The units whose last stop has ended with an error.
    """

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.etc = root / "etc/replog"
        self.units = root / "etc/systemd"
        self.id_file = root / "machine-id"
        self.failures: dict[str, BaseException] = {}
        self.failed_stops: set[str] = set()
        self.processes: dict[str, Process] = {}
        self._sockets: dict[str, units.StatusSocket] = {}
        self._timers: set[str] = set()
        for directory in (self.etc, self.units, root / "var/lib"):
            directory.mkdir(parents=True)
        for name in list(os.environ):
            if name.startswith(("AWS_", "PG", "SSL_CERT_")):
                monkeypatch.delenv(name)
        accounts = {
            name: pwd.struct_passwd((name, "", uid, uid, "", "", ""))
            for name, uid in {"root": 0, "replog": 900, "shop": 901}.items()
        }
        monkeypatch.setattr(pwd, "getpwnam", accounts.__getitem__)
        monkeypatch.setattr(service, "UNIT", self.units / "replog.service")
        paths = NodePaths(self.etc / "node.toml", root / "secrets", root / "data")
        monkeypatch.setattr(service, "PATHS", paths)
        monkeypatch.setattr(service, "check_systemd", lambda: None)
        monkeypatch.setattr(service, "run", self.run)
        monkeypatch.setattr(plan, "HIDDEN_DIRECTORIES", [root / "home"])
        self.id_file.write_text("first\n")
        monkeypatch.setattr(token, "MACHINE_ID_FILE", self.id_file)
        monkeypatch.setattr(systemd, "RUNTIME_DIRECTORY", root)
        monkeypatch.setattr(systemd, "SETTLE_S", 0)
        monkeypatch.setattr(systemd, "POLL_INTERVAL_S", 0.02)

    def close(self) -> None:
        for unit in list(self.processes):
            self._stop(unit)

    def files(self) -> dict[Path, tuple[int, str]]:
        """Return the mode and the text of each file in /etc."""
        paths = filter(Path.is_file, self.root.glob("etc/**/*"))
        return {path: (path.stat().st_mode, path.read_text()) for path in paths}

    def variables(self, name: str) -> dict[str, str]:
        return units.read_environment(self.etc / name)

    def run(self, program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        code = 0
        output = ""
        if program == "systemd-run":
            units.write_transient_unit(self.root / "trial.service", arguments)
            trial = units.Unit(self.root / "trial.service", self._translate)
            log = Path(trial.setting("StandardOutput").removeprefix("file:"))
            code = self._launch(trial, log, {}).wait(DEADLINE_S)
        elif program == "journalctl":
            output = (self.root / arguments[-1].removeprefix("_SYSTEMD_UNIT=")).read_text()
        elif arguments[0] in self.failures:
            raise self.failures.pop(arguments[0])
        elif arguments[0] == "show":
            unit = arguments[-1]
            status = self._sockets[unit].latest() if unit in self._sockets else ""
            output = units.format_state(self.units / unit, self._activity(unit), status)
        else:
            units.record_enablement(self.units, arguments)
            code = units.run_systemctl(arguments, start=self._start, stop=self._stop)
        return subprocess.CompletedProcess(arguments, code, output, "")

    def _activity(self, name: str) -> str:
        if name not in self.processes:
            if name in self.failed_stops:
                return "failed"
            return "active" if name in self._timers else "inactive"
        code = self.processes[name].poll()
        if code is None:
            return "activating" if units.Unit(self.units / name).is_oneshot else "active"
        return "failed" if code else "inactive"

    def _translate(self, text: str) -> str:
        return re.sub(r"(?<!\w)/(etc|var/lib)/replog", lambda path: f"{self.root}{path[0]}", text)

    def _launch(self, unit: units.Unit, log: Path, variables: dict[str, str]) -> Process:
        # Only its files may give a service the variables that `add` was called with.
        inherited = clean_environment()
        environment = {name: inherited[name] for name in ("PATH", "PYTHONPATH")}
        environment |= unit.environment() | variables
        return launch(unit.command(environment)[1:], environment, log)

    def _start(self, name: str) -> int:
        if name.endswith(".timer"):
            self._timers.add(name)
        elif self._activity(name) in {"inactive", "failed"}:
            self._stop(name)
            self._sockets[name] = units.StatusSocket()
            unit = units.Unit(self.units / name, self._translate)
            variables = {"NOTIFY_SOCKET": self._sockets[name].address}
            self.processes[name] = self._launch(unit, self.root / name, variables)
        return 0

    def _stop(self, name: str) -> None:
        self._timers.discard(name)
        if process := self.processes.pop(name, None):
            process.send_signal(signal.SIGTERM)
            process.wait(DEADLINE_S)
            self._sockets.pop(name).close()
