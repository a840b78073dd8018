"""An in-memory file system with a single file, for decoders that read files.

PURE.
"""

from __future__ import annotations

from typing import cast

from replog.storage.files import File, Filesystem


class _Bytes:
    """The file operations that a decoder uses."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def read_at(self, offset: int, size: int) -> bytes:
        return self._data[offset : offset + size]

    def close(self) -> None:
        """Do nothing, because the file has no resources."""


class _Disk:
    """A file system that returns the same file for every path."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def exists(self, path: str) -> bool:
        return bool(path)

    def open(self, path: str, *, writable: bool) -> _Bytes:
        del path, writable
        return _Bytes(self._data)


def file_of(data: bytes) -> File:
    return cast(File, _Bytes(data))


def disk_of(data: bytes) -> Filesystem:
    return cast(Filesystem, _Disk(data))
