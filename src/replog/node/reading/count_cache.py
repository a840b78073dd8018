"""Everything that a node remembers from earlier counts."""

from __future__ import annotations

from array import array
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from replog.core.types import EntryId
from replog.query.columns import PackedColumn
from replog.storage.reading.cache import SizedCache

TALLY_BYTES_MAX: Final = 32 * 1024 * 1024
COLUMN_BYTES_MAX: Final = 32 * 1024 * 1024
SELECTION_BYTES_MAX: Final = 8 * 1024 * 1024
"""Each kind has a limit of its own, so that it cannot evict the others."""

_OVERHEAD_BYTES: Final = 512
"""The memory for a key and for the objects around a value."""


def cache_key(*parts: object) -> bytes:
    """Return a key of a fixed size. The `repr` of each part must show all of its contents.

    A query can be as long as a URL, and the tests of its conditions are much larger still.
    """
    return sha256(ascii(parts).encode()).digest()


@dataclass(frozen=True, slots=True)
class PackedTally:
    """The result of `Tally.pack` for the entries of a block before `next_id`."""

    tally: bytes
    next_id: EntryId

    @property
    def size_bytes(self) -> int:
        return len(self.tally)


class CountCache:
    """The tallies, the columns and the selected entries of blocks. Any thread may use it.

    Safety: each key has the log's id, because the committed entries of one log never change. It
    also has the token's name, so that no token can time the hits that another one causes.
    """

    def __init__(self) -> None:
        self.tallies = SizedCache[bytes, PackedTally](TALLY_BYTES_MAX, _size_of)
        self.columns = SizedCache[bytes, PackedColumn](COLUMN_BYTES_MAX, _size_of)
        self.selections = SizedCache[bytes, array[int]](SELECTION_BYTES_MAX, _size_of_positions)
        """The positions that filters select. The counts of a dashboard share their filters."""


def _size_of(packed: PackedTally | PackedColumn) -> int:
    return _OVERHEAD_BYTES + packed.size_bytes


def _size_of_positions(positions: array[int]) -> int:
    return _OVERHEAD_BYTES + positions.itemsize * len(positions)
