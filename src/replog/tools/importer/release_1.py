"""Finds overlaps with imports of release 1, which kept only a file's first and last record."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from hashlib import sha256

from replog.tools.importer.state import KnownFile


def hash_end(message: bytes) -> str:
    """Return an item of `KnownFile.end_hashes`."""
    return sha256(message).hexdigest()


def index_by_end(files: Iterable[KnownFile]) -> dict[str, list[KnownFile]]:
    by_end = defaultdict(list)
    for file in files:
        for end in set(file.end_hashes):
            by_end[end].append(file)
    return dict(by_end)


class EndSearch:
    """Looks for the ends of earlier files among the records of one new file.

    Attributes:
        found: the index of a record that is an end of the earlier file.
        contained: the indexes of all records of the earlier file, if its ends are as far apart as
            they were. That is the case in a file that has grown.
    """

    def __init__(self, by_end: dict[str, list[KnownFile]]) -> None:
        self._by_end = by_end
        self._starts: dict[KnownFile, int] = {}
        self.found: dict[KnownFile, int] = {}
        self.contained: dict[KnownFile, range] = {}

    def is_end(self, message: bytes) -> bool:
        return hash_end(message) in self._by_end

    def add(self, index: int, message: bytes, *, is_distinctive: bool) -> None:
        """Compare a record. Only a distinctive one shows an overlap by itself."""
        end = hash_end(message)
        for file in self._by_end.get(end, ()):
            if end == file.end_hashes[0]:
                self._starts.setdefault(file, index)
            start = index + 1 - file.count
            is_whole = end == file.end_hashes[-1] and self._starts.get(file) == start
            if is_whole and (is_distinctive or file.count > 1):
                self.contained[file] = range(start, index + 1)
            if is_distinctive or file in self.contained:
                self.found[file] = index
