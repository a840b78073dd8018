"""The files of `replog/deploy`, adapted to this installation."""

from __future__ import annotations

import sys
import sysconfig
from importlib.resources import files
from pathlib import Path
from typing import Final

from replog.admin.provisioning.instances import instance_unit

_DIRECTORY: Final = files("replog").joinpath("deploy")
_PROGRAM_IN_UNITS: Final = "/opt/replog/.venv/bin/replog"
_HIDDEN_BY_UNITS: Final = ("/home", "/root", "/run/user")
"""The directories that `ProtectHome` hides."""


def template_names() -> list[str]:
    return sorted(file.name for file in _DIRECTORY.iterdir())


def render_template(name: str, instance: str | None = None) -> str:
    """Return the file's text. In a systemd unit, the commands run this installation."""
    program = str(_program()).replace("%", "%%")
    text = instance_unit(_DIRECTORY.joinpath(name).read_text(encoding="utf-8"), instance)
    return text.replace(_PROGRAM_IN_UNITS, f'"{program}"' if " " in program else program)


def unusable_installation_reason() -> str | None:
    """Return why a systemd unit could not run this installation, or None if it can."""
    for path in (_program(), Path(sys.executable), Path(__file__)):
        for form in (path, path.resolve()):
            if any(map(form.is_relative_to, _HIDDEN_BY_UNITS)):
                return (
                    f"the service cannot read {form}: install replog and its Python under /opt, "
                    "as in docs/install.md"
                )
    if not _program().exists():
        return f"{_program()} is missing: install replog under /opt, as in docs/install.md"
    return None


def _program() -> Path:
    return Path(sysconfig.get_path("scripts"), "replog")
