"""Reads unit files as systemd does, for the stand-ins in `tests/deploy` and `tests/drills`."""

from __future__ import annotations

import re
import shlex
import socket
import uuid
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tests.support.systemd_syntax import parse_environment, split_words

_ASSIGNMENT = re.compile(r"^(\w+)=(.*)$", re.MULTILINE)


class Unit:
    """A unit file with its drop-in files. Without a file, `a@b.service` uses `a@.service`.

    Args:
        translate: Maps the paths and addresses in a setting to those of a simulated machine.
    """

    def __init__(self, path: Path, translate: Callable[[str], str] = str) -> None:
        self._translate = translate
        self._settings: dict[str, list[str]] = defaultdict(list)
        prefix, _, instance = path.stem.partition("@")
        main = path.with_stem(f"{prefix}@") if instance and not path.exists() else path
        drop_ins = {*Path(f"{main}.d").glob("*.conf"), *Path(f"{path}.d").glob("*.conf")}
        for file in (main, *sorted(drop_ins, key=lambda drop_in: drop_in.name)):
            for name, value in _ASSIGNMENT.findall(file.read_text()):
                if value:
                    self._settings[name].append(value.replace("%i", instance))
                else:
                    self._settings[name].clear()

    def setting(self, name: str) -> str:
        """Return the value that counts for a setting with one value, or "" if it has none."""
        values = self._settings[name]
        return values[-1] if values else ""

    @property
    def is_oneshot(self) -> bool:
        return self.setting("Type") == "oneshot"

    def create_state_directories(self) -> None:
        for name in " ".join(self._settings["StateDirectory"]).split():
            Path(self._translate(f"/var/lib/{name}")).mkdir(exist_ok=True)

    def environment(self) -> dict[str, str]:
        environment: dict[str, str] = {}
        for line in self._settings["Environment"]:
            environment.update(word.split("=", 1) for word in shlex.split(self._translate(line)))
        for name in self._settings["EnvironmentFile"]:
            file = Path(self._translate(name.removeprefix("-")))
            if file.exists() or not name.startswith("-"):
                environment |= read_environment(file)
        return environment

    def command(self, environment: Mapping[str, str]) -> list[str]:
        """Return the words of `ExecStart`. The program's path is not translated."""
        program, *words = shlex.split(self._settings["ExecStart"][-1])
        expanded = (_expand(self._translate(word), environment) for word in words)
        return [program, *(argument for arguments in expanded for argument in arguments)]


class StatusSocket:
    """Receives the status that a service reports, if its `NOTIFY_SOCKET` is `address`."""

    def __init__(self) -> None:
        self.address = f"@{uuid.uuid4()}"
        self._status = ""
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind(self.address.replace("@", "\0"))

    def latest(self) -> str:
        with suppress(BlockingIOError):
            while datagram := self._socket.recv(4096):
                self._status = datagram.decode().removeprefix("STATUS=")
        return self._status

    def close(self) -> None:
        self._socket.close()


def write_transient_unit(path: Path, arguments: Sequence[str]) -> None:
    """Write the unit that `systemd-run ARGUMENTS` would start."""
    command = list(arguments)
    lines = []
    while command[0].startswith("--"):
        option, _, value = command.pop(0).partition("=")
        if option == "--property":
            lines.append(value)
    lines.append(f"ExecStart={shlex.join(command)}")
    path.write_text("\n".join(lines))


def record_enablement(directory: Path, arguments: Sequence[str]) -> None:
    """Remember the effect of `systemctl enable` or `disable` among the units in `directory`."""
    action, *words = arguments
    for unit in words:
        if unit.startswith("--"):
            continue
        link = _enablement_link(directory / full_name(unit))
        if action == "enable":
            link.parent.mkdir(exist_ok=True)
            link.touch()
        elif action == "disable":
            link.unlink(missing_ok=True)


def _enablement_link(unit: Path) -> Path:
    return unit.parent / "multi-user.target.wants" / unit.name


def format_state(unit: Path, active_state: str, status: str) -> str:
    """Return what `systemctl show` prints about a unit, whose file may be missing."""
    user = ""
    with suppress(FileNotFoundError):
        user = Unit(unit).setting("User")
    properties = {
        "ActiveState": active_state,
        "StatusText": status,
        "User": user,
        "UnitFileState": "enabled" if _enablement_link(unit).exists() else "",
        "Job": "1" if active_state == "activating" else "",
    }
    return "".join(f"{name}={value}\n" for name, value in properties.items())


def run_systemctl(
    arguments: Sequence[str], *, start: Callable[[str], int], stop: Callable[[str], None]
) -> int:
    """Perform a `systemctl` command that starts or stops units, and return its exit status."""
    match arguments:
        case ("start", "--no-block", unit):
            start(full_name(unit))
        case ("start", *units) | ("enable", "--now", *units):
            return max(map(start, map(full_name, units)))
        case ("stop", *units) | ("disable", "--now", *units):
            for unit in units:
                stop(full_name(unit))
        case ("restart", unit):
            stop(full_name(unit))
            return start(full_name(unit))
        case ("daemon-reload",) | ("show", "--property=Version"):
            pass
        case ("enable" | "disable" | "reset-failed", *_):
            pass
        case _:
            raise AssertionError(f"the stand-in for systemctl does not support {arguments}")
    return 0


def full_name(unit: str) -> str:
    return unit if "." in unit else f"{unit}.service"


def read_environment(path: Path) -> dict[str, str]:
    return parse_environment(path.read_text())


def _expand(word: str, environment: Mapping[str, str]) -> list[str]:
    """Expand variables as systemd does: `$NAME` to any number of words, `${NAME}` in place."""
    if re.fullmatch(r"\$\w+", word):
        return split_words(environment.get(word[1:], ""))
    return [re.sub(r"\$\{(\w+)\}", lambda match: environment.get(match[1], ""), word)]
