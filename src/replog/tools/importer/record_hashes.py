"""Finds the records that a file shares with earlier files, by their hashes, in bounded memory.

A file's hashes are a sequence of chunks, which stay on disk. The chunks of the new files are
compared in windows, each of which costs one pass over the hashes before it.
"""

from __future__ import annotations

import operator
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import chain, pairwise
from typing import Final, NamedTuple

from replog.tools.importer.records import RecordBatch, TableCells

HASH_BYTES: Final = 8
"""Two files of ten million records share a hash by chance in one of 180,000 cases."""
CHUNK_RECORDS: Final = 65_536
WINDOW_RECORDS: Final = 400_000


def hash_records(batch: RecordBatch, topics: Sequence[str | None]) -> bytes:
    """Return the joined hashes. States store them, so they must stay the same in every release.

    A record has the same hash in any file, and with any options for times.
    """
    prefixes = {topic: f"{topic or ''}\0".encode() for topic in set(topics)}
    identities = batch.messages if batch.table is None else _identify_rows(batch.table)
    texts = map(operator.add, map(prefixes.__getitem__, topics), identities, strict=True)
    return b"".join([sha256(text).digest()[:HASH_BYTES] for text in texts])


def _identify_rows(table: TableCells) -> Iterator[bytes]:
    """Join the names of each row's filled columns and their cells, in the order of the names."""
    names = sorted(table.columns)
    columns = [table.columns[name] for name in names]
    name_columns = [
        [name] * len(cells) if all(cells) else [cell and name for cell in cells]
        for name, cells in zip(names, columns, strict=True)
    ]
    rows = zip(*name_columns, *columns, strict=True)
    return ("\0".join(filter(None, row)).encode() for row in rows)


class HashChunk(NamedTuple):
    records: int
    load: Callable[[], bytes]


@dataclass(slots=True)
class HashedFile:
    name: str
    chunks: list[HashChunk] = field(default_factory=list)

    @property
    def count(self) -> int:
        return sum(chunk.records for chunk in self.chunks)

    def extends(self, other: HashedFile) -> bool:
        """Return whether this file starts or ends with all records of a shorter one."""
        count = other.count
        if count >= self.count:
            return False
        return other.digest(0, count) in {
            self.digest(0, count),
            self.digest(self.count - count, self.count),
        }

    def digest(self, start: int, stop: int) -> bytes:
        """Return one hash for the records from `start` and before `stop`."""
        digest = sha256()
        for chunk in self.chunks:
            if start < chunk.records and stop > 0:
                digest.update(chunk.load()[max(start, 0) * HASH_BYTES : stop * HASH_BYTES])
            start -= chunk.records
            stop -= chunk.records
        return digest.digest()


@dataclass(slots=True)
class SharedRecords:
    """What a file shares with earlier ones. Each flag belongs to the record at its index.

    Attributes:
        is_equal: an earlier file has the record. If that file has it twice, so are two copies here.
        is_in_run: an earlier file has the record together with a neighbour, or has only this
            record, with which this file starts or ends.
        earlier_name: one of those files.
    """

    is_equal: bytearray
    is_in_run: bytearray
    earlier_name: str = ""


def find_shared(
    earlier: Sequence[HashedFile], new: Sequence[HashedFile], *, among_new: bool
) -> list[SharedRecords]:
    """Compare each new file with `earlier`, and with `among_new` also with the new ones before."""
    results = [SharedRecords(bytearray(file.count), bytearray(file.count)) for file in new]
    if not earlier and not (among_new and len(new) > 1):
        return results
    for window in _split_into_windows(new):
        for index, position, file in _compare(earlier, new, window, _records, among_new=among_new):
            result = results[index]
            result.is_equal[position] = True
            result.earlier_name = file.name
            if position in {0, len(result.is_equal) - 1} and file.count == 1:
                result.is_in_run[position] = True
    if any(result.earlier_name for result in results):
        for window in _split_into_windows(new):
            for index, position, _ in _compare(earlier, new, window, _pairs, among_new=among_new):
                results[index].is_in_run[position - 1 : position + 1] = b"\1\1"
    return results


_Keys = Callable[[HashedFile, int], Iterable[int]]
"""Gives one key for each record in a file's chunk."""
_Window = dict[int, range]
"""Consecutive chunks, by the index of their file."""


def _records(file: HashedFile, chunk: int) -> array[int]:
    return array("q", file.chunks[chunk].load())


def _pairs(file: HashedFile, chunk: int) -> Iterable[int]:
    # The first record has no pair, so it gets a key that no other file has.
    previous = _records(file, chunk - 1)[-1] if chunk else id(file)
    return map(hash, pairwise(chain([previous], _records(file, chunk))))


def _split_into_windows(files: Sequence[HashedFile]) -> Iterator[_Window]:
    window: _Window = {}
    records = 0
    for index, file in enumerate(files):
        for number, chunk in enumerate(file.chunks):
            first = window[index].start if index in window else number
            window[index] = range(first, number + 1)
            records += chunk.records
            if records >= WINDOW_RECORDS:
                yield window
                window = {}
                records = 0
    if window:
        yield window


def _compare(
    earlier: Sequence[HashedFile],
    new: Sequence[HashedFile],
    window: _Window,
    keys: _Keys,
    *,
    among_new: bool,
) -> Iterator[tuple[int, int, HashedFile]]:
    """Yield the new file's index, the position and an earlier file for each shared key."""
    wanted: set[int] = set()
    for index, numbers in window.items():
        for number in numbers:
            wanted.update(keys(new[index], number))
    copies: dict[int, int] = {}  # The most copies of a key that one earlier file has.
    holders: dict[int, HashedFile] = {}

    def count_wanted(file: HashedFile, chunks: int) -> Counter[int]:
        all_keys = chain.from_iterable(keys(file, number) for number in range(chunks))
        return Counter(filter(wanted.__contains__, all_keys))

    def remember(file: HashedFile) -> None:
        for key, count in count_wanted(file, len(file.chunks)).items():
            if count > copies.get(key, 0):
                copies[key] = count
                holders[key] = file

    for file in chain(earlier, new[: min(window)] if among_new else ()):
        remember(file)
    for index, numbers in window.items():
        file = new[index]
        if copies:
            seen = count_wanted(file, numbers.start)
            start = sum(chunk.records for chunk in file.chunks[: numbers.start])
            window_keys = chain.from_iterable(keys(file, number) for number in numbers)
            for position, key in enumerate(window_keys, start):
                if key in copies:
                    seen[key] += 1
                    if seen[key] <= copies[key]:
                        yield index, position, holders[key]
        if among_new and index != next(reversed(window)):
            remember(file)
