"""The check that precedes `--take-over`, and the log id that follows a loss."""

import asyncio

import pytest

from replog.core.consumers import AcquireLease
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


@pytest.mark.parametrize("has_consumer", [True, False])
@pytest.mark.parametrize("flag", ["take_over", "accept_loss", None])
async def test_only_a_forced_start_gives_the_log_a_new_id(nodes, flag, has_consumer):
    master = await nodes.master()
    await master.stored("one")
    first_log_id = master.node.log_id
    if has_consumer:
        await master.node.apply_consumer_command("mailer", AcquireLease("a", 0))
    await nodes.stop("master")
    master = await nodes.master(**{flag: True} if flag else {})
    await master.stored("two")
    node = master.node
    assert node.lineage.shared_ids == ({first_log_id: 1} if flag else {})
    assert (node.health().log_id, node.health().first_log_id) == (node.log_id, first_log_id)
    assert list(node.consumers) == ["mailer"] * has_consumer


async def test_take_over_is_refused_if_the_running_master_has_a_later_entry(nodes):
    nodes.failover = "new"
    stopped = await nodes.secondary("s1")
    await nodes.secondary("s2")
    master = await nodes.master("s1", "s2")
    await until(lambda: stopped.node.membership, "failover is on")
    await master.stored("on all nodes", w="all")
    await nodes.stop("s1")
    await master.stored("missing on s1", w=2)
    with pytest.raises(ConfigurationError, match="has a more up-to-date log"):
        await nodes.master(name="s1", take_over=True)
