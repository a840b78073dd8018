"""Explains how to install a missing extra into the installation that is running.

The suggested command installs only the extra's libraries. replog is not published in a registry,
so installing it by name could fetch a stranger's package. Installing replog again from its origin
could change the version, or fail because the wheel has been deleted.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import re
import sys
import tomllib
from pathlib import Path
from typing import Final

from replog.common.platforms import join_command

EXTRA_BY_MODULE: Final = {
    "botocore": "s3",
    "nats": "nats",
    "psycopg": "postgres",
    "pymysql": "mysql",
}
EXTRA_BY_COMMAND: Final = {
    **dict.fromkeys(("serve", "up", "init", "join", "notary"), "server"),
    "mirror": "nats",
}
"""Each of these extras includes `cli`, so one installation is enough to run the command."""
CLI_MODULES: Final = frozenset({"typer", "click", "colorama", "rich"})

_PROJECT_FILE: Final = Path(__file__).resolve().parents[3] / "pyproject.toml"
"""Exists only if this module is in a checkout."""


def describe_missing_module(module: str, command: str) -> str:
    """Return a one-line error for a library that `replog COMMAND` could not import."""
    default = "cli" if module in CLI_MODULES else "server"
    extra = EXTRA_BY_MODULE.get(module) or EXTRA_BY_COMMAND.get(command, default)
    requirements = _checkout_requirements(extra) or _installed_requirements(extra)
    if not requirements:
        return (
            f"{module} is not installed. Install replog with the extra `{extra}`: docs/install.md"
        )
    install = join_command([*_installer(), *requirements])
    return f"{module} is not installed. Add the extra `{extra}` with: {install}"


def _installer() -> list[str]:
    if importlib.util.find_spec("pip") is None:  # uv creates environments without pip.
        return ["uv", "pip", "install", "--python", sys.executable]
    return [sys.executable, "-m", "pip", "install"]


def _checkout_requirements(extra: str) -> list[str]:
    """Return pip's arguments for the extra's requirements files, or none outside a checkout."""
    try:
        settings = tomllib.loads(_PROJECT_FILE.read_text("utf-8"))["tool"]["setuptools"]
        names = settings["dynamic"]["optional-dependencies"][extra]["file"]
    except OSError, KeyError, tomllib.TOMLDecodeError:
        return []
    return [argument for name in names for argument in ("-r", str(_PROJECT_FILE.parent / name))]


def _installed_requirements(extra: str) -> list[str]:
    """Return the extra's requirements, or none if the package was copied, as in the image."""
    try:
        lines = importlib.metadata.requires("replog") or []
    except importlib.metadata.PackageNotFoundError:
        return []
    # The requirements files use no other markers than these two.
    marker = f"sys_platform {'==' if sys.platform == 'win32' else '!='} .win32. and "
    pattern = rf"(.+?) *; (?:{marker})?extra == ['\"]{extra}['\"]"
    matches = (re.fullmatch(pattern, line) for line in lines)
    return list(dict.fromkeys(match[1] for match in matches if match))
