"""`incomplete.json`, which exists while a node waits for entries that readers expect it to have.

It is not part of `node.json`, because releases up to 2.0.0 refuse unknown fields there.
"""

from __future__ import annotations

from contextlib import closing
from posixpath import join
from typing import Final

import msgspec

from replog.core.types import NO_ENTRY, MissingTail
from replog.storage.files import Filesystem, replace_file, to_storage_error

MISSING_TAIL_FILE_NAME: Final = "incomplete.json"
_FILE_BYTES_MAX: Final = 4096


class MissingTailFile:
    """The file in one data directory."""

    def __init__(self, filesystem: Filesystem, directory: str) -> None:
        self._filesystem = filesystem
        self._path = join(directory, MISSING_TAIL_FILE_NAME)

    def load(self) -> MissingTail | None:
        """Return None if there is no file. An unreadable file counts as one that names no entry."""
        try:
            if not self._filesystem.exists(self._path):
                return None
            with closing(self._filesystem.open(self._path, writable=False)) as file:
                return msgspec.json.decode(file.read_at(0, _FILE_BYTES_MAX), type=MissingTail)
        except OSError, msgspec.DecodeError, UnicodeDecodeError:
            return MissingTail(NO_ENTRY, is_damaged=False)

    def store(self, tail: MissingTail | None) -> None:
        """Replace the file durably, or delete it if `tail` is None. Raises: StorageError."""
        try:
            if tail is not None:
                replace_file(self._filesystem, self._path, msgspec.json.encode(tail) + b"\n")
            elif self._filesystem.exists(self._path):
                self._filesystem.remove(self._path)
        except OSError as error:
            raise to_storage_error(error, f"{self._path} cannot be written") from error
