"""Add up the counts and sums of groups, within limits.

PURE.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import filterfalse, product, repeat
from math import prod
from operator import itemgetter, length_hint
from typing import Final, cast

from replog.query.field_values import ABSENT
from replog.query.groups import GROUPS_MAX, VALUE_CHARS_MAX, EntryGroups, GroupKey
from replog.query.sums import ZERO, add_by_key, sum_exactly

type InnerKey = tuple[GroupKey, GroupKey]
"""The keys of a group and of one of its inner groups."""

COMBINATIONS_PER_PART: Final = 10_000
"""Adding this many takes a few milliseconds, in which a count cannot be interrupted."""


class TooManyGroupsError(Exception):
    """The groups exceed `GROUPS_MAX` or `VALUE_CHARS_MAX`.

    Attributes:
        entry_id: the entry that exceeds them by itself, so that no page can hold it, or None.
    """

    def __init__(self, entry_id: int | None = None) -> None:
        super().__init__(entry_id)
        self.entry_id = entry_id


@dataclass(frozen=True, slots=True)
class Rows:
    """Entries to count. A sequence is None if the count does not need it.

    Attributes:
        addends: the results of `addends_of`.
    """

    count: int
    groups: Sequence[EntryGroups] | None = None
    inner_groups: Sequence[EntryGroups] | None = None
    addends: Sequence[str | None] | None = None

    def __getitem__(self, part: slice[int | None, int | None, None]) -> Rows:
        return Rows(
            len(range(self.count)[part]),
            self.groups and self.groups[part],
            self.inner_groups and self.inner_groups[part],
            self.addends and self.addends[part],
        )

    def in_parts(self) -> Iterator[Rows]:
        """Divide rows with arrays, because each counts in every combination of its groups."""
        levels = [level for level in (self.groups, self.inner_groups) if level is not None]
        if not any(map(_has_arrays, levels)):
            yield self
            return
        start = combinations = 0
        for stop, groups in enumerate(zip(*levels, strict=True), 1):
            combinations += prod(len(keys) or 1 for keys in groups if type(keys) is tuple)
            if combinations >= COMBINATIONS_PER_PART or stop == self.count:
                yield self[start:stop]
                start = stop
                combinations = 0


def _has_arrays(groups: Sequence[EntryGroups]) -> bool:
    """`ABSENT` is a tuple too, but it is false. This runs for every entry, so it stays in C."""
    return any(filter(tuple.__instancecheck__, groups))


@dataclass(slots=True)
class Subtotals[Key]:
    """A count for each key, and a sum for each key if the entries have addends.

    Invariant: unless `sums` is empty, it has the keys of `counts` in the same order.
    """

    counts: dict[Key, int] = field(default_factory=dict)
    sums: dict[Key, Decimal] = field(default_factory=dict)

    def add(self, other: Subtotals[Key]) -> None:
        counts = self.counts
        if not counts:
            counts.update(other.counts)
            self.sums.update(other.sums)
            return
        for key, count in other.counts.items():
            counts[key] = counts.get(key, 0) + count
        add_by_key(self.sums, other.sums.items())

    def move(self, key: Key, targets: Collection[Key]) -> None:
        """Remove `key`, and add its count and its sum to each of `targets`."""
        count = self.counts.pop(key)
        for target in targets:
            self.counts[target] = self.counts.get(target, 0) + count
        if (amount := self.sums.pop(key, None)) is not None:
            add_by_key(self.sums, zip(targets, repeat(amount)))


@dataclass(slots=True)
class Tally:
    """The counts and sums of some entries. Those of other entries can be added.

    Attributes:
        missing: the entries that are in no group.
        inner_missing: for each group, its entries that are in no inner group.
        value_chars: the length of all keys that `add` has added.
    """

    total: int = 0
    missing: int = 0
    sum: Decimal = ZERO
    groups: Subtotals[GroupKey] = field(default_factory=Subtotals)
    inner_groups: Subtotals[InnerKey] = field(default_factory=Subtotals)
    inner_missing: Counter[GroupKey] = field(default_factory=Counter)
    value_chars: int = 0

    @property
    def group_count(self) -> int:
        """The number of groups on both levels."""
        return len(self.groups.counts) + len(self.inner_groups.counts)

    def add(self, other: Tally) -> None:
        """Raises: TooManyGroupsError, and then changes nothing."""
        new_keys = list(filterfalse(self.groups.counts.__contains__, other.groups.counts))
        new_pairs = filterfalse(self.inner_groups.counts.__contains__, other.inner_groups.counts)
        new_keys += map(itemgetter(1), new_pairs)
        value_chars = self.value_chars + _chars_of(new_keys)
        _check_limits(self.group_count + len(new_keys), value_chars)
        self.total += other.total
        self.missing += other.missing
        self.sum = sum_exactly([self.sum, other.sum])
        self.groups.add(other.groups)
        self.inner_groups.add(other.inner_groups)
        self.inner_missing.update(other.inner_missing)
        self.value_chars = value_chars

    def add_rows(self, rows: Rows) -> int:
        """Add `rows` up to the first that does not fit or has no addend, and return their number.

        That number does not depend on how the rows are divided between calls.
        """
        if rows.addends is None or all(rows.addends):
            with suppress(TooManyGroupsError):
                self.add(_tally_of(rows))
                return rows.count
        if rows.count == 1:
            return 0
        half = rows.count // 2
        added = self.add_rows(rows[:half])
        return added if added < half else half + self.add_rows(rows[half:])

    def ordered_inner_keys(self) -> list[InnerKey]:
        """Return the keys of all inner groups, in the order that `largest_first` gives values."""
        counts = self.inner_groups.counts
        by_text = _ordered_by_text(set(map(itemgetter(1), counts)))
        ranks = {key: rank for rank, key in enumerate(by_text)}
        pairs = sorted(counts, key=lambda pair: ranks[pair[1]])
        pairs.sort(key=counts.__getitem__, reverse=True)
        return pairs


def largest_first(counts: dict[GroupKey, int]) -> list[GroupKey]:
    """Order values by their counts. Ties go by text, and then a string comes last."""
    return sorted(_ordered_by_text(counts), key=counts.__getitem__, reverse=True)


def _ordered_by_text(keys: Collection[GroupKey]) -> list[GroupKey]:
    others = [key for key in keys if not isinstance(key, str)]
    strings = [key for key in keys if isinstance(key, str)]
    return sorted([*others, *strings], key=_text_of)


def _text_of(key: GroupKey) -> str:
    return key.decode() if isinstance(key, bytes) else str(key)


def _tally_of(rows: Rows) -> Tally:
    """Raises: TooManyGroupsError."""
    addends = None
    if rows.addends is not None:
        addends = list(map(Decimal, cast("Sequence[str]", rows.addends)))
    if rows.groups is None:
        return Tally(rows.count, sum=sum_exactly(addends or ()))
    tally = Tally(rows.count)
    if rows.inner_groups is None:
        groups = _subtotals_of(rows.groups, addends)
    else:
        pairs = _subtotals_of(list(zip(rows.groups, rows.inner_groups, strict=True)), addends)
        groups = _outer_subtotals(pairs)
        _set_inner_groups(tally, pairs)
    tally.sum = sum_exactly(groups.sums.values())
    tally.missing = groups.counts.get(ABSENT, 0)
    for keys in [keys for keys in groups.counts if type(keys) is tuple]:
        groups.move(keys, keys)
    tally.groups = cast("Subtotals[GroupKey]", groups)
    return tally


def _subtotals_of[Key](keys: Sequence[Key], addends: Sequence[Decimal] | None) -> Subtotals[Key]:
    subtotals = Subtotals(dict(Counter(keys)))
    if addends is not None:
        add_by_key(subtotals.sums, zip(keys, addends, strict=True))
    return subtotals


def _outer_subtotals(pairs: Subtotals[tuple[EntryGroups, EntryGroups]]) -> Subtotals[EntryGroups]:
    """There are usually far fewer pairs than entries."""
    counts: dict[EntryGroups, int] = {}
    sums: dict[EntryGroups, Decimal] = {}
    for (outer, _), count in pairs.counts.items():
        counts[outer] = counts.get(outer, 0) + count
    add_by_key(sums, zip(map(itemgetter(0), pairs.sums), pairs.sums.values(), strict=True))
    return Subtotals(counts, sums)


def _set_inner_groups(tally: Tally, pairs: Subtotals[tuple[EntryGroups, EntryGroups]]) -> None:
    """Count an entry with arrays in each combination of their groups.

    Raises:
        TooManyGroupsError: the combinations alone would exhaust the memory.
    """
    with_tuples = [
        (outer, inner)
        for outer, inner in pairs.counts
        if type(outer) is tuple or type(inner) is tuple
    ]
    for pair in with_tuples:
        keys, inner_keys = (groups if isinstance(groups, tuple) else (groups,) for groups in pair)
        if len(keys) > 1 and inner_keys:
            _check_limits(len(keys) * len(inner_keys), len(keys) * _chars_of(inner_keys))
        if not inner_keys:
            tally.inner_missing.update(dict.fromkeys(keys, pairs.counts[pair]))
        pairs.move(pair, list(product(keys, inner_keys)))
        if len(pairs.counts) > GROUPS_MAX + tally.total:
            raise TooManyGroupsError
    tally.inner_groups = cast("Subtotals[InnerKey]", pairs)


def _chars_of(keys: Collection[GroupKey]) -> int:
    """An interval counts as 0 characters."""
    return sum(map(length_hint, keys))


def _check_limits(group_count: int, value_chars: int) -> None:
    if group_count > GROUPS_MAX or value_chars > VALUE_CHARS_MAX:
        raise TooManyGroupsError
