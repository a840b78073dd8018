"""Remember one value for each entry of a block.

An entry's position is its distance from the first id of its block. Positions ascend.
"""

from __future__ import annotations

import marshal
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress, islice
from operator import itemgetter
from typing import Final, cast

from zlib_ng import zlib_ng as zlib

from replog.query.field_values import ABSENT

_INVERTED: Final = bytes.maketrans(b"\0\1", b"\1\0")

_VERSION_WITHOUT_REFERENCES: Final = 2
"""This format of `marshal` is the fastest way to measure values that are all different."""


@dataclass(frozen=True, slots=True)
class PackedColumn:
    """A column in a few bytes for each entry. See `Column` for the attributes."""

    known: bytes
    values: bytes
    value_bytes: int

    @property
    def size_bytes(self) -> int:
        return len(self.known) + len(self.values)


class Column[Value]:
    """The values of those entries of one block that a count has needed so far.

    Attributes:
        value_bytes: about the size of the different values. `ABSENT` counts as 0.
        added_count: the number of values that were added since the column was unpacked.
    """

    def __init__(self, packed: PackedColumn | None = None) -> None:
        self._packed = packed
        self._known = bytearray() if packed is None else bytearray(zlib.decompress(packed.known))
        """A byte for each position up to the highest known one, which is 1 if it is known."""
        self.value_bytes = 0 if packed is None else packed.value_bytes
        self.added_count = 0

    @cached_property
    def _values(self) -> list[Value]:
        """Invariant: it is as long as `_known`."""
        if self._packed is None or not self._packed.values:
            return cast("list[Value]", [ABSENT] * len(self._known))
        serialized = zlib.decompress(self._packed.values)
        return cast("list[Value]", marshal.loads(serialized))  # noqa: S302 - `pack` wrote it

    @cached_property
    def _shared(self) -> dict[Value, Value]:
        """Equal values are one object, which is then packed and hashed only once."""
        values = {cast("Value", ABSENT), *self._values}
        return dict(zip(values, values, strict=True))

    @property
    def has_values(self) -> bool:
        """Whether any known value is not `ABSENT`."""
        return self.value_bytes > 0

    def pack(self) -> PackedColumn:
        values = zlib.compress(marshal.dumps(self._values), 1) if self.has_values else b""
        return PackedColumn(zlib.compress(self._known, 1), values, self.value_bytes)

    def unknown(self, positions: Sequence[int]) -> Sequence[int]:
        """Return those of `positions` that have no value yet."""
        if not positions:
            return positions
        stop = positions[-1] + 1
        known = self._known.ljust(stop, b"\0")
        if known.find(0, positions[0], stop) == -1:
            return ()
        if known.find(1, positions[0], stop) == -1:
            return positions
        return list(compress(positions, _pick(known.translate(_INVERTED), positions)))

    def add(self, positions: Sequence[int], values: Sequence[Value]) -> None:
        """Set the values of some positions, of which there is at least one."""
        values = self._share(values)
        self.added_count += len(values)
        stop = positions[-1] + 1
        self._values += cast("list[Value]", [ABSENT]) * (stop - len(self._known))
        self._known = self._known.ljust(stop, b"\0")
        if _are_consecutive(positions):
            self._values[positions[0] : stop] = values
            self._known[positions[0] : stop] = b"\1" * len(values)
            return
        for position, value in zip(positions, values, strict=True):
            self._values[position] = value
            self._known[position] = 1

    def _share(self, values: Sequence[Value]) -> Sequence[Value]:
        """Replace each value by the equal one in `_shared`, and account for the new ones."""
        if values[0] is ABSENT and values.count(ABSENT) == len(values):
            return values
        shared = self._shared
        earlier_count = len(shared)
        values = list(map(shared.setdefault, values, values, strict=True))
        if new_values := list(islice(reversed(shared), len(shared) - earlier_count)):
            self.value_bytes += len(marshal.dumps(new_values, _VERSION_WITHOUT_REFERENCES))
        return values

    def values_at(self, positions: Sequence[int]) -> Sequence[Value]:
        """Return the values of known `positions`."""
        return _pick(self._values, positions)


def _are_consecutive(positions: Sequence[int]) -> bool:
    return bool(positions) and positions[-1] + 1 - positions[0] == len(positions)


def _pick[Item](items: Sequence[Item], positions: Sequence[int]) -> Sequence[Item]:
    if _are_consecutive(positions):
        return items[positions[0] : positions[-1] + 1]
    return itemgetter(*positions)(items) if positions else ()
