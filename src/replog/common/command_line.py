"""Formats suggested commands for a shell. For one that contacts a node, use `Endpoints.suggest`.

Options are keyword arguments: `ignore_case` means `--ignore-case`, `from_` means `--from`, and `w`
means `-w`.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping
from typing import Protocol

from replog.common.exit_codes import ExitCode, fail
from replog.common.text import mask_url_credentials

_READ_OPTIONS = {
    "from_", "to", "limit", "last", "since", "until", "topic", "by", "contains", "words",
    "ignore_case", "where", "zone", "time", "exact", "o", "column", "json",
}  # fmt: skip


class CommandBuilder(Protocol):
    """Returns one particular command, with these options added or replaced."""

    def __call__(self, **changes: object) -> str: ...


class Unquoted(str):
    """An option's value that the shell should expand."""

    __slots__ = ()


def format_options(**options: object) -> str:
    """Return each option after a space. None and False omit it, and a list repeats it."""
    text = ""
    for key, values in options.items():
        flag = ("-" if len(key) == 1 else "--") + key.rstrip("_").replace("_", "-")
        for value in values if isinstance(values, list | tuple) else [values]:
            if value is True:
                text += f" {flag}"
            elif value is not None and value is not False:
                word = value if isinstance(value, Unquoted) else shlex.quote(str(value))
                text += f" {flag} {word}"
    return text


def shell_command(name: str, /, *arguments: object, **options: object) -> str:
    program = [program_name(), name]
    words = list(map(str, arguments))
    if any(word.startswith("-") and word != "-" for word in words):
        return f"{shlex.join(program)}{format_options(**options)} -- {shlex.join(words)}"
    return shlex.join(program + words) + format_options(**options)


def program_name() -> str:
    """Return the name or path by which suggested commands should call `replog`.

    A clone's `.venv/bin/replog` may be on the PATH of only this shell.
    """
    invoked_path = os.path.abspath(sys.argv[0])
    if os.path.basename(invoked_path) != "replog":
        return "replog"
    working_directory = os.getcwd() + os.sep
    if invoked_path.startswith(working_directory):
        return invoked_path.removeprefix(working_directory)
    return "replog" if shutil.which("replog") is not None else invoked_path


def reject_url(path: str, expected: str) -> None:
    """Refuse a URL, which would otherwise be taken for a local path such as `gs:/logs`."""
    # On Windows, C:/logs is an absolute path.
    if re.match(r"[A-Za-z][A-Za-z0-9+.-]*:/", path) and not os.path.isabs(path):
        text = f'got the URL "{mask_url_credentials(path)}", expected {expected}'
        fail(text, ExitCode.USAGE)


def backup_search_advice(options: Mapping[str, object]) -> str:
    """Return the sentence that follows a message about trimmed entries, with the user's search."""
    kept = {key: value for key, value in options.items() if key in _READ_OPTIONS}
    command = shell_command("get", backup="LOCATION", **kept)
    return f"To search a backup directory or bucket for them, use `{command}`"
