"""A stand-in for the systemd of one machine. It runs the unit files that are installed there.

It follows `ExecStart`, `Environment`, `EnvironmentFile`, `StateDirectory` and drop-in files. It
restarts no service, so a drill notices every crash. tests/deploy checks the units' sandboxes.
"""

from __future__ import annotations

import fnmatch
import signal
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from tests.drills.processes import ReplogProcess
from tests.support.units import (
    StatusSocket,
    Unit,
    format_state,
    full_name,
    record_enablement,
    run_systemctl,
    write_transient_unit,
)

if TYPE_CHECKING:
    from tests.drills.machines import Machine

TIMER_INTERVAL_S = 1.5
"""The pause between two runs of a timer's service, whatever the timer's own schedule is."""


@dataclass(frozen=True, slots=True)
class Run:
    """One start of a service. `started_at` is on the monotonic clock."""

    started_at: float
    process: ReplogProcess


@dataclass(slots=True)
class _Timer:
    """An active timer.

    Attributes:
        unit: The service's unit as of the timer's start or the last `daemon-reload`. The file
            itself is empty while `replog template NAME >NAME` replaces it.
        active_at: When the service was last seen running.
    """

    service: str
    unit: Unit
    active_at: float


class Systemd:
    """The services and timers of a machine. Any thread may call its methods.

    Attributes:
        runs: Every start of each service, oldest first.
        before_next_start: Called once, when a service is about to start.
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._lock = threading.RLock()
        self._environment: dict[str, str] = {}
        self._timers: dict[str, _Timer] = {}
        self._status_sockets: dict[str, StatusSocket] = {}
        self._stopped: set[str] = set()
        self._directory = machine.path("/etc/systemd/system")
        self.runs: dict[str, list[Run]] = defaultdict(list)
        self.before_next_start: Callable[[], None] | None = None

    def systemctl(self, *arguments: str) -> int:
        """Perform a `systemctl` command, and return its exit status."""
        record_enablement(self._directory, arguments)
        match arguments:
            case ("reload", unit):
                self.runs[full_name(unit)][-1].process.send(signal.SIGHUP)
            case ("set-environment", *assignments):
                self._environment.update(word.split("=", 1) for word in assignments)
            case ("unset-environment", *names):
                for name in names:
                    self._environment.pop(name, None)
            case ("stop", pattern) if "*" in pattern:
                for unit in fnmatch.filter([*self._timers, *self.runs], pattern):
                    self._stop(unit)
            case ("try-restart", pattern):
                self._restart_running(pattern)
            case ("daemon-reload",):
                self._reload_timers()
            case _:
                return run_systemctl(arguments, start=self._start, stop=self._stop)
        return 0

    def show(self, unit: str) -> str:
        """Return the output of `systemctl show`."""
        with self._lock:
            status = self._status_sockets[unit].latest() if unit in self._status_sockets else ""
            return format_state(self._directory / unit, self._active_state(unit), status)

    def _active_state(self, unit: str) -> str:
        if unit in self._timers:
            return "active"
        if self.is_active(unit):
            return "activating" if self._read_unit(unit).is_oneshot else "active"
        runs = self.runs[unit]
        if runs and runs[-1].process.status != 0 and unit not in self._stopped:
            return "failed"
        return "inactive"

    def run_transient(self, *arguments: str) -> int:
        """Perform a `systemd-run` command, and return its exit status."""
        path = self._machine.root / "transient.service"
        write_transient_unit(path, arguments)
        unit = Unit(path, self._translate)
        output = Path(unit.setting("StandardOutput").removeprefix("file:"))
        return int(self._start_process(unit, output, {}).wait() != 0)

    def is_active(self, service: str) -> bool:
        runs = self.runs[service]
        return bool(runs) and runs[-1].process.status is None

    def journal(self, service: str) -> Path:
        return self._machine.journals / f"{self._machine.name}-{service}.log"

    def fire_timers(self) -> None:
        with self._lock:
            for timer in self._timers.values():
                if self.is_active(timer.service):
                    timer.active_at = time.monotonic()
                elif time.monotonic() > timer.active_at + TIMER_INTERVAL_S:
                    timer.active_at = time.monotonic()
                    self._launch(timer.service, timer.unit)

    def power_off(self) -> None:
        with self._lock:
            self._timers.clear()
            self._environment.clear()
            self._stopped.update(self.runs)
            for service in list(self._status_sockets):
                self._forget_status(service)
            for runs in list(self.runs.values()):
                if runs:
                    runs[-1].process.end(signal.SIGKILL)

    def _start(self, unit: str) -> int:
        with self._lock:
            is_oneshot = self._read_unit(unit).is_oneshot
            if unit.endswith(".timer"):
                service = unit.replace(".timer", ".service")
                timer = _Timer(service, self._read_unit(service), time.monotonic())
                self._timers.setdefault(unit, timer)
                return 0
            if not self.is_active(unit):
                self._launch(unit, self._read_unit(unit))
            process = self.runs[unit][-1].process
        return int(is_oneshot and process.wait() != 0)

    def _stop(self, unit: str) -> None:
        with self._lock:
            self._timers.pop(unit, None)
            self._stopped.add(unit)
            if self.is_active(unit):
                self.runs[unit][-1].process.end(signal.SIGTERM)

    def _restart_running(self, pattern: str) -> None:
        """A timer's run may finish, because its next run uses the new code anyway."""
        with self._lock:
            for service in fnmatch.filter(self.runs, pattern):
                if self.is_active(service) and not self._read_unit(service).is_oneshot:
                    self._stop(service)
                    self._launch(service, self._read_unit(service))

    def _reload_timers(self) -> None:
        with self._lock:
            for timer in self._timers.values():
                timer.unit = self._read_unit(timer.service)

    def _launch(self, service: str, unit: Unit) -> None:
        if self.before_next_start is not None:
            self.before_next_start()
            self.before_next_start = None
        self._stopped.discard(service)
        self._forget_status(service)
        variables = {}
        if unit.setting("NotifyAccess"):
            self._status_sockets[service] = StatusSocket()
            variables["NOTIFY_SOCKET"] = self._status_sockets[service].address
        started_at = time.monotonic()
        process = self._start_process(unit, self.journal(service), variables)
        self.runs[service].append(Run(started_at, process))

    def _forget_status(self, service: str) -> None:
        if service in self._status_sockets:
            self._status_sockets.pop(service).close()

    def _start_process(self, unit: Unit, output: Path, variables: dict[str, str]) -> ReplogProcess:
        unit.create_state_directories()
        environment = self._environment | unit.environment() | variables
        program, *arguments = unit.command(environment)
        assert program.endswith("bin/replog"), f"{program} is not replog"
        return self._machine.start_replog(arguments, environment, output)

    def _read_unit(self, unit: str) -> Unit:
        return Unit(self._directory / unit, self._translate)

    def _translate(self, text: str) -> str:
        """A script that wrote a drop-in file has already translated its paths."""
        return self._machine.translate(text.replace(str(self._machine.root), ""))
