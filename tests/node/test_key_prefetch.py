"""A new master recognises retries without first reading the recent idempotency keys."""

from unittest.mock import Mock

import pytest

from replog.node.monitoring.status import Role
from replog.node.pending_requests import AppendCommand
from replog.storage.reading import idempotency_keys
from tests.support.nodes import until


@pytest.mark.slow
async def test_new_master_has_the_keys_that_it_prefetched_as_a_secondary(nodes, monkeypatch):
    nodes.failover = "new"
    secondaries = [(await nodes.secondary(name)).node for name in ("s1", "s2")]
    master = (await nodes.master("s1", "s2")).node
    await until(lambda: not master.readiness(needs_caught_up=True), "the cluster has formed")
    command = AppendCommand((b'"paid"',), concern="majority", keys=("order-17",))
    await master.append(command)
    await until(
        lambda: all(node._disk_log.keys._prefetched.keys for node in (master, *secondaries)),
        "every node has read the key",
    )
    read = Mock(wraps=idempotency_keys.batches_at)
    monkeypatch.setattr(idempotency_keys, "batches_at", read)

    await nodes.stop("master")

    def masters():
        return [node for node in secondaries if node.role is Role.MASTER and not node.readiness()]

    await until(masters, "a secondary is elected")
    retry = await masters()[0].append(command)

    assert (retry.first_id, retry.is_replayed) == (1, True)
    read.assert_not_called()
