"""The check that precedes `--take-over`."""

import asyncio

import pytest

from replog.core.errors import ConfigurationError
from replog.node.startup import take_over
from replog.transport.connector import HostResolver
from tests.support.nodes import until
from tests.support.waiting import scaled


async def test_slow_name_server_does_not_hide_a_survivor_with_a_later_log(nodes, monkeypatch):
    nodes.failover = "new"
    behind = await nodes.secondary("s1")
    await nodes.secondary("s2")
    master = await nodes.master("s1", "s2")
    await until(lambda: behind.node.membership, "failover is on")
    await master.stored("on all nodes", w="all")
    await nodes.stop("s1")
    await master.stored("missing on s1", w=2)

    async def resolve_slowly(_):
        await asyncio.sleep(1.1 * take_over.QUERY_TIMEOUT_S)
        return ["127.0.0.1"]

    monkeypatch.setattr(take_over, "QUERY_TIMEOUT_S", scaled(0.5))
    monkeypatch.setattr(HostResolver, "resolve", resolve_slowly)
    with pytest.raises(ConfigurationError, match="has a more up-to-date log"):
        await nodes.master(name="s1", take_over=True)
