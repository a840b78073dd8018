"""A filesystem wrapper that records every mutating call and injects the errors a test chooses.

PURE. A failed write leaves part of its data in the file.
"""

from __future__ import annotations

import errno
import os
from collections import Counter
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Call:
    """The name of a mutating call, and the last component of its path."""

    name: str
    file: str

    def __str__(self):
        return f"{self.name} {self.file}"


def never(call):
    del call
    return 0


def nth(name, number, error):
    """Return a fault selector that fails only the `number`-th matching call, counted from 1."""
    left = number

    def choose(call):
        nonlocal left
        left -= call.name == name
        return error if call.name == name and left == 0 else 0

    return choose


class FaultyFilesystem:
    """Delegates to `inner`, after asking `choose` whether each call should fail.

    Attributes:
        choose: returns the errno for a call, or 0 to let it succeed.
        calls: every mutating call so far, including failed ones.
        failed: the number of failed calls.
        bytes_read: the number of bytes read so far, by file name.
        choose_read: like `choose`, for opens and reads, which `calls` omits. It may also change the
            disk just before the call.
    """

    def __init__(self, inner):
        self.inner = inner
        self.choose = never
        self.choose_read = never
        self.calls = []
        self.failed = 0
        self.bytes_read = Counter()

    def take_calls(self):
        """Return the recorded calls as text, and clear the record."""
        calls, self.calls = self.calls, []
        return [str(call) for call in calls]

    def intercept(self, name, path):
        error = self.choose_read(Call(name, os.path.basename(path)))
        if error:
            raise OSError(error, os.strerror(error), path)

    def note(self, name, path):
        call = Call(name, os.path.basename(path))
        self.calls.append(call)
        error = self.choose(call)
        if error:
            self.failed += 1
            raise OSError(error, os.strerror(error), path)

    def open(self, path, *, writable, create=False):
        if create:
            self.note("create", path)
        self.intercept("open", path)
        return FaultyFile(self, self.inner.open(path, writable=writable, create=create), path)

    def exists(self, path):
        return self.inner.exists(path)

    def size(self, path):
        return self.inner.size(path)

    def list(self, directory):
        return self.inner.list(directory)

    def make_directory(self, path):
        self.note("make_directory", path)
        self.inner.make_directory(path)

    def rename(self, source, target):
        self.note("rename", target)
        self.inner.rename(source, target)

    def link(self, source, target):
        self.note("link", target)
        self.inner.link(source, target)

    def remove(self, path):
        self.note("remove", path)
        self.inner.remove(path)

    def sync_directory(self, path):
        self.note("sync_directory", path)
        self.inner.sync_directory(path)

    def lock(self, path):
        return self.inner.lock(path)

    def drop_cached_pages(self, path):
        self.inner.drop_cached_pages(path)

    def derived_files(self, directory):
        return self.inner.derived_files(directory)


class FaultyFile:
    """A file of a `FaultyFilesystem`."""

    def __init__(self, filesystem, inner, path):
        self._filesystem = filesystem
        self._inner = inner
        self._path = path

    def read_at(self, offset, size):
        self._filesystem.intercept("read", self._path)
        data = self._inner.read_at(offset, size)
        self._filesystem.bytes_read[os.path.basename(self._path)] += len(data)
        return data

    def write_at(self, offset, data):
        try:
            self._filesystem.note("write", self._path)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EIO):
                self._inner.write_at(offset, data[: len(data) // 2])
            raise
        self._inner.write_at(offset, data)

    def truncate(self, size):
        self._filesystem.note("truncate", self._path)
        self._inner.truncate(size)

    def sync(self):
        self._filesystem.note("sync", self._path)
        self._inner.sync()

    def size(self):
        return self._inner.size()

    def close(self):
        self._inner.close()
