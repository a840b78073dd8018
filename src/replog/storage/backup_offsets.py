"""`consumers.json` in a backup: the consumer offsets at the time of the last backup run.

A backup's segments end with the last entry, but a consumer that has caught up commits its
offset after that. Without this file it would process those entries again after a restore.
"""

from __future__ import annotations

from hashlib import sha256
from posixpath import join
from typing import Final

import msgspec

from replog.core.consumers import Consumers, ConsumerState, FailedEntries
from replog.core.errors import DamagedLogError
from replog.core.types import EntryId
from replog.storage.files import Filesystem, replace_file, to_storage_error

OFFSETS_FILE_NAME: Final = "consumers.json"


class ConsumerOffset(msgspec.Struct, frozen=True):
    """The fields of `GET /consumers` that survive a restore."""

    consumer: str
    handled_id: EntryId
    failed: FailedEntries
    owner: str | None = None


class OffsetSnapshot(msgspec.Struct, frozen=True):
    """The offsets of all consumers of a log at the time of a backup.

    Attributes:
        head: the chain hash at the end of the backup. The snapshot applies only to that end.
        time_ms: when it was taken, in milliseconds since 1970.
    """

    head: str
    time_ms: int
    offsets: list[ConsumerOffset]

    def consumers(self, last_id: EntryId) -> Consumers:
        """Return the consumers of a log that ends at `last_id`."""
        fields = {
            offset.consumer: {
                "handled_id": min(offset.handled_id, last_id),
                "failed": {
                    entry_id: error
                    for entry_id, error in offset.failed.items()
                    if entry_id <= last_id
                },
                "owner": offset.owner or "",
            }
            for offset in self.offsets
        }
        return msgspec.convert(fields, dict[str, ConsumerState])


class _ChecksummedSnapshot(msgspec.Struct, frozen=True):
    snapshot: msgspec.Raw
    sha256: str


def store_offsets(filesystem: Filesystem, directory: str, snapshot: OffsetSnapshot) -> None:
    """Write the consumer offsets to the backup's `consumers.json`, durably.

    A log without consumers needs no such file.

    Raises: StorageError.
    """
    path, data = join(directory, OFFSETS_FILE_NAME), msgspec.json.encode(snapshot)
    content = msgspec.json.encode(_ChecksummedSnapshot(msgspec.Raw(data), sha256(data).hexdigest()))
    try:
        if snapshot.offsets or filesystem.exists(path):
            replace_file(filesystem, path, content + b"\n")
    except OSError as error:
        raise to_storage_error(error, f"{path} cannot be written") from error


def load_offsets(filesystem: Filesystem, directory: str) -> OffsetSnapshot | None:
    """Return the backup's consumer offsets, if any. Raises: DamagedLogError, StorageError."""
    path = join(directory, OFFSETS_FILE_NAME)
    try:
        if not filesystem.exists(path):
            return None
        file = filesystem.open(path, writable=False)
        try:
            stored = msgspec.json.decode(file.read_at(0, file.size()), type=_ChecksummedSnapshot)
        finally:
            file.close()
        if sha256(bytes(stored.snapshot)).hexdigest() == stored.sha256:
            return msgspec.json.decode(stored.snapshot, type=OffsetSnapshot)
    except (msgspec.DecodeError, UnicodeDecodeError):
        pass
    except OSError as error:
        raise to_storage_error(error, f"{path} cannot be read") from error
    raise DamagedLogError(
        f"{path} is corrupt. Run the backup again, or delete the file to restore the older "
        "offsets that are in the log"
    )
