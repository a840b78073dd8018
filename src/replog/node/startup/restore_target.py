"""The data directory that a restore or an erasure fills.

From the start of the command, node.json has `is_restoring`. The write that adds the log id also
clears that flag. So wherever the command is killed, no node starts on the directory, and
nothing verifies it. The next restore replaces what it holds.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec import structs

from replog.core.errors import BucketError, ConfigurationError, OutOfSpaceError, StorageError
from replog.core.types import LogId
from replog.node.disk.directory import (
    LOCK_NAME,
    SEGMENTS_NAME,
    STATE_NAME,
    load_state,
    lock_directory,
    new_node_id,
    state_path,
)
from replog.node.startup.markers import MARKER_NAMES
from replog.storage.files import PosixFilesystem, to_storage_error
from replog.storage.mounts import require_mounted
from replog.storage.node_state import StoredNodeState, store_node_state


@dataclass(slots=True)
class RestoreTarget:
    """A locked directory whose log files, if it has any, come from an unfinished restore.

    Attributes:
        state: the node's identity and epoch, from which the caller derives the final node.json.
        has_begun_copy: the source has passed its checks, so a failure is no longer a refusal.
        new_backup_log_id: the log id in the backup that an attempt with `--new-backup` has begun
            to write. No node has served that log, because the final node.json omits this field.
    """

    directory: str
    state: StoredNodeState
    has_begun_copy: bool = False
    new_backup_log_id: LogId | None = None

    def begin_copy(self) -> None:
        """Delete what an earlier attempt left. Raises: StorageError."""
        self.has_begun_copy = True
        self.delete_partial_log()

    def delete_partial_log(self) -> None:
        """Delete only what a restore writes, because the directory may hold other files.

        Marker files are deleted too, because they were not meant for the restored log.

        Raises: StorageError.
        """
        directory = Path(self.directory)
        try:
            with suppress(FileNotFoundError):
                shutil.rmtree(directory / SEGMENTS_NAME)
            indexes = directory.glob("index/[0-9]*.index*")
            markers = [directory / name for name in MARKER_NAMES]
            for path in (*indexes, *markers, directory / "marks", directory / "marks.new"):
                path.unlink(missing_ok=True)
            with suppress(OSError):
                (directory / "index").rmdir()
        except OSError as error:
            raise to_storage_error(error, f"{self.directory} cannot be emptied") from error

    def mark_as_unfinished(self) -> None:
        unfinished = structs.replace(
            self.state, is_restoring=True, new_backup_log_id=self.new_backup_log_id
        )
        self.store_state(unfinished)

    def store_state(self, state: StoredNodeState) -> None:
        store_node_state(PosixFilesystem(), state_path(self.directory), state)


@contextmanager
def open_restore_target(directory: str, *, is_archive: bool = False) -> Iterator[RestoreTarget]:
    """Lock `directory`, which may be missing, and mark it until the caller stores the final state.

    A refusal, which is an error before `begin_copy`, leaves the directory as it was. The mark stays
    after any other failure, after Ctrl-C, and if a bucket fails while it is being verified.

    Args:
        is_archive: remove the mark after any failure, because an erasure needs an empty directory.

    Raises:
        ReplogError: the directory is in use, holds a log, or cannot be written.
    """
    require_mounted(directory)
    filesystem = PosixFilesystem()
    path = Path(directory)
    is_new = not os.path.exists(directory)
    with closing(lock_directory(filesystem, directory)):
        before = load_state(filesystem, directory)
        if before is not None and before.log_id is not None:
            raise ConfigurationError(
                f"{directory} already holds the log {before.log_id}; move it away, or choose an "
                "empty directory"
            )
        state = before or StoredNodeState(node_id=new_node_id())
        identity = structs.replace(state, is_restoring=False, new_backup_log_id=None)
        target = RestoreTarget(directory, identity, new_backup_log_id=state.new_backup_log_id)
        try:
            target.mark_as_unfinished()
            yield target
        except BaseException as error:
            is_interrupted = isinstance(error, BucketError) or not isinstance(error, Exception)
            keeps_mark = (is_interrupted or target.has_begun_copy) and not is_archive
            with suppress(OSError, StorageError):
                if not keeps_mark and not any(path.glob(f"{SEGMENTS_NAME}/*")):
                    _unmark(target, before, is_new=is_new)
            if not isinstance(error, OutOfSpaceError):
                raise
            # The error's own advice is for a node, which resumes by itself.
            cause = error.__cause__.strerror if isinstance(error.__cause__, OSError) else error
            raise StorageError(
                f"{directory} cannot be written ({cause}); free space, and repeat the command"
            ) from error


def _unmark(target: RestoreTarget, before: StoredNodeState | None, *, is_new: bool) -> None:
    path = Path(target.directory)
    if before is not None:
        target.store_state(before)
        return
    for name in (STATE_NAME, f"{STATE_NAME}.new", LOCK_NAME):
        (path / name).unlink(missing_ok=True)
    if is_new:
        path.rmdir()
