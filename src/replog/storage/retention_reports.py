"""`retention.json`, which lists the nodes that last disagreed with this one about retention.

It is not part of `node.json`, because releases up to 2.0.0 refuse unknown fields there.
"""

from __future__ import annotations

from contextlib import closing
from posixpath import join
from typing import Final

import msgspec

from replog.core.errors import StorageError
from replog.core.retention import RetentionReport
from replog.storage.files import Filesystem, replace_file, to_storage_error

REPORTS_FILE_NAME: Final = "retention.json"
_FILE_BYTES_MAX: Final = 1024 * 1024


class RetentionReportsFile:
    """The file in one data directory. It exists only once a node has disagreed."""

    def __init__(self, filesystem: Filesystem, directory: str) -> None:
        self._filesystem = filesystem
        self._path = join(directory, REPORTS_FILE_NAME)

    def load(self) -> tuple[RetentionReport, ...]:
        """Return the stored reports. Raises: StorageError."""
        try:
            if not self._filesystem.exists(self._path):
                return ()
            with closing(self._filesystem.open(self._path, writable=False)) as file:
                data = file.read_at(0, _FILE_BYTES_MAX)
            return msgspec.json.decode(data, type=tuple[RetentionReport, ...])
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            raise StorageError(f"{self._path} cannot be read: {error}") from error

    def store(self, reports: tuple[RetentionReport, ...]) -> None:
        """Replace the reports atomically and durably. Raises: StorageError."""
        try:
            replace_file(self._filesystem, self._path, msgspec.json.encode(reports) + b"\n")
        except OSError as error:
            raise to_storage_error(error, f"{self._path} cannot be written") from error
