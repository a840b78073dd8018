"""`replog service upgrade`: replaces the installed units with those of this release."""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replog.admin.provisioning import service as machine
from replog.admin.provisioning.node_files import write_public
from replog.admin.provisioning.templates import render_template, template_names
from replog.admin.services import systemd
from replog.common.printing import print_note

_PROGRAM: Final = re.compile(r'/\S*/bin/replog(?= )|"/[^"]*/bin/replog"')
"""The program's directory changes when a machine gets another installation. That is no edit."""
_BACKUP_UNITS: Final = ("replog-backup.service", "replog-bucket-backup.service")
_EDITED_DESTINATION: Final = re.compile(
    r"ExecStart *=.* backup [^$]|Environment *=.*\b(DIRECTORY|BUCKET_URL)="
)


@dataclass(frozen=True, slots=True)
class InstalledUnit:
    """A unit file, with the name of its template and this release's text for that file."""

    path: Path
    template: str
    instance: str | None
    new_text: str

    @property
    def is_current(self) -> bool:
        return self.path.is_file() and self.path.read_bytes() == self.new_text.encode()


def find_units() -> list[InstalledUnit]:
    units = []
    for path in sorted(machine.UNIT.parent.glob("replog*")):
        stem, _, instance = path.stem.partition("@")
        template = stem + path.suffix if instance else path.name
        if template in template_names():
            new_text = render_template(template, instance or None)
            units.append(InstalledUnit(path, template, instance or None, new_text))
    return units


def upgrade_units(update_unit: Callable[[InstalledUnit], None]) -> None:
    """Upgrade the units of all clusters, including those of nodes. No service is restarted.

    Args:
        update_unit: Gets each outdated unit, decides about its edits, and may replace it.
    """
    for unit in find_units():
        path, instance = unit.path, unit.instance
        if path.is_symlink():
            print_note(f"warning: {path} was not updated, because it is a link")
        elif instance and not machine.node_paths(instance).config.parent.exists():
            # It is the user's own copy of a unit, such as the relay of a second database.
            print_note(f"warning: {path} was not updated, because there is no instance {instance}")
        elif unit.is_current:
            print_note(f"{path} is up to date")
        elif "InaccessiblePaths=" in unit.new_text and "InaccessiblePaths=" not in path.read_text():
            print_note(
                f"warning: {path} was not updated, because it is edited or from a release before "
                "1.12.0. Run `replog service upgrade` of 1.13.0 first"
            )
        else:
            update_unit(unit)
    systemd.systemctl("daemon-reload")


def replace_despite_edits(unit: InstalledUnit) -> None:
    """Replace a unit. Keep a copy, and name the settings that may be edits."""
    path, instance = unit.path, unit.instance
    old_lines = _assignments(path.read_text())
    new_lines = _assignments(unit.new_text)
    edits = [line for line in old_lines if line not in new_lines]
    if unit.template in _BACKUP_UNITS and any(map(_EDITED_DESTINATION.match, edits)):
        # The timer would otherwise use the default directory within a minute.
        instance_option = f" --instance {instance}" if instance else ""
        print_note(
            f"warning: {path} was not updated, because you have edited the backup's command or "
            "location there. To update the unit, delete that file, and run `replog service add "
            f"backup LOCATION --track NAME{instance_option} --replace`"
        )
        return
    lost_names = list(dict.fromkeys(map(_setting_name, edits)))  # A value may be a secret.
    lost_names += _find_deleted_settings(old_lines, new_lines)
    copy = Path(f"{path}.old-{time.time():.0f}")
    shutil.copy(path, copy)
    write_public(path, unit.new_text)
    cleanup = "" if lost_names else ", which you can delete once the restarted service works"
    print_note(f"updated {path}, and kept the old one as {copy.name}{cleanup}")
    if lost_names:
        print_note(
            f"warning: the old file had other values for {', '.join(lost_names)}. If they were "
            f"your edits, repeat them with `systemctl edit {path.name}` before the next restart"
        )


def _find_deleted_settings(old_lines: list[str], new_lines: list[str]) -> list[str]:
    """A command in /home, for example, stops working when `ProtectHome` comes back."""
    old_names = set(map(_setting_name, old_lines))
    new_names = set(map(_setting_name, new_lines))
    return sorted(new_names.difference(old_names))


def _setting_name(assignment: str) -> str:
    return assignment.partition("=")[0].strip()


def _assignments(unit_text: str) -> list[str]:
    normalized = _PROGRAM.sub("/bin/replog", unit_text)
    lines = [line.strip() for line in normalized.splitlines()]
    without_comments = "\n".join(line for line in lines if not line.startswith(("#", ";")))
    return re.findall(r"(?m)^\w+ *=.*", without_comments.replace("\\\n", " "))
