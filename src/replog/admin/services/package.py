"""The work on units that the Debian package does during an upgrade.

`deb/maintainer-script.sh` runs this module twice, with a directory that both runs share. Before the
files are replaced, the old release runs `record`, because only that release knows its templates.
The new release then runs `upgrade`, so a later release must still read what `record` writes.
"""

from __future__ import annotations

import shutil
import sys
from functools import partial
from pathlib import Path

from replog.admin.provisioning.node_files import write_public
from replog.admin.services.change import exclusive_access
from replog.admin.services.upgrade import InstalledUnit, find_units, upgrade_units
from replog.common.exit_codes import CommandError
from replog.common.printing import print_note


def record(state: Path) -> None:
    """Copy the units that are exactly as this release writes them.

    Their names would not do, because a unit can be edited between a removal and an installation.
    """
    copies = state / "unedited"
    copies.mkdir(exist_ok=True)
    for unit in find_units():
        if unit.is_current:
            shutil.copy(unit.path, copies)


def upgrade(state: Path) -> None:
    """Do the work of `replog service upgrade`, but keep each unit that differs from its copy.

    The package restarts the services at once, so nobody could repeat an edit in time.
    """
    with exclusive_access():
        upgrade_units(partial(_replace_unless_edited, copies=state / "unedited"))


def _replace_unless_edited(unit: InstalledUnit, copies: Path) -> None:
    copy = copies / unit.path.name
    if copy.exists() and copy.read_bytes() == unit.path.read_bytes():
        write_public(unit.path, unit.new_text)
        print_note(f"updated {unit.path}")
    else:
        print_note(
            f"warning: {unit.path} was kept, because it is edited or from another installation "
            "or release. To replace that file, run `/usr/bin/replog service upgrade`"
        )


def main(action: str, state: str) -> None:
    actions = {"record": record, "upgrade": upgrade}
    try:
        actions[action](Path(state))
    except (CommandError, OSError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
