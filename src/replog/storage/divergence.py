"""`diverged`, which exists while a node knows that its log differs from the cluster's.

It holds the reason as text. It is not part of `node.json`, because releases up to 2.0.0 refuse
unknown fields there.
"""

from __future__ import annotations

from contextlib import closing
from posixpath import join
from typing import Final

from replog.storage.files import Filesystem, replace_file, to_storage_error

DIVERGENCE_FILE_NAME: Final = "diverged"
_FILE_BYTES_MAX: Final = 4096


class DivergenceFile:
    """The file in one data directory."""

    def __init__(self, filesystem: Filesystem, directory: str) -> None:
        self._filesystem = filesystem
        self._path = join(directory, DIVERGENCE_FILE_NAME)

    def load(self) -> str | None:
        """Return the reason, or None if there is no file. An unreadable file still counts."""
        try:
            if not self._filesystem.exists(self._path):
                return None
            with closing(self._filesystem.open(self._path, writable=False)) as file:
                return file.read_at(0, _FILE_BYTES_MAX).decode(errors="replace").strip()
        except OSError as error:
            return f"{self._path} cannot be read: {error.strerror}"

    def store(self, reason: str | None) -> None:
        """Replace the file durably, or delete it if `reason` is None. Raises: StorageError."""
        try:
            if reason is not None:
                replace_file(self._filesystem, self._path, f"{reason}\n".encode())
            elif self._filesystem.exists(self._path):
                self._filesystem.remove(self._path)
        except OSError as error:
            raise to_storage_error(error, f"{self._path} cannot be written") from error
