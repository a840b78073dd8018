"""Decide how a count finds the entries of each block, and run its work in short steps.

Columns test the conditions of `where`, unless a search does that better. It does so for texts and
authors, which no column holds, and for rare values and times, for which it has indexes.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from time import sleep, thread_time
from typing import Final

from replog.core.types import EntryId, LogId
from replog.node.reading.block_columns import BlockColumns, Work
from replog.node.reading.block_count import Aggregation, BlockCount, Frequency
from replog.node.reading.count_cache import CountCache, cache_key
from replog.node.reading.read_plan import ReadPlan, ReadSources, Selection
from replog.query.column_filters import can_test_field_values
from replog.query.field_conditions import FieldCondition
from replog.query.tallies import Tally
from replog.storage.search.range_index import time_ranges
from replog.storage.search.search import SearchFilter, requires_text

STEP_CPU_S: Final = 0.008
"""A step works for about this long, to save switches between threads."""

YIELDING_STEP_CPU_S: Final = 0.001
"""While appends are running, a step is this short and releases the GIL often."""


@dataclass(frozen=True, slots=True)
class CountQuery:
    """A count apart from its range of ids. Equal queries share cached tallies.

    Attributes:
        selection: it must have the token's name, so that no token can time another's cache hits.
    """

    log_id: LogId | None
    selection: Selection
    aggregation: Aggregation


@dataclass(frozen=True, slots=True)
class _Finished[Result]:
    result: Result


class BlockPlan:
    """Counts the blocks of one count. It raises the errors of `ReadPlan`, and `UnsummableError`."""

    def __init__(self, sources: ReadSources, cache: CountCache, query: CountQuery) -> None:
        self._topics = sources.topics
        self._cache = cache
        self._query = query
        self._selection_key = cache_key(query.log_id, query.selection)
        self._visible_id_at_start = sources.topics.visible_id
        self._search = ReadPlan(sources, query.selection)
        self._listing = ReadPlan(sources, replace(query.selection, search=None))
        self._where = _conditions_for_columns(query.selection.search)
        """If it is empty, `_search` selects the entries of all further blocks."""
        self._time_ranges = time_ranges(self._where)
        self._on_times = [condition for condition in self._where if condition.requires_time]
        self._undecided = dict.fromkeys(filter(requires_text, self._where), Frequency())
        """The conditions on values that may still turn out to be rare, with their samples."""

    async def count(self, start: EntryId, first: EntryId, last: EntryId) -> tuple[Tally, EntryId]:
        """Return the tally from `first` to `last`, and the first id that does not fit into it.

        Args:
            start: the id at which the columns of the block start.
        """
        owner = self._query.log_id, self._query.selection.token_name
        columns = BlockColumns(self._topics.disk_log, self._cache, owner, start, self._is_yielding)
        block = BlockCount(columns, self._query.aggregation)
        key = cache_key(self._selection_key, start, first, last)
        if not self._query.selection.is_filtered:
            await self._add(block, range(first - start, last + 1 - start))
        elif (selected := self._cache.selections.get(key)) is not None:
            await self._add(block, selected.tolist())
        elif await self._topics.skip_outside(self._time_ranges, first, last) <= last:
            await self._select_and_add(block, first, last)
            if block.unfit_id is None:
                self._cache.selections.put(key, block.selected_positions())
        if columns.has_grown:
            await self._run(columns.store())
        return block.tally, block.unfit_id or EntryId(last + 1)

    async def _select_and_add(self, block: BlockCount, first: EntryId, last: EntryId) -> None:
        where = () if await self._is_search_faster(block, first, last) else self._where
        plan = self._listing if where else self._search
        async with aclosing(plan.steps(first, last)) as steps:
            async for ids, lines in steps:
                await self._add(block, block.columns.positions_of(ids), where, lines)
                if block.unfit_id is not None:
                    return

    async def _add(
        self,
        block: BlockCount,
        positions: Sequence[int],
        where: Sequence[FieldCondition] = (),
        lines: bytes | None = None,
    ) -> None:
        if not where and self._query.aggregation.is_only_total:
            block.add_to_total(positions)
        elif positions:
            await self._run(block.add(positions, where, lines))

    async def _is_search_faster(self, block: BlockCount, first: EntryId, last: EntryId) -> bool:
        if not self._where or not (self._undecided or self._on_times):
            return False
        async with aclosing(self._listing.steps(first, last)) as steps:
            ids, _ = await anext(steps, ((), None))
        if not ids:
            return False
        return await self._run(self._has_rare_matches(block, block.columns.positions_of(ids)))

    def _has_rare_matches(self, block: BlockCount, positions: Sequence[int]) -> Work[bool]:
        """A value is judged once for the whole count, and a range of times for each block."""
        for condition in list(self._undecided):
            self._undecided[condition] += yield from block.sample(positions, condition, self._where)
            if self._undecided[condition].is_rare:
                self._where = ()
                return True
            if self._undecided[condition].is_frequent:
                del self._undecided[condition]
        for condition in self._on_times:
            frequency = yield from block.sample(positions, condition, self._where)
            if frequency.is_rare:
                return True
        return False

    def _is_yielding(self) -> bool:
        return self._topics.visible_id != self._visible_id_at_start

    async def _run[Result](self, work: Work[Result]) -> Result:
        step = partial(self._run_one_step, work)
        while True:
            finished = await self._topics.run_step(self._query.selection.token_name, step)
            if finished is not None:
                return finished.result

    def _run_one_step[Result](self, work: Work[Result]) -> _Finished[Result] | None:
        started_s = thread_time()
        while True:
            try:
                next(work)
            except StopIteration as end:
                return _Finished(end.value)
            is_yielding = self._is_yielding()
            if thread_time() - started_s >= (YIELDING_STEP_CPU_S if is_yielding else STEP_CPU_S):
                return None
            if is_yielding:
                sleep(0)


def _conditions_for_columns(search: SearchFilter | None) -> Sequence[FieldCondition]:
    """Return the conditions of `search` if columns can test all that it asks, or else none."""
    if search is None or search != SearchFilter(where=search.where):
        return ()
    return search.where if all(map(can_test_field_values, search.where)) else ()
