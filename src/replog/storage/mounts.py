"""Detect a directory whose disk is not mounted. The check applies only on Linux."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from replog.core.errors import StorageError

FSTAB: Final = Path("/etc/fstab")
CURRENT_MOUNTS: Final = Path("/proc/self/mounts")
"""Unlike `os.path.ismount`, this shows a bind mount within one filesystem."""

_ROOT: Final = Path("/")
_OCTAL_ESCAPE_PATTERN: Final = re.compile(rb"\\([0-3][0-7]{2})")


def require_mounted(directory: str) -> None:
    """Check the disk of a directory in which a log, a backup or a key is about to be created.

    The files would otherwise fill the system disk, and be hidden once their disk is mounted. Do not
    call this for existing data, because an outdated fstab must not stop a working installation.

    Raises:
        StorageError: fstab lists a mount point at or above `directory`, and nothing is mounted
            there or in between. An automount and the bind mount of a sandbox count as mounted.
    """
    try:
        given = Path(directory).absolute()
        real = Path(os.path.realpath(directory))
        listed = _read_mount_table(FSTAB)
        mounted = _read_mount_table(CURRENT_MOUNTS)
    except OSError:
        return
    if _describes_another_system(listed, mounted):
        return
    # Other mount points are not resolved, because an unreachable file server would block that.
    expected = {
        Path(os.path.realpath(point))
        for point in listed
        if given.is_relative_to(point) or real.is_relative_to(point)
    }
    for path in (real, *real.parents):
        if path in mounted:
            return
        if path in expected:
            raise StorageError(
                f"{given} cannot be used: {FSTAB} lists a disk at {path}, but that disk is not "
                "mounted. Mount the disk, or remove the disk's line if you no longer use that disk"
            )


def _describes_another_system(listed: Mapping[Path, str], mounted: Mapping[Path, str]) -> bool:
    """Return whether this is a chroot, or a container that has the fstab of a whole machine."""
    return _ROOT not in mounted or (_ROOT in listed and "overlay" in mounted[_ROOT])


def _read_mount_table(path: Path) -> dict[Path, str]:
    """Return the filesystem type of each mount point in a file with the format of fstab(5)."""
    types = {}
    for line in path.read_bytes().splitlines():
        fields = [_unescape(field) for field in line.split()]
        if len(fields) < 3:
            continue
        source, point, type_ = fields[:3]
        if not source.startswith("#") and type_ not in {"swap", "ignore"}:
            types[Path(point)] = type_
    return types


def _unescape(field: bytes) -> str:
    return os.fsdecode(_OCTAL_ESCAPE_PATTERN.sub(lambda match: bytes([int(match[1], 8)]), field))
