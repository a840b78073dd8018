"""Catch-up replication is throttled in favour of appends (P8)."""

import asyncio

import pytest

from replog.transport.connection import Connection
from replog.transport.link import THROTTLE_DELAY_S
from tests.support.nodes import until
from tests.support.waiting import DEADLINE_S

LONG = "x" * 700_000
"""A message whose frame is sent in several fragments."""


@pytest.fixture
def fragment_delays_s(monkeypatch):
    """The delay before each fragment of each long frame, in seconds."""
    delays = []
    send = Connection.send

    async def recording(self, frame, *, fragment_delay_s=0.0):
        if len(frame) > len(LONG):
            delays.append(fragment_delay_s)
        await send(self, frame, fragment_delay_s=fragment_delay_s)

    monkeypatch.setattr(Connection, "send", recording)
    return delays


@pytest.mark.parametrize("is_busy", [False, True])
async def test_catch_up_is_throttled_only_while_appends_arrive(
    nodes, fragment_delays_s, monkeypatch, *, is_busy
):
    await nodes.secondary("s1")
    await nodes.secondary("s2")
    master = await nodes.master("s1", "s2")
    await master.linked()
    await nodes.stop("s2")
    for number in range(4):
        await master.stored(f"{number} {LONG}", w=2)
    assert set(fragment_delays_s) <= {0.0}, "s1 keeps up"
    fragment_delays_s.clear()
    if is_busy:  # Keep appends active, even on a slow machine.
        monkeypatch.setattr("replog.node.executor.THROTTLE_AFTER_APPEND_S", DEADLINE_S)
    else:  # The restarted master has seen no appends.
        await nodes.stop("master")
        master = await nodes.master("s1", "s2")
    s2 = await nodes.secondary("s2")

    def is_caught_up():
        return s2.segments() == master.segments()

    if is_busy:
        while not is_caught_up():
            await master.stored("short", w=2)
        assert THROTTLE_DELAY_S in fragment_delays_s
    else:
        await until(is_caught_up, "the secondary has caught up")
        assert fragment_delays_s == [0.0] * len(fragment_delays_s) != []


async def test_catch_up_is_not_throttled_when_an_append_waits_for_it(nodes, fragment_delays_s):
    await nodes.secondary("s1")
    master = await nodes.master("s1")
    await master.linked()
    await nodes.stop("s1")
    for number in range(4):
        await master.stored(f"{number} {LONG}", w=1)
    fragment_delays_s.clear()
    everywhere = asyncio.ensure_future(master.stored("everywhere", w=2))
    await nodes.secondary("s1")
    while not everywhere.done():
        await master.stored("here", w=1)
    await everywhere
    assert len(fragment_delays_s) > 2
    assert fragment_delays_s[1:] == [0.0] * len(fragment_delays_s[1:]), (
        "the first frame is sent before the waiting append is noticed"
    )
