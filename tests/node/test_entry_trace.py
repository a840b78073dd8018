"""The DEBUG trace of an entry, and the order and timing of the events that the core receives."""

import asyncio
import logging
import time
import tracemalloc

import pytest

from replog.core.effects import LogLevel, LogMessage
from replog.core.events import BatchesSent, LinkClosed, LinkId, Received, Ticked
from replog.core.messages import Acknowledgement
from replog.core.types import EntryId, Epoch, Head
from replog.node.driver import CoreDriver
from replog.node.monitoring.entry_trace import EntryTrace
from tests.support.nodes import Nodes, until


def test_trace_follows_an_entry_across_all_nodes_by_id(tmp_path, caplog):
    caplog.set_level(logging.DEBUG, logger="replog.entry")

    def steps():
        lines = [line.getMessage() for line in caplog.records if line.name == "replog.entry"]
        return [line.removeprefix("entry 2: ") for line in lines if line.startswith("entry 2: ")]

    async def scenario():
        async with Nodes(tmp_path) as nodes:
            await nodes.secondary("s1")
            master = await nodes.master("s1")
            await master.stored("one")
            await master.stored("two")
            url = nodes.url("s1")
            await until(lambda: steps().count("shown") == 2, "both nodes serve the entry")
            logged_steps = steps()
            in_order = ["appended", f"sent to {url}", f"acknowledged by {url}", "answered"]
            assert [step for step in logged_steps if step in in_order] == in_order, (
                "the master logs this step"
            )
            assert f"received from {nodes.url('master')}" in logged_steps
            assert f"acknowledged to {nodes.url('master')}" in logged_steps
            assert (
                logged_steps.count("written")
                == logged_steps.count("stored")
                == logged_steps.count("committed")
                == 2
            )

    asyncio.run(scenario())
    extra = [record for record in caplog.records if record.name == "replog.entry"]
    assert all(hasattr(record, "entry_id") for record in extra)


def test_trace_does_not_log_an_unreadable_entry_as_sent(caplog):
    caplog.set_level(logging.DEBUG, logger="replog.entry")
    trail = EntryTrace(EntryId(5), visible_id=EntryId(5), link_name=str)
    head = Head(Epoch(1), EntryId(5), bytes(32))
    trail.log_event(BatchesSent(LinkId(1), head, 0, EntryId(5), head))
    assert caplog.messages == []
    trail.log_event(BatchesSent(LinkId(1), head, 80, EntryId(5), head))
    assert caplog.messages == ["entry 5: sent to 1"]


def test_trace_frees_the_state_of_a_closed_link():
    """Links open and close throughout a node's life, so their state must be freed (P10)."""
    trail = EntryTrace(EntryId(0), visible_id=EntryId(0), link_name=str)

    def live(number):
        head, link = Head(Epoch(1), EntryId(1), bytes(32)), LinkId(number)
        trail.log_event(BatchesSent(link, head, 80, EntryId(0), head))
        trail.log_event(Received(link, Acknowledgement(head)))
        trail.log_event(LinkClosed(link, ""))

    live(0)
    tracemalloc.start()
    try:
        for number in range(1, 501):
            live(number)
        grown, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert grown < 10_000, "memory grows with each closed link"


failures = []


class EchoCore:
    """Records its input and responds to every event except ticks with one log line."""

    now = 0

    def __init__(self):
        self.fed, self.times = [], []

    def start(self):
        return [LogMessage(LogLevel.INFO, "start")]

    def step(self, event):
        self.fed.append(event)
        self.now = event.now if isinstance(event, Ticked) else self.now
        self.times.append(self.now)
        return [] if isinstance(event, Ticked) else [LogMessage(LogLevel.INFO, str(event))]


def closed(number):
    return LinkClosed(LinkId(number), "")


async def test_event_raised_by_an_effect_waits_for_the_remaining_effects():
    core, done = EchoCore(), list[str]()
    driver = new_driver()

    def perform(effect):
        assert isinstance(effect, LogMessage)
        done.append(effect.text)
        if effect.text == str(closed(1)):
            driver.handle(closed(2))
            done.append("performed")

    driver.start(core, perform)
    driver.handle(closed(1), closed(3))
    assert done == ["start", *map(str, [closed(1)]), "performed", str(closed(3)), str(closed(2))]
    driver.stop()
    driver.handle(closed(4))
    assert closed(4) not in core.fed


async def test_clock_advances_monotonically_before_every_event():
    core = EchoCore()
    driver = new_driver()
    driver.start(core, lambda _: None)
    for number in range(20):
        before = core.now
        await asyncio.sleep(0.015)
        driver.handle(closed(number))
        assert core.now > before
    ticks = [event.now for event in core.fed if isinstance(event, Ticked)]
    assert len(ticks) >= 3
    assert core.times == sorted(core.times)
    driver.stop()


async def test_overdue_tick_precedes_the_next_event_after_a_pause():
    core = EchoCore()
    driver = new_driver()
    driver.start(core, lambda _: None)
    time.sleep(0.3)  # noqa: ASYNC251 - as a process that is stopped for a while
    await asyncio.sleep(0)
    driver.handle(closed(1))
    assert isinstance(core.fed[core.fed.index(closed(1)) - 1], Ticked)
    driver.stop()


async def test_internal_error_stops_the_node_and_blocks_further_events():
    failures.clear()
    core = EchoCore()
    driver = new_driver()

    def perform(effect):
        assert effect != LogMessage(LogLevel.INFO, str(closed(1))), "the planted error"

    driver.start(core, perform)
    with pytest.raises(AssertionError, match="the planted error"):
        driver.handle(closed(1))
    assert len(failures) == 1
    driver.handle(closed(2))
    assert closed(2) not in core.fed


async def test_timer_ticks_without_other_events():
    core = EchoCore()
    driver = new_driver()
    driver.start(core, lambda _: None)
    await until(lambda: len(core.fed) >= 3, "three ticks")
    driver.stop()


def new_driver():
    trail = EntryTrace(EntryId(0), visible_id=EntryId(0), link_name=str)
    return CoreDriver(
        needs_precise_timer=lambda: False,
        on_tick=lambda _: None,
        on_failure=failures.append,
        traces=[trail],
    )
