"""What `replog restore` and `replog erase` share: writing a new log from a verified source."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace

from replog.common.exit_codes import ExitCode, fail
from replog.common.printing import ProgressLine
from replog.core.errors import OutOfSpaceError
from replog.node.disk.directory import lock_directory
from replog.node.startup.restore_target import RestoreTarget
from replog.storage.files import PosixFilesystem
from replog.storage.mounts import require_mounted
from replog.tools.backup.erasure import ErasurePlan
from replog.tools.backup.location import is_bucket, open_store
from replog.tools.backup.new_backup import NewBackup
from replog.tools.backup.restore import RestoredLog, read_archived_cursors, restore_backup
from replog.tools.backup.rewriter import RestorePoint
from replog.tools.backup.source_check import (
    describe_missing_start,
)
from replog.tools.backup.verification import VerifiedDirectory


def require_cursors(source: VerifiedDirectory) -> None:
    """Fail if `--keep-cursors` would keep no cursor valid."""
    if source.is_archive and not read_archived_cursors(source):
        fail(
            f"--keep-cursors: {source.path} does not record which cursors were valid. An erasure "
            "before release 1.12.0, or a restore without this option, has written that archive. "
            "Omit the option, and change the stored cursors as the restore then says",
            ExitCode.ENVIRONMENT,
        )


@contextmanager
def open_new_backup(location: str | None, target: RestoreTarget) -> Iterator[NewBackup | None]:
    """Lock and check the location of `--new-backup`, if there is one. Raises: ReplogError."""
    if location is None:
        yield None
        return
    with ExitStack() as cleanup:
        if not is_bucket(location):
            require_mounted(location)
            cleanup.enter_context(closing(lock_directory(PosixFilesystem(), location)))
        yield NewBackup(open_store(location), target.new_backup_log_id)


def create_log(
    source: VerifiedDirectory,
    target: RestoreTarget,
    point: RestorePoint,
    plan: ErasurePlan | None = None,
    *,
    new_backup: NewBackup | None = None,
    keeps_cursors: bool = False,
) -> RestoredLog:
    """Write the new log, and show the progress. Raises: CommandError, ReplogError."""
    line = ProgressLine()
    directory = target.directory

    def show(last_id: int) -> None:
        line.show(lambda: f"copied {last_id} of {source.head.last_id}")

    try:
        new = restore_backup(
            source,
            target,
            point,
            new_backup=new_backup,
            erasure_plan=plan,
            keeps_cursors=keeps_cursors,
            progress=show,
        )
    except OutOfSpaceError as error:
        cause = error.__cause__.strerror if isinstance(error.__cause__, OSError) else error
        size = sum(extent.size for extent in source.extents)
        fail(
            f"{directory} cannot be written ({cause}), and the partial copy was deleted. The copy "
            f"needs about {size:,} bytes; repeat the command when the disk can take them",
            ExitCode.ENVIRONMENT,
        )
    finally:
        line.end()
    if source.missing_ids:
        new = replace(new, shortfalls=(describe_missing_start(source), *new.shortfalls))
    return new
