"""Tries, starts and inspects a service through systemd's programs."""

from __future__ import annotations

import re
import shlex
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replog.admin.provisioning import service as machine
from replog.admin.services.layout import ClientService, ServiceKind
from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import print_note
from replog.common.service_status import ServiceStatus

RUNTIME_DIRECTORY: Final = Path("/run")
POLL_INTERVAL_S: Final = 0.25
SETTLE_S: Final = 3.0
"""How long a service must keep running after it has reported that it works."""

_NOT_FOR_TRIAL: Final = ("Type=", "Exec", "Restart", "EnvironmentFile=", "SuccessExitStatus=")


@dataclass(frozen=True, slots=True)
class UnitState:
    """What `systemctl show` reports. A oneshot service `has_job` until its run has ended."""

    activity: str
    status: str
    user: str
    is_enabled: bool
    has_job: bool

    @property
    def is_stopped(self) -> bool:
        """Whether the unit neither runs, nor waits for a restart, nor has failed."""
        return self.activity == "inactive"


def systemctl(*arguments: str) -> None:
    machine.run_or_fail("systemctl", *arguments)


def read_state(unit: str) -> UnitState:
    names = "ActiveState,StatusText,User,UnitFileState,Job"
    shown = machine.run_or_fail("systemctl", "show", f"--property={names}", unit)
    values = dict(re.findall(r"(?m)^(\w+)=(.*)", shown))
    return UnitState(
        activity=values["ActiveState"],
        status=values.get("StatusText", ""),
        user=values.get("User", ""),
        is_enabled=values.get("UnitFileState") == "enabled",
        has_job=bool(values.get("Job")),
    )


def is_installed(service: ClientService) -> bool:
    state = read_state(service.enabled_unit)
    return state.is_enabled or not state.is_stopped


def service_settings(unit_text: str) -> list[str]:
    """Return the assignments in a unit's section `[Service]`."""
    section = unit_text.partition("[Service]")[2].partition("\n[")[0]
    return re.findall(r"(?m)^\w+=.*", section)


def last_value(unit_text: str, name: str) -> str | None:
    values: list[str] = re.findall(rf"(?m)^[ \t]*{name}[ \t]*=(.*)", unit_text)
    return values[-1].strip() if values else None


def check_unit_is_current(service: ClientService) -> None:
    """Fail if the installed unit would keep the service from reporting its status."""
    path = service.unit_file
    if path.resolve() == Path("/dev/null"):
        fail(f"{path.name} is masked: run `systemctl unmask {path.name}`", ExitCode.ENVIRONMENT)
    if path.exists() and not last_value(path.read_text(), "NotifyAccess"):
        fail(f"{path} is from an older release: run `replog service upgrade`", ExitCode.ENVIRONMENT)


def check_not_overridden(service: ClientService, drop_in: str) -> None:
    """Fail if an edit would make the service run another command, or run as another user."""
    command = last_value(service.render_units()[service.unit_file], "ExecStart")
    drop_ins = {
        *service.drop_in.parent.glob("*.conf"),
        *Path(f"{service.unit_file}.d").glob("*.conf"),
    }
    for path in (service.unit_file, *sorted(drop_ins)):
        if not path.exists():
            continue
        text = path.read_text()
        if last_value(text, "ExecStart") not in {None, command}:
            advice = "delete that setting" if path in drop_ins else "run `replog service upgrade`"
            fail(f"{path} has another ExecStart: first {advice}", ExitCode.ENVIRONMENT)
        user = last_value(text, "User")
        takes_precedence = path in drop_ins and path.name > service.drop_in.name
        if takes_precedence and user not in {None, last_value(drop_in, "User")}:
            fail(
                f"{path} sets User={user}: delete that, or give the same --user",
                ExitCode.ENVIRONMENT,
            )


def run_trial(service: ClientService, environment: str, drop_in: str) -> None:
    """Run the unit's command with `--check`, as the service's user and in its sandbox."""
    unit = service.render_units()[service.unit_file]
    start = last_value(unit, "ExecStart")
    assert start is not None, unit
    program, command, *arguments = shlex.split(start)
    program = program.replace("%%", "%")
    arguments = [word.replace("%i", service.name) for word in arguments]
    settings = [line for line in service_settings(unit) if not line.startswith(_NOT_FOR_TRIAL)]
    for override in service_settings(drop_in):
        if override.endswith("="):  # systemd-run does not reset every list as a drop-in does.
            settings = [line for line in settings if not line.startswith(override)]
        else:
            settings.append(override)
    settings += ["Type=oneshot", f"TimeoutStartSec={machine.START_TIMEOUT_S:g}"]
    # Every user can read a unit's properties, but only root can enter this directory.
    with tempfile.TemporaryDirectory(dir=RUNTIME_DIRECTORY, prefix="replog-") as directory:
        variables = Path(directory, "environment")
        variables.write_text(environment, encoding="utf-8")
        output = Path(directory, "output")
        output.touch()
        settings += [f"EnvironmentFile={variables}", f"StandardOutput=file:{output}"]
        options = ["--quiet", "--collect", *(f"--property={line}" for line in settings)]
        done = machine.run("systemd-run", *options, program, command, "--check", *arguments)
        messages = output.read_text(errors="replace").strip()
    if done.returncode != 0:
        print_note(messages or done.stderr.strip())
        fail(
            f"the trial failed, so nothing was changed. It ran as {last_value(drop_in, 'User')} "
            "in /, without /home, /root, /tmp and the node's secrets, and could write only where "
            "--writable allows",
            ExitCode.ENVIRONMENT,
        )


def stop(service: ClientService) -> None:
    """Stop the timer first, if there is one, because it could start the service again."""
    for unit in dict.fromkeys([service.enabled_unit, service.unit]):
        if not read_state(unit).is_stopped:
            systemctl("stop", unit)
            machine.run("systemctl", "reset-failed", unit)  # This fails if the unit is unloaded.


def start(service: ClientService) -> None:
    """Start a stopped service, print its first messages, and fail unless it works.

    A service that waits for its consumer counts as working, so that its token can be rotated.
    """
    print_note(f"starting {service.enabled_unit} with the settings in {service.settings_file}")
    since = f"--since=@{time.time():.6f}"
    if service.kind is ServiceKind.DIRECTORY:
        systemctl("start", "--no-block", service.unit)
    else:
        systemctl("start", service.unit)
    try:
        outcome = _wait_until_working(service)
    finally:
        options = ["--quiet", "--output=cat", "--lines=10", since]
        journal = machine.run("journalctl", *options, f"_SYSTEMD_UNIT={service.unit}")
        for line in journal.stdout.splitlines():
            print_note(f"  {line}")
    if service.kind is ServiceKind.DIRECTORY:
        # The timer comes last, because its next run would hide that the first one has failed.
        systemctl("start", service.enabled_unit)
    print_note(f"{service.unit} {outcome}")


def _wait_until_working(service: ClientService) -> str:
    """Return a phrase that describes the service's state."""
    advice = f"see `journalctl -u {service.unit}`"
    deadline = time.monotonic() + machine.START_TIMEOUT_S
    last_not_working_at = time.monotonic()
    while True:
        state = read_state(service.unit)
        now = time.monotonic()
        if service.kind is ServiceKind.DIRECTORY:
            if state.is_stopped and not state.has_job:
                return "has made a backup, and runs every minute"
            is_running = state.has_job
        else:
            is_running = state.activity == "active"
        if not is_running:
            fail(f"{service.unit} stopped after its start: {advice}", ExitCode.ENVIRONMENT)
        if state.status == ServiceStatus.WAITING:
            return f"is {state.status}"
        if state.status == ServiceStatus.WORKING:
            if now - last_not_working_at >= SETTLE_S:
                return "is running"
        elif now < deadline:
            last_not_working_at = now
        elif state.status == ServiceStatus.FIRST_COPY:
            return f"is still copying its first segment, without an error so far: {advice}"
        else:
            problem = f"did not start to work within {machine.START_TIMEOUT_S:g} s"
            fail(f"{service.unit} {problem}: {advice}", ExitCode.ENVIRONMENT)
        time.sleep(POLL_INTERVAL_S)
