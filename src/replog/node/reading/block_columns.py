"""The columns that one count uses in one block. They come from the cache, or else from the log.

Any thread may use them, but only one at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Hashable, Sequence
from typing import Final, cast

from replog.core.types import EntryId
from replog.node.reading.columns import Column
from replog.node.reading.count_cache import CountCache, cache_key
from replog.node.reading.count_steps import messages_in, read_groups, read_lines
from replog.query.field_values import FieldValue, values_at
from replog.query.groups import EntryGroups, Grouping
from replog.storage.log import Log

VALUE_BYTES_MAX: Final = 512 * 1024
"""A column with longer values is counted and dropped, which bounds the memory of a count."""

CONVERTED_VALUES_PER_YIELD: Final = 512

STORED_VALUES_MIN: Final = 16
"""Reading fewer new values again costs less than packing their column."""

type Work[Result] = Generator[None, None, Result]
"""Work that yields wherever it can be interrupted, which is about once in a millisecond."""


class BlockColumns:
    """Its reads raise `DamagedLogError`.

    Args:
        owner: identifies the log and the token's name in the keys of `cache`.
        first: the id of the entry at position 0.
        is_yielding: tells whether appends are running, so that reads should be small.
    """

    def __init__(
        self,
        log: Log,
        cache: CountCache,
        owner: Hashable,
        first: EntryId,
        is_yielding: Callable[[], bool],
    ) -> None:
        self._log = log
        self._cache = cache.columns
        self._owner = owner
        self._first = first
        self.is_yielding = is_yielding
        self._columns: dict[Hashable, Column[object]] = {}

    def positions_of(self, ids: Sequence[EntryId]) -> Sequence[int]:
        return _shift(ids, -self._first)

    def ids_of(self, positions: Sequence[int]) -> Sequence[EntryId]:
        return cast("Sequence[EntryId]", _shift(positions, self._first))

    def field(self, path: str) -> Column[FieldValue]:
        """Return the column of the values at `path`, which `read_fields` fills."""
        return cast("Column[FieldValue]", self._column(path))

    def unread(self, positions: Sequence[int], paths: Sequence[str]) -> Sequence[int]:
        """Return those of `positions` that the column of one of `paths` lacks."""
        unknown = [self.field(path).unknown(positions) for path in paths]
        longest = max(unknown, key=len, default=())
        return longest if len(longest) in {0, len(positions)} else sorted(set().union(*unknown))

    def read_fields(
        self, positions: Sequence[int], paths: Sequence[str], lines: bytes | None = None
    ) -> Work[int]:
        """Decode the entries that a column lacks, until one of the columns is full.

        Return how many of the first `positions` are now known, which is at least one.

        Args:
            lines: the lines of exactly these entries, if a search has kept them.
        """
        paths = [path for path in paths if self.field(path).unknown(positions)]
        if paths and lines is not None:
            yield from self._add_lines(lines, positions, paths)
            return len(positions)
        unread = self.unread(positions, paths)
        ids = self.ids_of(unread)
        done = 0
        while done < len(unread):
            if done and any(_is_full(self._column(path)) for path in paths):
                return positions.index(unread[done])
            lines = read_lines(self._log, ids[done:], is_yielding=self.is_yielding())
            done += yield from self._add_lines(lines, unread[done:], paths)
        return len(positions)

    def _add_lines(self, lines: bytes, positions: Sequence[int], paths: Sequence[str]) -> Work[int]:
        """Add the first few `positions`, whose entries are in `lines`, and return their number."""
        found: list[list[FieldValue]] = [[] for _ in paths]
        for messages in messages_in(lines, self._first + positions[0], self._first + positions[-1]):
            for values, more in zip(found, values_at(paths, messages), strict=True):
                values.extend(more)
            yield
        for path, values in zip(paths, found, strict=True):
            self.field(path).add(positions[: len(values)], values)
        return len(found[0])

    def metadata_groups(
        self, positions: Sequence[int], grouping: Grouping
    ) -> Work[Sequence[EntryGroups]]:
        """Return the topics, the authors or the intervals of storage of `positions`."""
        column = cast("Column[EntryGroups]", self._column(grouping))
        unread = column.unknown(positions)
        ids = self.ids_of(unread)
        done = 0
        while done < len(unread):
            groups = read_groups(self._log, ids[done:], grouping)
            column.add(unread[done : done + len(groups)], groups)
            done += len(groups)
            yield
        return column.values_at(positions)

    def converted[Value](
        self,
        positions: Sequence[int],
        path: str,
        name: Hashable,
        convert: Callable[[Sequence[FieldValue]], Sequence[Value]],
    ) -> Work[Sequence[Value]]:
        """Return what `convert` makes of the known values at `path`, and keep that as a column.

        Args:
            name: identifies `convert` in the cache.
        """
        column = cast("Column[Value]", self._column((path, name)))
        unknown = column.unknown(positions)
        for start in range(0, len(unknown), CONVERTED_VALUES_PER_YIELD):
            some = unknown[start : start + CONVERTED_VALUES_PER_YIELD]
            values = self.field(path).values_at(some)
            column.add(some, _convert_each_once(values, convert))
            yield
        return column.values_at(positions)

    def drop_full(self) -> None:
        """Forget the columns that are too large to keep."""
        for name, column in self._columns.items():
            if _is_full(column):
                self._columns[name] = Column()

    @property
    def has_grown(self) -> bool:
        """Whether `store` has anything to do."""
        return any(map(_is_worth_storing, self._columns.values()))

    def store(self) -> Work[None]:
        """Put the columns that have grown into the cache."""
        for name, column in self._columns.items():
            if _is_worth_storing(column):
                self._cache.put(self._key(name), column.pack())
                yield

    def _column(self, name: Hashable) -> Column[object]:
        if name not in self._columns:
            self._columns[name] = Column(self._cache.get(self._key(name)))
        return self._columns[name]

    def _key(self, name: Hashable) -> bytes:
        return cache_key(self._owner, self._first, name)


def _convert_each_once[Value](
    values: Sequence[FieldValue], convert: Callable[[Sequence[FieldValue]], Sequence[Value]]
) -> Sequence[Value]:
    distinct = list(set(values))
    if 2 * len(distinct) > len(values):  # The few repeats cost less than the lookups would.
        return convert(values)
    results = dict(zip(distinct, convert(distinct), strict=True))
    return list(map(results.__getitem__, values))


def _is_full(column: Column[object]) -> bool:
    return column.value_bytes > VALUE_BYTES_MAX


def _is_worth_storing(column: Column[object]) -> bool:
    return column.added_count >= STORED_VALUES_MIN and not _is_full(column)


def _shift(numbers: Sequence[int], distance: int) -> Sequence[int]:
    if numbers and numbers[-1] + 1 - numbers[0] == len(numbers):
        return range(numbers[0] + distance, numbers[-1] + 1 + distance)
    return [number + distance for number in numbers]
