"""Keeps the node's secrets visible to a handmade service that needs them.

The units of 1.11.0 and earlier did not hide that directory, so a service may use `--config`, or
name the node's `ca.pem`. A drop-in file exempts that service, and no other.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from replog.cli.output import print_note
from replog.cli.provisioning import service as machine
from replog.cli.provisioning.node_files import NodePaths, write_public
from replog.cli.services import layout

_EXEMPTION: Final = """\
# This service needed a file among the node's secrets when its unit was upgraded.
# Delete this file once the service has its own token and its own copy of the CA's certificate.
[Service]
InaccessiblePaths=
"""
_HIDES_SECRETS: Final = re.compile(r"(?m)^InaccessiblePaths=.*/replog-secrets")
_IGNORED_LINE: Final = re.compile(r"(?m)^[ \t]*(?:[#;]|InaccessiblePaths).*")
_ABSOLUTE_PATH: Final = re.compile(r"(?<![\w/+])/[\w@.+/-]+")
_SEARCHED_BYTES_MAX: Final = 64 * 1024


def keep_needed_access(unit_file: Path, new_text: str, instance: str | None) -> None:
    """Exempt each service that needs what `new_text` begins to hide. Call this before writing."""
    if _HIDES_SECRETS.search(unit_file.read_text()) or not _HIDES_SECRETS.search(new_text):
        return
    node = machine.node_paths(instance)
    for unit, files in _find_settings(unit_file).items():
        dependent = next((file for file in files if _needs_secrets(file, node)), None)
        if dependent is not None:
            exemption = layout.secrets_exemption(unit)
            write_public(exemption, _EXEMPTION)
            print_note(
                f"warning: {unit} can still read {node.secrets}, including the CA's key, because "
                f"{dependent} needs a file there. Give the service the output of `replog tokens "
                f"create` instead, delete {exemption}, and run `systemctl daemon-reload`"
            )


def _find_settings(unit_file: Path) -> dict[str, list[Path]]:
    """Return the files that configure the unit, and each consumer if the unit is their template."""
    directories = [Path(f"{unit_file}.d")]
    if unit_file.stem.endswith("@"):
        directories += unit_file.parent.glob(f"{unit_file.stem}?*.service.d")
    files = {directory.stem: sorted(directory.glob("*.conf")) for directory in directories}
    for service in layout.find_configured_services():
        if service.unit_file == unit_file:
            files.setdefault(service.unit, []).extend([service.token_file, service.settings_file])
    # The unit comes last, so that the warning names the environment file that the user must edit.
    files[unit_file.name].append(unit_file)
    return files


def _needs_secrets(file: Path, node: NodePaths) -> bool:
    """Whether the file names a secret, or names a script or a configuration that does."""
    for path in _find_paths(file):
        if _leads_to_secrets(path, node):
            return True
        if any(_leads_to_secrets(inner, node) for inner in _find_paths(path)):
            return True
    return False


def _leads_to_secrets(path: Path, node: NodePaths) -> bool:
    target = Path(os.path.realpath(path))
    return target == node.config.resolve() or target.is_relative_to(node.secrets.resolve())


def _find_paths(file: Path) -> Iterator[Path]:
    """Yield the absolute paths in a text file, and nothing for any other path."""
    try:
        if not file.is_file():
            return
        with file.open("rb") as stream:
            content = stream.read(_SEARCHED_BYTES_MAX)
    except OSError:  # Not every word that begins with a slash is a path.
        return
    if b"\0" not in content:
        text = _IGNORED_LINE.sub("", content.decode(errors="replace"))
        yield from map(Path, _ABSOLUTE_PATH.findall(text))
