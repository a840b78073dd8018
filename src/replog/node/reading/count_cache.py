"""Everything that a node remembers from earlier counts."""

from __future__ import annotations

import marshal
from array import array
from collections import Counter
from dataclasses import dataclass
from decimal import Decimal
from hashlib import sha256
from typing import Final

from replog.core.types import EntryId
from replog.node.reading.columns import PackedColumn
from replog.query.tallies import Subtotals, Tally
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
    """The tally of a block's entries before `next_id`, in a tenth of the memory."""

    serialized: bytes
    group_count: int
    next_id: EntryId

    @classmethod
    def of(cls, tally: Tally, next_id: EntryId) -> PackedTally:
        totals = tally.total, tally.missing, str(tally.sum)
        levels = _to_builtins(tally.groups), _to_builtins(tally.inner_groups)
        serialized = marshal.dumps((*totals, *levels, dict(tally.inner_missing)))
        return cls(serialized, tally.group_count, next_id)

    @property
    def size_bytes(self) -> int:
        return len(self.serialized)

    def unpack(self) -> Tally:
        parts = marshal.loads(self.serialized)  # noqa: S302 - the bytes never leave this process
        total, missing, amount, groups, inner_groups, inner_missing = parts
        return Tally(
            total,
            missing,
            Decimal(amount),
            _from_builtins(*groups),
            _from_builtins(*inner_groups),
            Counter(inner_missing),
        )


def _to_builtins[Key](subtotals: Subtotals[Key]) -> tuple[dict[Key, int], str]:
    return subtotals.counts, " ".join(map(str, subtotals.sums.values()))


def _from_builtins[Key](counts: dict[Key, int], sums: str) -> Subtotals[Key]:
    return Subtotals(counts, dict(zip(counts, map(Decimal, sums.split()), strict=False)))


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
