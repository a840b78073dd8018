"""The check and the wait that precede `--take-over`."""

import asyncio
import logging

import pytest

from replog.client.consumer.lease import RENEWAL_AGE_S_MAX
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


WAIT_MESSAGE = "before ids may be reused"


def test_wait_lasts_as_long_as_a_client_relies_on_its_lease():
    assert take_over.LEASE_TRUST_S >= RENEWAL_AGE_S_MAX


@pytest.mark.parametrize("has_consumer", [True, False])
@pytest.mark.parametrize("flag", ["take_over", "accept_loss", None])
async def test_only_a_forced_start_with_consumers_waits(
    nodes, monkeypatch, caplog, flag, has_consumer
):
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(take_over, "LEASE_TRUST_S", 0)
    master = await nodes.master()
    await master.stored("one")
    if has_consumer:
        await master.node.apply_consumer_command("mailer", AcquireLease("a", 0))
    await nodes.stop("master")
    await nodes.master(**{flag: True} if flag else {})
    assert (WAIT_MESSAGE in caplog.text) == bool(flag and has_consumer)
    assert ("Plain readers" in caplog.text) == bool(flag)


async def stop_a_voter_that_knows_a_consumer(nodes):
    nodes.failover = "new"
    stopped = await nodes.secondary("s1")
    await nodes.secondary("s2")
    master = await nodes.master("s1", "s2")
    await until(lambda: stopped.node.membership, "failover is on")
    await master.node.apply_consumer_command("mailer", AcquireLease("a", 0))
    await master.stored("on all nodes", w="all")
    await nodes.stop("s1")
    return master


async def test_refused_take_over_does_not_wait(nodes, caplog):
    caplog.set_level(logging.INFO)
    master = await stop_a_voter_that_knows_a_consumer(nodes)
    await master.stored("missing on s1", w=2)
    with pytest.raises(ConfigurationError, match="has a more up-to-date log"):
        await nodes.master(name="s1", take_over=True)
    assert WAIT_MESSAGE not in caplog.text


async def test_take_over_is_refused_if_the_master_stores_an_entry_during_the_wait(
    nodes, monkeypatch
):
    master = await stop_a_voter_that_knows_a_consumer(nodes)
    real_sleep = asyncio.sleep

    async def sleep(duration_s):
        if duration_s == take_over.LEASE_TRUST_S:
            await master.stored("missing on s1", w=2)
        else:
            await real_sleep(duration_s)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    with pytest.raises(ConfigurationError, match="has a more up-to-date log"):
        await nodes.master(name="s1", take_over=True)
