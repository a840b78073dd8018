"""`consumers.json` in a backup: the consumer offsets at the time of the last backup run.

A backup's segments end with the last entry, but a consumer that has caught up commits its
offset after that. Without this file it would process those entries again after a restore.
"""

from __future__ import annotations

from contextlib import closing
from hashlib import sha256
from posixpath import join
from typing import Final

import msgspec

from replog.core.consumers import Consumers, ConsumerState, FailedEntries
from replog.core.errors import DamagedLogError
from replog.core.types import EntryId
from replog.storage.files import DataFiles, Filesystem, to_storage_error
from replog.storage.node_state import MARKS_FILE_BYTES

OFFSETS_FILE_NAME: Final = "consumers.json"

REQUIRES_OFFSETS_LINE: Final = b'{"backup":{"requires":"consumers.json"}}\n'
"""The last line of a backup's `marks`. Earlier releases wrote neither this line nor, in many cases,
the offsets, so only a backup with the line can be known to have lost them."""


class ConsumerOffset(msgspec.Struct, frozen=True):
    """The fields of `GET /consumers` that survive a restore."""

    consumer: str
    handled_id: EntryId
    failed: FailedEntries
    owner: str | None = None
    intact_id: EntryId | None = None


class OffsetSnapshot(msgspec.Struct, frozen=True):
    """The offsets of all consumers of a log at the time of a backup.

    Attributes:
        head: the chain hash at the end of the backup. The snapshot applies only to that end.
        time_ms: when it was taken, in milliseconds since 1970.
        is_confirmed: the master confirmed that the log had no later entries at that time.
        log_start: the first entry that the cluster had. The backup must have everything from there
            on, whereas earlier entries may expire. Release 1.1.0 did not record it.
    """

    head: str
    time_ms: int
    offsets: list[ConsumerOffset]
    is_confirmed: bool = True
    log_start: EntryId | None = None

    def consumers(self, last_id: EntryId) -> Consumers:
        """Return the consumers of a log that ends at `last_id`."""
        fields = {}
        for offset in self.offsets:
            failed = {
                entry_id: error for entry_id, error in offset.failed.items() if entry_id <= last_id
            }
            fields[offset.consumer] = {
                "handled_id": min(offset.handled_id, last_id),
                "failed": failed,
                "owner": offset.owner or "",
                "intact_id": offset.intact_id,
            }
        return msgspec.convert(fields, dict[str, ConsumerState])


def list_offsets(consumers: Consumers) -> list[ConsumerOffset]:
    """Return the parts of each consumer's state that survive a restore."""
    return [
        ConsumerOffset(
            name, consumer.handled_id, consumer.failed, consumer.owner or None, consumer.intact_id
        )
        for name, consumer in consumers.items()
    ]


class _ChecksummedSnapshot(msgspec.Struct, frozen=True):
    snapshot: msgspec.Raw
    sha256: str


def encode_offsets(snapshot: OffsetSnapshot) -> bytes:
    """Return the content of `consumers.json`."""
    data = msgspec.json.encode(snapshot)
    content = _ChecksummedSnapshot(msgspec.Raw(data), sha256(data).hexdigest())
    return msgspec.json.encode(content) + b"\n"


def requires_offsets(disk: DataFiles) -> bool:
    """Return whether `marks` says that the backup has a `consumers.json`. Raises: OSError."""
    if not disk.filesystem.exists(disk.marks):
        return False
    with closing(disk.filesystem.open(disk.marks, writable=False)) as file:
        return file.read_at(MARKS_FILE_BYTES, len(REQUIRES_OFFSETS_LINE)) == REQUIRES_OFFSETS_LINE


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
    except msgspec.DecodeError, UnicodeDecodeError:
        pass
    except OSError as error:
        raise to_storage_error(error, f"{path} cannot be read") from error
    raise DamagedLogError(
        f"{path} is corrupt. Run the backup again, or delete the file to restore the older "
        "offsets that are in the log"
    )
