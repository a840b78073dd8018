"""`--instance NAME`: the directories and units of a further cluster on the same machine.

Each gets the suffix `@NAME`. No default name contains that character, and no instance's name may,
so `replog@backup` cannot collide with `replog-backup`, nor one instance with another.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from replog.common.exit_codes import ExitCode, fail
from replog.common.text import printable

_DIRECTORY: Final = re.compile(r"/(?:etc|var/lib)/replog[\w-]*")
_STATE_DIRECTORIES: Final = re.compile(r"(?m)(?<=^StateDirectory=).*")
_UNIT: Final = re.compile(r"\breplog[\w-]*(?=\.(?:service|timer)\b)")


def check_instance(instance: str | None) -> None:
    if instance is not None and not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,31}", instance):
        fail(
            f'--instance: got "{printable(instance)}", expected a name such as audit, of up to 32 '
            "lowercase letters, digits and hyphens",
            ExitCode.USAGE,
        )


def instance_name(name: str, instance: str | None) -> str:
    return name if instance is None else f"{name}@{instance}"


def instance_directory(directory: Path, instance: str | None) -> Path:
    return directory.with_name(instance_name(directory.name, instance))


def instance_unit(text: str, instance: str | None) -> str:
    """Return a unit file's text with the instance's directories and units."""
    for pattern in (_DIRECTORY, _UNIT):
        text = pattern.sub(lambda match: instance_name(match[0], instance), text)
    return _STATE_DIRECTORIES.sub(
        lambda match: " ".join(instance_name(name, instance) for name in match[0].split()), text
    )
