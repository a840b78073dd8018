"""Write the first backup of a log while a restore creates that log, for `--new-backup`.

The backup gets every segment, including those that the old cluster had trimmed. A repeated restore
writes the same bytes under the same log id, so it continues an unfinished backup, and never has to
delete anything.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from replog.core.errors import ConfigurationError, OutOfSpaceError, StorageError
from replog.core.messages import Batches
from replog.core.types import EntryId, Head, LogId
from replog.storage.format.listing import ListedSegment, SegmentListing
from replog.storage.recovery.survey import list_segments
from replog.tools.backup.backup import Backup, BackupStore, CannotResumeError, DivergedHistoryError
from replog.tools.backup.offsets import OFFSETS_FILE_NAME, OffsetSnapshot

_ADVICE = "Move that backup away, or choose another directory or prefix"


class NewBackup:
    """A location that is empty, or has the unfinished backup of an earlier attempt.

    Attributes:
        log_id: the id that the new log must get to continue that backup, or None if there is none.
    """

    def __init__(self, store: BackupStore, unfinished_log_id: LogId | None) -> None:
        """Open the location, and refuse any backup but that of `unfinished_log_id`.

        Raises: ReplogError.
        """
        self.location = store.files.directory
        self._backup = Backup(store)
        self.log_id = self._backup.log_id
        is_unfinished = self.log_id is not None and self.log_id == unfinished_log_id
        if not is_unfinished and _holds_backup(store):
            raise ConfigurationError(f"{self.location} already holds a backup. {_ADVICE}")

    def add_segment(self, log_id: LogId, segment: Batches) -> None:
        """Verify and store one whole rewritten segment. Raises: ReplogError."""
        first_id = EntryId(segment.after.last_id + 1)
        head = segment.head
        listed = ListedSegment(first_id, head.last_id, len(segment.payload), head.hash.hex())
        listing = SegmentListing(log_id, (listed,))
        with self._translating_errors():
            self._backup.extend(listing, lambda _, start: segment.payload[start:])

    def finish(self, head: Head, offsets: OffsetSnapshot) -> None:
        """Store the offsets, without which `replog verify` fails. Raises: ReplogError.

        Args:
            head: the end of the last segment that was added.
        """
        if self._backup.head != head:
            raise self._other_attempt_error()
        with self._translating_errors():
            self._backup.store_offsets(offsets)

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except (CannotResumeError, DivergedHistoryError) as error:
            raise self._other_attempt_error() from error
        except OutOfSpaceError as error:  # The callers would blame the node's disk.
            cause = error.__cause__.strerror if isinstance(error.__cause__, OSError) else error
            raise StorageError(
                f"{self.location} cannot be written ({cause}); free space, and repeat the command"
            ) from error

    def _other_attempt_error(self) -> ConfigurationError:
        return ConfigurationError(
            f"{self.location} holds the unfinished backup of a restore that had another source or "
            f"other options. {_ADVICE}"
        )


def _holds_backup(store: BackupStore) -> bool:
    files = store.files
    exists = files.filesystem.exists
    has_segments = exists(files.segments) and bool(list_segments(files))
    return has_segments or exists(files.marks) or exists(f"{files.directory}/{OFFSETS_FILE_NAME}")
