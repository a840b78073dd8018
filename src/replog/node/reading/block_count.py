"""Count the entries of one block with its columns.

Any thread may run the work of a `BlockCount`, but only one at a time.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from operator import not_, or_
from typing import Final, cast

from replog.core.types import EntryId
from replog.node.reading.block_columns import BlockColumns, Work
from replog.query.column_filters import find_passing, window_of
from replog.query.field_conditions import FieldCondition
from replog.query.groups import EntryGroups, Grouping, groups_of_values
from replog.query.sums import UnsummableError, addends_of
from replog.query.tallies import Rows, Tally

ENTRIES_PER_YIELD: Final = 1024
"""While appends are running, this many entries are tested or added to the tally at once."""

SAMPLE_ENTRIES: Final = 256
"""A sample has half of its entries from each end of a block."""

RARE_SPACING: Final = 64
"""A search finds matches that are farther apart faster than a column can be filled."""

VERY_RARE_SPACING: Final = 1024
"""An index finds matches that are farther apart faster than a filled column can be tested."""

DECISIVE_MATCHES: Final = SAMPLE_ENTRIES // RARE_SPACING
"""A sample is large enough once this many matches are found, or would make it frequent."""


@dataclass(frozen=True, slots=True)
class Aggregation:
    """What a count reports about the selected entries.

    Attributes:
        split_path: the field whose values are the inner groups of each group.
        sum_path: the field whose numbers are added up.
    """

    grouping: Grouping
    split_path: str | None = None
    sum_path: str | None = None

    @property
    def paths(self) -> list[str]:
        paths = (self.grouping.path, self.split_path, self.sum_path)
        return [path for path in dict.fromkeys(paths) if path is not None]

    @property
    def is_only_total(self) -> bool:
        return not self.grouping.has_groups and self.sum_path is None


@dataclass(frozen=True, slots=True)
class Frequency:
    """The matches of a condition in a sample. A small sample is neither rare nor frequent.

    Attributes:
        break_even: with this many matches, a search would be as fast as columns.
    """

    matches: int = 0
    break_even: float = 0

    def __add__(self, other: Frequency) -> Frequency:
        return Frequency(self.matches + other.matches, self.break_even + other.break_even)

    @property
    def is_rare(self) -> bool:
        return self.matches < self.break_even and self.break_even >= DECISIVE_MATCHES

    @property
    def is_frequent(self) -> bool:
        return self.matches >= max(self.break_even, DECISIVE_MATCHES)


class BlockCount:
    """Its work raises `DamagedLogError` and `UnsummableError`.

    Attributes:
        unfit_id: the first selected entry that does not fit into `tally`, if there is one.
    """

    def __init__(self, columns: BlockColumns, aggregation: Aggregation) -> None:
        self.columns = columns
        self._aggregation = aggregation
        self.tally = Tally()
        self._selected: list[Sequence[int]] = []
        self.unfit_id: EntryId | None = None

    def add(
        self, positions: Sequence[int], where: Sequence[FieldCondition], lines: bytes | None = None
    ) -> Work[None]:
        """Count those of `positions` that meet all of `where`, until the tally is full.

        Args:
            lines: the lines of these entries, if a search has kept them. `where` is then empty.
        """
        while positions and self.unfit_id is None:
            known = yield from self._read_for_tests(positions, where)
            selected = positions[:known]
            for condition in where:
                selected = yield from self._select(selected, condition)
            self._selected.append(selected)
            yield from self._add_selected(selected, lines)
            self.columns.drop_full()
            positions = positions[known:]

    def add_to_total(self, positions: Sequence[int]) -> None:
        """Like `add` without conditions, for an aggregation that `is_only_total`."""
        self._selected.append(positions)
        self.tally.total += len(positions)

    def selected_positions(self) -> array[int]:
        """Return the positions of all entries that were selected so far."""
        return array("H", list(chain.from_iterable(self._selected)))

    def sample(
        self, positions: Sequence[int], condition: FieldCondition, where: Sequence[FieldCondition]
    ) -> Work[Frequency]:
        """Find out how many of `positions` meet `condition`, which is one of `where`."""
        if self.columns.unread(positions, _paths_of([condition])):
            ends = _both_ends(positions)
            known = yield from self.columns.read_fields(ends, _paths_of(where))
            matches = yield from self._select(ends[:known], condition)
            return Frequency(len(matches), known / RARE_SPACING)
        if condition.requires_time:  # Comparing known times costs less than any search.
            return Frequency()
        matches = yield from self._select(positions, condition)
        return Frequency(len(matches), len(positions) / VERY_RARE_SPACING)

    def _read_for_tests(
        self, positions: Sequence[int], where: Sequence[FieldCondition]
    ) -> Work[int]:
        """Return how many of the first `positions` can be tested for `where`.

        Decoding one more field costs much less than reading a message again, so a message that must
        be read gives all fields of the count.
        """
        tested_paths = _paths_of(where)
        unread = self.columns.unread(positions, tested_paths)
        if not unread:
            return len(positions)
        paths = list(dict.fromkeys([*tested_paths, *self._aggregation.paths]))
        known = yield from self.columns.read_fields(unread, paths)
        return len(positions) if known == len(unread) else positions.index(unread[known])

    def _select(self, positions: Sequence[int], condition: FieldCondition) -> Work[Sequence[int]]:
        selected: list[int] = []
        original = condition.original
        for part in self._in_parts(positions):
            found = yield from self._find(part, condition)
            if original is not None and self.columns.field(original.path).has_values:
                found_in_original = yield from self._find(part, original)
                found = list(map(or_, found, found_in_original, strict=True))
            selected += compress(part, map(not_, found) if condition.is_negated else found)
            yield
        return selected

    def _find(self, positions: Sequence[int], condition: FieldCondition) -> Work[Sequence[bool]]:
        """Return whether each entry has a value that passes the test of `condition`."""
        column = self.columns.field(condition.path)
        if (window := window_of(condition)) is None:
            return find_passing(condition, column.values_at(positions))
        scale = window.scale
        magnitudes = yield from self.columns.converted(
            positions, condition.path, scale, scale.magnitudes_of
        )
        found = window.results(magnitudes)
        if None in found:
            undecided = [index for index, result in enumerate(found) if result is None]
            values = column.values_at([positions[index] for index in undecided])
            for index, result in zip(undecided, find_passing(condition, values), strict=True):
                found[index] = result
        return cast("list[bool]", found)

    def _add_selected(self, positions: Sequence[int], lines: bytes | None) -> Work[None]:
        while positions:
            known = yield from self.columns.read_fields(positions, self._aggregation.paths, lines)
            for part in self._in_parts(positions[:known]):
                rows = yield from self._rows(part)
                added = yield from self._add_rows(rows)
                if added < len(part):
                    self.unfit_id = self.columns.ids_of(part)[added]
                    if rows.addends is not None and rows.addends[added] is None:
                        raise UnsummableError(self.unfit_id)
                    return
            self.columns.drop_full()
            positions = positions[known:]

    def _add_rows(self, rows: Rows) -> Work[int]:
        """Like `Tally.add_rows`, but in short steps."""
        total = 0
        for part in rows.in_parts():
            added = self.tally.add_rows(part)
            total += added
            if added < part.count:
                break
            yield
        return total

    def _rows(self, positions: Sequence[int]) -> Work[Rows]:
        columns = self.columns
        aggregation = self._aggregation
        groups = inner_groups = addends = None
        if aggregation.grouping.has_groups:
            groups = yield from self._groups(positions, aggregation.grouping)
        if aggregation.split_path is not None:
            inner_groups = yield from self._groups(positions, Grouping(aggregation.split_path))
        if aggregation.sum_path is not None:
            path = aggregation.sum_path
            addends = yield from columns.converted(positions, path, "addends", addends_of)
        return Rows(len(positions), groups, inner_groups, addends)

    def _groups(self, positions: Sequence[int], grouping: Grouping) -> Work[Sequence[EntryGroups]]:
        columns = self.columns
        if grouping.path is None:
            return (yield from columns.metadata_groups(positions, grouping))
        if grouping.per is None:
            return groups_of_values(columns.field(grouping.path).values_at(positions))
        convert = grouping.intervals_of_values
        return (yield from columns.converted(positions, grouping.path, grouping, convert))

    def _in_parts(self, positions: Sequence[int]) -> Iterator[Sequence[int]]:
        while positions:
            size = ENTRIES_PER_YIELD if self.columns.is_yielding() else len(positions)
            yield positions[:size]
            positions = positions[size:]


def _paths_of(where: Sequence[FieldCondition]) -> list[str]:
    originals = [condition.original for condition in where if condition.original is not None]
    return list(dict.fromkeys(condition.path for condition in (*where, *originals)))


def _both_ends(positions: Sequence[int]) -> Sequence[int]:
    if len(positions) <= SAMPLE_ENTRIES:
        return positions
    half = SAMPLE_ENTRIES // 2
    return [*positions[:half], *positions[-half:]]
