"""`reserve`, a file that keeps disk space for the writes that recover from a full disk.

Replicas are identical, so their disks fill together. Freeing space takes a trim, which takes a
master and a committed batch, and so more space. The file has no content and is never synced.

A master stores new entries only while its reserve is whole. Other writes shrink the reserve when
they find the disk full.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from posixpath import join
from typing import Final

from replog.core.errors import OutOfSpaceError
from replog.storage.files import Filesystem, is_disk_full

RESERVE_NAME: Final = "reserve"

RESERVE_BYTES_MIN: Final = 256 * 1024
RESERVE_BYTES_MAX: Final = 64 * 1024 * 1024
LOG_BYTES_PER_RESERVE_BYTE: Final = 16
"""The reserve grows with the log, so that small logs stay cheap. They have nothing to trim."""

RECOVERY_BYTES: Final = 128 * 1024
"""The part of the reserve that replicated entries must leave for votes and trims."""
RESUME_FREE_BYTES: Final = 64 * 1024
"""A shortage ends only once this much is free, so that the node does not flap on a full disk."""
_FIRST_RELEASE_BYTES: Final = 8 * 1024
_HOLE_FILL_BYTES: Final = 64 * 1024


class SpaceReserve:
    """The reserve of one locked data directory. Only one thread at a time may use it.

    It holds no space until the first `replenish`, unless an earlier run left the file.

    Attributes:
        shortage: the disk's error, from when it ran out of space until the reserve is whole again;
            otherwise "".
        held_bytes: the size of the file when this object last checked or changed it.
    """

    def __init__(self, filesystem: Filesystem, directory: str) -> None:
        self._filesystem = filesystem
        self._path = join(directory, RESERVE_NAME)
        self.shortage = ""
        self.held_bytes = 0
        self._is_renewed = False

    def replenish(self, log_bytes: int) -> None:
        """Resize the reserve for a log of this size, and update `shortage`. This never raises."""
        steps = log_bytes // LOG_BYTES_PER_RESERVE_BYTE // RESERVE_BYTES_MIN
        size = min((1 + steps) * RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
        try:
            if not self._is_renewed:
                self._renew()
            if self.shortage:
                self._resize(size + RESUME_FREE_BYTES)
            self._resize(size)
        except OSError as error:
            # Other faults, such as the open-file limit, are reported by the writes that matter.
            if is_disk_full(error):
                self.shortage = error.strerror or str(error)
        else:
            self.shortage = ""

    def write_outside[Result](self, write: Callable[[], Result]) -> Result:
        """Call `write`, which must not use the reserve or space that was released from it.

        Raises: OutOfSpaceError, and whatever `write` raises.
        """
        if self.shortage:
            raise self._shortage_error()
        try:
            return write()
        except OutOfSpaceError as error:
            self._record_shortage(error)
            raise

    def write_within[Result](self, write: Callable[[], Result], *, keep_bytes: int = 0) -> Result:
        """Call `write`, and shrink the reserve down to `keep_bytes` while the disk is too full.

        `write` must be repeatable after an OutOfSpaceError. Space is released in small steps,
        because another program that is filling the disk would take the rest.

        Raises: OutOfSpaceError, and whatever `write` raises.
        """
        if self.shortage and keep_bytes:
            try:
                self._resize(max(self._size(), keep_bytes))
            except OSError as error:
                raise self._shortage_error() from error
        release_bytes = _FIRST_RELEASE_BYTES
        while True:
            try:
                return write()
            except OutOfSpaceError as error:
                if not (self._record_shortage(error) and self._release(release_bytes, keep_bytes)):
                    raise
            release_bytes *= 2

    def _record_shortage(self, error: OutOfSpaceError) -> bool:
        """Return whether space was the cause. The log raises this error for any refused write."""
        cause = error.__cause__
        if not (isinstance(cause, OSError) and is_disk_full(cause)):
            return False
        self.shortage = cause.strerror or str(cause)
        return True

    def _shortage_error(self) -> OutOfSpaceError:
        return OutOfSpaceError(f"the disk is out of space ({self.shortage}); free some space")

    def _release(self, release_bytes: int, keep_bytes: int) -> bool:
        """Give some space back to the filesystem, and return whether there was any."""
        with suppress(OSError):
            size = self._filesystem.size(self._path)
            if size > keep_bytes:
                self._resize(max(size - release_bytes, keep_bytes))
                return True
            if not keep_bytes:  # The filesystem may have run out of inodes instead.
                self._filesystem.remove(self._path)
                return True
        return False

    def _renew(self) -> None:
        """Replace the file of an earlier run, whose size need not be space that it can release.

        A copy of the directory may have made it sparse or compressed, or may share its blocks. The
        old file stays until the new one is complete, because another program could take its space.
        """
        filesystem = self._filesystem
        size = self._size()
        new_path = f"{self._path}.new"
        if size:
            try:
                if filesystem.exists(new_path):
                    filesystem.remove(new_path)
                with closing(filesystem.open(new_path, writable=True, create=True)) as file:
                    file.allocate(0, size)
                filesystem.rename(new_path, self._path)
            except OSError:
                with suppress(OSError):
                    filesystem.remove(new_path)
                self._fill_holes(size)
        self._is_renewed = True

    def _fill_holes(self, size: int) -> None:
        """Allocate the file in place, and end it where the disk has no more space."""
        with closing(self._filesystem.open(self._path, writable=True)) as file:
            for offset in range(0, size, _HOLE_FILL_BYTES):
                try:
                    file.allocate(offset, min(_HOLE_FILL_BYTES, size - offset))
                except OSError:
                    file.truncate(offset)
                    return

    def _size(self) -> int:
        return self._filesystem.size(self._path) if self._filesystem.exists(self._path) else 0

    def _resize(self, size: int) -> None:
        """Raises: OSError: the size is unchanged."""
        self.held_bytes = size_before = self._size()
        if size == size_before:
            return
        is_new = not self._filesystem.exists(self._path)
        with closing(self._filesystem.open(self._path, writable=True, create=is_new)) as file:
            if size < size_before:
                file.truncate(size)
            else:
                try:
                    file.allocate(size_before, size - size_before)
                except OSError:
                    file.truncate(size_before)
                    raise
        self.held_bytes = size
