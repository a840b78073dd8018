"""The limits that bound the memory of counts."""

import asyncio

import pytest

from replog.node.reading.counts import COUNTS_MAX, COUNTS_PER_NAME_MAX, Counts
from replog.query.groups import VALUE_CHARS_MAX, Tally, TooManyGroupsError


@pytest.mark.anyio
async def test_few_counts_run_at_once_and_one_name_cannot_take_all_slots():
    counts, running, may_end = Counts(None), [], asyncio.Event()

    async def run(name):
        async with counts.slot(name):
            running.append(name)
            await may_end.wait()

    names = [*["acme"] * 20, *map(str, range(20))]
    tasks = [asyncio.create_task(run(name)) for name in names]
    await asyncio.sleep(0)
    assert (len(running), running.count("acme")) == (COUNTS_MAX, COUNTS_PER_NAME_MAX)
    tasks.pop(0).cancel()  # Its client has disconnected.
    may_end.set()
    await asyncio.gather(*tasks)
    assert sorted(running) == sorted(names)


def test_full_tally_takes_known_values_and_is_unchanged_by_a_new_one():
    largest = "x" * VALUE_CHARS_MAX
    tally = Tally()
    for _ in range(2):
        tally.add(Tally(1, 0, {largest: 1}))
    with pytest.raises(TooManyGroupsError):
        tally.add(Tally(2, 0, {largest: 1, "y": 1}))
    assert (tally.total, list(tally.groups.values())) == (2, [2])
