"""The real filesystem with injectable faults."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Sequence

from replog.storage.files import File, PosixFilesystem


class FaultyFile:
    """A file whose next sync or write fails when the test says so."""

    def __init__(self, file: File, faults: FaultyFilesystem) -> None:
        self._file = file
        self._faults = faults

    def read_at(self, offset: int, size: int) -> bytes:
        return self._file.read_at(offset, size)

    def write_at(self, offset: int, data: bytes) -> None:
        self._faults.wait_while_hanging("write")
        if self._faults.is_full:
            self._file.write_at(offset, data[: len(data) // 2])
            error = self._faults.write_error
            raise OSError(error, os.strerror(error))
        self._file.write_at(offset, data)

    def allocate(self, offset: int, size: int) -> None:
        self._file.allocate(offset, size)

    def truncate(self, size: int) -> None:
        self._file.truncate(size)

    def sync(self) -> None:
        self._faults.wait_while_hanging("sync")
        if self._faults.fails_syncs:
            self._faults.failed_syncs += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self._file.sync()

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()


class FaultyFilesystem(PosixFilesystem):
    """The real filesystem, with faults that the test switches on.

    Attributes:
        refuses: Path fragments of files that cannot be created.
        refusal: The errno of that failure. The default is ENOSPC.
        fails_read_opens: Opening a segment for reading fails with too many open files.
        hangs_at: "write", "sync" or "open". Such calls block until this is reset to "".
        is_hanging: A call is currently blocked.
    """

    def __init__(self) -> None:
        self.is_full = False
        self.write_error = errno.ENOSPC
        self.fails_syncs = False
        self.failed_syncs = 0
        self.refuses: Sequence[str] = ()
        self.refusal = errno.ENOSPC
        self.refused = 0
        self.fails_read_opens = False
        self.hangs_at = ""
        self.is_hanging = False

    def wait_while_hanging(self, call: str) -> None:
        while self.hangs_at == call:
            self.is_hanging = True
            time.sleep(0.005)
        self.is_hanging = False

    def open(  # type: ignore[override]
        self, path: str, *, writable: bool, create: bool = False
    ) -> File:
        self.wait_while_hanging("open")
        if create and any(part in path for part in self.refuses):
            self.refused += 1
            raise OSError(self.refusal, os.strerror(self.refusal), path)
        if self.fails_read_opens and not writable and path.endswith(".ndjson"):
            self.refused += 1
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), path)
        file = super().open(path, writable=writable, create=create)
        return FaultyFile(file, self) if path.endswith(".ndjson") else file
