"""The limits that bound the memory of counts."""

import asyncio

import pytest

from replog.node.reading.counts import COUNTS_MAX, COUNTS_PER_NAME_MAX, Counts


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
