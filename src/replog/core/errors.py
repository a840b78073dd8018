"""The exceptions for failures outside the program, such as disk, network or settings errors.

Programming errors are assertions, and expected outcomes are values (see CONTRIBUTING.md). The HTTP
layer and the CLI each translate these exceptions once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # keeps `replog --help` fast, because it avoids importing msgspec
    from replog.core.types import EntryId


class ReplogError(Exception):
    """The base class for disk, network and settings errors. Its message is shown to the user."""


class ConfigurationError(ReplogError):
    """The settings contradict each other or the data directory; change them."""


class UsageError(ConfigurationError):
    """A flag is missing or has an invalid value."""


class ClonedNodeError(ConfigurationError):
    """The data directory is a copy of a running node's. Do not retry the start automatically."""


class StorageError(ReplogError):
    """A disk operation failed."""


class OutOfSpaceError(StorageError):
    """A write failed for lack of space and left nothing behind; free some space."""


class SyncFailedError(StorageError):
    """fdatasync failed. The disk's contents are unknown, so the node must exit and not retry."""


class DirectoryLockedError(StorageError):
    """Another process has the data directory open; stop it first."""


class DamagedLogError(StorageError):
    """Entries cannot be read or written, because part of the log is corrupt or absent."""


class EntriesTrimmedError(DamagedLogError):
    """The requested entries are before `first_id`, the start of this node's log."""

    def __init__(self, first_id: EntryId) -> None:
        super().__init__(
            f"The log of this node begins with entry {first_id}: earlier entries are not "
            f"available here. Read from {first_id}, or use another node"
        )
        self.first_id = first_id


class TopicsNotReadyError(StorageError):
    """The topic index cannot answer, because it is incomplete, inconsistent or closed."""


class FormatError(StorageError):
    """The data was written in a format that this version does not know; upgrade."""


class BucketError(ReplogError):
    """A request to an S3 bucket failed. It is no OSError, which could be read as a bad block."""


class ArchivedObjectError(BucketError):
    """An object is in a storage class such as Glacier, and must be retrieved before it is read."""


class WireError(ReplogError):
    """Bytes received on a link are not a valid protocol message."""
