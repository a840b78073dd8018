"""Reads unit files as systemd does, for the stand-ins in `tests/deploy` and `tests/drills`."""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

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
        for file in (main, *sorted(Path(f"{path}.d").glob("*.conf"))):
            for name, value in _ASSIGNMENT.findall(file.read_text()):
                self._settings[name].append(value.replace("%i", instance))

    @property
    def is_oneshot(self) -> bool:
        return self._settings["Type"] == ["oneshot"]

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


def run_systemctl(
    arguments: Sequence[str], *, start: Callable[[str], int], stop: Callable[[str], None]
) -> int:
    """Perform a `systemctl` command that starts or stops units, and return its exit status."""
    match arguments:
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
        case _:
            raise AssertionError(f"the stand-in for systemctl does not support {arguments}")
    return 0


def full_name(unit: str) -> str:
    return unit if "." in unit else f"{unit}.service"


def read_environment(path: Path) -> dict[str, str]:
    return {name: value.strip('"') for name, value in _ASSIGNMENT.findall(path.read_text())}


def _expand(word: str, environment: Mapping[str, str]) -> list[str]:
    """Expand variables as systemd does: `$NAME` to any number of words, `${NAME}` in place."""
    if re.fullmatch(r"\$\w+", word):
        return shlex.split(environment.get(word[1:], ""))
    return [re.sub(r"\$\{(\w+)\}", lambda match: environment.get(match[1], ""), word)]
